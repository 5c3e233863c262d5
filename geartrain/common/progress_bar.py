"""The progress bar that all commands show on a terminal."""

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    SpinnerColumn,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)
from rich.table import Column

_DESCRIPTION_WIDTH = 32  # leaves room for the bar, the count and the times in 80 columns


def progress_bar(console: Console) -> Progress:
    """Return a bar with a count, the elapsed and remaining time, and a description."""
    columns = (
        SpinnerColumn(),
        BarColumn(bar_width=12),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
        TextColumn("left:"),
        TimeRemainingColumn(),
        TextColumn("{task.description}", markup=False, table_column=Column(no_wrap=True, max_width=_DESCRIPTION_WIDTH)),
    )
    return Progress(*columns, console=console, transient=True)
