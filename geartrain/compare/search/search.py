"""Implements `geartrain.search`, which `geartrain compare --search` calls."""

from __future__ import annotations

import itertools
import math
import tempfile
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Executor
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from pathlib import Path

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.common.input_files import track_input_files
from geartrain.common.number_format import format_metric
from geartrain.common.options import Option
from geartrain.common.output_files import write_files_atomically
from geartrain.common.usercode.stack_frames import report_user_errors
from geartrain.compare.compare import (
    DEFAULT_STEPS_WITH_TARGET,
    build_grid,
    check_executor,
    is_named,
    parse_batch_sizes,
    parse_lr_scales,
    parse_seeds,
    saved_name,
)
from geartrain.compare.comparison import Comparison
from geartrain.compare.grid import Grid
from geartrain.compare.measure import describe_compared_run
from geartrain.compare.output_folder import OP_TIMINGS_FILE, comparable_values
from geartrain.compare.runner import run_grid
from geartrain.compare.search.budget import DEFAULT_BUDGET, Budget
from geartrain.compare.search.candidate import Candidate, QualityMetric
from geartrain.compare.search.duration import DurationEstimate
from geartrain.compare.search.exact import MAX_BATCH_DOUBLINGS, ExactTraining
from geartrain.compare.search.finalists import Finalists, find_finalists
from geartrain.compare.search.folder import CONFIRMATION_DIR, SavedSearch, SearchFolder, open_search_folder
from geartrain.compare.search.result import SearchResult
from geartrain.compare.search.space import StepPredictor, list_families
from geartrain.compare.search.trainings import Trainings, untimed_copy
from geartrain.core.task.definition import Task, data_sources, num_eval_samples
from geartrain.core.task.dry_run import validate_task
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.reports.loader import GRID_FILE
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.progress_display import ProgressOption, make_progress
from geartrain.simulator.progress_reporter import ProgressReporter
from geartrain.simulator.runs.arguments import ClusterLike, resolve_clusters, resolve_strategies, resolve_worker_counts
from geartrain.simulator.runs.engines import SimulatedEngineFactory
from geartrain.simulator.runs.run import Run
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.trainer.run.arguments import StrategyLike, TaskLike
from geartrain.trainer.run.options import SOME_FOLDER, RunOptions, as_folder
from geartrain.trainer.run.run import unchecked_copy

DEFAULT_WORKERS = 4
DEFAULT_SEEDS = 3

_UNREACHABLE = 1e30
"""The target of the training that chooses one. It is then evaluated exactly like the others."""

_TARGET_WINDOW = 0.1
"""The default target is the worst quality in this last part of that training, so that other seeds reach it too."""

_CHOSEN_TARGET_STEPS_FACTOR = 2
"""That target takes nearly all steps, so another learning rate or batch split may need a few more."""

_CONFIRMATION_STEPS_FACTOR = 3
"""A finalist's step limit, in multiples of the steps that the race expects of the slowest learner among them."""


def search(
    *,
    task: TaskLike,
    cluster: ClusterLike = LOCAL_CLUSTER_NAME,
    workers: int | Iterable[int] = DEFAULT_WORKERS,
    target_loss: float | None = None,
    target_metric: float | None = None,
    strategies: StrategyLike | Iterable[StrategyLike] | None = None,
    batch: int | Iterable[int] | None = None,
    lr_scales: str | Iterable[float] | None = None,
    batch_split: str | None = None,
    steps: int | None = None,
    seeds: int | str | Iterable[int] = DEFAULT_SEEDS,
    budget: float | str = DEFAULT_BUDGET,
    evaluate_every: int = 0,
    compute: str | None = None,
    out: str | Path | None = None,
    resume: bool = False,
    overwrite: bool = False,
    jobs: int | None = None,
    executor: Executor | None = None,
    device: str | None = None,
    timeout: str | None = None,
    progress: ProgressOption = None,
) -> SearchResult:
    """Find the strategy, options, batch size and learning rate that reach a target fastest on a simulated cluster.

    It tunes exact training, shortlists the other strategies by their predicted step times, and races them with equal
    time, continuing the best. The finalists are compared on new seeds with tuned `ddp`, the best exact layout
    and one worker. The training is real, and only the clock is simulated. Its progress includes an estimate of the
    remaining time.

    Args:
        task, cluster, compute: See `geartrain.Run`. The race ignores the cluster's faults; the finalists meet them.
        workers: A number of workers, or several to choose from.
        target_loss, target_metric: See `geartrain.compare`. Default: what `ddp` reaches in `steps`.
        strategies: Race only these, with the values of their `SearchSpace` for the options that they do not set.
            Default: all registered strategies that suit the task.
        batch: One or more global batch sizes to choose from. Default: from an eighth to eight times the task's.
        lr_scales: The multiples of the task's learning rate from which its search starts. Default: 1 and 2.
        batch_split: See `geartrain.Run`. Default: "speed" if the workers differ and the task's data allows it.
        steps: The most steps that exact training may need. Default: `Task.schedule_steps()`, or else 500.
        seeds: The number of new seeds on which the finalists are compared, or a list of them.
        budget: The cost of the race, without that comparison: a number of trainings of `ddp` to the target, or a
            duration like "30 min". Both are approximate: three candidates race in any case, and the learning rates of
            the leader and the baselines are always tuned.
        evaluate_every: Steps between evaluations. Default: about eight in a training.
        out: Folder for the state of the search, the finalists' runs, and `winner.toml` for `geartrain train --config`.
        resume: Continue the search in `out`. `budget` and `seeds` may change, and `steps` if a target is given.
        overwrite, jobs, executor, device, timeout, progress: See `geartrain.compare`.

    Raises:
        ConfigurationError: If an argument is invalid, or if the task is specialized, such as a graph.
        RunError: If exact training fails, or does not reach the target in `steps`.
        KeyboardInterrupt: After Ctrl-C during the race. With `out`, `resume=True` continues it.
    """
    check_executor(executor, "simulated", jobs)
    if isinstance(strategies, Iterator):  # it is read twice
        strategies = list(strategies)
    worker_counts = sorted(resolve_worker_counts(workers))
    batches = parse_batch_sizes(batch)
    scales = parse_lr_scales(lr_scales)
    race_seed, new_seeds = _split_seeds(seeds)
    path = as_folder(out)
    if path is None and (resume or overwrite):
        flag = Option("resume" if resume else "overwrite", True)
        raise ConfigurationError("{} needs a folder: give {}", flag, SOME_FOLDER)

    with track_input_files() as files:
        named = None if strategies is None else resolve_strategies(strategies)
        run = _reference_run(task, cluster, worker_counts[-1], batches, compute, batch_split)
        options = RunOptions(
            steps=DEFAULT_STEPS_WITH_TARGET if steps is None else steps,
            seed=race_seed,
            evaluate_every=evaluate_every,
            target_loss=target_loss,
            target_metric=target_metric,
            timeout=timeout,
            device=device,
            progress=False,
        )
        has_target = options.has_target
        grid, quality = _prepare(run, options, jobs, follow_schedule=steps is None, runs_here=executor is None)
        replace(grid, lr_scales=scales).check()
    race_budget = Budget(budget, grid.traced, num_eval_samples(_task_of(grid)) or 0)

    names = {"task": task, "cluster": cluster, "strategies": strategies, "compute": compute}
    arguments = {
        **{name: saved_name(value) for name, value in names.items()},
        "workers": worker_counts,
        "target_loss": target_loss,
        "target_metric": target_metric,
        "batch": batches or None,
        "lr_scales": list(scales) or None,
        "batch_split": batch_split,
        "steps": steps,
        "seeds": list(new_seeds),
        "budget": budget,
        "evaluate_every": evaluate_every,
        "device": device,
    }
    job = comparable_values(describe_compared_run(run, replace(grid.options, schedule_steps=None), grid.engines))
    if not has_target:
        job["steps"] = grid.options.steps
    saved = SavedSearch(arguments=arguments if all(map(is_named, names.values())) else None, job=job, files=dict(files))

    with ExitStack() as stack:
        workplace = path or Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="geartrain-")))
        folder = stack.enter_context(open_search_folder(workplace, saved, resume=resume, overwrite=overwrite))
        engines = stack.enter_context(closing(_create_engines(run, worker_counts, batches, options, folder)))
        reporter = stack.enter_context(make_progress(progress, 0))
        healthy = unchecked_copy(grid.runs[0], cluster=run.cluster.without_faults())
        duration = DurationEstimate(race_budget, len(new_seeds), grid.processes, reporter)
        trainings = Trainings(
            replace(grid, runs=[healthy], engines=engines), quality, race_budget, duration, folder, reporter, executor
        )
        try:
            learner = _learner(grid)
            max_steps = grid.options.steps
            ddp = Candidate(strategy=DDP(), workers=run.workers, batch=run.batch)
            duration.hundred_steps = trainings.work(ddp, 100)
            if not has_target:
                duration.training = trainings.work(ddp, max_steps)
            # A few steps give the first estimate of the duration.
            trainings.step_times([replace(learner, lr_scale=scales[0] if scales else 1.0)])
            if not has_target:
                # The learner's timed twin draws the same dropout masks, so the learner can reach what it reaches.
                _choose_target(trainings, replace(learner, is_timed=True))
                max_steps = min(_CHOSEN_TARGET_STEPS_FACTOR * max_steps, grid.most_steps)
            exact = ExactTraining(trainings, learner, worker_counts)
            exact.tune(batches, scales, max_steps)
            spec = None
            if grid.traced is not None:
                spec = unchecked_copy(healthy, compute=engines.compute_model(run.cluster)).to_spec()
            families = list_families(_task_of(grid), named)
            finalists = find_finalists(trainings, exact, families, StepPredictor(spec), adds_layouts=named is None)
        except KeyboardInterrupt:
            raise KeyboardInterrupt(_describe_interruption(path)) from None
        folder.remove_checkpoints()

        work = sum(trainings.work(estimate.candidate, estimate.steps) for estimate in finalists.all)
        duration.report_confirmation(work, len(finalists.all))
        confirmation = _Confirmation(grid, engines, trainings, new_seeds, None if path is None else folder)
        result = SearchResult(
            comparison=confirmation.run(finalists, reporter, executor),
            finalists=finalists,
            curves=trainings.curves,
            quality=quality,
            target_is_chosen=not has_target,
            can_predict=spec is not None,
            task_name=saved_name(task) if is_named(task) else None,
            out=path,
        )
        if result.config_file is not None:
            write_files_atomically({result.config_file: result.config().encode()})
        return result


def _split_seeds(seeds: int | str | Iterable[int]) -> tuple[int, tuple[int, ...]]:
    """Return the seed of the race, and the others, which confirm its result."""
    new_seeds = parse_seeds(seeds)
    if isinstance(seeds, int) or (isinstance(seeds, str) and seeds.isdecimal()):
        new_seeds = tuple(seed + 1 for seed in new_seeds)
    return next(seed for seed in itertools.count() if seed not in new_seeds), new_seeds


def _reference_run(
    task: TaskLike,
    cluster: ClusterLike,
    workers: int,
    batches: Sequence[int],
    compute: str | None,
    batch_split: str | None,
) -> Run:
    """Return the job under `ddp`, with the batch split that all candidates get."""
    clusters = resolve_clusters(cluster)
    if len(clusters) > 1:
        raise ConfigurationError(
            "a search is for one {}, but got {}; run one for each", Option("cluster"), len(clusters)
        )
    if workers < 2:
        raise ConfigurationError(
            "a search needs two or more {}; to tune one worker, compare `single` with {} and several values of {}",
            Option("workers"),
            Option("lr_scales"),
            Option("batch"),
        )
    batch = batches[-1] if batches else None
    run = Run(task=task, cluster=clusters[0], workers=workers, batch=batch, compute=compute, batch_split=batch_split)
    assert run.task is not None, "the run was given a task"
    if run.task.kind is not None and run.task.kind.exclusive:
        raise ConfigurationError(
            "a search needs a task that ddp can train, but {!r} is {}\n  compare {} with a target and {}",
            run.task.name,
            run.task.kind.description,
            ", ".join(run.task.kind.strategies),
            Option("lr_scales"),
        )
    if batch_split is None and _gains_from_split_by_speed(run, run.task):
        run = unchecked_copy(run, cluster=run.cluster.model_copy(update={"batch_split": "speed"}))
    return unchecked_copy(run, strategy=DDP())


def _gains_from_split_by_speed(run: Run, task: Task) -> bool:
    placement = Placement(run.cluster, run.workers)
    kinds = {(placement.device(rank).name, placement.speed(rank)) for rank in range(run.workers)}
    if len(kinds) == 1 or _has_clients(task):
        return False
    batches = task.batches(0, run.workers, run.batch, 0)
    return isinstance(batches, ShardedBatches) and not batches.source.is_stream


def _has_clients(task: Task) -> bool:
    source = data_sources(task).get("train_data")
    return source is not None and source.has_clients


def _task_of(grid: Grid) -> Task:
    task = grid.runs[0].task
    assert task is not None, "a search trains a task"
    return task


def _prepare(
    run: Run, options: RunOptions, jobs: int | None, *, follow_schedule: bool, runs_here: bool
) -> tuple[Grid, QualityMetric]:
    """Try out the task as a comparison would, and find the metric that ranks the candidates."""
    assert run.task is not None, "a search trains a task"
    validate_task(run.task, run.batch, options.seed)
    with report_user_errors():
        quality = QualityMetric.of(run.task, options)
    if not options.has_target:
        options = _with_target(options, quality, quality.sign * _UNREACHABLE)
    grid = build_grid([run], options, [options.seed], (), jobs, follow_schedule=follow_schedule, runs_here=runs_here)
    return grid, quality


def _with_target(options: RunOptions, quality: QualityMetric, value: float) -> RunOptions:
    if quality.is_loss:
        return replace(options, target_loss=value)
    return replace(options, target_metric=value)


def _create_engines(
    run: Run, worker_counts: Sequence[int], batches: Sequence[int], options: RunOptions, folder: SearchFolder
) -> SimulatedEngineFactory:
    """Return engines for all candidates. If they measure operators, they do so for all batch sizes, and once."""
    if not batches:
        powers = range(-MAX_BATCH_DOUBLINGS, MAX_BATCH_DOUBLINGS + 1)
        batches = [int(run.batch * 2.0**power) for power in powers]
    runs = [untimed_copy(run)]
    for workers, batch in itertools.product(worker_counts, batches):
        if batch >= workers:
            runs.append(unchecked_copy(run, workers=workers, batch=batch))
    return SimulatedEngineFactory(runs, folder.path / OP_TIMINGS_FILE, True, options.device or "cpu", options.timeout)


def _learner(grid: Grid) -> Candidate:
    """Return the cheapest candidate that learns like all exact strategies."""
    run = grid.runs[0]
    if grid.depends_on_split or _has_clients(_task_of(grid)):
        return Candidate(strategy=DDP(), workers=run.workers, batch=run.batch, is_timed=False)
    return Candidate(strategy=Single(), workers=1, batch=run.batch, is_timed=False)


def _choose_target(trainings: Trainings, exact: Candidate) -> None:
    """Train `exact` for all steps, and make the quality that it keeps at the end the target of all later trainings."""
    steps = trainings.options.steps
    quality = trainings.quality
    trainings.train({exact: steps})
    curve = trainings.curves[exact]
    if curve.diverged or not curve.evaluations:
        raise RunError(f"no target was given, and the baseline run that would set it failed: {curve.error}")
    first_step = (1 - _TARGET_WINDOW) * curve.evaluations[-1].steps
    worst = min(quality.sign * point.value for point in curve.evaluations if point.steps >= first_step)
    unit = 10.0 ** (math.floor(math.log10(abs(worst) or 1.0)) - 2)
    target = float(f"{quality.sign * math.floor(worst / unit) * unit:.3g}")  # rounded towards the easier side
    if quality.sign * target <= quality.sign * quality.untrained:
        raise RunError(
            "the task did not learn in {} steps: its {} went from {} to {}\n  give more {}, or a target",
            steps,
            quality.name,
            format_metric(quality.untrained),
            format_metric(target),
            Option("steps"),
        )
    trainings.options = _with_target(trainings.options, quality, target)


def _describe_interruption(path: Path | None) -> str:
    if path is None:
        return f"Interrupted. Nothing was saved, because that needs the option {Option('out')}."
    return f"Interrupted. Run it again with {Option('resume', True)} to continue the search in {path}."


@dataclass(frozen=True)
class _Confirmation:
    """Compares the finalists on new seeds, with the options of the race."""

    grid: Grid
    engines: SimulatedEngineFactory
    trainings: Trainings
    seeds: Sequence[int]
    folder: SearchFolder | None

    def run(self, finalists: Finalists, progress: ProgressReporter, executor: Executor | None) -> Comparison:
        candidates = [estimate.candidate for estimate in finalists.all]
        steps = math.ceil(_CONFIRMATION_STEPS_FACTOR * max(estimate.steps for estimate in finalists.all))
        steps = min(steps, self.grid.most_steps)
        intervals = {batch: self.trainings.interval_for_confirmation(batch) for batch in sorted(finalists.batches)}
        out = None
        if self.folder is not None:
            out = self.folder.path / CONFIRMATION_DIR
            settings = f"seeds {self.seeds}, {steps} steps, evaluated every {intervals}"
            self.folder.set_finalists([*map(str, candidates), settings])
        resume = out is not None and (out / GRID_FILE).exists()
        options = replace(self.trainings.options, steps=steps, evaluate=True, out=out, resume=resume)
        first = self.grid.runs[0]
        grid = replace(
            self.grid,
            runs=[unchecked_copy(first, strategy=c.strategy, workers=c.workers, batch=c.batch) for c in candidates],
            run_lr_scales=[candidate.lr_scale for candidate in candidates],
            evaluation_intervals=intervals,
            options=options,
            engines=self.engines,
            seeds=self.seeds,
        )
        # The race shows no total, since its length is not known in advance.
        progress.extend(self.trainings.num_stretches + len(grid.jobs))
        return run_grid(grid, progress, executor)
