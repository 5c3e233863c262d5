"""Formatting of times and terminal-independent printing of tables."""

from __future__ import annotations

from rich.console import Console
from rich.measure import Measurement
from rich.table import Table

from geartrain.common.units import format_time

_MAX_TABLE_WIDTH = 1000


def format_table_time(seconds: float) -> str:
    """Format a time for a table. Values below 0.1 ns are rounding noise and appear as zero."""
    return format_time(seconds) if seconds >= 1e-10 else "0 s"


def print_full_width(console: Console, table: Table) -> None:
    """Print a table at its natural width, so that it is never truncated or wrapped."""
    width = console.width
    console.width = max(
        width, Measurement.get(console, console.options.update(max_width=_MAX_TABLE_WIDTH), table).maximum
    )
    with console.capture() as capture:
        console.print(table)
    console.width = width
    lines = [line.rstrip() for line in capture.get().splitlines()]
    console.file.write("\n".join(lines) + "\n")
