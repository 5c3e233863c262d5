"""`Comparison`, the result of `geartrain.compare`."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from rich.table import Table

from geartrain.common.options import Option
from geartrain.common.result import DisplayItem, Paragraph, Result, as_csv, render_result_page
from geartrain.compare.grid import Grid, folder_name
from geartrain.compare.plot import Axis, comparison_figure
from geartrain.compare.table import column_legends, entries_legend, entries_table, equal_time_legend, runs_table
from geartrain.compare.trials.planning import has_sharded_data
from geartrain.core.results.run_result import ONE_WORKER, Baseline, RunResult
from geartrain.core.trace.run_files import pretty_json, to_jsonable
from geartrain.reports.bandwidth import bandwidth_sweeps, describe_sweep, find_crossovers
from geartrain.reports.entries import Entry, best_entries, best_entry, tuning_searches
from geartrain.reports.figure import Figure
from geartrain.reports.latex import latex_comment
from geartrain.reports.learning_curves import Quality
from geartrain.reports.page import report_html
from geartrain.reports.ranking import rank_runs
from geartrain.reports.verdict import Verdict
from geartrain.reports.verdict_text import describe_tuning, render_verdict


@dataclass(repr=False)
class Comparison(Result):
    """The results of all runs of a comparison, or of those so far if it was interrupted.

    Attributes:
        results: One result for each run that started, ordered by cluster, number of workers and strategy.
        trials: The runs that tuned one worker alone and the leading strategies, if there is a target.
        baselines: The step of one worker alone, by cluster and batch size.
        baseline_errors: Why a baseline failed, under the same names. Resuming runs it again.
        interrupted: Whether the user stopped the comparison.
        write_errors: Errors from writing the files next to the runs.
        notes: Remarks on how the runs were executed and their compute times estimated.
    """

    grid: Grid
    results: list[RunResult] = field(default_factory=list)
    trials: list[RunResult] = field(default_factory=list)
    baselines: dict[str, Baseline] = field(default_factory=dict)
    baseline_errors: dict[str, str] = field(default_factory=dict)
    interrupted: bool = False
    write_errors: Sequence[str] = ()
    notes: Sequence[str] = ()

    @property
    def verdicts(self) -> list[Verdict]:
        """For each cluster, which strategy wins and why, or why none does."""
        return rank_runs(self._results_of_all_runs())

    @property
    def one_worker_results(self) -> list[RunResult]:
        """The `trials` of one worker alone."""
        return [run for run in self.trials if run.setup.strategy == ONE_WORKER]

    @property
    def best_entries(self) -> list[Entry]:
        """For each strategy, cluster and number of workers, all seeds at the best learning rate and batch size."""
        return best_entries(self.results)

    @property
    def failed(self) -> list[RunResult]:
        """The runs that failed, except at a learning rate or batch size that is not their strategy's best."""
        failed = []
        for entry in self.best_entries:
            failed += [run for run in entry.runs if run.error and not run.interrupted]
        return failed

    @property
    def baseline_failed(self) -> bool:
        """Whether a single-worker run, which scaling efficiency is measured against, failed.

        Running out of memory does not count: the job need not fit on one worker.
        """
        return any("out of memory" not in error.lower() for error in self.baseline_errors.values())

    def _results_of_all_runs(self) -> list[RunResult]:
        """Return `results`, with a placeholder for each run that did not start. The folder reads back the same."""
        started = {folder_name(result.setup): result for result in (*self.results, *self.trials)}
        return [started.get(name) or RunResult.missing(setup) for name, setup in self.grid.setups.items()]

    def plot(self, x: Axis | None = None, y: Quality | None = None, *, cluster: str | None = None) -> Figure:
        """Return a figure of the learning curves, of the time to target against bandwidth, or of scaling.

        Each line is a strategy's mean over seeds at its best learning rate, in a band of one standard deviation.
        With a target, one worker at its best setting is a gray line, and a strategy that tuning has improved
        has a second line.
        A learning curve ends with the first seed that stops, and the others continue as thin lines.

        Args:
            x: "time", "step" or "bytes" for learning curves, with a panel for each cluster. "bandwidth" needs a target,
                and clusters that differ only in the bandwidth between their nodes. Default: "bandwidth" if that is
                possible and no other argument is given, else "time". "workers" draws throughput; by default, several
                numbers of workers add that as a panel.
            y: "metric" for the task's main metric, "loss" for the evaluation loss, or "training_loss". Default: that
                of the target, else the main metric. Without periodic evaluations, the training loss.
            cluster: The name of the only cluster to draw learning curves for.

        Raises:
            ConfigurationError: If no run recorded the values.
        """
        return comparison_figure(self.verdicts, x, y, cluster)

    def to_latex(self, details: bool = False) -> str:
        """Return the table as a LaTeX `tabular` for booktabs, with each winner in bold and the verdicts as comments.

        Args:
            details: Include the tables and columns of `details()`.
        """
        comments = [str(render_verdict(verdict)) for verdict in self.verdicts] + entries_legend(self.grid)
        return latex_comment("\n".join(comments)) + super().to_latex(details)

    def records(self) -> list[dict[str, Any]]:
        """Return one dict of results per run, for a CSV file or a data frame.

        With several seeds, learning rates or batch sizes, each also has the mean and the standard deviation over its
        seeds, and whether its learning rate and batch size were `selected` as the best.
        """
        if not self.grid.repeats_runs:
            return [result.record() for result in self.results]
        statistics = {}
        for search in tuning_searches(self.results):
            best = best_entry(search)
            for entry in search:
                for run in entry.runs:
                    statistics[id(run)] = {**entry.record(), "selected": entry is best}
        return [result.record() | statistics[id(result)] for result in self.results]

    def as_json(self) -> dict[str, Any]:
        """Return the object that `geartrain compare --json` prints: `verdicts`, `crossovers`, `records()` as `runs`."""
        verdicts = [{**verdict.as_json(), "text": to_jsonable(render_verdict(verdict))} for verdict in self.verdicts]
        crossovers = [vars(found) for sweep in bandwidth_sweeps(self.verdicts) for found in find_crossovers(sweep)]
        return {"verdicts": verdicts, "crossovers": crossovers, "runs": self.records()}

    def files(self) -> Mapping[str, bytes]:
        records = self.records()
        return {
            "comparison.json": pretty_json(records),
            "comparison.csv": as_csv(records),
            "comparison.tex": self.to_latex().encode(),
        }

    def to_html(self) -> str:
        """Return the HTML report of the runs, or only the verdict and the table if they wrote no files."""
        if any(result.out for result in self.results):
            return report_html(self._results_of_all_runs())
        return render_result_page(f"Comparison: {self.grid.jobs[0].setup.task}", self.display_items(details=True))

    # --- text ---

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the verdicts, the table of results, failed runs and warnings."""
        yield from self.main_items(details)
        for note in self.footnotes(details):
            yield Paragraph(note, "yellow")

    def main_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield `display_items` without the footnotes. `details` adds columns and their definitions."""
        verdicts = self.verdicts
        for line in _out_of_memory_messages(verdicts):
            yield Paragraph(line, "yellow")
        by_bandwidth = [line for sweep in bandwidth_sweeps(verdicts) for line in describe_sweep(sweep)]
        for line in by_bandwidth:
            yield Paragraph(line, "bold")
        for verdict in verdicts:
            text = render_verdict(verdict)
            yield Paragraph(text.headline, "bold")
            if details or not by_bandwidth:
                yield from map(Paragraph, text.reasons)
        if by_bandwidth and not details and (tuning := describe_tuning(verdicts)):
            yield Paragraph(tuning)
        for warning in _distinct_warnings(verdicts):
            yield Paragraph(warning, "yellow")
        yield Paragraph("")

        entries = _table_rows(self.best_entries, verdicts)
        runs = [entry.runs[0] for entry in entries]
        if self.grid.repeats_runs:
            yield _with_bold_winners(entries_table(self.grid, entries), runs, verdicts)
            yield Paragraph("")
            runs = self.results
        if details or not self.grid.repeats_runs:
            yield _with_bold_winners(runs_table(self.grid, runs, details), runs, verdicts)
            yield Paragraph("")
        for line in self.failure_messages():
            yield Paragraph(line, "red")
        for line in self._lost_worker_messages():
            yield Paragraph(line, "yellow")
        legends = entries_legend(self.grid)
        legends += equal_time_legend(self.grid)
        legends += self._one_worker_legend()
        if details:
            legends += column_legends(self.grid, self.results)
        for legend in legends:
            yield Paragraph(legend, "dim")

    def _one_worker_legend(self) -> list[str]:
        if self.grid.options.has_target and has_sharded_data(self.grid):
            return ["There is no speedup over one worker, because each process has only a part of the data."]
        return []

    def problems(self) -> list[str]:
        """Return the errors and warnings among `main_items`, for a reader who gets JSON instead."""
        verdicts = self.verdicts
        return [
            *self.failure_messages(),
            *self._lost_worker_messages(),
            *_out_of_memory_messages(verdicts),
            *_distinct_warnings(verdicts),
        ]

    def footnotes(self, details: bool) -> list[str]:
        """Return the notes of the runs, such as skipped checkpoints, write errors, and notes on the engine."""
        lines = []
        for result in self.results:
            for note in result.notes:
                if note not in result.warnings:  # the verdict shows those
                    same = [run for run in self.results if run.setup.strategy == result.setup.strategy]
                    name = result.setup.strategy
                    if not all(note in run.notes for run in same):
                        name = result.setup.replace(seed_varies=False, lr_scale=None).description
                    lines.append(f"{name}: {note}")
        lines = list(dict.fromkeys(lines))
        lines += self.write_errors

        # A simulation with the default compute model needs no explanation.
        is_routine = all(self.grid.engines.uses_default_compute(run.cluster) for run in self.grid.runs)
        if details or not is_routine or self.grid.runs[0].simulates_on_gpu(self.grid.options.device):
            lines += self.notes
        return lines

    def failure_messages(self) -> list[str]:
        """Return messages for runs that failed, were interrupted or never ran."""
        names_by_error: dict[str, list[str]] = {}  # one user error often fails many runs; report it once
        started = [*self.results, *self.trials]
        # Tuning tries settings that may diverge or be too large. That is no failure if another setting works.
        tuned_clusters = {verdict.scope.cluster for verdict in self.verdicts if verdict.one_worker}
        for result in started:
            has_alternative = result.setup.strategy != ONE_WORKER or result.setup.cluster in tuned_clusters
            if result.setup.is_trial and has_alternative and not result.interrupted:
                continue
            error = result.error
            if result.interrupted:
                error = f"stopped after {result.steps} of {result.setup.max_steps} steps ({error})"
            if error:
                names_by_error.setdefault(error, []).append(result.setup.description)
        if any(
            result.timing.step_time is not None for result in self.results
        ):  # otherwise there is no efficiency to miss
            for name, error in self.baseline_errors.items():
                names_by_error.setdefault(error, []).append(f"one worker alone on {name}")
        lines = [f"{'; '.join(names)}: {error}" for error, names in names_by_error.items()]
        total = len(self.grid.setups)
        if len(started) < total:
            lines.append(f"{total - len(started)} of {total} runs did not start")
        return lines

    def _lost_worker_messages(self) -> list[str]:
        lines = []
        for result in self.results:
            for worker, reason in result.nodes.lost_workers.items():
                lines.append(f"{result.setup.description}: worker {worker} {reason}; the others continued without it")
        return lines


def _table_rows(entries: Sequence[Entry], verdicts: Sequence[Verdict]) -> list[Entry]:
    """Return `entries` and the tuned ones, ordered by cluster, by number of workers, and then by rank."""
    rows = []
    for verdict in verdicts:
        order = [*verdict.scope.ranked, *verdict.scope.unranked]
        on_cluster = [entry for entry in entries if entry.runs[0].setup.cluster == verdict.scope.cluster]
        if verdict.one_worker:
            rows.append(verdict.one_worker)
        rows += verdict.tuned
        rows += sorted(on_cluster, key=lambda entry: (entry.workers, order.index(entry.strategy)))
    return rows


def _with_bold_winners(table: Table, runs: Sequence[RunResult], verdicts: Sequence[Verdict]) -> Table:
    """Mark the winners' rows in `table`, which has a row for each of `runs`."""
    winning_runs = set()
    for verdict in verdicts:
        if verdict.outcome == "winner":
            winning_runs |= {folder_name(run.setup) for run in verdict.ranking[0].runs}
    for row, run in zip(table.rows, runs, strict=False):  # a table whose columns are all empty has no rows
        if folder_name(run.setup) in winning_runs:
            row.style = "bold"
    return table


def _distinct_warnings(verdicts: Sequence[Verdict]) -> list[str]:
    """Return each warning once, with the clusters that it applies to unless these are all."""
    clusters_by_warning: dict[str, list[str]] = {}
    for verdict in verdicts:
        for warning in render_verdict(verdict).warnings:
            clusters_by_warning.setdefault(warning, []).append(verdict.scope.cluster)
    warnings = []
    for warning, clusters in clusters_by_warning.items():
        if len(clusters) < len(verdicts):
            warnings.append(f"{warning} ({', '.join(clusters)})")
        else:
            warnings.append(warning)
    return warnings


def _out_of_memory_messages(verdicts: Sequence[Verdict]) -> list[str]:
    shortages = []
    for verdict in verdicts:
        shortages += [f"  {line}" for line in render_verdict(verdict).out_of_memory]
    if not shortages:
        return []
    total = sum(len(verdict.entries) for verdict in verdicts)
    return [
        f"{len(shortages)} of {total} run(s) would not fit in memory; the times ignore this.",
        *shortages,
        f"Try a smaller {Option('batch')} or the strategy fsdp. "
        "`geartrain predict --strategies auto` finds what fits.\n",
    ]
