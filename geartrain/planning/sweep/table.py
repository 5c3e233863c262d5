"""The terminal table of a sweep, with the throughput of each strategy at each point."""

from __future__ import annotations

from rich.table import Table

from geartrain.common.number_format import format_duration, format_number
from geartrain.common.table_format import table_from_rows
from geartrain.planning.sweep.grid import SINGLE_NODE_LABEL, SweepGrid
from geartrain.simulator.prediction.prediction import Prediction, format_memory_use, format_speed

TABLE_FOOTNOTE = "Samples per second. *: fastest; !: does not fit in memory; -: no prediction."
"""Explanation of the units and symbols, printed below the table."""


def sweep_table(grid: SweepGrid) -> Table:
    """Return a table of samples per second with one row per point and one column per strategy."""
    if len(grid.strategies) == 1:
        return _time_and_memory_table(grid)
    table = Table()
    for axis in grid.axes:
        table.add_column(axis.key)
    for name in grid.strategies:
        table.add_column(name, justify="right")
    has_baseline = any(point.single_node_baseline for point in grid.points)
    if has_baseline:
        table.add_column(SINGLE_NODE_LABEL, justify="right")
    for point in grid.points:
        cells = [axis.format_value(point.coords[axis.key]) for axis in grid.axes]
        for index, prediction in enumerate(point.predictions):
            cells.append(("* " if index == point.winner_index else "") + format_throughput(prediction))
        table.add_row(*cells, *([format_throughput(point.single_node_baseline)] if has_baseline else ()))
    return table


def _time_and_memory_table(grid: SweepGrid) -> Table:
    rows = []
    for point in grid.points:
        cells = [axis.format_value(point.coords[axis.key]) for axis in grid.axes]
        if run := point.fastest:
            rows.append(
                [*cells, format_duration(run.step_time), format_speed(run), format_memory_use(run), run.verdict]
            )
    headers = [*(axis.key for axis in grid.axes), "step", "speed", "memory", "verdict"]
    return table_from_rows(headers, rows, num_labels=len(grid.axes))


def format_throughput(prediction: Prediction | str | None) -> str:
    """Format samples per second, with "!" if the run does not fit into memory, or "-" if there is no prediction."""
    if not isinstance(prediction, Prediction):
        return "-"
    return format_number(prediction.throughput) + ("" if prediction.fits else " !")
