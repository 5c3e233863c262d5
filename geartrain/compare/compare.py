"""Implements `geartrain.compare`, which runs several strategies and reports them side by side."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import closing
from dataclasses import replace
from numbers import Real
from pathlib import Path
from typing import Any, TypeVar

from geartrain.common.errors import ConfigurationError
from geartrain.common.input_files import track_input_files
from geartrain.common.options import Option, on_command_line
from geartrain.common.os_features import IS_POSIX
from geartrain.common.resource_limits import MAX_SEED, check_int_range, max_parallel_runs
from geartrain.compare.comparison import Comparison
from geartrain.compare.grid import MAX_STEPS_FACTOR, Grid
from geartrain.compare.output_folder import OP_TIMINGS_FILE
from geartrain.compare.runner import run_grid
from geartrain.compare.targets import end_of_schedule, prepare_targets
from geartrain.core.strategy import Strategy
from geartrain.core.task.dry_run import has_batch_norm, validate_task
from geartrain.core.trace.step_times import WARMUP_STEPS
from geartrain.runtime.launch.launch import current_launch, join_launch
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.tracing.meta_device import check_models_fit_in_ram
from geartrain.simulator.models.workload_cache import task_workload_if_traceable
from geartrain.simulator.progress_display import ProgressOption, make_progress
from geartrain.simulator.runs.arguments import (
    ClusterLike,
    WorkloadLike,
    fit_worker_counts,
    resolve_clusters,
    resolve_worker_counts,
)
from geartrain.simulator.runs.engines import create_engines
from geartrain.simulator.runs.run import Run, expand_run_grid
from geartrain.strategies.data_parallel.single import Single
from geartrain.trainer.run.arguments import StrategyLike, TaskLike, validate_batch_size
from geartrain.trainer.run.config import TrainingOptions
from geartrain.trainer.run.options import RunOptions, as_folder
from geartrain.trainer.run.rank_agreement import agree_on_runs, check_same
from geartrain.trainer.run.run import unchecked_copy
from geartrain.trainer.run.startup import Startup

_Value = TypeVar("_Value")

DEFAULT_STRATEGIES = ("parameter_server", "peer_to_peer", "ddp")
"""The strategies that `compare` runs by default, unless the task is specialized and has its own."""


DEFAULT_TASK_STEPS = 50
DEFAULT_STEPS_WITH_TARGET = 500
"""Default training steps per compared run, and the default limit when training to a target loss or metric."""

MIN_WORKLOAD_STEPS = 2
MAX_WORKLOAD_STEPS = 200
"""Bounds on the default number of timed steps when a model is simulated without training it.

Within them, the number covers whole synchronization periods of all compared strategies if possible.
"""

MAX_PERIOD_COVERED_BY_DEFAULT = 1000
"""Longest synchronization period or warm-up, in steps, that a comparison's default length is extended to cover."""

MAX_NUM_SEEDS = 100
"""Largest count that `seeds` accepts. A larger number was probably meant as a seed."""

DEFAULT_WORKER_COUNTS = (2, 4)


def compare(
    *,
    task: TaskLike | None = None,
    workload: WorkloadLike | None = None,
    strategies: StrategyLike | Iterable[StrategyLike] | None = None,
    cluster: ClusterLike | Iterable[ClusterLike] = LOCAL_CLUSTER_NAME,
    workers: int | Iterable[int] | None = None,
    batch: int | Iterable[int] | None = None,
    engine: str = "simulated",
    compute: str | ComputeModel | None = None,
    batch_split: str | None = None,
    steps: int | None = None,
    seeds: int | str | Iterable[int] = 1,
    lr_scales: str | Iterable[float] | None = None,
    one_worker_budget: float = 1.0,
    target_loss: float | None = None,
    target_metric: float | None = None,
    evaluate_every: int = 0,
    count_evaluation: bool = False,
    checkpoint_every: int = 0,
    keep_models: bool = False,
    out: str | Path | None = None,
    resume: bool = False,
    overwrite: bool = False,
    jobs: int | None = None,
    executor: Executor | None = None,
    device: str | None = None,
    timeout: str | None = None,
    log_to: str | Sequence[str] | None = None,
    log_every: int = TrainingOptions.log_every,
    progress: ProgressOption = None,
) -> Comparison:
    """Train or simulate every combination of strategy, cluster and worker count, and compare the results.

    Under torchrun, srun, mpirun or Ray Train, call this in every process with `engine="real"`. The processes run one
    comparison across all nodes, and each receives the result.

    Args:
        task, workload, strategies, cluster, workers, batch, engine, compute, batch_split: See `geartrain.Run`.
            `strategies`, `cluster` and `workers` also accept several values. Default strategies: parameter_server,
            peer_to_peer and ddp, or those written for a specialized task such as a graph. `single` always runs on
            one worker, with the global batch of the most workers, and is ranked against them.
            Default workers: 2 and 4, or as many as the cluster has.
            Several batch sizes need a target. Every strategy is then reported at its best.
        steps: Number of training steps. Default: 50 for a task, 3 for a workload; more if needed to time a whole
            period of each strategy. With a target, `Task.schedule_steps()` or else 500, and all strategies get equal
            time: a run that could still win continues, up to ten times these steps or the end of the schedule. A
            learning rate or batch size that has lost to its strategy's best stops sooner.
        seeds: A number of seeds, which start at 0, or a list of particular ones. A seed determines the weights, the
            data order and the cluster's jitter. With several, the mean and the standard deviation are reported.
        lr_scales: Search the learning rate. Every strategy trains with each of these multiples of the task's learning
            rate, for the same time and seeds, and is reported at its best. If that is the lowest or the highest, it is
            halved or doubled until the result gets worse.
        one_worker_budget: With a target, one worker alone and then the leading strategies try several batch sizes and
            learning rates, and the speedup compares the best of each. This limits the estimated cost of one worker's
            trials, as a multiple of the cost of the compared runs. The strategies get about as much. 0 skips both, and
            then there is no speedup. It may be raised on resume.
        target_loss: Stop a run when its model's loss on `eval_data` is at most this. A task without such data is
            judged on a fixed set of training samples, unless they are a stream.
        target_metric: Stop a run when the task's main metric is this or better. One that is no mean over samples,
            such as F1 or RMSE, is computed on all of `eval_data` in one batch, if that is small enough.
        evaluate_every: Steps between evaluations on worker 0. With a target, it is rounded up to whole periods of each
            strategy, and by default starts at 10 and grows with the run. Otherwise the default is only at the end.
        count_evaluation: Count periodic evaluations as training time.
        checkpoint_every: Steps between checkpoints, which are saved in `out`. 0 disables them.
        keep_models: Save each run's model as safetensors, in the subfolder `model` of its folder in `out`. It is the
            model that met the target, or else the final one.
        out: Folder for each run's configuration, step log and timeline.
        resume: Resume the comparison in `out`. Finished runs are loaded; the others continue from their last
            checkpoint. `steps` may be raised, which extends the runs that have not reached their target.
            `workers` may change if the global batch size stays.
        overwrite: Delete an earlier comparison in `out`. Without this or `resume`, finding one is an error.
        jobs: Number of simulated runs to execute in parallel processes. Default: the number of cores.
        executor: Executes the simulated runs instead of those processes, for example on a cluster. Its workers need
            the same packages, but no shared folder: the task and your modules are sent to them, and each run's files
            come back. You shut it down.
        device: Where to compute. Simulated runs take "cpu", which is their default, "cuda" or "mps"; a GPU runs one
            at a time. For real runs, see `train`.
        timeout: Abort a run that makes no progress for this long. Default: "10 min".
        log_to, log_every: Send the live curves of every run to trackers; see `geartrain.train`.
        progress: True shows progress on stderr; by default it is shown if stderr is a terminal. A function is called
            whenever a run starts or ends, with an object that has `done`, `total` and `text`.

    Returns:
        The verdicts and the results of all runs, including partial ones. A failed run does not stop the others.

    Example:
        >>> found = compare(workload="alexnet", cluster="ethernet-10g", strategies=["ddp", "dear"], workers=2)
        >>> [round(result.timing.step_time, 4) for result in found.results]
        [0.206, 0.1996]
    """
    check_executor(executor, engine, jobs)
    seed_list = parse_seeds(seeds)
    scales = parse_lr_scales(lr_scales)
    batches = parse_batch_sizes(batch)
    one_worker_budget = _parse_one_worker_budget(one_worker_budget)
    # These are read twice, which an iterator would not survive.
    if isinstance(strategies, Iterator):
        strategies = list(strategies)
    if isinstance(cluster, Iterator):
        cluster = list(cluster)
    if workers is None:
        workers = fit_worker_counts(DEFAULT_WORKER_COUNTS, cluster)
    worker_counts = sorted(resolve_worker_counts(workers))

    with join_launch(timeout, engine) as launch:
        check_same(launch, {"one_worker_budget": one_worker_budget})
        # The user's files that this block reads are fingerprinted, so that resuming notices changes.
        with track_input_files() as files:
            runs = expand_run_grid(
                task=task,
                workload=workload,
                strategies=strategies,
                general_defaults=_default_strategies(cluster, worker_counts[-1]) if strategies is None else (),
                cluster=cluster,
                workers=worker_counts,
                batch=batches[0] if batches else None,
                engine=engine,
                compute=compute,
                batch_split=batch_split,
            )
            if len(batches) > 1:
                runs = _with_batch_sizes(runs, batches)
            runs = _with_single_on_one_worker(runs)
            has_target = target_loss is not None or target_metric is not None
            options = RunOptions(
                steps=_default_steps(runs, has_target) if steps is None else steps,
                seed=seed_list[0],
                evaluate_every=evaluate_every,
                count_evaluation=count_evaluation,
                target_loss=target_loss,
                target_metric=target_metric,
                out=as_folder(out),
                keep_model=keep_models,
                checkpoint_every=checkpoint_every,
                resume=resume,
                overwrite=overwrite,
                timeout=timeout,
                device=device,
                log_to=log_to,
                log_every=log_every,
                progress=False,
            )
            follow_schedule = has_target and steps is None
            grid = build_grid(
                runs, options, seed_list, scales, jobs, follow_schedule=follow_schedule, runs_here=executor is None
            )

        named = {"task": task, "workload": workload, "strategies": strategies, "cluster": cluster, "compute": compute}
        arguments = {
            **{name: saved_name(value) for name, value in named.items()},
            "workers": worker_counts,
            "batch": batches[0] if len(batches) == 1 else batches or None,
            "engine": engine,
            "batch_split": batch_split,
            "steps": None if steps is None else options.steps,
            "seeds": list(seed_list),
            "lr_scales": list(scales) or None,
            "one_worker_budget": one_worker_budget,
            "target_loss": target_loss,
            "target_metric": target_metric,
            "evaluate_every": options.evaluate_every,
            "count_evaluation": count_evaluation,
            "checkpoint_every": options.checkpoint_every,
            "keep_models": keep_models,
            "device": device if runs[0].simulates_on_gpu(options.device) else None,
            "log_to": log_to,
            "log_every": options.log_every,
        }
        restorable = all(is_named(value) for value in named.values())
        grid = replace(
            grid, one_worker_budget=one_worker_budget, arguments=arguments, restorable=restorable, files=files
        )

        with closing(grid.engines):
            grid.check()
            with make_progress(progress if launch.rank == 0 else False, len(grid.jobs)) as reporter:
                return run_grid(grid, reporter, executor)


def build_grid(
    runs: Sequence[Run],
    options: RunOptions,
    seeds: Sequence[int],
    lr_scales: Sequence[float],
    jobs: int | None,
    *,
    follow_schedule: bool,
    runs_here: bool,
    run_lr_scales: Sequence[float] = (),
) -> Grid:
    """Try out the task, trace it, and choose the engine, the baseline and the number of processes.

    With `follow_schedule`, the steps are those of the task's learning-rate schedule, if it has an end. Without
    `runs_here`, the runs need not fit this machine.

    `runs` may be any list for one task, each with its own strategy, workers and batch size. Give `single` one worker.
    To compare them each at its own learning rate, pass one of `run_lr_scales` for each, and no `lr_scales`:

        grid = build_grid(runs, options, seeds, (), jobs, follow_schedule=False, runs_here=True, run_lr_scales=scales)
        with closing(grid.engines):
            grid.check()
            comparison = run_grid(grid, reporter, executor)

    The folder and resuming are those of `options`. Each strategy and number of workers gets one row.
    """
    options.check(runs[0])
    options.check_checkpoints_by_steps()
    launch = current_launch(runs[0].engine)
    check_same(launch, {"seeds": seeds, "lr_scales": lr_scales, "cluster": [run.cluster.name for run in runs]})
    runs = agree_on_runs(runs, options)
    first = runs[0]
    task = first.training_task()
    for workers, batch in dict.fromkeys((run.workers, run.batch) for run in runs):
        if workers <= batch:  # the grid rejects the other case
            task.batches(0, workers, batch, options.seed)  # raises if there are too few samples
    model_bytes = 0
    if first.task is not None and runs_here and not launch.is_launched:
        advice = f"take fewer {Option('workers')}, or a smaller model"
        model_bytes = check_models_fit_in_ram(task, max(run.workers for run in runs), advice, options.seed)
    warnings = validate_task(task, max(run.batch for run in runs), options.seed)
    if options.has_target:
        task, target_warnings = prepare_targets(task, options)
        runs = [unchecked_copy(run, task=task) for run in runs]
        warnings = (*warnings, *target_warnings)
    if follow_schedule:
        options = replace(options, steps=task.schedule_steps() or options.steps)
    depends_on_split = False
    if options.has_target:
        schedule_steps = end_of_schedule(task, options.steps, MAX_STEPS_FACTOR * options.steps)
        options = replace(options, schedule_steps=schedule_steps)
        depends_on_split = not task.sync_batch_norm and has_batch_norm(task.build_model(options.seed))
    warnings = (*warnings, *task.warnings_for_steps(options.steps))

    if jobs is None:
        jobs = 1
        if runs_here and first.engine == "simulated" and IS_POSIX and not first.simulates_on_gpu(options.device):
            jobs = max_parallel_runs(2 * model_bytes)  # assuming that a run needs twice the memory of its models
    return Grid(
        runs=runs,
        options=options,
        startup=Startup(warnings=warnings),
        traced=first.workload or task_workload_if_traceable(task, options.seed),
        engines=create_engines(runs, options, timings_file=options.out / OP_TIMINGS_FILE if options.out else None),
        seeds=seeds,
        lr_scales=lr_scales,
        run_lr_scales=run_lr_scales,
        depends_on_split=depends_on_split,
        baseline=Single(),
        processes=jobs,
    )


def _with_batch_sizes(runs: Sequence[Run], batches: Sequence[int]) -> list[Run]:
    """Return each of `runs` once for each batch size."""
    repeated = []
    for run in runs:
        if run.strategy.local_epochs is not None:
            raise ConfigurationError(
                "{} counts its period in epochs, whose steps depend on the batch size\n"
                "  give it a period in steps, or only one {}",
                run.strategy.name,
                Option("batch"),
            )
        repeated += [unchecked_copy(run, batch=batch) for batch in batches]
    return repeated


def _default_strategies(cluster: ClusterLike | Iterable[ClusterLike], workers: int) -> tuple[str, ...]:
    """Return `DEFAULT_STRATEGIES`. If the workers leave no node for the parameter server, it shares theirs."""
    for resolved in resolve_clusters(cluster):
        if resolved.num_nodes is not None and Placement(resolved, workers).num_nodes == resolved.num_nodes:
            colocated = "parameter_server:placement=colocated"
            return tuple(colocated if name == "parameter_server" else name for name in DEFAULT_STRATEGIES)
    return DEFAULT_STRATEGIES


def _with_single_on_one_worker(runs: Sequence[Run]) -> list[Run]:
    """Return `runs` with one run of `single` on each cluster: on one worker, with the batch of the most workers."""
    most_workers = max(run.workers for run in runs)
    kept = []
    for run in runs:
        if not isinstance(run.strategy, Single):
            kept.append(run)
        elif run.workers == most_workers:
            kept.append(unchecked_copy(run, workers=1))
    return kept


def _default_steps(runs: Sequence[Run], has_target: bool) -> int:
    periods = [run.strategy.steps_per_period for run in runs]
    longest = _longest_covered(periods)
    profiling_steps = _longest_covered(CostModel.of(run.strategy).warmup_steps for run in runs)
    if has_target:
        return max(DEFAULT_STEPS_WITH_TARGET, WARMUP_STEPS + longest)
    if runs[0].task is not None:
        return max(DEFAULT_TASK_STEPS, WARMUP_STEPS + profiling_steps + longest)
    cycle = math.lcm(MIN_WORKLOAD_STEPS, *periods)
    if cycle > MAX_WORKLOAD_STEPS:
        cycle = max(longest, MIN_WORKLOAD_STEPS)
    # One whole cycle must remain after the steps in which a strategy profiles.
    return WARMUP_STEPS + cycle * (1 + math.ceil(profiling_steps / cycle))


def _longest_covered(lengths: Iterable[int]) -> int:
    return max((steps for steps in lengths if steps <= MAX_PERIOD_COVERED_BY_DEFAULT), default=0)


# --- arguments ---


def check_executor(executor: object, engine: str, jobs: int | None) -> None:
    """Raise `ConfigurationError` if an executor is given and cannot be used with these arguments."""
    if executor is None:
        return
    if not callable(getattr(executor, "submit", None)) or isinstance(executor, type):
        raise ConfigurationError(f"executor is {executor!r}; give an instance of concurrent.futures.Executor")
    if engine != "simulated":
        raise ConfigurationError(
            "executor is for simulated runs, but {} was given; start real runs with a launcher",
            Option("engine", engine),
        )
    if jobs is not None:
        raise ConfigurationError("the executor decides how many runs it executes at once; leave out {}", Option("jobs"))


def parse_batch_sizes(given: int | Iterable[int] | None) -> list[int]:
    """Return the distinct batch sizes in increasing order, or none for the default."""
    if given is None:
        return []
    if isinstance(given, str) or not isinstance(given, Iterable):
        return [validate_batch_size(given)]
    sizes = sorted({validate_batch_size(size) for size in given})
    if not sizes:
        raise ConfigurationError("{} is empty; give one or more batch sizes, like 64 or [64, 128]", Option("batch"))
    return sizes


def _parse_one_worker_budget(given: object) -> float:
    if isinstance(given, bool) or not isinstance(given, Real) or not 0 <= float(given) < math.inf:
        raise ConfigurationError(
            "{}: give a multiple of the cost of the other runs, like 2, or 0 to skip the tuning",
            Option("one_worker_budget", given),
        )
    return float(given)


def parse_lr_scales(given: str | Iterable[float] | None) -> tuple[float, ...]:
    """Return the multiples of the learning rate in a list or a comma-separated string."""
    return _parse_distinct_values("lr_scales", given, float, "numbers, like 0.3,1,3")


def parse_seeds(given: int | str | Iterable[int]) -> tuple[int, ...]:
    """Return the seeds for a count, such as 3 or "3", or for a list, such as [4, 7], "4,7" or "7,"."""
    if isinstance(given, str) and given.isdecimal():
        given = int(given)
    if isinstance(given, int):
        if not 1 <= given <= MAX_NUM_SEEDS:
            only = f"{given}," if on_command_line() else [given]
            raise ConfigurationError(
                "{}: give a number of seeds from 1 to {}\n  for only the seed {}, give a list: {}",
                Option("seeds", given),
                MAX_NUM_SEEDS,
                given,
                Option("seeds", only),
            )
        return tuple(range(given))
    if isinstance(given, str):
        given = given.removesuffix(",")
    seeds = _parse_distinct_values("seeds", given, int, "integers, like 4,7, or a number of seeds") or (0,)
    for seed in seeds:
        check_int_range(Option("seeds"), seed, minimum=0, maximum=MAX_SEED)
    return seeds


def _parse_distinct_values(
    argument: str, given: Iterable[object] | None, parse_item: Callable[[str], _Value], expected: str
) -> tuple[_Value, ...]:
    """Return the values of a list or a comma-separated string, which must be distinct."""
    if given is None:
        return ()
    items = given.split(",") if isinstance(given, str) else given
    try:
        values = tuple(parse_item(str(item)) for item in items)
    except (TypeError, ValueError):
        values = ()
    if not values or len(set(values)) < len(values):
        raise ConfigurationError("{} is {!r}; give a list of distinct {}", Option(argument), given, expected)
    return values


def is_named(value: object) -> bool:
    """Return whether an argument consists of names and paths, which a file can hold, instead of objects."""
    if isinstance(value, list | tuple):
        return all(is_named(item) for item in value)
    return value is None or isinstance(value, str | Path)


def saved_name(value: Any) -> str | None:
    """Return an argument as the command line would give it, with objects replaced by their names."""
    if value is None:
        return None
    if isinstance(value, list | tuple):
        return ",".join(str(saved_name(item)) for item in value)
    if isinstance(value, str | Path | Strategy):
        return str(value)
    return str(getattr(value, "name", type(value).__name__))
