"""From runs to the grid that `compare` works through."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

from geartrain.analysis.compare.grid import Grid
from geartrain.api.engines import Emulated, Real, Simulated
from geartrain.api.run import Run, traced
from geartrain.common.errors import ConfigurationError, RunError, TaskError
from geartrain.common.read import noted
from geartrain.common.resource_limits import MOST_SEED, check_whole, parallel_runs
from geartrain.models.tasks.workload_task import WorkloadTask
from geartrain.models.tracing.meta_device import check_room
from geartrain.perf.trace.means import WARM_UP
from geartrain.strategies import parse
from geartrain.training.core.strategy import Strategy
from geartrain.training.core.worker import Task, quality
from geartrain.training.early_stopping import Targets

_Value = TypeVar("_Value")

TASK_STEPS, TARGET_STEPS = 50, 500
"""Default steps of a task, and with a target."""

WORKLOAD_STEPS, MOST_WORKLOAD_STEPS = 2, 200
"""Default steps of a workload after the first, at least: whole cycles of all strategies, unless those are too many."""

MEASURED_TIMES = "compute.json"
"""In the folder of a grid: the times that computing was measured to take."""


@dataclass(frozen=True, kw_only=True)
class Course:
    """How runs go: how long, what ends them, what they leave. Arguments as of `geartrain.compare`.

    Args:
        resized_from: numbers of workers that took the runs so far, where others go on with them.
        asked: what the command line was asked, kept in `out` so that it need not be said again to go on.
    """

    steps: int | None = None
    seed: int = 0
    target_loss: float | None = None
    target_metric: float | None = None
    evaluate_every: int = 0
    charge_evaluation: bool = False
    checkpoint_every: int = 0
    out: Path | None = None
    resume: bool = False
    jobs: int | None = None
    patience: str | None = None
    max_restarts: int = 0
    resized_from: Sequence[int] = ()
    asked: Mapping[str, Any] = field(default_factory=dict)


def grid_of(asked: Callable[[], Sequence[Run]], course: Course) -> Grid:
    """The grid of runs that differ in cluster, workers and strategy only; ConfigurationError when it cannot be.

    Args:
        asked: makes the runs; files of the user's own that are read on the way decide how runs go, and are noted.
    """
    with noted() as files:
        return replace(_grid(asked(), course), files=files)


def _grid(runs: Sequence[Run], course: Course) -> Grid:
    first = runs[0]
    task = first.task or _motions(first)
    clusters = _each(run.cluster for run in runs)
    # Also those that were given twice, which the grid refuses.
    strategies = [run.strategy for run in runs if (run.cluster, run.workers) == (first.cluster, first.workers)]
    batches = {run.workers: run.batch for run in runs}
    size = _check(first, task, batches, course)
    engines = _engines(runs, course)
    return Grid(
        task=task,
        subject=task.name,
        workload=first.workload or traced(task, course.seed),
        meta=first.task is None,
        strategies=strategies,
        clusters=clusters,
        ranks=list(batches),
        engine=engines,
        engine_name=first.engine,
        steps=_steps(first, strategies, course),
        batch=batches,
        seed=course.seed,
        roofline=engines.is_roofline,
        single=parse("single"),
        out=course.out,
        resume=course.resume,
        resized_from=course.resized_from,
        checkpoint_every=course.checkpoint_every,
        targets=_targets(task, course),
        jobs=_jobs(first, course, size),
        asked=dict(course.asked),
        options={
            "task": first.subject if first.task else None,
            "workload": first.subject if first.workload else None,
            "depth": "numeric" if first.task else "shapes",
            "compute": {cluster.name: engines.text(cluster) for cluster in clusters},
        },
    )


def _motions(run: Run) -> Task:
    """A workload as a task without numbers."""
    assert run.workload is not None, "a run has a workload or a task"
    return WorkloadTask(run.workload)


def _each(values: Iterable[_Value]) -> list[_Value]:
    """Every value once, in the order in which they come first."""
    found: list[_Value] = []
    for value in values:
        if value not in found:
            found.append(value)
    return found


def _jobs(run: Run, course: Course, size: int) -> int:
    """How many runs go on at a time. Each needs `size` bytes for its models, and about as many again (chosen)."""
    if course.jobs is not None:
        return course.jobs
    return parallel_runs(2 * size) if run.engine == "simulated" else 1


def _check(run: Run, task: Task, batches: Mapping[int, int], course: Course) -> int:
    """The bytes that the models of a run take.

    ConfigurationError where the engine has no use for something, TaskError where there are too few samples.
    """
    if course.max_restarts and run.engine != "real":
        raise ConfigurationError(
            f"--max-restarts {course.max_restarts} is for --engine real: leave it out. Simulated runs continue by "
            "themselves after what the cluster's [[events]] plan"
        )
    if run.engine == "simulated" and course.patience:
        raise ConfigurationError(
            "--timeout is for real time; a simulated run that cannot continue is ended at once, so leave it out"
        )
    check_whole("--seed", course.seed, least=0, most=MOST_SEED)
    for workers, batch in batches.items():
        if workers <= batch:  # what is not, the grid refuses
            task.batches(0, workers, batch, course.seed)
    return check_room(task, max(batches), "take fewer --ranks, or a smaller model", course.seed) if run.task else 0


def _steps(run: Run, strategies: Sequence[Strategy], course: Course) -> int:
    if course.steps is not None:
        return course.steps
    if run.workload:
        cycles = math.lcm(WORKLOAD_STEPS, *(strategy.cycle for strategy in strategies))
        cycles = cycles if cycles <= MOST_WORKLOAD_STEPS else WORKLOAD_STEPS
        settling = max(strategy.settles_after for strategy in strategies)
        return WARM_UP + cycles * (1 + -(-settling // cycles))  # whole cycles of all, also where some leave out more
    return TASK_STEPS if course.target_loss is None and course.target_metric is None else TARGET_STEPS


def _engines(runs: Sequence[Run], course: Course) -> Real | Simulated | Emulated:
    first = runs[0]
    if first.engine == "real":
        return Real(course.patience, course.max_restarts)
    if first.engine == "emulated":
        return Emulated(first.compute, course.patience)
    return Simulated(runs, course.out / MEASURED_TIMES if course.out else None, course.resume)


def _targets(task: Task, course: Course) -> Targets | None:
    if course.target_loss is None and course.target_metric is None and not course.evaluate_every:
        if course.charge_evaluation:
            raise ConfigurationError("--charge-evaluation has no effect without --target-metric or --evaluate-every")
        return None
    if course.target_metric is not None and not isinstance(task, WorkloadTask) and not _has_metric(task, course.seed):
        raise ConfigurationError(f"task {task.name!r} has no metric; give --target-loss instead")
    return Targets(
        loss=course.target_loss,
        metric=course.target_metric,
        evaluate_every=course.evaluate_every,
        charge_evaluation=course.charge_evaluation,
    )


def _has_metric(task: Task, seed: int) -> bool:
    try:
        return bool(quality(task, task.model(seed)))
    except RunError as error:  # nothing runs yet
        raise TaskError(str(error)) from error
