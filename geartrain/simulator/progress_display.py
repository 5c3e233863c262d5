"""Progress reporting: a bar on a terminal, otherwise one line per finished run."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from rich.console import Console
from rich.progress import Progress as RichProgress
from rich.progress import (
    TaskID,
)

from geartrain.common.progress_bar import progress_bar
from geartrain.common.terminal_text import escape_control_characters, wrap_text
from geartrain.simulator.progress_reporter import NullProgress, ProgressReporter


@dataclass(frozen=True)
class ProgressUpdate:
    """The argument passed to a `progress` callback.

    Attributes:
        done, total: Finished and total runs of a comparison or a prediction.
            The total is 0 for `reproduce` and for the race of `search`, which do not know it in advance.
        text: One line describing what started or finished, or how long a search will take. Empty if there are too many
            items to describe.
    """

    done: int
    total: int
    text: str


ProgressOption = bool | Callable[[ProgressUpdate], None] | None
"""True shows progress on stderr, None does so only on a terminal, and a function receives each `ProgressUpdate`."""


class CallbackProgress:
    """Reports progress to a user's callback."""

    def __init__(self, total: int, callback: Callable[[ProgressUpdate], None]) -> None:
        self._total = total
        self._done = 0
        self._callback = callback

    def start(self, what: str) -> None:
        self._callback(ProgressUpdate(self._done, self._total, what))

    def done(self, what: str) -> None:
        self._done += 1
        self._callback(ProgressUpdate(self._done, self._total, what))

    def extend(self, count: int) -> None:
        self._total += count

    def note(self, text: str) -> None:
        self._callback(ProgressUpdate(self._done, self._total, text))


class BarProgress:
    """Shows a progress bar over the runs of a comparison, with the estimated time remaining."""

    def __init__(self, progress: RichProgress, task: TaskID) -> None:
        self._progress = progress
        self._task = task

    def start(self, what: str) -> None:
        self._progress.update(self._task, description=escape_control_characters(what))

    def done(self, what: str) -> None:
        self._progress.advance(self._task)

    def extend(self, count: int) -> None:
        total = self._progress.tasks[self._task].total or 0
        self._progress.update(self._task, total=total + count)

    def note(self, text: str) -> None:
        self._progress.console.print(text, markup=False)


class LineProgress(CallbackProgress):
    """Prints one line for each finished run."""

    def __init__(self, total: int, console: Console) -> None:
        super().__init__(total, self._print)
        self._console = console

    def start(self, what: str) -> None:
        return

    def note(self, text: str) -> None:
        self._console.print(text, markup=False)

    def _print(self, update: ProgressUpdate) -> None:
        if update.text:
            count = f"{update.done}/{update.total}" if update.total else f"{update.done}."
            line = wrap_text(escape_control_characters(update.text), f"{count} ")
            self._console.print(line, style="dim", markup=False, soft_wrap=True)


@contextmanager
def make_progress(option: ProgressOption, total: int) -> Iterator[ProgressReporter]:
    """Yield the progress reporter that a `progress` argument selects, for `total` items (0 if unknown)."""
    if callable(option):
        yield CallbackProgress(total, option)
        return
    console = Console(stderr=True, highlight=False, emoji=False)
    if console.is_terminal and (option or option is None):
        with progress_bar(console) as bar:
            yield BarProgress(bar, bar.add_task("", total=total or None))
    elif option:
        yield LineProgress(total, console)
    else:
        yield NullProgress()
