"""Learning curves with bands over seeds. The report and `Comparison.plot` draw the same ones."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from statistics import fmean, median, stdev
from typing import TYPE_CHECKING, Literal

from geartrain.common.metric_names import TRAINING_SET_LOSS, is_lower_better, loss_name
from geartrain.core.results.run_result import RunResult
from geartrain.reports.charts import ChartAxis, LineSeries, line_chart
from geartrain.reports.comparison_figures import LineStyles, downsampling_stride, figure_title
from geartrain.reports.entries import Entry
from geartrain.reports.views import FigureView

if TYPE_CHECKING:
    import altair as alt

Progress = Literal["time", "step", "bytes"]
Quality = Literal["metric", "loss", "training_loss"]

_MIN_RANGE_FOR_LOG_SCALE = 8
_DIVERGENCE_FACTOR = 10
"""The axis of a loss ends at this multiple of its typical first value, so that a diverged run hides no other."""


def default_quality(entries: Sequence[Entry]) -> Quality:
    """Return what the target is about, or else the main metric. Without periodic evaluations, the training loss."""
    runs = _all_runs(entries)
    min_evaluations = 1 if runs[0].setup.has_target else 2  # a target is never shown as a training loss
    if all(len(run.quality.evaluations) < min_evaluations for run in runs):
        return "training_loss"
    if runs[0].setup.target_loss is not None and runs[0].setup.target_metric is None:
        return "loss"
    return "metric"


def learning_curve_chart(
    entries: Sequence[Entry], styles: LineStyles, x: Progress, y: Quality
) -> alt.LayerChart | None:
    """Return a line for each entry, and one at the target. None if no run recorded the values.

    The entries must have the same task, cluster and target.
    """
    series: list[LineSeries] = []
    for entry in entries:
        series += [line for line in _entry_series(entry, styles, x, y) if line.points]
    if not series:
        return None
    runs = _all_runs(entries)
    target = _target(runs, y)
    x_axis = _progress_axis(runs[0], series, x)
    if x == "bytes":  # a logarithmic axis has no place for zero, and a linear one hides the line behind the other axis
        series = [line if line.points[-1][0] else replace(line, name=f"{line.name} (sends nothing)") for line in series]
    return line_chart(series, x_axis, _quality_axis(runs, series, y), target=target)


def learning_curve_figures(entries: Sequence[Entry], styles: LineStyles, group_title: str = "") -> list[FigureView]:
    """Return the report's figures of `default_quality` against time, steps and bytes sent."""
    y = default_quality(entries)
    runs = _all_runs(entries)
    remarks = ""
    if any(len(entry.runs) > 1 for entry in entries):
        remarks += " Mean and standard deviation over seeds; after the first has stopped, the others are thin lines."
    compared = [run for run in runs if run.setup.command == "compare" and not run.setup.is_trial]
    if any(run.setup.lr_scale is not None for run in compared):
        remarks += " Each strategy is shown at its best learning rate."
    if any(run.setup.is_trial for run in runs):
        remarks += " A tuned line has its own batch size and learning rate."

    figures = []
    panels: list[tuple[Progress, str, str]] = [
        ("time", "time", f"The curve that improves first learns fastest.{remarks}"),
        ("step", "steps", "Strategies with the same curve make the same progress per step, and differ only in speed."),
        ("bytes", "bytes sent", "The payload of all ranks, including servers."),
    ]
    name = _quality_name(runs, y)
    for x, x_name, caption in panels:
        chart = learning_curve_chart(entries, styles, x, y)
        if chart is not None:
            title = figure_title(f"{name[0].upper()}{name[1:]} vs. {x_name}", group_title)
            figures.append(FigureView(title, caption, chart))
    return figures or [FigureView(figure_title("Loss", group_title), "No loss: workloads do not train.")]


def axis_title(run: RunResult, name: str) -> str:
    """Return `name`, preceded by the engine unless the run was real."""
    if run.setup.engine == "real":
        return name
    return f"{run.setup.engine} {name}"


def _all_runs(entries: Sequence[Entry]) -> list[RunResult]:
    runs: list[RunResult] = []
    for entry in entries:
        runs += entry.runs
    return runs


# --- lines ---


def _values_by_step(run: RunResult, y: Quality) -> Mapping[int, float]:
    if y == "training_loss":
        return run.quality.losses
    values = {}
    for step, metrics in run.quality.evaluations.items():
        name = loss_name(metrics) if y == "loss" else next(iter(metrics), "")
        if math.isfinite(metrics.get(name, math.nan)):
            values[step] = metrics[name]
    return values


def _curve(run: RunResult, x: Progress, y: Quality) -> dict[int, tuple[float, float]]:
    """Return the point of each step at which both coordinates are known."""
    values = _values_by_step(run, y)
    positions: Mapping[int, float]
    if x == "time":
        positions = run.timing.loss_times if y == "training_loss" else run.timing.evaluation_times
    elif x == "bytes":
        positions = run.traffic.cumulative_bytes
    else:
        positions = {step: step for step in values}
    return {step: (positions[step], values[step]) for step in sorted(values) if step in positions}


def _entry_series(entry: Entry, styles: LineStyles, x: Progress, y: Quality) -> Iterator[LineSeries]:
    """Yield the mean over seeds until the first one stops, and then the rest of each other seed as a thin line.

    A mean over the remaining seeds would jump, since those that reach the target are the better ones.
    """
    curves = [_curve(run, x, y) for run in entry.runs]
    common_steps = [step for step in curves[0] if all(step in curve for curve in curves)]
    stride = downsampling_stride(max(len(curve) for curve in curves))
    common_parts = [downsample([curve[step] for step in common_steps], stride) for curve in curves]
    points = []
    band = []
    for seeds in zip(*common_parts, strict=True):
        position = fmean(position for position, _ in seeds)
        values = [value for _, value in seeds]
        points.append((position, fmean(values)))
        if len(values) > 1:
            band.append((position, fmean(values) - stdev(values), fmean(values) + stdev(values)))
    mean = replace(styles.make_series(entry.runs[0], points), band=band)
    yield mean

    last_common_step = max(common_steps, default=0)
    for curve, common_part in zip(curves, common_parts, strict=True):
        rest = [point for step, point in curve.items() if step > last_common_step]
        if rest:
            joined = [*common_part[-1:], *downsample(rest, stride)]
            yield replace(mean, points=joined, band=(), markers=False, thin=True)


def downsample(points: Sequence[tuple[float, float]], stride: int) -> list[tuple[float, float]]:
    """Return the mean value of each window of `stride` points, placed at the window's last position."""
    means = []
    for start in range(0, len(points), stride):
        window = points[start : start + stride]
        means.append((window[-1][0], fmean(value for _, value in window)))
    return means


# --- axes ---


def _target(runs: Sequence[RunResult], y: Quality) -> float | None:
    first = runs[0]
    if y == "metric" and first.setup.target_metric is not None:
        return first.setup.target_metric
    if y != "training_loss" and _metric_name(runs, y) == _metric_name(runs, "loss"):
        return first.setup.target_loss
    return None


def _metric_name(runs: Sequence[RunResult], y: Quality) -> str:
    for run in runs:
        for metrics in run.quality.evaluations.values():
            if metrics:
                return loss_name(metrics) if y == "loss" else next(iter(metrics))
    return y


def _quality_name(runs: Sequence[RunResult], y: Quality) -> str:
    if y == "training_loss":
        return "training loss"
    name = _metric_name(runs, y)
    if name == TRAINING_SET_LOSS:
        return "loss on fixed training samples"
    return f"evaluation {name}"


def _progress_axis(run: RunResult, series: Sequence[LineSeries], x: Progress) -> ChartAxis:
    if x == "step":
        return ChartAxis(title="step")
    # On a linear axis, a strategy that needs a hundredth of the time or the bytes would be a vertical line.
    ends = [line.points[-1][0] for line in series if line.points[-1][0] > 0] or [0.0]
    log = 0 < _MIN_RANGE_FOR_LOG_SCALE * min(ends) < max(ends)
    if x == "bytes":
        return ChartAxis(title="data sent by all ranks", quantity="size", log=log)
    return ChartAxis(title=axis_title(run, "training time"), quantity="time", log=log)


def _quality_axis(runs: Sequence[RunResult], series: Sequence[LineSeries], y: Quality) -> ChartAxis:
    axis = ChartAxis(title=_quality_name(runs, y), include_zero=False)
    values: list[float] = []
    first_values: dict[str, float] = {}
    for line in series:
        values += [value for _, value in line.points]
        first_values.setdefault(line.name, line.points[0][1])
    is_loss = y != "metric" or is_lower_better(_metric_name(runs, y), runs[0].setup.lower_is_better)
    if not is_loss or min(values) <= 0:
        return axis
    axis = replace(axis, log=max(values) > _MIN_RANGE_FOR_LOG_SCALE * min(values))
    ceiling = _DIVERGENCE_FACTOR * median(first_values.values())
    if max(values) > ceiling:
        axis = replace(axis, maximum=ceiling)
    return axis
