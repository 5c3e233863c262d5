"""Executes all jobs of a comparison, reporting progress and continuing past failed runs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Executor
from contextlib import nullcontext
from dataclasses import replace
from functools import partial
from itertools import chain

from geartrain.common.metric_names import TRAINING_SET_LOSS, loss_name
from geartrain.common.units import format_time
from geartrain.compare.comparison import Comparison
from geartrain.compare.dispatch import run_in_parallel
from geartrain.compare.grid import Grid, Job, folder_name
from geartrain.compare.jobs import execute_job, saved_result
from geartrain.compare.output_folder import ComparisonFolder, open_comparison_folder
from geartrain.compare.retiming import RetimingEngines, group_by_training
from geartrain.compare.rounds import next_round, waiting_runs
from geartrain.core.results.run_result import Baseline, RunResult
from geartrain.runtime.launch.launch import current_launch
from geartrain.simulator.progress_reporter import ProgressReporter
from geartrain.simulator.runs.run import local_batch_sizes


def run_grid(grid: Grid, progress: ProgressReporter, executor: Executor | None = None) -> Comparison:
    """Execute all jobs of a comparison that `Grid.check` has accepted. On Ctrl-C, return the results so far."""
    launch = current_launch(grid.runs[0].engine)
    with open_comparison_folder(grid) if launch.rank == 0 else nullcontext() as folder:
        adjustments = launch.on_rank_zero(lambda: (folder.grid if folder else grid).adjustments)
        if folder is None:
            return _run_jobs(replace(grid, adjustments=adjustments), None, progress, executor)
        progress.extend(len(folder.grid.jobs) - len(grid.jobs))
        comparison = _run_jobs(folder.grid, folder, progress, executor)
        folder.write_results(comparison.records(), comparison.to_latex())
        comparison.write_errors = folder.problems
        return comparison


def _run_jobs(
    grid: Grid, folder: ComparisonFolder | None, progress: ProgressReporter, executor: Executor | None
) -> Comparison:
    comparison = Comparison(grid)
    launch = current_launch(grid.runs[0].engine)
    comparison.baselines.update(launch.on_rank_zero(lambda: folder.baselines if folder else {}))
    results: dict[str, RunResult] = {}
    waiting = waiting_runs(grid)
    indices = [index for index, job in enumerate(grid.jobs) if job.name not in waiting]
    while True:
        _complete(comparison, results, indices, folder, progress, executor)
        finished = _with_baselines(comparison, results)
        comparison.results = [result for result in finished if not result.setup.is_trial]
        comparison.trials = [result for result in finished if result.setup.is_trial]
        adjusted = None if comparison.interrupted else next_round(comparison.grid, finished)
        if adjusted is None:
            break
        earlier = comparison.grid.setups
        for name, setup in adjusted.setups.items():
            if name in results and setup.max_steps != earlier[name].max_steps:
                del results[name]
        waited = waiting
        waiting = waiting_runs(adjusted)
        remaining = adjusted.setups.keys() - results.keys()
        indices = [index for index, job in enumerate(adjusted.jobs) if job.name in remaining - waiting]
        comparison.grid = adjusted
        progress.extend(len(remaining - waited))
        if folder:
            folder.save_grid(adjusted)
    comparison.notes = grid.engines.user_notes()
    return comparison


def _complete(
    comparison: Comparison,
    results: dict[str, RunResult],
    indices: Sequence[int],
    folder: ComparisonFolder | None,
    progress: ProgressReporter,
    executor: Executor | None,
) -> None:
    """Add to `results`, by name, those of the grid's jobs with these indices, or of as many as end before Ctrl-C."""
    grid = comparison.grid

    # Finished runs are read first, so that an interrupted comparison has the same results as its folder.
    pending = []
    for index in indices:
        job = grid.jobs[index]
        saved = current_launch(job.run.engine).on_rank_zero(partial(saved_result, job)) if job.options.resume else None
        if saved is not None:
            results[folder_name(saved.setup)] = saved
            progress.done(describe_outcome(job, saved))
        elif job.is_baseline and job.setup.baseline_name in comparison.baselines:
            progress.done("")
        else:
            pending.append(index)

    try:
        for index in pending:
            job = grid.jobs[index]
            if job.options.is_trial:
                for batch in sorted(local_batch_sizes(job.run)):
                    grid.engines.add_batch_size(job.run.cluster, batch)
        for index, result in execute_jobs(grid, pending, progress, executor):
            job = grid.jobs[index]
            comparison.interrupted |= result.interrupted
            if not job.is_baseline:
                results[folder_name(result.setup)] = result
            elif not result.interrupted:
                _add_baseline(comparison, folder, job.setup.baseline_name, result)
            progress.done(describe_outcome(job, result))
    except KeyboardInterrupt:
        comparison.interrupted = True


def _with_baselines(comparison: Comparison, results: Mapping[str, RunResult]) -> list[RunResult]:
    """Return `results` in the order of the grid, each with the step of one worker alone."""
    started = [results[name] for name in comparison.grid.setups if name in results]
    return [result.replace(baseline=comparison.baselines.get(result.setup.baseline_name)) for result in started]


def _add_baseline(comparison: Comparison, folder: ComparisonFolder | None, name: str, result: RunResult) -> None:
    if result.error is not None or result.timing.step_time is None:
        comparison.baseline_errors[name] = result.error or "no step was finished"
        return
    comparison.baselines[name] = Baseline(result.timing.step_time, fits=result.memory.shortage is None)
    if folder:
        folder.save_baseline(name, comparison.baselines[name])


def execute_jobs(
    grid: Grid, indices: Sequence[int], progress: ProgressReporter, executor: Executor | None
) -> Iterator[tuple[int, RunResult]]:
    """Yield the index and the result of each job as it finishes, and stop after an interrupted one."""
    groups = group_by_training(grid, indices)
    if executor is not None or grid.processes > 1:
        yield from run_in_parallel(grid, groups, executor, progress)
        return
    engines = RetimingEngines(grid)
    for index in chain.from_iterable(groups):
        job = grid.jobs[index]
        progress.start(str(job))
        result = execute_job(grid, job, engines)
        yield index, result
        if result.interrupted:
            return


def describe_outcome(job: Job, result: RunResult) -> str:
    """Summarize a job and its result in one line."""
    if result.interrupted:
        return f"{job}: stopped after {result.steps} steps"
    if result.error:
        return f"{job}: failed: {result.error.splitlines()[0]}"
    parts = []
    if result.timing.step_time is not None:
        parts.append(f"{format_time(result.timing.step_time)} per step")
    if not job.is_baseline and (quality := _describe_quality(result)):
        parts.append(f"{quality} after {result.steps} steps")
    if result.timing.time_to_target is not None:
        parts.append(f"target reached in {format_time(result.timing.time_to_target)}")
    elif result.setup.has_target:
        parts.append("target not reached")
    line = f"{job}: {', '.join(parts) or 'done'}"
    return f"{line} (read)" if result.from_cache else line


def _describe_quality(result: RunResult) -> str:
    """Return the values that the run's targets refer to or, without a target, its last training loss."""
    if not result.setup.has_target:
        return "" if result.final_loss is None else f"training loss {result.final_loss:.3g}"
    metrics = result.quality.metrics
    names = []
    if result.setup.target_metric is not None:
        names.append(result.quality.metric_name)
    if result.setup.target_loss is not None:
        names.append(loss_name(metrics))
    labels = {"loss": "eval loss", TRAINING_SET_LOSS: "training set loss"}
    values = {labels.get(name, name): metrics[name] for name in names if name in metrics}
    return ", ".join(f"{label} {value:.3g}" for label, value in values.items())
