"""Builds the runs that `geartrain.compare` executes: one per strategy, cluster and worker count."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

from geartrain.common.errors import ConfigurationError, RunError, TaskError
from geartrain.common.input_files import track_input_files
from geartrain.common.os_features import IS_POSIX
from geartrain.common.resource_limits import MAX_SEED, check_int_range, max_parallel_runs
from geartrain.models.tasks.timing_only import TimingOnlyTask
from geartrain.models.tasks.workload_cache import task_workload_if_traceable
from geartrain.models.tracing.meta_device import check_models_fit_in_ram
from geartrain.perf.trace.step_times import WARMUP_STEPS
from geartrain.run.compare.grid import ComparisonGrid
from geartrain.run.compare.output_folder import OP_TIMINGS_FILE
from geartrain.run.config import RunConfig
from geartrain.run.engines import EmulatedEngineFactory, RealEngineFactory, SimulatedEngineFactory
from geartrain.strategies import parse
from geartrain.training.core.strategy import Strategy
from geartrain.training.early_stopping import StoppingTargets
from geartrain.training.task.definition import Task
from geartrain.training.task.dry_run import validate_task
from geartrain.training.task.evaluation import evaluate_metrics

_Value = TypeVar("_Value")

DEFAULT_TASK_STEPS = 50
DEFAULT_STEPS_WITH_TARGET = 500
"""Default training steps per compared run, and the default limit when training to a target loss or metric."""

MIN_WORKLOAD_STEPS = 2
MAX_WORKLOAD_STEPS = 200
"""Bounds on the default number of timed steps when a model is simulated without training it.

Within them, the number covers whole synchronization periods of all compared strategies if possible.
"""

MAX_PERIOD_COVERED_BY_DEFAULT = 1000
"""Longest synchronization period, in steps, that a comparison's default length is extended to cover."""

MAX_NUM_SEEDS = 100
"""Largest count that `seeds` accepts. A larger number was probably meant as a seed."""


@dataclass(frozen=True, kw_only=True)
class ComparisonGridOptions:
    """Options shared by all runs of a comparison: steps, stopping criteria and outputs. See `geartrain.compare`.

    Args:
        seeds: At least one valid seed; see `parse_seeds`.
        resized_from: The previous worker counts, when resuming with different ones.
        cli_options: The command-line options, saved in `out` so that resuming need not repeat them.
    """

    steps: int | None = None
    seeds: Sequence[int] = (0,)
    lr_scales: Iterable[float] | str | None = None
    target_loss: float | None = None
    target_metric: float | None = None
    evaluate_every: int = 0
    charge_evaluation: bool = False
    checkpoint_every: int = 0
    keep_models: bool = False
    out: Path | None = None
    resume: bool = False
    overwrite: bool = False
    jobs: int | None = None
    timeout: str | None = None
    max_restarts: int = 0
    resized_from: Sequence[int] = ()
    cli_options: Mapping[str, Any] = field(default_factory=dict)


def build_comparison_grid(
    make_runs: Callable[[], Sequence[RunConfig]], options: ComparisonGridOptions
) -> ComparisonGrid:
    """Build a grid of runs that differ only in cluster, worker count and strategy.

    Args:
        make_runs: Creates the runs. The user files that it reads are fingerprinted and stored with the grid.

    Raises:
        ConfigurationError: If the runs or options are invalid.
    """
    with track_input_files() as files:
        return replace(_comparison_grid_from_runs(make_runs(), options), files=files)


def _comparison_grid_from_runs(runs: Sequence[RunConfig], options: ComparisonGridOptions) -> ComparisonGrid:
    first = runs[0]
    task = first.task or _as_meta_tensor_task(first)
    clusters = _unique(run.cluster for run in runs)
    # Keep duplicates, so that the grid can reject them.
    strategies = [run.strategy for run in runs if (run.cluster, run.workers) == (first.cluster, first.workers)]
    batches = {run.workers: run.batch for run in runs}
    model_bytes = _validate_and_estimate_model_bytes(first, task, batches, options)
    warnings_for_task = validate_task(task, max(batches.values()), options.seeds[0])
    engine_factory = _make_engine_factory(runs, options)
    return ComparisonGrid(
        task=task,
        subject=task.name,
        workload=first.workload or task_workload_if_traceable(task, options.seeds[0]),
        task_warnings=warnings_for_task,
        meta=first.task is None,
        strategies=strategies,
        clusters=clusters,
        ranks=list(batches),
        engine=engine_factory,
        engine_name=first.engine,
        steps=_choose_num_steps(first, strategies, options),
        batch=batches,
        seed=options.seeds[0],
        seeds=options.seeds if len(options.seeds) > 1 else (),
        lr_scales=_parse_distinct_values("--lr-scales", options.lr_scales, float, "numbers, like 0.3,1,3"),
        uses_default_compute=engine_factory.uses_default_compute,
        # Specialized strategies do other work per step than a plain loop, so that is no baseline for their efficiency.
        single=None if task.kind and task.kind.exclusive else parse("single"),
        out=options.out,
        resume=options.resume,
        overwrite=options.overwrite,
        resized_from=options.resized_from,
        checkpoint_every=options.checkpoint_every,
        keep_models=options.keep_models,
        targets=_make_stopping_targets(task, options),
        jobs=_num_parallel_jobs(first, options, model_bytes),
        asked=dict(options.cli_options),
        options={
            "task": first.subject if first.task else None,
            "workload": first.subject if first.workload else None,
            "depth": "numeric" if first.task else "shapes",
            "compute": {cluster.name: engine_factory.compute_model_name(cluster) for cluster in clusters},
        },
    )


def parse_seeds(given: int | str | Iterable[int]) -> tuple[int, ...]:
    """Return the seeds for a count, such as 3 or "3", or for a list, such as [4, 7], "4,7" or "7,"."""
    if isinstance(given, str) and given.isdecimal():
        given = int(given)
    if isinstance(given, int):
        if not 1 <= given <= MAX_NUM_SEEDS:
            raise ConfigurationError(
                f"--seeds {given}: give a number of seeds from 1 to {MAX_NUM_SEEDS}\n"
                f"  for only the seed {given}, give a list: --seeds {given},"
            )
        return tuple(range(given))
    listed = given.removesuffix(",") if isinstance(given, str) else given
    seeds = _parse_distinct_values("--seeds", listed, int, "integers, like 4,7, or a number of seeds") or (0,)
    for seed in seeds:
        check_int_range("--seeds", seed, minimum=0, maximum=MAX_SEED)
    return seeds


def _parse_distinct_values(
    flag: str, given: Iterable[object] | None, parse_item: Callable[[str], _Value], expected: str
) -> tuple[_Value, ...]:
    """Return the values of a list or a comma-separated string, which must be distinct."""
    if given is None:
        return ()
    try:
        values = tuple(parse_item(str(item)) for item in (given.split(",") if isinstance(given, str) else given))
    except (TypeError, ValueError):
        values = ()
    if not values or len(set(values)) < len(values):
        raise ConfigurationError(f"{flag} is {given!r}; give a list of distinct {expected}")
    return values


def _as_meta_tensor_task(run: RunConfig) -> Task:
    """Wrap the run's timing-only model description as a `Task`, so that the trainer can run it on meta tensors."""
    assert run.workload is not None, "a run has a workload or a task"
    return TimingOnlyTask(run.workload)


def _unique(values: Iterable[_Value]) -> list[_Value]:
    """Return the distinct values in order of first appearance."""
    unique_values: list[_Value] = []
    for value in values:
        if value not in unique_values:
            unique_values.append(value)
    return unique_values


def _num_parallel_jobs(run: RunConfig, options: ComparisonGridOptions, model_bytes: int) -> int:
    """Return how many runs to execute in parallel, assuming that each needs twice `model_bytes` of memory."""
    if options.jobs is not None:
        return options.jobs
    return max_parallel_runs(2 * model_bytes) if run.engine == "simulated" and IS_POSIX else 1


def _validate_and_estimate_model_bytes(
    run: RunConfig, task: Task, batches: Mapping[int, int], options: ComparisonGridOptions
) -> int:
    """Validate the options and return the bytes that the model replicas of one run need.

    Raises:
        ConfigurationError: If an option does not apply to the engine.
        TaskError: If the task has too few samples.
    """
    if options.max_restarts and run.engine != "real":
        raise ConfigurationError(
            f"--max-restarts {options.max_restarts} is for --engine real: leave it out. Simulated runs continue by "
            "themselves after what the cluster's [[events]] plan"
        )
    if run.engine == "simulated" and options.timeout:
        raise ConfigurationError(
            "--timeout is for real time; a simulated run that cannot continue is ended at once, so leave it out"
        )
    for workers, batch in batches.items():
        if workers <= batch:  # the grid rejects the other case
            task.batches(0, workers, batch, options.seeds[0])
    return (
        check_models_fit_in_ram(task, max(batches), "take fewer --workers, or a smaller model", options.seeds[0])
        if run.task
        else 0
    )


def _choose_num_steps(run: RunConfig, strategies: Sequence[Strategy], options: ComparisonGridOptions) -> int:
    if options.steps is not None:
        return options.steps
    period = max(
        (s.steps_per_period for s in strategies if s.steps_per_period <= MAX_PERIOD_COVERED_BY_DEFAULT), default=1
    )
    if run.workload:
        common_cycle = math.lcm(MIN_WORKLOAD_STEPS, *(strategy.steps_per_period for strategy in strategies))
        common_cycle = common_cycle if common_cycle <= MAX_WORKLOAD_STEPS else max(period, MIN_WORKLOAD_STEPS)
        profiling_steps = max(strategy.profiling_steps for strategy in strategies)
        # full cycles, even after skipping profiling steps
        return WARMUP_STEPS + common_cycle * (1 + -(-profiling_steps // common_cycle))
    has_target = options.target_loss is not None or options.target_metric is not None
    return max(DEFAULT_STEPS_WITH_TARGET if has_target else DEFAULT_TASK_STEPS, WARMUP_STEPS + period)


def _make_engine_factory(
    runs: Sequence[RunConfig], options: ComparisonGridOptions
) -> RealEngineFactory | SimulatedEngineFactory | EmulatedEngineFactory:
    first = runs[0]
    if first.engine == "real":
        return RealEngineFactory(options.timeout, options.max_restarts, max(run.workers for run in runs))
    if first.engine == "emulated":
        return EmulatedEngineFactory(first.compute, options.timeout)
    return SimulatedEngineFactory(runs, options.out / OP_TIMINGS_FILE if options.out else None, options.resume)


def _make_stopping_targets(task: Task, options: ComparisonGridOptions) -> StoppingTargets | None:
    if options.target_loss is None and options.target_metric is None and not options.evaluate_every:
        if options.charge_evaluation:
            raise ConfigurationError("--charge-evaluation has no effect without --target-metric or --evaluate-every")
        return None
    if options.target_metric is not None and not isinstance(task, TimingOnlyTask):
        _validate_target_metric(task, options.target_metric, options.seeds[0])
    return StoppingTargets(
        loss=options.target_loss,
        metric=options.target_metric,
        evaluate_every=options.evaluate_every,
        charge_evaluation=options.charge_evaluation,
    )


def _validate_target_metric(task: Task, target: float, seed: int) -> None:
    """Raise `ConfigurationError` if the task has no metric, or if its untrained model already meets `target`."""
    try:
        metrics = evaluate_metrics(task, task.build_model(seed))
    except RunError as error:  # nothing runs yet
        raise TaskError(str(error)) from error
    if not metrics:
        raise ConfigurationError(f"task {task.name!r} has no metric; give --target-loss instead")
    name, value = next(iter(metrics.items()))
    if task.meets_target(name, value, target):
        advice = (
            "" if name in task.lower_is_better else f"; if lower is better, add lower_is_better=[{name!r}] to the task"
        )
        raise ConfigurationError(
            f"the untrained model already meets --target-metric {target:g}: its {name} is {value:.3g}\n"
            f"  give a harder target{advice}"
        )
