"""The runs of a comparison grid, including single-worker baselines, and their results."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any, TypeAlias

from geartrain.run.compare.grid import ComparisonCell, ComparisonGrid
from geartrain.run.compare.seed_aggregation import SeedGroup, group_runs_over_seeds, select_best_lr_groups
from geartrain.run.compare.single_run import (
    ComparisonRunResult,
    load_saved_result,
    run_comparison_cell,
    single_worker_compute_time,
)


@dataclass(repr=False)
class GridResults:
    """The results of all training runs of a strategy comparison, or of those so far if it was interrupted.

    Attributes:
        results: One result per started cell, in grid order.
        baselines: Seconds that one worker takes to compute the global batch, by `single_worker_baseline_key`.
        baseline_errors: Why a baseline failed, by `single_worker_baseline_key`. Resuming runs it again.
        interrupted: Whether the user stopped the comparison. Cells without a result never ran.
        write_errors: Errors from writing the grid-level files.
        notes: Remarks on how the runs were executed and their compute times estimated.
    """

    grid: ComparisonGrid
    results: list[ComparisonRunResult] = field(default_factory=list)
    baselines: dict[str, float | None] = field(default_factory=dict)
    baseline_errors: dict[str, str] = field(default_factory=dict)
    interrupted: bool = False
    write_errors: Sequence[str] = ()
    notes: Sequence[str] = ()

    @property
    def failed(self) -> Sequence[ComparisonRunResult]:
        """The runs that failed, ignoring those at a learning rate that was not selected as the strategy's best."""
        return [
            run
            for seed_group in self.best_lr_seed_groups
            for run in seed_group.runs
            if run.error and not run.interrupted
        ]

    @property
    def baseline_failed(self) -> bool:
        """Whether a single-worker run, which scaling efficiency is measured against, failed.

        Running out of memory does not count: the job need not fit on one worker.
        """
        return any("out of memory" not in error.lower() for error in self.baseline_errors.values())

    @property
    def best_lr_seed_groups(self) -> list[SeedGroup]:
        """For each strategy, cluster and worker count, the runs of all seeds at the best learning rate."""
        return select_best_lr_groups(self.results, self.grid.task.lower_is_better)

    def seed_statistics(self, result: ComparisonRunResult) -> dict[str, Any]:
        """Return means and standard deviations over the runs that differ from `result` only in their seed.

        The dict also says whether their learning rate was selected as the best.
        """
        if not self.grid.varies_seed_or_lr:
            return {}
        seed_group = next(
            seed_group
            for seed_group in group_runs_over_seeds(self.results)
            if any(run is result for run in seed_group.runs)
        )
        return {
            **seed_group.as_json(),
            "selected": any(best.runs[0] is seed_group.runs[0] for best in self.best_lr_seed_groups),
        }

    def efficiency(self, result: ComparisonRunResult) -> float | None:
        """Return single-worker compute time / (workers * step time), or None if either is unknown."""
        baseline = self.baselines.get(single_worker_baseline_key(self.grid, result.cell))
        if baseline is None or result.mean is None or result.mean.step_time <= 0:
            return None
        return baseline / (result.cell.ranks * result.mean.step_time)


@dataclass(frozen=True)
class GridRun:
    """One numbered run of a strategy comparison: a compared configuration or its single-worker baseline."""

    number: int
    cell: ComparisonCell
    is_baseline: bool = False

    def __str__(self) -> str:
        return f"one worker alone on {self.cell.cluster.name}" if self.is_baseline else str(self.cell)


GridRunOutcome: TypeAlias = ComparisonRunResult | float | str
"""The result of a compared run or, for a single-worker baseline, its compute seconds or error message."""


def single_worker_baseline_key(grid: ComparisonGrid, cell: ComparisonCell) -> str:
    """Return the key of the single-worker baseline run against which a run's scaling efficiency is computed."""
    return f"{cell.cluster.name} with {grid.global_batch_size(cell.ranks)} samples"


def list_runs(grid: ComparisonGrid) -> list[GridRun]:
    """Return a comparison's runs in order, each single-worker baseline before the first run that needs it."""
    runs: list[GridRun] = []
    seen_baselines: set[str] = set()
    for cell in grid.cells:
        if grid.single and single_worker_baseline_key(grid, cell) not in seen_baselines:
            seen_baselines.add(single_worker_baseline_key(grid, cell))
            runs.append(GridRun(len(runs), cell, is_baseline=True))
        runs.append(GridRun(len(runs), cell))
    return runs


def num_runs(grid: ComparisonGrid) -> int:
    """Return the number of runs, including baselines, for progress reporting."""
    return len(list_runs(grid))


def execute_run(grid: ComparisonGrid, run: GridRun) -> GridRunOutcome:
    """Execute one run of a comparison or, when resuming, load its saved result if it already completed."""
    if run.is_baseline:
        return single_worker_compute_time(grid, run.cell)
    saved = load_saved_result(grid, run.cell) if grid.resume else None
    return saved or run_comparison_cell(grid, run.cell)
