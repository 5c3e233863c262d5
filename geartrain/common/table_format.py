"""Builds tables and prints them within 80 columns, without truncating any value."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from itertools import zip_longest

from rich.console import Console
from rich.table import Table

from geartrain.common.terminal_text import TERMINAL_WIDTH, wrap_table_cell, wrap_text
from geartrain.common.units import format_time

_COLUMN_GAP = "  "
_MIN_WRAPPED_WIDTH = 18
_MAX_WIDTH_IN_SPLIT_TABLE = 28
_MAX_REPEATED_WIDTH = 54
_TIME_UNITS = ((1.0, "s"), (1e-3, "ms"), (1e-6, "us"))


def format_table_time(seconds: float) -> str:
    """Format a time for a table. Values below 0.1 ns are rounding noise and appear as zero."""
    return format_time(seconds) if seconds >= 1e-10 else "0 s"


def choose_time_unit(times: Iterable[float]) -> tuple[float, str]:
    """Return (seconds per unit, unit name) of the largest unit in which the median of `times` is at least 1."""
    ordered = sorted(times) or [1.0]
    return next((unit for unit in _TIME_UNITS if ordered[len(ordered) // 2] >= unit[0]), _TIME_UNITS[-1])


def build_table(
    labels: Mapping[str, Sequence[str]],
    values: Mapping[str, Sequence[str]],
    title: str | None = None,
    groups: Sequence[object] = (),
) -> Table:
    """Build a table from its columns, given by header. Columns that are empty or all "-" are left out.

    Args:
        labels: Left-aligned columns that identify a row.
        values: Right-aligned columns.
        groups: A key for each row. Groups are separated by a blank line, unless each has only one row.
    """
    columns = {header: cells for header, cells in {**labels, **values}.items() if set(cells) - {"-"}}
    table = Table(title=title)
    for header in columns:
        table.add_column(header, justify="left" if header in labels else "right")
    is_grouped = len(set(groups)) < len(groups)
    for index, row in enumerate(zip(*columns.values(), strict=True)):
        table.add_row(*row, end_section=is_grouped and len(set(groups[index : index + 2])) > 1)
    return table


@dataclass(frozen=True)
class _TextColumn:
    """A column as lines of text. The first cell is the header."""

    cells: list[list[str]]
    is_label: bool

    @cached_property
    def width(self) -> int:
        return max(len(line) for cell in self.cells for line in cell)


def print_table(console: Console, table: Table) -> None:
    """Print a table as plain text within 80 columns.

    Long cells are wrapped. If that is not enough, the remaining columns continue in further tables, each of which
    repeats the leading left-aligned columns.
    """

    def print_lines(lines: Iterable[str], style: str | None = None) -> None:
        console.print("\n".join(lines), style=style, markup=False, emoji=False, highlight=False, soft_wrap=True)

    if table.title:
        print_lines([wrap_text(str(table.title))])
    if not table.columns:
        return
    for part, columns in enumerate(_split_columns_to_fit_width(table)):
        if part or table.title:
            console.print()
        print_lines(_format_row(columns, 0), "bold")
        print_lines([("-" if console.options.ascii_only else "─") * _total_width(columns)], "dim")
        for index, row in enumerate(table.rows, start=1):
            print_lines(_format_row(columns, index))
            if row.end_section:
                console.print()


def _split_columns_to_fit_width(table: Table) -> list[list[_TextColumn]]:
    """Split a table that is too wide for the terminal into several, and return the columns of each."""
    for max_width in range(TERMINAL_WIDTH, _MIN_WRAPPED_WIDTH - 1, -1):
        columns = _wrap_columns(table, max_width)
        if _total_width(columns) <= TERMINAL_WIDTH:
            return [columns]
    columns = _wrap_columns(table, _MAX_WIDTH_IN_SPLIT_TABLE)
    num_labels = max(1, next((i for i, column in enumerate(columns) if not column.is_label), 1))
    repeated = columns[:num_labels]
    others = columns[num_labels:]
    each_fits = all(_total_width([*repeated, column]) <= TERMINAL_WIDTH for column in others)
    if _total_width(repeated) > _MAX_REPEATED_WIDTH or not each_fits:
        row_numbers = _TextColumn([["#"], *([str(index + 1)] for index in range(table.row_count))], is_label=True)
        repeated = [row_numbers]
        others = columns
    parts = [list(repeated)]
    for column in others:
        if _total_width([*parts[-1], column]) > TERMINAL_WIDTH:
            parts.append(list(repeated))
        parts[-1].append(column)
    return parts


def _wrap_columns(table: Table, max_width: int) -> list[_TextColumn]:
    return [
        _TextColumn([wrap_table_cell(str(cell), max_width) for cell in (c.header, *c.cells)], c.justify == "left")
        for c in table.columns
    ]


def _total_width(columns: Sequence[_TextColumn]) -> int:
    return sum(column.width for column in columns) + len(_COLUMN_GAP) * (len(columns) - 1)


def _format_row(columns: Sequence[_TextColumn], index: int) -> Iterator[str]:
    cells = [column.cells[index] for column in columns]
    if index == 0:  # headers are aligned at the bottom
        cells = [[""] * (max(map(len, cells)) - len(cell)) + cell for cell in cells]
    for line in zip_longest(*cells, fillvalue=""):
        padded = (t.ljust(c.width) if c.is_label else t.rjust(c.width) for t, c in zip(line, columns, strict=True))
        yield _COLUMN_GAP.join(padded).rstrip()
