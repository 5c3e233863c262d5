"""Export a sweep as SVG charts, JSON and CSV."""

from __future__ import annotations

import csv
import io
from collections.abc import Mapping
from typing import Any

from geartrain.core.trace.run_files import pretty_json
from geartrain.planning.sweep.figures import fastest_strategy_heatmap, sweep_line_charts
from geartrain.planning.sweep.grid import StrategyCrossover, SweepGrid, SweepPoint
from geartrain.reports.charts import stack_charts
from geartrain.reports.renderer import FigureError
from geartrain.reports.rendering import render_svg, warn_about_missing_figure
from geartrain.simulator.prediction.prediction import Prediction

FORMAT_VERSION = 1
"""Format version of sweep.json."""

_CSV_COLUMNS = (
    "ranks",
    "batch",
    "step_time",
    "compute",
    "exposed_communication",
    "wait",
    "bubble",
    "codec",
    "hidden_communication",
    "bytes_sent_per_rank",
    "messages_per_rank",
    "throughput",
    "efficiency",
    "mfu",
    "fits",
    "energy",
    "price",
)


def data_files(grid: SweepGrid) -> dict[str, bytes]:
    """Return sweep.json and sweep.csv by name."""
    return {"sweep.json": pretty_json(as_json(grid)), "sweep.csv": as_csv(grid).encode()}


def image_files(grid: SweepGrid) -> dict[str, bytes]:
    """Return curves.svg (for a numeric first axis) and map.svg (for two axes) by name, if they can be drawn."""
    files = {}
    try:
        if curves := {figure.title: figure.chart for figure in sweep_line_charts(grid) if figure.chart}:
            files["curves.svg"] = render_svg(stack_charts(curves)).encode()
        if (winner_map := fastest_strategy_heatmap(grid)) and winner_map.chart:
            files["map.svg"] = render_svg(winner_map.chart).encode()
    except FigureError as error:
        warn_about_missing_figure(error)
    return files


def as_json(grid: SweepGrid) -> dict[str, Any]:
    """Return the sweep as JSON-serializable values in SI units."""
    return {
        "format": FORMAT_VERSION,
        "axes": [{"key": axis.key, "quantity": axis.quantity, "values": list(axis.values)} for axis in grid.axes],
        "strategies": list(grid.strategies),
        "points": [_point_json(grid, point) for point in grid.points],
        "crossings": [_crossover_json(crossover) for crossover in grid.crossovers],
        "warnings": list(grid.task_warnings),
    }


def _crossover_json(crossover: StrategyCrossover) -> dict[str, Any]:
    return {
        "key": crossover.axis_key,
        "at": crossover.value,
        "before": crossover.faster_below,
        "after": crossover.faster_above,
        "where": dict(crossover.other_axis_value),
    }


def _point_json(grid: SweepGrid, point: SweepPoint) -> dict[str, Any]:
    predictions = [
        prediction.as_json() if isinstance(prediction, Prediction) else None for prediction in point.predictions
    ]
    return {
        "at": dict(point.coords),
        "winner": None if point.winner_index is None else grid.strategies[point.winner_index],
        "predictions": predictions,
        "errors": [None if isinstance(prediction, Prediction) else prediction for prediction in point.predictions],
        "one_node": point.single_node_baseline.as_json() if point.single_node_baseline else None,
    }


def as_csv(grid: SweepGrid) -> str:
    """Return CSV text with one row per point and strategy. Unknown values are empty."""
    buffer = io.StringIO()
    keys = [axis.key for axis in grid.axes]
    writer = csv.writer(buffer, lineterminator="\n")
    writer.writerow([*keys, "strategy", *(name for name in _CSV_COLUMNS if name not in keys), "error"])
    for point in grid.points:
        for name, prediction in zip(grid.strategies, point.predictions, strict=True):
            values: Mapping[str, Any] = prediction.as_json() if isinstance(prediction, Prediction) else {}
            row = [values.get(column) for column in _CSV_COLUMNS if column not in keys]
            writer.writerow(
                [*(point.coords[key] for key in keys), name, *row, prediction if isinstance(prediction, str) else None]
            )
    return buffer.getvalue()
