"""The result object that `geartrain.sweep` returns."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from typing import Any

from geartrain.common.result import DisplayItem, Paragraph, Result
from geartrain.planning.sweep.export import as_json, data_files, image_files
from geartrain.planning.sweep.grid import SweepGrid
from geartrain.planning.sweep.page import sweep_html
from geartrain.planning.sweep.summary import summarize_sweep
from geartrain.planning.sweep.table import TABLE_FOOTNOTE, sweep_table
from geartrain.simulator.prediction.prediction import Prediction

MAX_PRINTED_ROWS = 60
"""Maximum number of points for which the table is printed without `details`."""
MAX_CURVE_ROWS = 10
"""Without `details`, a comparison along one parameter prints about this many of its points."""


@dataclass(frozen=True, repr=False)
class Sweep(Result):
    """The result of a parameter sweep.

    Attributes:
        grid: The predictions at all points, the crossover points and the warnings.
        title: Names of the workload and the cluster.
        setup: Sentence that describes the cluster, the batch size and the settings.
    """

    grid: SweepGrid
    title: str
    setup: str

    figure_file_names = ("index.html", "curves.svg", "map.svg")

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the fastest strategies, the throughput table and the errors. `details` prints even a long table."""
        answer, *others = (line[:1].upper() + line[1:] for line in summarize_sweep(self.grid))
        yield Paragraph(answer, "bold")
        yield from map(Paragraph, others)
        points = self.grid.points
        if not details and len(self.grid.axes) == 1 and len(self.grid.strategies) > 1:
            stride = math.ceil(len(points) / MAX_CURVE_ROWS)
            points = (*points[:-1:stride], points[-1])
        if details or len(points) <= MAX_PRINTED_ROWS:
            yield from (Paragraph(""), sweep_table(replace(self.grid, points=points)), Paragraph(""))
            if len(self.grid.strategies) > 1:
                yield Paragraph(TABLE_FOOTNOTE, "dim")
        yield Paragraph(self.setup, "dim")
        yield from (Paragraph(line, "red") for line in dict.fromkeys(self._error_messages()))

    def _error_messages(self) -> list[str]:
        """Return the error message of each failed prediction, prefixed with its strategy."""
        return [
            f"{name}: {prediction}"
            for point in self.grid.points
            for name, prediction in zip(self.grid.strategies, point.predictions, strict=True)
            if isinstance(prediction, str)
        ]

    def records(self) -> list[dict[str, Any]]:
        """Return one dictionary per point and strategy, with the swept values and the prediction."""
        return [
            {**point.coords, **prediction.records()[0], "wins": index == point.winner_index}
            for point in self.grid.points
            for index, prediction in enumerate(point.predictions)
            if isinstance(prediction, Prediction)
        ]

    def as_json(self) -> dict[str, Any]:
        """Return what `geartrain predict --vary KEY=VALUES --json` prints."""
        return as_json(self.grid)

    def files(self) -> Mapping[str, bytes]:
        return data_files(self.grid)

    def figure_files(self) -> Mapping[str, bytes]:
        return {"index.html": self.to_html().encode(), **image_files(self.grid)}

    def to_html(self) -> str:
        return sweep_html(self.grid, self.title, self.setup)
