"""Execute all runs of a strategy comparison, reporting progress and continuing past failed runs."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from geartrain.common.units import format_time
from geartrain.perf.trace.progress import ProgressReporter
from geartrain.perf.trace.run_files import pretty_json
from geartrain.report.loader import read_runs
from geartrain.report.page import report_html
from geartrain.report.result import DisplayItem, Paragraph, Result, as_csv, render_result_page
from geartrain.run.compare.grid import ComparisonGrid
from geartrain.run.compare.grid_results import (
    GridResults,
    GridRun,
    GridRunOutcome,
    execute_run,
    list_runs,
    num_runs,
    single_worker_baseline_key,
)
from geartrain.run.compare.learning_curves import learning_curves
from geartrain.run.compare.output_folder import ComparisonFolder, open_comparison_folder
from geartrain.run.compare.single_run import ComparisonRunResult
from geartrain.run.compare.table import (
    collect_warnings,
    comparison_display_items,
    describe_winner_at_best_lr,
)
from geartrain.training.early_stopping import StoppingTargets

if TYPE_CHECKING:
    import altair as alt


class Comparison(GridResults, Result):
    """The results of a strategy comparison, to print or save. See `GridResults` for the attributes."""

    @property
    def verdict(self) -> str:
        """Names the best strategy and the reason, or explains why no winner is declared."""
        return describe_winner_at_best_lr(self)

    def plot(self, x: Literal["time", "step"] = "time", y: Literal["loss", "metric"] = "loss") -> alt.LayerChart:
        """Return the learning curves as an Altair chart, which `.save(path)` writes as PDF, PNG or SVG.

        Each line is a strategy's mean over seeds at its best learning rate, in a band of one standard deviation.
        It ends with the shortest of its runs.

        Args:
            x: The horizontal axis: training time or steps.
            y: The training loss, or the task's main metric, which needs `evaluate_every`.

        Raises:
            ConfigurationError: If no run recorded the values.
        """
        return learning_curves(self.best_lr_seed_groups, x, y, self.grid.subject, self.grid.engine_name)

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the winner, the results table, failed runs and warnings."""
        yield from comparison_display_items(self, details)
        yield from (Paragraph(note, "yellow") for note in self.footnotes(details))

    def footnotes(self, details: bool) -> list[str]:
        """Return warnings and notes. Notes on a simulation with the default compute model count as details."""
        grid = self.grid
        is_routine = grid.engine_name == "simulated" and all(map(grid.uses_default_compute, grid.clusters))
        return [*collect_warnings(self), *(self.notes if details or not is_routine else ())]

    def records(self) -> list[dict[str, Any]]:
        """Return one dict of results per run, for a CSV file or data frame.

        It has all keys of `geartrain compare --json` and more, except that `ranks` is named `workers`.
        """
        return [self._result_as_dict(result) for result in self.results]

    def _result_as_dict(self, result: ComparisonRunResult) -> dict[str, Any]:
        values = result.as_json()
        return {
            "strategy": values.pop("strategy"),
            "cluster": values.pop("cluster"),
            "workers": values.pop("ranks"),
            "batch": self.grid.global_batch_size(result.cell.ranks),
            **values,
            **self.seed_statistics(result),
            "lost": len(result.lost_workers),
            "efficiency": self.efficiency(result),
            "error": result.error,
        }

    def files(self) -> Mapping[str, bytes]:
        records = self.records()
        return {"comparison.json": pretty_json(records), "comparison.csv": as_csv(records)}

    def to_html(self) -> str:
        """Return the HTML report of the runs at their best learning rates, or only the table if they wrote no files."""
        folders = [
            Path(result.out) for seed_group in self.best_lr_seed_groups for result in seed_group.runs if result.out
        ]
        if folders:
            return report_html(read_runs(folders))
        return render_result_page(f"Comparison: {self.grid.subject}", self.display_items(details=True))


def run_grid(grid: ComparisonGrid, progress: ProgressReporter) -> Comparison:
    """Validate a strategy comparison and execute all its runs. On Ctrl-C, return the partial results."""
    grid.check()
    with open_comparison_folder(grid) as folder:
        return _run_all(grid, folder, progress)


def _run_all(grid: ComparisonGrid, folder: ComparisonFolder | None, progress: ProgressReporter) -> Comparison:
    comparison = Comparison(grid)
    if folder:
        comparison.baselines.update(folder.baselines)
    runs = [
        run
        for run in list_runs(grid)
        if not (run.is_baseline and single_worker_baseline_key(grid, run.cell) in comparison.baselines)
    ]
    for _ in range(num_runs(grid) - len(runs)):
        progress.done("")
    results: dict[int, ComparisonRunResult] = {}
    try:
        for run, outcome in _iter_run_outcomes(grid, runs, progress):
            if isinstance(outcome, ComparisonRunResult):
                results[run.number] = outcome
                comparison.interrupted |= outcome.interrupted
            elif isinstance(outcome, str):
                comparison.baseline_errors[single_worker_baseline_key(grid, run.cell)] = outcome
            else:
                name = single_worker_baseline_key(grid, run.cell)
                comparison.baselines[name] = outcome
                if folder:
                    folder.save_baseline(name, outcome)
            progress.done(describe_run_outcome(run, outcome, grid.targets))
    except KeyboardInterrupt:
        comparison.interrupted = True
    comparison.results = [result for _, result in sorted(results.items())]
    if folder:
        folder.write_results(
            [
                {**result.as_json(), "efficiency": comparison.efficiency(result), "error": result.error}
                for result in comparison.results
            ]
        )
        comparison.write_errors = folder.problems
    return comparison


def _iter_run_outcomes(
    grid: ComparisonGrid, runs: Sequence[GridRun], progress: ProgressReporter
) -> Iterator[tuple[GridRun, GridRunOutcome]]:
    """Yield (run, outcome) as runs finish, stopping after an interrupted one."""
    if grid.jobs > 1:
        from geartrain.run.compare.process_pool import run_in_processes

        yield from run_in_processes(grid, runs, progress)
        return
    for run in runs:
        progress.start(str(run))
        outcome = execute_run(grid, run)
        yield run, outcome
        if isinstance(outcome, ComparisonRunResult) and outcome.interrupted:
            return


def describe_run_outcome(run: GridRun, outcome: GridRunOutcome, targets: StoppingTargets | None = None) -> str:
    """Summarize a run and its outcome in one line."""
    if isinstance(outcome, str):
        return f"{run}: failed: {outcome.splitlines()[0]}"
    if not isinstance(outcome, ComparisonRunResult):
        return f"{run}: {format_time(outcome)} of compute per step"
    if outcome.interrupted:
        return f"{run}: stopped after {outcome.steps} steps"
    if outcome.error:
        return f"{run}: failed: {outcome.error.splitlines()[0]}"
    parts = [] if outcome.mean is None else [f"{format_time(outcome.mean.step_time)} per step"]
    parts += [f"worker {worker} lost" for worker in outcome.lost_workers]
    parts += [] if outcome.final_loss is None else [f"loss {outcome.final_loss:.3g} after {outcome.steps} steps"]
    if outcome.time_to_target is not None:
        parts.append(f"target reached in {format_time(outcome.time_to_target)}")
    elif targets and (targets.loss, targets.metric) != (None, None):
        parts.append("target not reached")
    return f"{run}: {', '.join(parts) or 'done'}{' (read)' if outcome.from_cache else ''}"
