"""Figures that compare runs: step time breakdown, scaling and loss curves."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import fmean

from geartrain.report.charts import (
    ChartAxis,
    LineSeries,
    StackedTimeBar,
    auto_axis,
    line_chart,
    stacked_time_chart,
)
from geartrain.report.loader import LossPoint, SavedRun
from geartrain.report.summary import RunGroup, format_workers
from geartrain.report.views import FigureView

MAX_CURVE_POINTS = 240
"""Maximum number of points in a plotted curve. Longer curves are downsampled."""


@dataclass(frozen=True)
class LineStyles:
    """Gives each strategy the same color, and each worker count the same dash pattern, in all figures."""

    strategies: Sequence[str]
    worker_counts: Sequence[int]

    @classmethod
    def from_runs(cls, runs: Sequence[SavedRun]) -> LineStyles:
        return cls(list(dict.fromkeys(run.label_without_seed for run in runs)), sorted({run.workers for run in runs}))

    def make_series(self, run: SavedRun, points: Sequence[tuple[float, float]]) -> LineSeries:
        """Return a chart line through `points`, colored by the run's strategy and dashed by its worker count."""
        return LineSeries(
            name=run.label_without_seed,
            points=points,
            color=self.strategies.index(run.label_without_seed),
            dash=self.worker_counts.index(run.workers),
            dash_legend_label=format_workers(run.workers) if len(self.worker_counts) > 1 else "",
        )


def step_time_bar(run: SavedRun, suffix: str = "", is_best: bool = False) -> StackedTimeBar:
    """Return the mean step of `run` as a bar of compute, exposed communication and wait."""
    phases = (run.compute, run.exposed, run.wait)
    return StackedTimeBar(
        name=run.strategy,
        label_suffix=suffix,
        segments=phases,
        analytical_seconds=run.analytical_step_time,
        is_best=is_best,
    )


def step_breakdown_figure(group: RunGroup) -> FigureView:
    """Return a figure with a stacked bar for the mean step of each run."""
    title = _figure_title("Step time breakdown", group)
    runs = sorted(group.averaged_over_seeds().timed_runs, key=lambda run: run.workers)
    if not runs:
        return FigureView(title, "No run has finished a step.")
    workers_vary = runs[0].workers != runs[-1].workers
    chart = stacked_time_chart(
        [step_time_bar(run, f", {format_workers(run.workers)}" if workers_vary else "") for run in runs]
    )
    return FigureView(title, "Each bar is the mean step of the slowest worker.", chart)


def scaling_figures(group: RunGroup, styles: LineStyles) -> list[FigureView]:
    """Return figures of step time and throughput against the number of workers."""
    time_title = _figure_title("Step time vs. workers", group)
    throughput_title = _figure_title("Throughput vs. workers", group)
    runs = sorted(group.averaged_over_seeds().timed_runs, key=lambda run: run.workers)
    if all(len({run.workers for run in runs if run.strategy == name}) < 2 for name in styles.strategies):
        return [FigureView(time_title, "Shown if a strategy ran with at least two worker counts.")]
    counts = sorted({run.workers for run in runs})
    x = ChartAxis(title="workers", log=counts[-1] > 4 * counts[0], include_zero=False, ticks=counts)

    def make_figure(title: str, caption: str, series: Sequence[LineSeries], y_title: str, quantity: str) -> FigureView:
        if not series:
            return FigureView(title, "Unknown, because the batch size is not recorded.")
        y = auto_axis([value for line in series for _, value in line.points], y_title, quantity)
        return FigureView(title, caption, line_chart(series, x, y))

    times = _scaling_series(runs, styles, lambda run, seconds: seconds)
    throughputs = _scaling_series(
        [run for run in runs if run.batch], styles, lambda run, seconds: (run.batch or 0) / seconds
    )
    caption = "Higher is better. With perfect scaling, throughput is proportional to the number of workers."
    return [
        make_figure(time_title, "Lower is better.", times, "step time", "time"),
        make_figure(throughput_title, caption, throughputs, "samples per second", "count"),
    ]


def _scaling_series(
    runs: Sequence[SavedRun], styles: LineStyles, metric: Callable[[SavedRun, float], float]
) -> list[LineSeries]:
    """Return chart lines of `metric` against worker count for each strategy.

    Solid lines show the runs' results, and dashed lines the analytical predictions.
    """
    series = []
    for color, name in enumerate(styles.strategies):
        for dash, variant in enumerate(("run", "analytical model")):
            points = [
                (run.workers, metric(run, seconds))
                for run in runs
                if run.strategy == name and (seconds := run.step_time if variant == "run" else run.analytical_step_time)
            ]
            if points:
                series.append(
                    LineSeries(
                        name=name, points=points, color=color, dash=dash, dash_legend_label=variant, markers=not dash
                    )
                )
    return series


def loss_figures(group: RunGroup, styles: LineStyles) -> list[FigureView]:
    """Return charts of the loss against time and steps and, if logged, of how far the replicas drift apart."""
    runs = [run for run in group.runs if len(run.curve) > 1]
    if not runs:
        return [FigureView(_figure_title("Loss", group), "No loss: workloads do not train.")]
    curves = [(run, downsample_curve(run.curve)) for run in runs]
    by_time = [styles.make_series(run, [(point.time, point.loss) for point in curve]) for run, curve in curves]
    by_step = [styles.make_series(run, [(point.step, point.loss) for point in curve]) for run, curve in curves]
    stride = max(_downsampling_stride(run.curve) for run in runs)
    smoothing = f" Each point is a mean over up to {stride} steps." if stride > 1 else ""
    smoothing += " Each seed has its own line." if group.has_multiple_seeds else ""
    clock = "virtual time" if any(run.raw_json.get("virtual") for run in runs) else "time"
    y = ChartAxis(title="loss", include_zero=False)
    return [
        FigureView(
            _figure_title("Loss vs. time", group),
            f"The curve that falls first converges fastest in {clock}.{smoothing}",
            line_chart(by_time, ChartAxis(title=clock, quantity="time"), y),
        ),
        FigureView(
            _figure_title("Loss vs. steps", group),
            f"Strategies with the same curve make the same progress per step and differ only in speed.{smoothing}",
            line_chart(by_step, ChartAxis(title="step"), y),
        ),
        *_replica_divergence_figures(group, styles),
    ]


def _replica_divergence_figures(group: RunGroup, styles: LineStyles) -> list[FigureView]:
    runs = [run for run in group.runs if run.consensus_distances]
    if not runs:
        return []
    series = [
        styles.make_series(run, run.consensus_distances[:: _downsampling_stride(run.consensus_distances)])
        for run in runs
    ]
    y = auto_axis([distance for run in runs for _, distance in run.consensus_distances], "distance from the mean")
    caption = "Mean distance of a worker's model from the average model. If it keeps rising, the models diverge."
    chart = line_chart(series, ChartAxis(title="step"), y)
    return [FigureView(_figure_title("Consensus distance vs. steps", group), caption, chart)]


def downsample_curve(curve: Sequence[LossPoint]) -> list[LossPoint]:
    """Reduce a loss curve to at most `MAX_CURVE_POINTS` window means, each placed at the last step of its window."""
    stride = _downsampling_stride(curve)
    windows = [curve[start : start + stride] for start in range(0, len(curve), stride)]
    return [LossPoint(window[-1].step, window[-1].time, fmean(point.loss for point in window)) for window in windows]


def _downsampling_stride(curve: Sequence[object]) -> int:
    return max(1, math.ceil(len(curve) / MAX_CURVE_POINTS))


def _figure_title(name: str, group: RunGroup) -> str:
    return f"{name}: {group.title}" if group.title else name
