"""The content of `geartrain status --web`, which is rendered again every second.

Its two charts are plain polylines. Vega takes too much time for that, on a machine that is training.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from rich.table import Table

from geartrain.common.number_format import format_metric
from geartrain.common.result import Paragraph
from geartrain.common.terminal_text import escape_control_characters
from geartrain.elastic.status import JobStatus
from geartrain.pool.overview import PoolStatus
from geartrain.reports.rendering import render_template

_MAX_POINTS = 600
_NUM_COLORS = 8


@dataclass(frozen=True)
class ProgressPoint:
    """A job at one step. `shares` has each node's fraction of the batch."""

    step: int
    loss: float | None
    shares: Mapping[str, float]


class ProgressTrace:
    """The points of the latest job. A long job keeps fewer and fewer of them, evenly spread, and always its last."""

    def __init__(self) -> None:
        self.points: list[ProgressPoint] = []
        self._job_id: str | None = None
        self._spacing = 1

    def add(self, status: JobStatus) -> None:
        """Note the job's progress, if it has made any."""
        if status.job_id != self._job_id and status.job_id is not None:
            self.points, self._job_id, self._spacing = [], status.job_id, 1
        if status.state != "training" or (self.points and status.step <= self.points[-1].step):
            return
        if len(self.points) > 1 and self.points[-1].step - self.points[-2].step < self._spacing:
            self.points.pop()
        self.points.append(ProgressPoint(status.step, status.loss, {node.name: node.share for node in status.nodes}))
        if len(self.points) > _MAX_POINTS:
            self.points = self.points[::2]
            self._spacing = (self.points[-1].step - self.points[0].step) // len(self.points) + 1


@dataclass(frozen=True)
class LiveChartView:
    """A line chart in a square from 0 to 100.

    Attributes:
        lines: The name, the number of the color, and the SVG points of each line.
        x_labels, y_labels: For evenly spaced ticks, from the left and from the bottom.
    """

    title: str
    lines: Sequence[tuple[str, int, str]]
    x_labels: Sequence[str]
    y_labels: Sequence[str]


def render_pool_page(status: PoolStatus, trace: ProgressTrace, problem: str | None = None) -> str:
    """Return the HTML inside the page's frame. `problem` says why the status is outdated."""
    job_items = list(JobStatus.display_items(status))
    paragraphs = [item.text for item in job_items if isinstance(item, Paragraph) and item.text]
    return render_template(
        "pool_content",
        problem=problem,
        headline=" \N{MIDDLE DOT} ".join(paragraphs[0].replace("\n", "   ").split("   ")),
        failure=status.failure,
        nodes=[_table_cells(item) for item in job_items if isinstance(item, Table)],
        machines=_table_cells(status.machine_table()),
        errors=[
            (machine.name, escape_control_characters(machine.error)) for machine in status.machines if machine.error
        ],
        charts=_charts(trace.points),
        events=[escape_control_characters(event) for event in reversed(status.events)],
        jobs=_table_cells(status.job_table()),
    )


def _table_cells(table: Table) -> list[tuple[str, ...]]:
    columns = [(column.header, *column.cells) for column in table.columns]
    return [tuple(escape_control_characters(str(cell)) for cell in row) for row in zip(*columns, strict=True)]


def _charts(points: Sequence[ProgressPoint]) -> list[LiveChartView]:
    if len(points) < 2:
        return []
    first, last = points[0].step, points[-1].step
    x_labels = [f"{first:,}", f"{(first + last) / 2:,.1f}".removesuffix(".0"), f"{last:,}"]

    def polyline(values: Sequence[tuple[int, float]], low: float, high: float) -> str:
        return " ".join(
            f"{100 * (step - first) / (last - first):.2f},{100 * (high - value) / (high - low):.2f}"
            for step, value in values
        )

    charts = []
    if losses := [(point.step, point.loss) for point in points if point.loss is not None and math.isfinite(point.loss)]:
        low, high = min(loss for _, loss in losses), max(loss for _, loss in losses)
        margin = 0.05 * (high - low) or 0.05 * abs(high) or 1.0
        low, high = low - margin, high + margin
        labels = [format_metric(value) for value in (low, (low + high) / 2, high)]
        charts.append(LiveChartView("Loss", [("loss", 0, polyline(losses, low, high))], x_labels, labels))
    names = dict.fromkeys(name for point in points for name, share in point.shares.items() if share > 0)
    lines = [
        (name, index % _NUM_COLORS, polyline([(point.step, point.shares.get(name, 0.0)) for point in points], 0, 1))
        for index, name in enumerate(names)
    ]
    return [*charts, LiveChartView("Share of each batch", lines, x_labels, ["0%", "50%", "100%"])]
