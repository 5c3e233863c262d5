"""Implements `geartrain.plan`, which searches for the best training configuration."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from rich.console import Console

from geartrain.analysis.planner.convergence import ConvergenceStats
from geartrain.analysis.planner.export import PlanInputNames, as_command, as_json, as_python, as_toml
from geartrain.analysis.planner.plan_types import Plan, PlanCandidate, PlanRequest
from geartrain.analysis.planner.predictor import ProgressFn
from geartrain.analysis.planner.search import plan as find_plan
from geartrain.analysis.predict.prediction import TABLE_LEGEND, Prediction, format_number, predictions_table
from geartrain.analysis.report.result_base import DisplayItem, Paragraph, Result, render_result_page
from geartrain.api import user_args
from geartrain.api.progress import ProgressOption, ProgressUpdate
from geartrain.api.run import Run, to_run_specs
from geartrain.api.run_config import DEFAULT_BATCH_PER_WORKER
from geartrain.api.user_args import ClusterLike, TaskLike, WorkloadLike
from geartrain.common.errors import ConfigurationError, PlacementError
from geartrain.common.flag_names import use_argument_names_in_errors
from geartrain.common.units import format_time
from geartrain.perf.cluster import Cluster, Placement
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.trace.run_files import pretty_json

_MAX_REJECTIONS_SHOWN = 16
"""Maximum number of reasons to print for why the planner rejected strategies. plan.json lists all of them."""


@dataclass(frozen=True, repr=False)
class PlanResult(Result):
    """The result of `geartrain.plan`: the best configuration and the reasons for choosing it.

    Attributes:
        plan: The best candidate, the runners-up, and notes on the search.
        names: The model and cluster names as the user gave them.
    """

    plan: Plan
    names: PlanInputNames

    @property
    def run(self) -> Run:
        """The best training configuration found, as a `Run` that can be predicted, modified or trained."""
        request, best = self.plan.request, self.plan.best
        is_task = self.names.kind == "task"
        return Run(
            task=self.names.model_name if is_task else None,
            workload=None if is_task else request.checkpointed_workload(best.checkpointing),
            cluster=request.cluster,
            strategy=best.strategy,
            workers=best.ranks,
            batch=best.batch,
            compute=request.compute_model,
        )

    def display_items(self) -> Iterator[DisplayItem]:
        """Yield the report: top candidates, search notes, and the plan as a command, TOML and Python."""
        plan, names = self.plan, self.names
        yield predictions_table(_comparable_predictions([plan.best, *plan.runners_up]))
        yield Paragraph(_summarize_plan(plan.best, names))
        for title, lines in (
            ("How it was chosen", plan.notes),
            ("Why the others lost", plan.explanations),
            (
                "Shorter steps, but perhaps more of them (measure how many, and give --statistics)",
                _describe_faster_strategies(plan),
            ),
            ("Change what is learned, without clearly shorter steps", _describe_slower_strategies(plan)),
            ("Not considered", _describe_rejected_strategies(plan)),
        ):
            if lines:
                yield Paragraph(f"\n{title}", "bold")
                yield from (Paragraph(f"  {line}") for line in lines)
        for title, text in (
            ("Command", as_command(plan, names)),
            ("TOML", as_toml(plan, names)),
            ("Python", as_python(plan, names)),
        ):
            yield Paragraph(f"\n{title}", "bold")
            yield Paragraph(text.rstrip(), "code")
        yield Paragraph(f"\n{TABLE_LEGEND}", "dim")

    def records(self) -> list[dict[str, Any]]:
        """Return the predicted metrics of the best configuration and of each runner-up, as one dict each."""
        return [
            _most_accurate_prediction(candidate).records()[0] for candidate in (self.plan.best, *self.plan.runners_up)
        ]

    def files(self) -> Mapping[str, bytes]:
        plan, names = self.plan, self.names
        return {
            "plan.json": pretty_json(as_json(plan, names)),
            "plan.toml": as_toml(plan, names).encode(),
            "plan.py": as_python(plan, names).encode(),
            "plan.sh": f"{as_command(plan, names)}\n".encode(),
        }

    def to_html(self) -> str:
        return render_result_page(f"Plan: {self.names.model_name} on {self.names.cluster}", self.display_items())


def plan(
    *,
    workload: WorkloadLike | None = None,
    task: TaskLike | None = None,
    cluster: ClusterLike = "ethernet-10g",
    workers: int = 8,
    batch: int | None = None,
    min_efficiency: float = 0.0,
    statistics: str | Path | None = None,
    compute: str | ComputeModel | None = None,
    progress: ProgressOption = None,
) -> PlanResult:
    """Choose the strategy, options, batch size, workers and servers for a model on a cluster.

    Args:
        workload, task, cluster, compute: See `geartrain.Run`.
        workers: Maximum number of workers, not counting servers.
        batch: Global batch size. Default: chosen by memory and throughput; for a task, 32 per worker.
        min_efficiency: Lowest acceptable per-worker throughput relative to a single worker, from 0 to 1. Fewer workers
            are used if needed.
        statistics: Output folder of a `geartrain.compare` with a target. Strategies that change convergence are then
            considered too, using their measured steps to the target.
        progress: See `geartrain.compare`.

    Raises:
        InsufficientMemoryError: If no configuration fits in device memory.

    Example:
        >>> found = plan(workload="alexnet", cluster="ethernet-10g", workers=4)
        >>> found.run.cluster.name
        'ethernet-10g'
    """
    with use_argument_names_in_errors():
        request_and_names = build_plan_request(
            workload=workload,
            task=task,
            cluster=cluster,
            workers=workers,
            batch=batch,
            min_efficiency=min_efficiency,
            statistics=statistics,
            compute=compute,
        )
        return run_planner(*request_and_names, progress=progress)


def build_plan_request(
    *,
    workload: WorkloadLike | None,
    task: TaskLike | None,
    cluster: ClusterLike,
    workers: int,
    batch: int | None,
    min_efficiency: float,
    statistics: str | Path | None,
    compute: str | ComputeModel | None,
) -> tuple[PlanRequest, PlanInputNames]:
    """Return the planner request and display names for `plan`'s arguments. Raises `ConfigurationError` if invalid."""
    if not 0 <= min_efficiency <= 1:
        raise ConfigurationError(f"--min-efficiency {min_efficiency:g} is out of range; give a number from 0 to 1")
    workers = user_args.resolve_worker_count(workers)
    # A task has limited data, so use the default batch size instead of searching for one.
    batch = workers * DEFAULT_BATCH_PER_WORKER if task is not None and batch is None else batch
    if batch is not None and batch < workers:
        raise ConfigurationError(f"--batch {batch} leaves some of {workers} workers without a sample; give more")
    run = Run(workload=workload, task=task, cluster=cluster, workers=workers, batch=batch, compute=compute)
    spec = to_run_specs([run])[0]
    planning_cluster = (
        user_args.resolve_cluster(run.cluster, "speed") if _is_heterogeneous(run.cluster, workers) else run.cluster
    )
    names = PlanInputNames(
        kind="workload" if run.workload else "task",
        model_name=next((argument for argument in (workload, task) if isinstance(argument, str)), run.subject),
        cluster=run.cluster.name if isinstance(cluster, Cluster) else str(cluster),
        batch_split=planning_cluster.batch_split if planning_cluster.batch_split != run.cluster.batch_split else None,
    )
    request = PlanRequest(
        workload=spec.workload,
        cluster=planning_cluster,
        ranks=workers,
        batch=batch,
        compute_model=spec.compute_model,
        min_efficiency=min_efficiency,
        statistics=ConvergenceStats.read(Path(statistics)) if statistics else None,
        allow_recompute=run.workload is not None and "activation_checkpoint=" not in names.model_name,
    )
    return request, names


def _is_heterogeneous(cluster: Cluster, workers: int) -> bool:
    """Return whether the devices differ. Batches are then split by speed, which does not change the gradient."""
    try:
        return len(Placement(cluster, workers).distinct_ranks) > 1
    except PlacementError:  # the planner reports this
        return False


def run_planner(request: PlanRequest, names: PlanInputNames, *, progress: ProgressOption = None) -> PlanResult:
    """Search for the best plan while reporting progress."""
    with _status_reporter(progress) as report_status:
        return PlanResult(find_plan(request, report_status), names)


@contextmanager
def _status_reporter(progress: ProgressOption) -> Iterator[ProgressFn]:
    """Yield a function that sends status messages to the user's callback or to a terminal status line."""
    if callable(progress):
        yield lambda message: progress(ProgressUpdate(0, 0, message))
        return
    console = Console(stderr=True, highlight=False)
    if progress is False or not console.is_terminal:
        yield lambda message: None
        return
    with console.status("") as status:
        yield status.update


def _most_accurate_prediction(candidate: PlanCandidate) -> Prediction:
    """Return a configuration's simulated performance if all its ranks were simulated, else the analytical one."""
    return candidate.simulated if candidate.simulated and candidate.fully_simulated else candidate.analytical


def _comparable_predictions(candidates: Sequence[PlanCandidate]) -> list[Prediction]:
    """Return performance predictions that can be compared fairly: either all simulated or all analytical.

    If the first candidate configuration was simulated at full scale, those that were not are left out.
    """
    if not candidates[0].fully_simulated:
        return [candidate.analytical for candidate in candidates]
    return [_most_accurate_prediction(candidate) for candidate in candidates if candidate.fully_simulated]


def _summarize_plan(best: PlanCandidate, names: PlanInputNames) -> str:
    services = f" and {best.num_service_ranks} service(s)" if best.num_service_ranks else ""
    estimator = "by the analytical model"
    if best.simulated:
        partial_estimator = f"by the analytical model and a simulation of {best.simulated.spec.ranks} workers"
        estimator = "simulated" if best.fully_simulated else partial_estimator
    return (
        f"Plan for {names.with_checkpointing(best.checkpointing)} on {names.cluster}: "
        f"{best.strategy} with {best.ranks} "
        f"worker(s){services}, {best.analytical.spec.local_batch_text} each, "
        f"{format_time(best.step_time)} a step ({estimator}), "
        f"{format_number(best.batch / best.step_time)} samples per second"
    )


def _describe_rejected_strategies(plan: Plan) -> list[str]:
    """Return one line per rejected strategy and reason, merging option variants with the same reason."""
    descriptions = dict[tuple[str, str], str]()
    for candidate, reason in plan.rejected:
        descriptions.setdefault((candidate.partition(":")[0], reason), f"{candidate}: {reason}")
    return list(descriptions.values())[:_MAX_REJECTIONS_SHOWN]


def _describe_faster_strategies(plan: Plan) -> list[str]:
    return [
        f"{candidate.strategy}: {format_time(candidate.step_time)} a step "
        f"of {candidate.batch} samples with {candidate.ranks} worker(s), "
        f"so it wins if it needs less than {plan.best.score / candidate.score:.3g} times the steps"
        for candidate in plan.faster_inexact_candidates
    ]


def _describe_slower_strategies(plan: Plan) -> list[str]:
    """Return a report line naming the strategies that would affect convergence without making steps faster."""
    descriptions = ", ".join(
        f"{candidate.strategy} {format_time(candidate.score * plan.best.batch)}"
        for candidate in plan.slower_inexact_candidates
    )
    return (
        [f"with {plan.slower_inexact_candidates[0].ranks} worker(s), for {plan.best.batch} samples: {descriptions}"]
        if descriptions
        else []
    )
