"""`geartrain.plan`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console

from geartrain.analysis.planner.ask import Ask, Candidate, Plan
from geartrain.analysis.planner.predictor import Told
from geartrain.analysis.planner.search import plan as find_plan
from geartrain.analysis.planner.statistics import Statistics
from geartrain.analysis.planner.written import Names, as_command, as_json, as_python, as_toml
from geartrain.analysis.predict.prediction import Prediction
from geartrain.analysis.predict.table import NOTE, number, predictions_table
from geartrain.analysis.report.answer import Answer, Line, Part, plain_page
from geartrain.api import given
from geartrain.api.given import GivenCluster, GivenTask, GivenWorkload
from geartrain.api.progress import GivenProgress, Update
from geartrain.api.run import SAMPLES_PER_WORKER, Run, questions
from geartrain.common.errors import ConfigurationError, PlacementError
from geartrain.common.flag_names import python_words
from geartrain.common.units import format_time
from geartrain.perf.cluster import Cluster, Placement
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.trace.files import readable

_MOST_REJECTED = 16
"""Reasons that are shown; all of them stand in plan.json."""


@dataclass(frozen=True, repr=False)
class Planned(Answer):
    """The best way to train a model on a cluster, and why.

    Attributes:
        plan: the best candidate, those behind it, and how they were found.
        names: what the user called model and cluster.
    """

    plan: Plan
    names: Names

    @property
    def run(self) -> Run:
        """The best candidate as a run, to predict, change or train it."""
        ask, best = self.plan.ask, self.plan.best
        is_task = self.names.kind == "task"
        return Run(
            task=self.names.subject if is_task else None,
            workload=None if is_task else ask.workload_with(best.checkpointing),
            cluster=ask.cluster,
            strategy=best.strategy,
            workers=best.ranks,
            batch=best.batch,
            compute=ask.model,
        )

    def parts(self) -> Iterator[Part]:
        """The best few side by side, how they were found, and the plan as a command, a file and a program."""
        plan, names = self.plan, self.names
        yield predictions_table(_side_by_side([plan.best, *plan.runners_up]))
        yield Line(_sentence(plan.best, names))
        for title, lines in (
            ("How it was chosen", plan.notes),
            ("Why the others lost", plan.why),
            ("Shorter steps, but perhaps more of them (measure how many, and give --statistics)", _faster(plan)),
            ("Change what is learned, without clearly shorter steps", _slower(plan)),
            ("Not considered", _rejected(plan)),
        ):
            if lines:
                yield Line(f"\n{title}", "bold")
                yield from (Line(f"  {line}") for line in lines)
        for title, text in (
            ("Command", as_command(plan, names)),
            ("TOML", as_toml(plan, names)),
            ("Python", as_python(plan, names)),
        ):
            yield Line(f"\n{title}", "bold")
            yield Line(text.rstrip(), "code")
        yield Line(f"\n{NOTE}", "dim")

    def records(self) -> list[dict[str, Any]]:
        """One dictionary for the best and for each of those behind it, as of `Prediction.records`."""
        return [_known(one).records()[0] for one in (self.plan.best, *self.plan.runners_up)]

    def files(self) -> Mapping[str, bytes]:
        plan, names = self.plan, self.names
        return {
            "plan.json": readable(as_json(plan, names)),
            "plan.toml": as_toml(plan, names).encode(),
            "plan.py": as_python(plan, names).encode(),
            "plan.sh": f"{as_command(plan, names)}\n".encode(),
        }

    def page(self) -> str:
        return plain_page(f"Plan: {self.names.subject} on {self.names.cluster}", self.parts())


def plan(
    *,
    workload: GivenWorkload | None = None,
    task: GivenTask | None = None,
    cluster: GivenCluster = "ethernet-10g",
    workers: int = 8,
    batch: int | None = None,
    min_efficiency: float = 0.0,
    statistics: str | Path | None = None,
    compute: str | ComputeModel | None = None,
    progress: GivenProgress = None,
) -> Planned:
    """Choose strategy, batch size, workers, servers and settings for a model on a cluster, and explain why.

    Args:
        workload, task, cluster, compute: as of `geartrain.Run`.
        workers: how many there are, at most; servers are extra.
        batch: samples per step of all workers. Default: what memory and throughput say; of a task, 32 each.
        efficiency: take no more workers than have this share, 0 to 1, of the throughput of one alone.
        statistics: a folder of `geartrain.compare` with a target: strategies that change what is learned then compete,
            with the steps that they needed.
        progress: as of `geartrain.compare`. Default: show what is computed where standard error is a terminal.

    Raises CannotFit where nothing has room in the devices' memory.

    Example:
        >>> found = plan(workload="alexnet", cluster="ethernet-10g", workers=4)
        >>> found.run.cluster.name
        'ethernet-10g'
    """
    with python_words():
        asked = ask(
            workload=workload,
            task=task,
            cluster=cluster,
            workers=workers,
            batch=batch,
            efficiency=min_efficiency,
            statistics=statistics,
            compute=compute,
        )
        return find(*asked, progress=progress)


def ask(
    *,
    workload: GivenWorkload | None,
    task: GivenTask | None,
    cluster: GivenCluster,
    workers: int,
    batch: int | None,
    efficiency: float,
    statistics: str | Path | None,
    compute: str | ComputeModel | None,
) -> tuple[Ask, Names]:
    """What is asked of the planner, and by which names; ConfigurationError when it cannot be."""
    if not 0 <= efficiency <= 1:
        raise ConfigurationError(f"--min-efficiency {efficiency:g} is out of range; give a number from 0 to 1")
    workers = given.the_workers(workers)
    # Of a task there are data for so many samples only: the batch is that of other runs.
    batch = workers * SAMPLES_PER_WORKER if task is not None and batch is None else batch
    if batch is not None and batch < workers:
        raise ConfigurationError(f"--batch {batch} leaves some of {workers} workers without a sample; give more")
    run = Run(workload=workload, task=task, cluster=cluster, workers=workers, batch=batch, compute=compute)
    question = questions([run])[0]
    machines = given.the_cluster(run.cluster, "speed") if _unequal(run.cluster, workers) else run.cluster
    names = Names(
        kind="workload" if run.workload else "task",
        subject=next((one for one in (workload, task) if isinstance(one, str)), run.subject),
        cluster=run.cluster.name if isinstance(cluster, Cluster) else str(cluster),
        shares=machines.batch_split if machines.batch_split != run.cluster.batch_split else None,
    )
    asked = Ask(
        workload=question.workload,
        cluster=machines,
        ranks=workers,
        batch=batch,
        model=question.model,
        efficiency=efficiency,
        statistics=Statistics.read(Path(statistics)) if statistics else None,
        recompute=run.workload is not None and "activation_checkpoint=" not in names.subject,
    )
    return asked, names


def _unequal(cluster: Cluster, workers: int) -> bool:
    """Whether devices differ: then batches are dealt by speed, which leaves their gradients as they are."""
    try:
        return len(Placement(cluster, workers).unlike) > 1
    except PlacementError:  # the planner says so, and why
        return False


def find(ask: Ask, names: Names, *, progress: GivenProgress = None) -> Planned:
    """Find the plan."""
    with _telling(progress) as told:
        return Planned(find_plan(ask, told), names)


@contextmanager
def _telling(wanted: GivenProgress) -> Iterator[Told]:
    """Tells what is computed: a function of the user's, or people in one line that changes."""
    if callable(wanted):
        yield lambda what: wanted(Update(0, 0, what))
        return
    console = Console(stderr=True, highlight=False)
    if wanted is False or not console.is_terminal:
        yield lambda what: None
        return
    with console.status("") as status:
        yield status.update


def _known(one: Candidate) -> Prediction:
    """Simulated as a whole, or else by closed form."""
    return one.confirmed if one.confirmed and one.whole else one.closed


def _side_by_side(candidates: Sequence[Candidate]) -> list[Prediction]:
    """What was found by the same means as of the first one."""
    if not candidates[0].whole:
        return [one.closed for one in candidates]
    return [_known(one) for one in candidates if one.whole]


def _sentence(best: Candidate, names: Names) -> str:
    services = f" and {best.services} service(s)" if best.services else ""
    how = "by the analytical model"
    if best.confirmed:
        some = f"by the analytical model and a simulation of {best.confirmed.question.ranks} workers"
        how = "simulated" if best.whole else some
    return (
        f"Plan for {names.chosen(best.checkpointing)} on {names.cluster}: {best.strategy} with {best.ranks} "
        f"worker(s){services}, {best.closed.question.shares} each, "
        f"{format_time(best.step_time)} a step ({how}), {number(best.batch / best.step_time)} samples per second"
    )


def _rejected(plan: Plan) -> list[str]:
    """What does not compete and why; other settings of a method that have the same reason are left out."""
    told = dict[tuple[str, str], str]()
    for candidate, reason in plan.rejected:
        told.setdefault((candidate.partition(":")[0], reason), f"{candidate}: {reason}")
    return list(told.values())[:_MOST_REJECTED]


def _faster(plan: Plan) -> list[str]:
    return [
        f"{one.strategy}: {format_time(one.step_time)} a step of {one.batch} samples with {one.ranks} worker(s), "
        f"so it wins if it needs less than {plan.best.score / one.score:.3g} times the steps"
        for one in plan.faster
    ]


def _slower(plan: Plan) -> list[str]:
    """One line for all: it does not matter how many steps they need."""
    told = ", ".join(f"{one.strategy} {format_time(one.score * plan.best.batch)}" for one in plan.slower)
    return [f"with {plan.slower[0].ranks} worker(s), for {plan.best.batch} samples: {told}"] if told else []
