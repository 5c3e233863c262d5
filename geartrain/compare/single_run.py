"""`execute_run`, with which experiments and tuners train one setting."""

from __future__ import annotations

from contextlib import closing
from dataclasses import replace

from geartrain.common.errors import ConfigurationError, RunError
from geartrain.compare.compare import build_grid
from geartrain.compare.measure import measure_run
from geartrain.core.results.run_result import RunResult
from geartrain.simulator.runs.run import Run
from geartrain.trainer.run.options import RunOptions


def execute_run(run: Run, options: RunOptions) -> RunResult:
    """Execute a run as `compare` does, but without its one-worker baseline. Divergence is a result, not an error.

    Raises:
        ConfigurationError: If the strategy refuses the job, or the run fails before its first step.
        RunError: If the run fails later.
    """
    grid = build_grid([run], options, [options.seed], (), 1, follow_schedule=False, runs_here=True)
    with closing(grid.engines):
        replace(grid, baseline=None).check()
        result = measure_run(grid.runs[0], grid.options, grid.startup, grid.engines, grid.traced)
    if result.interrupted:
        raise KeyboardInterrupt
    if result.error and not result.diverged:
        # A strategy may refuse a model only when it sees it.
        kind = RunError if result.steps else ConfigurationError
        raise kind("{}", result.error)
    return result
