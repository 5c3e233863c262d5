"""Shows a long transfer of a job's files on the terminal's last row.

The script writes to the same terminal meanwhile, past this process, so a bar in the cursor's row would mix with its
output. Instead, the other rows become the terminal's scrolling region.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from typing import TextIO

from geartrain.common.number_format import format_duration

_QUIET_SECONDS = 2.0  # a shorter transfer is not shown
_STALE_SECONDS = 5.0  # a machine that has not reported for so long is gone
_WIDTH = 20

_SAVE_CURSOR = "\x1b7"
_RESTORE_CURSOR = "\x1b8"
_MAKE_ROOM = "\x1bD\x1bM"  # down and up again, which scrolls if the cursor is in the last row


class TransferBar:
    """The progress of the machine that has received the least. It draws nothing unless `stream` is a terminal."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream
        self._starts: dict[str, tuple[float, float]] = {}  # the time and the fraction of each first report
        self._latest: dict[str, tuple[float, float]] = {}
        self._is_shown = False

    def update(self, name: str, fraction: float | None) -> None:
        """Note how much a machine has received, or None if it is not receiving."""
        if fraction is None:
            self._starts.pop(name, None)
            self._latest.pop(name, None)
        else:
            self._latest[name] = (time.monotonic(), fraction)
            self._starts.setdefault(name, self._latest[name])

    def draw(self) -> None:
        """Show the current state, or remove the bar if no long transfer is running."""
        now = time.monotonic()
        fractions = {
            name: fraction
            for name, (heard, fraction) in self._latest.items()
            if now - self._starts[name][0] >= _QUIET_SECONDS and now - heard < _STALE_SECONDS
        }
        size = self._terminal_size() if fractions else None
        if size is None:
            self.hide()
            return
        name = min(fractions, key=fractions.__getitem__)
        text = self._describe(name, fractions[name], now)[: size.columns - 1]
        room = "" if self._is_shown else _MAKE_ROOM
        self._is_shown = True
        self._write(f"{room}{_SAVE_CURSOR}\x1b[1;{size.lines - 1}r\x1b[{size.lines};1H{text}\x1b[K{_RESTORE_CURSOR}")

    def hide(self) -> None:
        """Give the last row back to the terminal."""
        if self._is_shown:
            self._is_shown = False
            self._write(f"{_SAVE_CURSOR}\x1b[r\x1b[9999;1H\x1b[K{_RESTORE_CURSOR}")

    def _describe(self, name: str, fraction: float, now: float) -> str:
        begin, first = self._starts[name]
        bar = ("#" * int(fraction * _WIDTH)).ljust(_WIDTH, "-")
        text = f"geartrain: sending to {name} [{bar}] {100 * fraction:.0f} %"
        if fraction <= first:
            return text
        return f"{text}, {format_duration(1 + round((now - begin) * (1 - fraction) / (fraction - first)))} left"

    def _terminal_size(self) -> os.terminal_size | None:
        with suppress(OSError, ValueError):
            size = os.get_terminal_size(self._stream.fileno())
            is_in_front = os.tcgetpgrp(self._stream.fileno()) == os.getpgrp()
            if is_in_front and size.lines > 2 and os.environ.get("TERM") != "dumb":
                return size
        return None

    def _write(self, text: str) -> None:
        with suppress(OSError, ValueError):
            self._stream.write(text)
            self._stream.flush()
