"""Executes one job of a comparison, or reads its result from before the comparison was resumed."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from pathlib import Path

from geartrain.common.errors import ConfigurationError, GeartrainError, TaskError
from geartrain.common.output_files import make_folder
from geartrain.compare.grid import Grid, Job, folder_name
from geartrain.compare.measure import measure_run, try_to_save, with_error
from geartrain.compare.output_folder import comparable_values
from geartrain.compare.retiming import RetimingEngines
from geartrain.core.results.run_result import RunResult
from geartrain.reports.loader import read_run
from geartrain.runtime.launch.launch import current_launch
from geartrain.trainer.run.resume import with_resume_point
from geartrain.trainer.run.run import unchecked_copy
from geartrain.trainer.run.startup import Startup


def execute_job(grid: Grid, job: Job, engines: RetimingEngines) -> RunResult:
    """Execute a job, from its last checkpoint if the comparison is resumed. A failure becomes its result."""
    engines.begin(job)
    options = job.options
    startup = job.startup
    if job.is_baseline:
        return _execute_baseline(grid, job, engines)
    if options.out is None:
        return measure_run(job.run, options, startup, engines, grid.traced, engines.amend)
    launch = current_launch(job.run.engine)
    try:
        with launch.together():
            launch.on_rank_zero(partial(make_folder, options.out))
    except ConfigurationError as error:
        # The measurements are still worth printing.
        unsaved = replace(options, out=None, keep_model=False, checkpoint_every=0, resume=False, log_to=())
        return with_error(measure_run(job.run, unsaved, startup, engines, grid.traced, engines.amend), str(error))
    if options.resume:
        try:
            with launch.together():
                startup = launch.on_rank_zero(partial(_find_resume_point, grid, job))
        except GeartrainError as error:
            return launch.on_rank_zero(partial(failed_result, job, str(error)))
    return measure_run(job.run, options, startup, engines, grid.traced, engines.amend)


def _execute_baseline(grid: Grid, job: Job, engines: RetimingEngines) -> RunResult:
    """Time one worker alone. If the global batch does not fit, it processes the workers' shares one after another."""
    result = measure_run(job.run, job.options, job.startup, engines, grid.traced)
    is_too_large = result.memory.shortage or "out of memory" in (result.error or "").lower()
    if not is_too_large or job.setup.is_own_baseline:
        return result
    batch = job.run.batch
    share = max(1, batch // max(run.workers for run in grid.runs if run.batch == batch))
    result = measure_run(unchecked_copy(job.run, batch=share), job.options, job.startup, engines, grid.traced)
    result = result.with_setup(batch=batch)
    return result.with_timing(step_time=result.timing.step_time and result.timing.step_time * batch / share)


def failed_result(job: Job, error: str) -> RunResult:
    """Save and return the result of a job that failed outside `measure_run`."""
    return try_to_save(RunResult(setup=job.setup, error=error), job.options, {})


def _find_resume_point(grid: Grid, job: Job) -> Startup:
    options = job.options
    startup = job.startup
    assert options.out is not None, "a resumed comparison has a folder"
    if not options.checkpoint_every:
        return startup
    return with_resume_point(startup, options.out, earlier_run_folders(grid, job))


def earlier_run_folders(grid: Grid, job: Job) -> list[Path]:
    """Return the folders of the same run with earlier numbers of workers, whose checkpoints it may continue."""
    assert grid.options.out is not None, "a resumed comparison has a folder"
    folders = []
    # The first of equally recent checkpoints is taken, and the global batch that continues is that of the most workers.
    for workers in sorted(grid.earlier_workers, reverse=True):
        folders.append(grid.options.out / folder_name(job.setup.model_copy(update={"workers": workers})))
    return folders


def saved_result(job: Job) -> RunResult | None:
    """Return the job's result from its folder, or None unless a run with the same setup has finished there."""
    if job.options.out is None:
        return None
    try:
        result = read_run(job.options.out, require_checksum=True)
    except TaskError:
        return None
    if result.error is not None or comparable_values(result.setup) != comparable_values(job.setup):
        return None
    # With more steps, a run that has reached its target would stop there again.
    if result.setup.max_steps != job.setup.max_steps and result.timing.time_to_target is None:
        return None
    return result.replace(from_cache=True)
