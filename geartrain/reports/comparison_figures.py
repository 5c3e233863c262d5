"""Figures that compare runs: step time breakdown, scaling and the distance between replicas."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

from geartrain.common.number_format import format_workers
from geartrain.core.results.run_result import ONE_WORKER, TUNED_SUFFIX, RunResult
from geartrain.reports.charts import (
    GRAY_PALETTE_INDEX,
    ChartAxis,
    LineSeries,
    StackedTimeBar,
    auto_axis,
    line_chart,
    stacked_time_chart,
)
from geartrain.reports.entries import Entry
from geartrain.reports.loader import read_step_records
from geartrain.reports.views import FigureView

if TYPE_CHECKING:
    import altair as alt

MAX_CURVE_POINTS = 240
"""Maximum number of points in a plotted curve. Longer curves are downsampled."""


@dataclass(frozen=True)
class LineStyles:
    """Gives each strategy the same color, and each worker count the same dash pattern, in all figures."""

    strategies: Sequence[str]
    worker_counts: Sequence[int]

    @classmethod
    def from_runs(cls, runs: Sequence[RunResult]) -> LineStyles:
        runs = [run for run in runs if run.setup.strategy != ONE_WORKER]
        return cls(list(dict.fromkeys(run.setup.strategy for run in runs)), sorted({run.setup.workers for run in runs}))

    def make_series(self, run: RunResult, points: Sequence[tuple[float, float]]) -> LineSeries:
        """Return a chart line through `points`, colored by the run's strategy and dashed by its worker count."""
        workers = format_workers(run.setup.workers) if len(self.worker_counts) > 1 else ""
        if run.setup.strategy == ONE_WORKER:
            dash = len(self.worker_counts) if workers else 0
            name = ONE_WORKER + TUNED_SUFFIX
            return LineSeries(name=name, points=points, color=GRAY_PALETTE_INDEX, dash=dash, dash_legend_label=workers)
        return LineSeries(
            name=run.setup.strategy,
            points=points,
            color=self.strategies.index(run.setup.strategy),
            dash=self.worker_counts.index(run.setup.workers),
            dash_legend_label=workers,
        )


def step_time_bar(run: RunResult, suffix: str = "") -> StackedTimeBar:
    """Return the mean step of `run` as a bar of compute, exposed communication and wait."""
    return StackedTimeBar(
        name=run.setup.label,
        label_suffix=suffix,
        segments=(run.timing.compute, run.timing.exposed_communication, run.timing.wait),
        analytical_seconds=run.timing.analytical_step_time,
    )


def _timed_mean_runs(entries: Sequence[Entry]) -> list[RunResult]:
    """Return the mean over seeds of each entry that has a step time, by increasing number of workers."""
    runs = [entry.mean_run() for entry in entries]
    return sorted((run for run in runs if run.timing.step_time), key=lambda run: run.setup.workers)


def step_breakdown_figure(entries: Sequence[Entry], group_title: str = "") -> FigureView:
    """Return a figure with a stacked bar for the mean step of each entry."""
    title = figure_title("Step time breakdown", group_title)
    runs = _timed_mean_runs(entries)
    if not runs:
        return FigureView(title, "No run has finished a step.")
    bars = []
    for run in runs:
        suffix = ""
        if runs[0].setup.workers != runs[-1].setup.workers:
            suffix += f", {format_workers(run.setup.workers)}"
        if not run.covers_period:
            suffix += " (part of a period)"
        bars.append(step_time_bar(run, suffix))
    return FigureView(title, "Each bar is the mean step, as the busiest worker spent it.", stacked_time_chart(bars))


def scaling_chart(entries: Sequence[Entry], styles: LineStyles) -> alt.LayerChart | None:
    """Return each strategy's throughput against its number of workers, or None if no run was timed.

    One worker alone, with the same global batch as each number of workers, is a gray line.
    """
    runs = [run for run in _timed_mean_runs(entries) if run.covers_period]
    if not runs:
        return None
    series = []
    for color, name in enumerate(styles.strategies):
        points = [(run.setup.workers, run.throughput or 0.0) for run in runs if run.setup.strategy == name]
        if not name.endswith(TUNED_SUFFIX):
            series.append(LineSeries(name=name, points=points, color=color))
    alone: dict[int, float] = {}
    for run in runs:
        if run.baseline and run.baseline.fits and run.baseline.step_time:
            alone[run.setup.workers] = max(
                alone.get(run.setup.workers, 0.0), run.setup.baseline_samples / run.baseline.step_time
            )
    if alone:
        series.append(LineSeries(name=ONE_WORKER, points=list(alone.items()), color=GRAY_PALETTE_INDEX))
    counts = sorted({run.setup.workers for run in runs})
    x = ChartAxis(title="workers", log=counts[-1] > 4 * counts[0], include_zero=False, ticks=counts)
    return line_chart(series, x, ChartAxis(title="samples per second", quantity="count"))


def has_scaling(entries: Sequence[Entry]) -> bool:
    """Return whether a strategy ran with several numbers of workers."""
    return len({(entry.strategy, entry.workers) for entry in entries}) > len({entry.strategy for entry in entries})


def scaling_figures(entries: Sequence[Entry], styles: LineStyles, group_title: str = "") -> list[FigureView]:
    """Return the report's figure of `scaling_chart`, if the runs have several numbers of workers."""
    if not has_scaling(entries):
        return []
    caption = "Higher is better. With perfect scaling, throughput is proportional to the number of workers."
    return [FigureView(figure_title("Throughput vs. workers", group_title), caption, scaling_chart(entries, styles))]


def consensus_figures(entries: Sequence[Entry], styles: LineStyles, group_title: str = "") -> list[FigureView]:
    """Return a figure of how far the replicas drift apart, if any run logged it."""
    series = []
    values = []
    for entry in entries:
        for run in entry.runs:
            points = consensus_distances(run)
            if points:
                series.append(styles.make_series(run, points[:: downsampling_stride(len(points))]))
                values += [distance for _, distance in points]
    if not series:
        return []
    caption = "Mean distance of a worker's model from the average model. If it keeps rising, the models diverge."
    chart = line_chart(series, ChartAxis(title="step"), auto_axis(values, "distance from the mean"))
    return [FigureView(figure_title("Consensus distance vs. steps", group_title), caption, chart)]


def consensus_distances(run: RunResult) -> list[tuple[float, float]]:
    """Return `(step, mean over replicas of ||x_i - mean x||)` for each step that logged it, counted from 1."""
    distances_by_step: dict[int, list[float]] = {}
    for row in read_step_records(run):
        if row.get("consensus_distance") is not None:
            distances_by_step.setdefault(row["step"] + 1, []).append(row["consensus_distance"])
    return [(step, sum(distances) / len(distances)) for step, distances in sorted(distances_by_step.items())]


def downsampling_stride(num_points: int) -> int:
    """Return how many points of a curve must become one, so that at most `MAX_CURVE_POINTS` remain."""
    return max(1, math.ceil(num_points / MAX_CURVE_POINTS))


def figure_title(name: str, group_title: str) -> str:
    """Return `name`, followed by what tells its group of runs from the others on the page."""
    return f"{name}: {group_title}" if group_title else name
