"""How a long computation goes on, for people: a bar on a terminal, elsewhere a line for each run that has ended."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    SpinnerColumn,
    TaskID,
    TextColumn,
    TimeElapsedColumn,
    TimeRemainingColumn,
)
from rich.progress import Progress as RichProgress

from geartrain.perf.trace.progress import Progress, Silent


@dataclass(frozen=True)
class Update:
    """How far a long computation is, for a function that was given as `progress`.

    Attributes:
        done, total: runs of a comparison, or points of a sweep; a plan does not know them, and has 0.
        text: what has begun or ended, in a line; "" where there are too many to tell each.
    """

    done: int
    total: int
    text: str


GivenProgress = bool | Callable[[Update], None] | None
"""True: on standard error; None: there, if it is a terminal; a function: it is called with each `Update`."""


class Calls:
    """Calls a function of the user's."""

    def __init__(self, total: int, tell: Callable[[Update], None]) -> None:
        self._total, self._done, self._tell = total, 0, tell

    def start(self, what: str) -> None:
        self._tell(Update(self._done, self._total, what))

    def done(self, what: str) -> None:
        self._done += 1
        self._tell(Update(self._done, self._total, what))


class Bar:
    """A bar over the runs of a grid, with the time that is left, estimated from the runs so far."""

    def __init__(self, progress: RichProgress, task: TaskID) -> None:
        self._progress, self._task = progress, task

    def start(self, what: str) -> None:
        self._progress.update(self._task, description=what)

    def done(self, what: str) -> None:
        self._progress.advance(self._task)


class Lines:
    """A line for each run that has ended."""

    def __init__(self, total: int, console: Console) -> None:
        self._total, self._done, self._console = total, 0, console

    def start(self, what: str) -> None:
        return

    def done(self, what: str) -> None:
        self._done += 1
        if what:
            self._console.print(f"{self._done}/{self._total} {what}", style="dim", markup=False, soft_wrap=True)


@contextmanager
def shown(total: int, console: Console) -> Iterator[Progress]:
    """Shows how `total` runs go on."""
    if not console.is_terminal:
        yield Lines(total, console)
        return
    columns = (
        SpinnerColumn(),
        BarColumn(bar_width=24),
        MofNCompleteColumn(),
        TimeElapsedColumn(),
        TextColumn("left:"),
        TimeRemainingColumn(),
        TextColumn("{task.description}", markup=False),
    )
    with RichProgress(*columns, console=console, transient=True) as progress:
        yield Bar(progress, progress.add_task("", total=total))


@contextmanager
def if_wanted(wanted: GivenProgress, total: int) -> Iterator[Progress]:
    """Where the user wants it, see `GivenProgress`."""
    if callable(wanted):
        yield Calls(total, wanted)
        return
    console = Console(stderr=True, highlight=False)
    if wanted or (wanted is None and console.is_terminal):
        with shown(total, console) as progress:
            yield progress
    else:
        yield Silent()
