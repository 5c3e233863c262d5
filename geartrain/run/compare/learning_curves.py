"""Plot the learning curves of a comparison, with bands over seeds."""

from __future__ import annotations

import io
from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from statistics import fmean, stdev
from typing import TYPE_CHECKING

from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import make_folder, write_files_atomically
from geartrain.report.charts import ChartAxis, LineSeries, line_chart
from geartrain.report.comparison_figures import downsample_curve
from geartrain.report.loader import LossPoint
from geartrain.report.rendering import render_svg
from geartrain.report.summary import format_workers
from geartrain.run.compare.seed_aggregation import SeedGroup
from geartrain.run.compare.single_run import ComparisonRunResult

if TYPE_CHECKING:
    import altair as alt

_PNG_PIXELS_PER_INCH = 300


def learning_curves(seed_groups: Sequence[SeedGroup], x: str, y: str, subject: str, engine: str) -> alt.LayerChart:
    """Return a chart of learning curves, each averaged over the seeds of one configuration. See `Comparison.plot`."""
    if x not in ("time", "step") or y not in ("loss", "metric"):
        raise ConfigurationError(f'plot(x={x!r}, y={y!r}): x must be "time" or "step", and y "loss" or "metric"')
    series = [
        line
        for seed_group in seed_groups
        for line in _learning_curve_series(seed_group, seed_groups, x, y)
        if line.points
    ]
    if not series:
        remedy = "compare a task, not a workload" if y == "loss" else "give the task eval_data and set evaluate_every"
        raise ConfigurationError(f"there is nothing to plot: no run recorded a {y} during training\n  {remedy}")
    metric = next((name for seed_group in seed_groups for name in seed_group.runs[0].metrics), "metric")
    num_seeds = max(len(seed_group.runs) for seed_group in seed_groups)
    time_title = "training time" if engine == "real" else f"{engine} training time"
    return line_chart(
        series,
        ChartAxis(title=time_title, quantity="time") if x == "time" else ChartAxis(title="step"),
        ChartAxis(title="training loss" if y == "loss" else f"evaluation {metric}", include_zero=False),
        subject + (f": mean and standard deviation of {num_seeds} seeds" if num_seeds > 1 else ""),
    )


def _learning_curve_series(
    seed_group: SeedGroup, seed_groups: Sequence[SeedGroup], x: str, y: str
) -> Iterator[LineSeries]:
    """Yield the mean over seeds until the first one stops, and then the rest of each other seed as a thin line."""
    curves = [_loss_or_metric_curve(run, y) for run in seed_group.runs]
    length = min(map(len, curves))  # seeds reach a target at different steps
    points = []
    band = []
    for seeds in zip(*(downsample_curve(curve[:length]) for curve in curves), strict=True):
        position = fmean(getattr(point, x) for point in seeds)
        values = [point.loss for point in seeds]
        points.append((position, fmean(values)))
        if len(values) > 1:
            band.append((position, fmean(values) - stdev(values), fmean(values) + stdev(values)))
    names = list(dict.fromkeys(str(other.cell.strategy) for other in seed_groups))
    setups = list(dict.fromkeys(map(_workers_and_cluster_label, seed_groups)))
    mean = LineSeries(
        name=str(seed_group.cell.strategy),
        points=points,
        band=band,
        color=names.index(str(seed_group.cell.strategy)),
        dash=setups.index(_workers_and_cluster_label(seed_group)),
        dash_legend_label=_workers_and_cluster_label(seed_group) if len(setups) > 1 else "",
    )
    yield mean
    for curve in (curve for curve in curves if len(curve) > length):
        rest = [(getattr(point, x), point.loss) for point in downsample_curve(curve[max(length - 1, 0) :])]
        yield replace(mean, points=rest, band=(), markers=False, thin=True)


def _workers_and_cluster_label(seed_group: SeedGroup) -> str:
    return f"{format_workers(seed_group.cell.ranks)}, {seed_group.cell.cluster.name}"


def _loss_or_metric_curve(run: ComparisonRunResult, y: str) -> Sequence[LossPoint]:
    if y == "loss":
        return run.loss_curve
    values = {step: next(iter(metrics.values())) for step, metrics in run.evaluations if metrics}
    return [LossPoint(point.step, point.time, values[point.step]) for point in run.loss_curve if point.step in values]


def check_plot_path(path: Path) -> None:
    """Raise `ConfigurationError` unless `path` names a PDF, PNG or SVG file."""
    if path.suffix not in (".pdf", ".png", ".svg") or path.is_dir():
        raise ConfigurationError(f"--plot {path}: give a file that ends in .pdf, .png or .svg")


def write_plot(chart: alt.LayerChart, path: Path) -> None:
    """Write `chart` atomically, in the format that the suffix of `path` names."""
    if path.suffix == ".svg":
        content = render_svg(chart).encode()
    else:
        buffer = io.BytesIO()
        chart.save(buffer, format="pdf" if path.suffix == ".pdf" else "png", ppi=_PNG_PIXELS_PER_INCH)
        content = buffer.getvalue()
    make_folder(path.parent)
    write_files_atomically({path: content})
