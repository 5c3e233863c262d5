"""The results of one part of a validation, as a table that is both printed and saved.

`geartrain reproduce --out DIR` writes `DIR/validation.json`:

    format      1
    versions    software versions
    quick       whether it was the short validation
    missed      number of missed thresholds and figures, over all sections
    sections    the requested ones of "network", "published", "emulated" and "real", or with --runs "step_time" and
                "memory"; each has
        title       one line
        columns     headers
        rows        lists of numbers, strings, booleans or null, in column order
        notes       sentences printed below the table, including the misses
        missed      number of missed thresholds or figures
        known       number of additional known misses, explained in the notes
        details     extra data; for "emulated" and "real", see `geartrain.papers.validation.case_runner`
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from rich.table import Table

from geartrain.perf.trace.run_files import software_versions
from geartrain.perf.trace.table_format import choose_time_unit
from geartrain.report.result import DisplayItem, Paragraph

TableValue = str | float | bool | None
"""A table cell. Numbers are in SI units, and fractions are stored as 0.05 rather than 5 %."""


FORMAT_VERSION = 1
"""Version of `validation.json`."""


@dataclass(frozen=True, kw_only=True)
class ValidationSection:
    """The result table of one part of a validation.

    Attributes:
        title: one line.
        columns: headers, with the unit where a column has one.
        rows: one value per column.
        notes: Misses, omissions and their reasons.
        summary: Lines that replace a long table and its notes, unless details are requested.
        missed: Number of missed thresholds or figures; 0, with a note, if the section could not run.
        known_misses: Number of additional misses that their study file explains.
        details: Extra JSON-compatible data.
        unsigned: Whether columns of percentages without a negative value omit the plus sign.
    """

    title: str
    columns: Sequence[str]
    rows: Sequence[Sequence[TableValue]]
    notes: Sequence[str] = ()
    summary: Sequence[str] | None = None
    missed: int = 0
    known_misses: int = 0
    details: Mapping[str, Any] = field(default_factory=dict)
    unsigned: bool = False

    def __post_init__(self) -> None:
        for row in self.rows:
            if len(row) != len(self.columns):
                raise ValueError(f"a row of {len(row)} values in a table of {len(self.columns)} columns: {list(row)}")

    def as_json(self) -> dict[str, Any]:
        """Return this result table as it appears in `validation.json` and in the `--json` output."""
        return {
            "title": self.title,
            "columns": list(self.columns),
            "rows": [list(row) for row in self.rows],
            "notes": list(self.notes),
            "missed": self.missed,
            "known": self.known_misses,
            "details": dict(self.details),
        }


def section_table(section: ValidationSection) -> Table:
    """Render validation results as a table. Columns ending in `[s]` share a time unit; `[%]` shows percentages."""
    columns = [[row[index] for row in section.rows] for index in range(len(section.columns))]
    times = [value for h, values in zip(section.columns, columns, strict=True) if h.endswith("[s]") for value in values]
    unit = choose_time_unit([min((time for time in times if isinstance(time, int | float) and time > 0), default=1.0)])
    table = Table(title=section.title)
    texts = []
    for header, values in zip(section.columns, columns, strict=True):
        is_numeric = any(isinstance(value, int | float) and not isinstance(value, bool) for value in values)
        name, scale, format_spec = _column_format(header, unit)
        table.add_column(name.replace(" [", "\n["), justify="right" if is_numeric else "left")
        if not any(isinstance(value, int | float) and value < 0 for value in values) and section.unsigned:
            format_spec = format_spec.removeprefix("+")
        texts.append([_format_value(value, scale, format_spec) for value in values])
    for row in zip(*texts, strict=True):
        table.add_row(*row)
    return table


def section_items(section: ValidationSection, details: bool = True) -> Iterator[DisplayItem]:
    """Yield one table of validation results with its notes. Without `details`, only its summary, if any."""
    notes = section.notes
    if section.rows and (details or section.summary is None):
        yield section_table(section)
        yield Paragraph("")
    else:
        yield Paragraph(section.title, "bold")
        if section.rows:
            notes = section.summary or ()
    for note in notes:
        style = "red" if note.endswith("MISSED") else ""
        yield Paragraph(note, style)


def validation_json(sections: Mapping[str, ValidationSection], *, quick: bool) -> dict[str, Any]:
    """Return the content of `validation.json`: software versions, the number of failed checks and all result tables."""
    return {
        "format": FORMAT_VERSION,
        "versions": software_versions(),
        "quick": quick,
        "missed": sum(section.missed for section in sections.values()),
        "sections": {name: section.as_json() for name, section in sections.items()},
    }


def _column_format(header: str, unit: tuple[float, str]) -> tuple[str, float, str]:
    """Return a column's displayed header, value divisor and format spec."""
    if header.endswith("[s]"):
        return header.removesuffix("[s]") + f"[{unit[1]}]", unit[0], ".3g"
    if header.endswith("[%]"):
        return header, 0.01, "+.1f" if not header.startswith("host") else ".0f"
    return header, 1.0, ".3g"


def _format_value(value: TableValue, scale: float, format_spec: str) -> str:
    if value is None:
        return "-"
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int) and scale == 1.0:
        return str(value)
    if isinstance(value, str):
        return value
    text = format(value / scale, format_spec)
    return f"{float(text):.0f}" if "e+" in text and abs(float(text)) < 1e6 else text
