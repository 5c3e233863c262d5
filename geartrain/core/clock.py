"""`Clock`, the time as a rank sees it, and `Stopwatch`, which times the work of a step."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Protocol


class Clock(Protocol):
    """Measures seconds since the start of the run: virtual time in simulation, wall time otherwise."""

    def now(self) -> float:
        """Wait for the work that the caller has queued on its GPU, and return the time. See also `Stopwatch`."""

    def sleep(self, seconds: float) -> None: ...


class Stopwatch:
    """Adds up the seconds between each `start` and `stop`, as they pass on a device. Get one from `Context.stopwatch`.

    The host runs ahead of a GPU, so its own clock shows only how long it takes to launch the work. On a GPU, `start`
    and `stop` therefore queue events, and return at once. `float(stopwatch)` gives the seconds. It waits until the GPU
    has reached the last `stop`, so read it a step later, or after an exchange that has waited anyway.

    Args:
        mark: Returns the current point in time. The difference of two is in seconds.
    """

    def __init__(self, mark: Callable[[], Any]) -> None:
        self._mark = mark
        self._start: Any = None
        self._intervals: list[tuple[Any, Any]] = []

    @property
    def is_running(self) -> bool:
        return self._start is not None

    def start(self) -> None:
        """Begin an interval. If one is open, its time so far is dropped."""
        self._start = self._mark()

    def stop(self) -> None:
        """End the open interval, if there is one."""
        if self._start is not None:
            self._intervals.append((self._start, self._mark()))
        self._start = None

    def cancel(self) -> None:
        """Drop the open interval."""
        self._start = None

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Do not count the time of this block. A stopwatch that is not running stays so."""
        was_running = self.is_running
        self.stop()
        yield
        if was_running:
            self.start()

    def __float__(self) -> float:
        return float(sum(stop - start for start, stop in self._intervals))
