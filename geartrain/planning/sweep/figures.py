"""Charts of a sweep: curves against one swept parameter, and a heatmap of the fastest strategy over two."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from string import ascii_uppercase

from geartrain.planning.sweep.grid import SINGLE_NODE_LABEL, SweepGrid, SweepPoint
from geartrain.reports.charts import (
    COLORS,
    GRAY_PALETTE_INDEX,
    PALETTE,
    ChartAxis,
    HeatmapCell,
    LineSeries,
    auto_axis,
    heatmap_chart,
    line_chart,
)
from geartrain.reports.views import FigureView
from geartrain.simulator.prediction.prediction import Prediction

MAX_PLOTTED_SLICES = 4
"""In a two-parameter sweep, the maximum number of values of the second parameter that get their own charts."""

_THROUGHPUT_CAPTION = "Higher is better. The dashed line is a single node with the same batch size per device."
_EXPOSED_COMMUNICATION_CAPTION = "Fraction of the step in which the slowest worker waits for data in flight."
_HEATMAP_CAPTION = (
    "Color and letter show the fastest strategy, or one node if that is faster than all nodes together. "
    '"!": does not fit into memory.'
)


def sweep_line_charts(grid: SweepGrid) -> list[FigureView]:
    """Return charts of throughput and non-overlapped communication against the first swept parameter, if numeric."""
    axis = grid.axes[0]
    if not axis.is_numeric:
        return []
    slices = list(grid.curves())
    if len(slices) > MAX_PLOTTED_SLICES:
        stride = (len(slices) - 1) / (MAX_PLOTTED_SLICES - 1)
        slices = [slices[round(index * stride)] for index in range(MAX_PLOTTED_SLICES)]
    quantity = "memory" if axis.is_memory else axis.quantity or "number"
    x = ChartAxis(title=axis.key, quantity=quantity, log=axis.is_log_scale, include_zero=False)
    figures = []
    for fixed, points in slices:
        suffix = "".join(f", {other.key} {other.format_value(fixed[other.key])}" for other in grid.axes[1:])
        throughput = _strategy_series(grid, points, lambda prediction: prediction.throughput)
        baseline = [
            (float(point.coords[axis.key]), point.single_node_baseline.throughput)
            for point in points
            if point.single_node_baseline
        ]
        if baseline:
            throughput.append(
                LineSeries(name=SINGLE_NODE_LABEL, points=baseline, color=GRAY_PALETTE_INDEX, dash=1, markers=False)
            )
        changes = []
        for crossover in grid.crossovers:
            names = (crossover.faster_below, crossover.faster_above)
            if crossover.other_axis_value == fixed and SINGLE_NODE_LABEL not in names:
                changes.append((crossover.value / 1.03, crossover.value * 1.03))
        exposed = _strategy_series(grid, points, _exposed_communication_percent)
        for title, caption, y_title, series in (
            ("Samples per second", _THROUGHPUT_CAPTION, "samples per second", throughput),
            ("Exposed communication", _EXPOSED_COMMUNICATION_CAPTION, "% of the step", exposed),
        ):
            if series:
                y = auto_axis([value for line in series for _, value in line.points], y_title)
                figures.append(FigureView(title + suffix, caption, line_chart(series, x, y, winner_changes=changes)))
    return figures


def _exposed_communication_percent(prediction: Prediction) -> float:
    return 100 * prediction.exposed_communication / prediction.step_time


def _strategy_series(
    grid: SweepGrid, points: Sequence[SweepPoint], metric: Callable[[Prediction], float]
) -> list[LineSeries]:
    series = []
    for index, name in enumerate(grid.strategies):
        values = [
            (float(point.coords[grid.axes[0].key]), metric(prediction))
            for point in points
            if isinstance(prediction := point.predictions[index], Prediction)
        ]
        if values:
            series.append(LineSeries(name=name, points=values, color=index))
    return series


def fastest_strategy_heatmap(grid: SweepGrid) -> FigureView | None:
    """Return a heatmap of the fastest strategy at each point, or None if the sweep has only one axis."""
    if len(grid.axes) != 2:
        return None
    x, y = grid.axes
    columns = {value: index for index, value in enumerate(x.values)}
    rows = {value: index for index, value in enumerate(reversed(y.values))}
    cells = []
    colors = {}
    for point in grid.points:
        name, letter, color, fits = _fastest_strategy_cell_style(grid, point)
        category = f"{letter}: {name}"
        colors[category] = color
        location = "; ".join(f"{axis.key} {axis.format_value(point.coords[axis.key])}" for axis in grid.axes)
        tooltip = f"{location}: {name}" + ("" if fits else " (does not fit into memory)")
        label = letter if fits else letter + "!"
        cells.append(HeatmapCell(columns[point.coords[x.key]], rows[point.coords[y.key]], label, tooltip, category))
    chart = heatmap_chart(
        cells,
        columns=[x.format_value(value) for value in columns],
        rows=[y.format_value(value) for value in rows],
        x_title=x.key,
        y_title=y.key,
        colors=dict(sorted(colors.items())),
    )
    return FigureView("Fastest strategy", _HEATMAP_CAPTION, chart)


def _fastest_strategy_cell_style(grid: SweepGrid, point: SweepPoint) -> tuple[str, str, str, bool]:
    """Return a heatmap cell's (name, letter, color, fits in memory) for the fastest strategy at a sweep point."""
    index = point.fastest_strategy_index
    best = point.fastest
    if index is None or best is None:
        return "no prediction", "-", COLORS["grid"], True
    if point.single_node_baseline and point.single_node_baseline.throughput > best.throughput:
        return SINGLE_NODE_LABEL, "1", PALETTE[GRAY_PALETTE_INDEX], point.single_node_baseline.fits
    return grid.strategies[index], ascii_uppercase[index % 26], PALETTE[index % len(PALETTE)], best.fits
