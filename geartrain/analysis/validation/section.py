"""The results of one part of a validation, as a table that is both printed and saved.

`geartrain validate --out DIR` writes `DIR/validation.json`:

    format      1
    versions    software versions
    quick       whether it was the short validation
    missed      number of missed thresholds and figures, over all sections
    sections    the requested ones of "network", "published", "emulated" and "real"; each has
        title       one line
        columns     headers
        rows        lists of numbers, strings, booleans or null, in column order
        notes       sentences printed below the table, including the misses
        missed      number of missed thresholds or figures
        known       number of additional known misses, explained in the notes
        details     extra data; for "emulated" and "real", see `geartrain.analysis.validation.case_runner`
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

TableValue = str | float | bool | None
"""A table cell. Numbers are in SI units, and fractions are stored as 0.05 rather than 5 %."""


@dataclass(frozen=True, kw_only=True)
class ValidationSection:
    """The result table of one part of a validation.

    Attributes:
        title: one line.
        columns: headers, with the unit where a column has one.
        rows: one value per column.
        notes: Misses, omissions and their reasons.
        missed: Number of missed thresholds or figures; 0, with a note, if the section could not run.
        known_misses: Number of additional misses that their study file explains.
        details: Extra JSON-compatible data.
    """

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[TableValue]]
    notes: Sequence[str] = ()
    missed: int = 0
    known_misses: int = 0
    details: Mapping[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        for row in self.rows:
            if len(row) != len(self.columns):
                raise ValueError(f"a row of {len(row)} values in a table of {len(self.columns)} columns: {list(row)}")

    def as_json(self) -> dict[str, Any]:
        """The object of `validation.json` and `--json`."""
        return {
            "title": self.title,
            "columns": list(self.columns),
            "rows": [list(row) for row in self.rows],
            "notes": list(self.notes),
            "missed": self.missed,
            "known": self.known_misses,
            "details": dict(self.details),
        }
