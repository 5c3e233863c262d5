"""Builds tables and prints them with Rich, without cutting any value.

Rich is imported on first use. Its import draws from Python's global generator, and `auto` loads this module into users'
scripts, whose shuffles would change.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

from geartrain.common.terminal_text import TERMINAL_WIDTH, escape_control_characters, wrap_text
from geartrain.common.units import format_time

if TYPE_CHECKING:
    from rich.console import Console
    from rich.measure import Measurement
    from rich.table import Table

_COLUMN_GAP = 2  # the padding, and the box's blank divider
_MIN_WRAPPED_WIDTH = 18
_WIDTH_IF_NOTHING_FITS = 28
_UNLIMITED_WIDTH = 1_000_000
_BETWEEN_OPTIONS = re.compile(r"(?<=[,:+])(?=[A-Za-z])")  # in a strategy, but not in a number like 1,420
_BREAK = "\x1f"  # Rich wraps only at whitespace, and this is whitespace of no width.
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
    from rich.table import Table

    columns = {header: cells for header, cells in {**labels, **values}.items() if set(cells) - {"-"}}
    table = Table(title=title)
    for header in columns:
        table.add_column(header, justify="left" if header in labels else "right")
    is_grouped = len(set(groups)) < len(groups)
    for index, row in enumerate(zip(*columns.values(), strict=True)):
        table.add_row(*row, end_section=is_grouped and len(set(groups[index : index + 2])) > 1)
    return table


def print_table(console: Console, table: Table) -> None:
    """Print a table of plain text, wrapping long cells to fit 80 columns. If that is not enough, the lines are longer.

    Rich's own fitting to the terminal would shorten or drop cells, so it gets each column's width and no limit.
    """
    from rich import box
    from rich.measure import measure_renderables
    from rich.table import Table
    from rich.text import Text

    if table.title:
        console.print(wrap_text(str(table.title)), markup=False, emoji=False, highlight=False, soft_wrap=True)
    if not table.columns:
        return
    if table.title:
        console.print()
    options = console.options.update_width(_UNLIMITED_WIDTH)
    # Rich does not read a `Text` as markup.
    columns = [[Text(_cell_text(cell)) for cell in (column.header, *column.cells)] for column in table.columns]
    widths = _fit_widths([measure_renderables(console, options, cells) for cells in columns])

    fits_only_if_tight = sum(widths) + len(widths) - 1 <= TERMINAL_WIDTH < sum(widths) + _COLUMN_GAP * (len(widths) - 1)
    padding = (0, 0 if fits_only_if_tight else 1, 0, 0)
    layout = Table(box=box.SIMPLE_HEAD, show_edge=False, padding=padding, pad_edge=False, border_style="dim")
    for column, cells, width in zip(table.columns, columns, widths, strict=True):
        layout.add_column(cells[0], justify=column.justify, width=width)
    for index, row in enumerate(table.rows, start=1):
        layout.add_row(*(cells[index] for cells in columns), end_section=row.end_section)
    for segments in console.render_lines(layout, options, pad=False):
        line = Text.assemble(*((segment.text.replace(_BREAK, ""), segment.style or "") for segment in segments))
        line.rstrip()
        console.print(line, soft_wrap=True)


def _cell_text(cell: object) -> str:
    return _BETWEEN_OPTIONS.sub(_BREAK, escape_control_characters(str(cell)))


def _fit_widths(columns: Sequence[Measurement]) -> list[int]:
    """Narrow the widest columns until all fit, but none below its longest word."""

    def widths(limit: int) -> list[int]:
        return [max(column.minimum, min(column.maximum, limit)) for column in columns]

    room = TERMINAL_WIDTH - _COLUMN_GAP * (len(columns) - 1)
    limits = range(TERMINAL_WIDTH, _MIN_WRAPPED_WIDTH - 1, -1)
    return widths(next((limit for limit in limits if sum(widths(limit)) <= room), _WIDTH_IF_NOTHING_FITS))
