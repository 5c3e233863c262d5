"""A sweep as an answer: its table, who wins where, what is odd, and the page with curves and map."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from geartrain.analysis.predict.prediction import Prediction
from geartrain.analysis.report.answer import Answer, Line, Part
from geartrain.analysis.sweep.files import contents
from geartrain.analysis.sweep.page import page
from geartrain.analysis.sweep.points import Swept
from geartrain.analysis.sweep.table import NOTE, sweep_table
from geartrain.analysis.sweep.words import verdict

MOST_ROWS = 60
"""Points up to which the table is shown; of more, it stands in the files."""


@dataclass(frozen=True, repr=False)
class Sweep(Answer):
    """What a sweep has found.

    Attributes:
        swept: all points, where the order changes, and what is odd.
        subject: what is trained, and where.
        machine: on what, and how it was predicted.
        how: "closed form" or "simulated".
    """

    swept: Swept
    subject: str
    machine: str
    how: str

    def parts(self) -> Iterator[Part]:
        """The table, who wins where, and what is odd or cannot be."""
        if len(self.swept.points) <= MOST_ROWS:
            yield sweep_table(self.swept, f"{self.subject}, {self.how}")
            yield Line(NOTE, "dim")
        yield from (Line(line[:1].upper() + line[1:]) for line in verdict(self.swept))
        yield from (Line(f"note: {line}", "yellow") for line in self.swept.warnings)
        yield from (Line(line, "red") for line in dict.fromkeys(self._failures()))

    def _failures(self) -> list[str]:
        """Why there is no prediction, once for each strategy and reason."""
        return [
            f"{name}: {one}"
            for point in self.swept.points
            for name, one in zip(self.swept.strategies, point.predictions, strict=True)
            if isinstance(one, str)
        ]

    def records(self) -> list[dict[str, Any]]:
        """One dictionary for each point and strategy: the varied values by key, and what was predicted there."""
        return [
            {**point.at, **one.records()[0], "wins": index == point.winner}
            for point in self.swept.points
            for index, one in enumerate(point.predictions)
            if isinstance(one, Prediction)
        ]

    def files(self) -> Mapping[str, bytes]:
        return contents(self.swept, self.subject, self.machine)

    def page(self) -> str:
        return page(self.swept, self.subject, self.machine)
