"""`Run`: one training run as a value; everything that is asked or done begins with it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal, get_args

from geartrain.analysis.predict.answers import answer, explained
from geartrain.analysis.predict.prediction import Prediction
from geartrain.analysis.predict.question import Question
from geartrain.api import given
from geartrain.api.given import GivenCluster, GivenStrategy, GivenTask, GivenWorkload
from geartrain.common.errors import ConfigurationError, UnknownName
from geartrain.common.flag_names import python_words
from geartrain.common.resource_limits import check_whole
from geartrain.perf.cluster import Cluster
from geartrain.perf.cluster.load import LOCAL as LOCAL
from geartrain.perf.compute.compute import ComputeModel, parse_compute
from geartrain.perf.compute.table import Table
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.worker import Task

if TYPE_CHECKING:
    from geartrain.analysis.compare.runner import Comparison
    from geartrain.api.progress import GivenProgress

SAMPLES_PER_WORKER = 32
"""The default batch: so many for each worker of a run, whatever else is asked beside it."""

MEASURED = "measured"
ROOFLINE = "roofline"

EngineName = Literal["emulated", "real", "simulated"]


@dataclass(frozen=True, kw_only=True, init=False, repr=False)
class Run:
    """A training run: what is trained, on which machines, how, and by how many workers.

    Each argument takes a name, an object or, where there are files, a path. What cannot be is refused here, before
    anything runs; whether the cluster has room for all workers is asked when something is done with the run.

    Args:
        workload: the shape of a model, without numbers: "resnet50", "gpt2:dtype=bf16", "hf:ID", "FILE.py:FUNCTION", a
            `geartrain.Model` or a module that has its `example_input_array`.
        task: instead of a workload, a model with data that is really trained: "digits", "FILE.py:CLASS", or a `Task`.
        cluster: a preset ("ethernet-10g"), a TOML file, or a `Cluster`.
        strategy: "dasgd:period=4", `geartrain.DaSGD(period=4)`. Default: synchronous; of one worker, single.
        workers: how many train; servers are extra.
        batch: samples per step of all workers together. Default: 32 for each worker.
        engine: what runs it: "simulated" under a virtual clock, "real" on processes of this machine, "emulated" on
            processes of this machine behind links as slow as the cluster's.
        compute: what prices computing in virtual time: "roofline", "measured", "constant:10 us", "table:FILE",
            "profile:FILE", or a `ComputeModel`. Default: measured for a task on the cluster "local", else roofline;
            None, real time, where the engine does not simulate.
        shares: how each batch is dealt to the workers: "equal", or "speed", in proportion to the speed of their
            devices. Default: as the cluster file says; equal if it says nothing.

    Example:
        >>> Run(workload="resnet50", cluster="ethernet-10g", workers=2)
        Run(workload='resnet50', cluster='ethernet-10g', strategy='synchronous', workers=2, batch=64)
    """

    workload: Workload | None
    task: Task | None = field(hash=False)  # tasks of a user's own may have no hash
    cluster: Cluster
    strategy: Strategy
    workers: int
    batch: int
    engine: EngineName
    compute: str | ComputeModel | None

    @python_words()
    def __init__(
        self,
        *,
        workers: int,
        workload: GivenWorkload | None = None,
        task: GivenTask | None = None,
        cluster: GivenCluster = LOCAL,
        strategy: GivenStrategy | None = None,
        batch: int | None = None,
        engine: str = "simulated",
        compute: str | ComputeModel | None = None,
        batch_split: str | None = None,
    ) -> None:
        if (task is None) == (workload is None):
            raise ConfigurationError("give either --task or --workload, e.g. --task digits or --workload resnet50")
        workers = given.the_workers(workers)
        if strategy is None:
            strategy = "single" if workers == 1 else "synchronous"
        values = {
            "workload": None if workload is None else given.the_workload(workload),
            "task": None if task is None else given.the_task(task),
            "cluster": given.the_cluster(cluster, batch_split),
            "strategy": given.the_strategy(strategy),
            "workers": workers,
            "batch": SAMPLES_PER_WORKER * workers if batch is None else _batch(batch),
            "engine": engine,
            "compute": compute,
        }
        for name, value in values.items():
            object.__setattr__(self, name, value)
        _check_engine(self)
        if compute is None and engine == "simulated":
            object.__setattr__(self, "compute", default_compute(self.task, self.cluster))
        elif compute is not None and not (compute == MEASURED and self.task):
            model_of(compute)  # a mistake shows now

    @property
    def subject(self) -> str:
        """What is trained, in the words that stand for it."""
        return self.workload.name if self.workload else given.task_text(self.task)

    def __repr__(self) -> str:
        shown = {
            "workload" if self.workload else "task": self.subject,
            "cluster": self.cluster.name,
            "strategy": str(self.strategy),
            "workers": self.workers,
            "batch": self.batch,
        }
        if self.engine != "simulated":
            shown["engine"] = self.engine
        if self.compute is not None and str(self.compute) != default_compute(self.task, self.cluster):
            shown["compute"] = str(self.compute)
        return f"Run({', '.join(f'{name}={value!r}' for name, value in shown.items())})"

    def question(self) -> Question:
        """What `predict`, `sweep` and `plan` ask: the run with the shape of its step and the price of computing."""
        return questions([self])[0]

    def train(
        self, *, steps: int | None = None, seed: int = 0, out: str | Path | None = None, progress: GivenProgress = None
    ) -> Comparison:
        """Run it on its engine; of a workload, the steps are simulated on shapes.

        Args:
            steps, seed, out, progress: as of `geartrain.compare`.

        Example:
            >>> Run(task="digits", cluster="ethernet-1g", workers=2).train(steps=20).results[0].steps
            20
        """
        from geartrain.api.compare import train  # which is made of runs

        return train(self, steps=steps, seed=seed, out=out, progress=progress)

    def predict(self, *, simulate: bool = False) -> Prediction:
        """What a step takes, what it needs of memory, energy and money, what bounds it and what would help.

        Args:
            simulated: simulate a few steps on shapes, where the default asks the strategy's closed form.

        Raises PlacementError where the cluster has too few devices, StrategyError where the strategy cannot train this.

        Example:
            >>> run = Run(workload="resnet50", cluster="ethernet-10g", workers=2)
            >>> round(run.predict().step_time, 4)
            0.1107
        """
        with python_words():
            return explained(answer(self.question(), simulated=simulate))


def runs(
    *,
    workload: GivenWorkload | None = None,
    task: GivenTask | None = None,
    cluster: GivenCluster | Iterable[GivenCluster] = LOCAL,
    strategies: GivenStrategy | Iterable[GivenStrategy] | None = None,
    workers: int | Iterable[int],
    batch: int | None = None,
    batch_per_worker: int | None = None,
    engine: str = "simulated",
    compute: str | ComputeModel | None = None,
    shares: str | None = None,
) -> list[Run]:
    """A run for each cluster, number of workers and strategy, in this order; arguments as of `Run`, one or several."""
    if batch is not None and batch_per_worker is not None:
        raise ConfigurationError(
            "--batch is the total over all workers, --batch-per-worker that of each: give one of them"
        )
    each = None if batch_per_worker is None else _batch(batch_per_worker)
    named: Sequence[Strategy | None] = [None] if strategies is None else given.several_strategies(strategies)
    shape = None if workload is None else given.the_workload(workload)
    trained = None if task is None else given.the_task(task)
    return [
        Run(
            workload=shape,
            task=trained,
            cluster=machines,
            strategy=strategy,
            workers=count,
            batch=batch if each is None else each * count,
            engine=engine,
            compute=compute,
            batch_split=shares,
        )
        for machines in given.several_clusters(cluster)
        for count in given.several_workers(workers)
        for strategy in named
    ]


def questions(runs: Sequence[Run]) -> list[Question]:
    """The runs as questions to the closed forms and to simulations on shapes; one task is traced and measured once."""
    shapes: dict[int, Workload] = {}
    measured: dict[int, ComputeModel] = {}
    return [_question(run, runs, shapes, measured) for run in runs]


def _question(
    run: Run, runs: Sequence[Run], shapes: dict[int, Workload], measured: dict[int, ComputeModel]
) -> Question:
    task, shape = run.task, run.workload
    if task is not None:
        shape = shapes.get(id(task)) or shapes.setdefault(id(task), traced(task))
    assert shape is not None, "a run has a workload or a task"
    compute = default_compute(task, run.cluster) if run.compute is None else run.compute
    if compute == MEASURED and task is not None:
        if id(task) not in measured:
            sizes = {size for one in runs if one.task is task for size in shares(one.batch, one.workers)}
            measured[id(task)] = model_of(MEASURED, lambda: _measured(task, sizes))
        model = measured[id(task)]
    else:
        model = model_of(compute)
    return Question(
        workload=shape, cluster=run.cluster, strategy=run.strategy, ranks=run.workers, batch=run.batch, model=model
    )


def traced(task: Task, seed: int = 0) -> Workload:
    """The shape of a task's step."""
    from geartrain.models.tasks.shape import task_shape  # which takes long to load

    return task_shape(task, seed)


def _measured(task: Task, sizes: set[int]) -> Table:
    from geartrain.analysis.calibration.op_timing import measure_table  # likewise

    return measure_table(task, sorted(sizes))


def shares(batch: int, workers: int) -> set[int]:
    """How many samples a worker takes at once: two numbers where the batch does not divide."""
    return {size for size in (batch // workers, -(-batch // workers)) if size}


def default_compute(task: Task | None, cluster: Cluster) -> str:
    """What prices computing where nothing was said: this machine is measured, others have data sheets."""
    return MEASURED if task is not None and cluster.name == LOCAL else ROOFLINE


def model_of(compute: str | ComputeModel, measure: Callable[[], Table] | None = None) -> ComputeModel:
    """The model that prices computing.

    Args:
        measure: makes a table of this machine, for "measured"; refused where nothing can be run.
    """
    if isinstance(compute, ComputeModel):
        return compute
    if isinstance(compute, str):
        return parse_compute(compute, measure)
    raise given.refused("compute", compute, "a string like 'roofline' or a ComputeModel")


def _batch(batch: int) -> int:
    count = given.whole("batch", batch)
    if count < 1:
        raise ConfigurationError(f"--batch {count}: a step needs at least 1 sample")
    check_whole("--batch", count)
    return count


def _check_engine(run: Run) -> None:
    """ConfigurationError where an engine cannot run this."""
    if run.engine not in get_args(EngineName):
        raise UnknownName("engine", run.engine, get_args(EngineName))
    if run.engine == "simulated":
        return
    if run.workload:
        raise ConfigurationError(
            f"--workload {run.subject} has shapes and no numbers, so it cannot run for real; "
            "use --engine simulated, or --task"
        )
    if run.engine == "emulated" and run.cluster.name == LOCAL:
        raise ConfigurationError(
            "--engine emulated builds another cluster's links on this machine: give --cluster, e.g. ethernet-1g"
        )
    if run.engine == "real" and run.cluster.name != LOCAL:
        raise ConfigurationError(
            f"--engine real runs on this machine, not on {run.cluster.name!r}; leave out --cluster, "
            "or use --engine simulated"
        )
    if run.engine == "real" and run.compute is not None:
        raise ConfigurationError(
            "--compute estimates compute time in simulations; --engine real measures it, so leave it out"
        )
