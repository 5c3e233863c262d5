"""Executes the training runs of `geartrain.compare` and `Run.train`."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from geartrain.common.cli_flags_in_errors import use_argument_names_in_errors
from geartrain.common.resource_limits import MAX_SEED, check_int_range
from geartrain.perf.trace.progress import ProgressReporter
from geartrain.report.progress import ProgressOption, make_progress
from geartrain.run.compare.builder import ComparisonGridOptions, build_comparison_grid
from geartrain.run.compare.grid import ComparisonGrid
from geartrain.run.compare.grid_results import num_runs
from geartrain.run.compare.runner import Comparison, run_grid
from geartrain.run.config import RunConfig
from geartrain.run.engines import EmulatedEngineFactory, RealEngineFactory, SimulatedEngineFactory


def train_single_run(
    training_run: RunConfig,
    *,
    steps: int | None,
    seed: int,
    out: str | Path | None,
    overwrite: bool,
    progress: ProgressOption,
) -> Comparison:
    """Execute one run, without the single-worker baseline that `compare` adds to compute efficiency."""
    with use_argument_names_in_errors():
        check_int_range("--seed", seed, minimum=0, maximum=MAX_SEED)
        options = ComparisonGridOptions(
            steps=steps, seeds=(seed,), out=None if out is None else Path(out), overwrite=overwrite
        )
        return run_comparison_on_all_processes(
            replace(build_comparison_grid(lambda: [training_run], options), single=None), progress
        )


def run_comparison_on_all_processes(grid: ComparisonGrid, progress: ProgressOption) -> Comparison:
    """Execute all runs of a comparison. With the real engine, all launched processes take part and get the result."""

    def execute() -> Comparison:
        with make_progress(progress, num_runs(grid)) as bar:
            return run_comparison_and_close_engine(grid, bar)

    if not isinstance(grid.engine, RealEngineFactory):
        return execute()
    from geartrain.engines.launch.multinode.command import run_multinode_command

    return run_multinode_command(execute)


def run_comparison_and_close_engine(grid: ComparisonGrid, progress: ProgressReporter) -> Comparison:
    """Execute all runs of a comparison, then tear down any emulated networks built for it."""
    engine_factory = grid.engine
    try:
        comparison = run_grid(grid, progress)
    finally:
        if isinstance(engine_factory, EmulatedEngineFactory):
            engine_factory.close()
    if isinstance(engine_factory, RealEngineFactory | SimulatedEngineFactory | EmulatedEngineFactory):
        comparison.notes = engine_factory.user_notes()
    return comparison
