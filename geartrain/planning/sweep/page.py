"""The HTML page of a sweep: summary, figures and a table of all points."""

from __future__ import annotations

from geartrain.planning.sweep.figures import fastest_strategy_heatmap, sweep_line_charts
from geartrain.planning.sweep.grid import SINGLE_NODE_LABEL, SweepGrid
from geartrain.planning.sweep.summary import summarize_sweep
from geartrain.planning.sweep.table import format_throughput
from geartrain.reports.rendering import render_template
from geartrain.reports.views import CellView, RowView, TableView


def sweep_html(grid: SweepGrid, title: str, setup: str) -> str:
    """Return a sweep as a self-contained HTML document.

    Args:
        grid: The evaluated sweep.
        title: Names of the workload and the cluster.
        setup: Sentence that describes the cluster, the batch size and the estimator.
    """
    return render_template(
        "planning/sweep",
        title=f"{title}: {' and '.join(axis.key for axis in grid.axes)}",
        setup=setup,
        summary=summarize_sweep(grid),
        winner_map=fastest_strategy_heatmap(grid),
        curves=sweep_line_charts(grid),
        table=_throughput_table(grid),
    )


def _throughput_table(grid: SweepGrid) -> TableView:
    headers = [CellView(axis.key) for axis in grid.axes]
    headers += [CellView(name, "numeric") for name in (*grid.strategies, SINGLE_NODE_LABEL)]
    rows = []
    for point in grid.points:
        cells = [CellView(axis.format_value(point.coords[axis.key])) for axis in grid.axes]
        for index, prediction in enumerate((*point.predictions, point.single_node_baseline)):
            cells.append(
                CellView(
                    format_throughput(prediction),
                    "numeric best" if index == point.winner_index else "numeric",
                )
            )
        rows.append(RowView(cells))
    footnote = "Samples per second. Bold: fastest that fits into memory; !: does not fit; -: cannot be predicted."
    return TableView(headers, rows, footnote)
