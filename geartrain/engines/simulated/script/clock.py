"""`time` as the program of a simulated rank finds it: reading it gives virtual time, sleeping passes it.

What only real time can bring on lasts as in reality: threads that exchange nothing with other ranks, and the standard
library's waits with a timeout for a thread or a process.
"""

from __future__ import annotations

import dis
import functools
import selectors
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import FrameType
from typing import Any, NamedTuple

from geartrain.common.torch_compat.compiler import never_compiled
from geartrain.engines.simulated.core.scheduler import Activity
from geartrain.engines.simulated.script.link import Link, alone, of_process, of_thread

EPOCH = 1_767_225_600.0
"""What `time.time()` says at the start of a run: 2026-01-01, fixed so that two runs are the same."""

_CLOCKS: dict[str, tuple[float, int | None]] = {
    "time": (EPOCH, None),
    "time_ns": (EPOCH, 10**9),
    "perf_counter": (0.0, None),
    "perf_counter_ns": (0.0, 10**9),
    "monotonic": (0.0, None),
    "monotonic_ns": (0.0, 10**9),
    "process_time": (0.0, None),
    "process_time_ns": (0.0, 10**9),
    "thread_time": (0.0, None),
    "thread_time_ns": (0.0, 10**9),
}
"""Name -> (what it says at the start, units in a second where it counts whole ones)."""

_WAITING = frozenset({"concurrent", "multiprocessing", "queue", "subprocess", "threading"})
"""Packages of the standard library that measure how long they have waited for a thread or a process."""

_read_real = time.perf_counter


def install_clock(link: Link) -> Clock:
    """Make this process's clocks virtual, for good. Processes that the rank starts have the real ones."""
    clock = Clock(link)
    for name, (base, scale) in _CLOCKS.items():
        setattr(time, name, _virtual(getattr(time, name), clock, base, scale))
    setattr(time, "sleep", _sleep(time.sleep, clock))  # noqa: B010
    event_loops: Any = selectors.DefaultSelector
    event_loops.select = _select(event_loops.select, clock)
    return clock


class Clock(threading.local):
    """Says what time it is in a rank, which costs nothing, however often it is asked.

    Only a loop that waits by doing nothing else lets time pass, so that it ends. Each thread has a clock of its own; it
    goes in real time in those that take no part in the simulated world.

    Args:
        main: the link of the rank's main program.
    """

    LOOK = 1000
    """Readings at one moment after which it looks from where they come, and those that a known waiting loop has free
    (chosen)."""
    FREE: Mapping[bool, int] = {False: 100_000, True: 10_000_000}
    """Readings from one loop after which that is a waiting one, by whether it is a `for` loop, which mostly ends by
    itself (chosen)."""
    STEP = 1e-7, 1e-2
    """Least and most seconds that a reading in such a loop takes (chosen)."""

    def __init__(self, main: Link) -> None:
        self._moment, self._reads, self._next_look = -1.0, 0, self.LOOK
        self._loop: Loop | None = None
        self._since, self._waited = 0, 0.0
        self._waiting: set[tuple[Any, int]] = set()
        self._first = main.activity.now, _read_real()
        self._real_since: list[tuple[float, float]] = []

    @property
    def real(self) -> bool:
        """Whether it goes in real time."""
        return bool(self._real_since) or of_thread() is None

    @contextmanager
    def in_real_time(self) -> Iterator[None]:
        """Inside, clocks go and sleeping lasts as in reality, for code that measures itself or waits for files.

        That holds for the calling thread. Afterwards it is as late as before.
        """
        self._real_since.append((self.now(), _read_real()))
        try:
            yield
        finally:
            self._real_since.pop()

    def now(self) -> float:
        """Seconds since the run began."""
        link = of_thread()
        if link is None or self._real_since:
            moment, since = self._real_since[0] if self._real_since else self._first
            return moment + _read_real() - since
        activity = link.activity
        activity.read_at = activity.polls
        if activity.now != self._moment:
            self._moment, self._reads, self._next_look, self._loop = activity.now, 0, self.LOOK, None
        self._reads += 1
        if self._reads >= self._next_look:
            self._look(activity, sys._getframe(2))
        return activity.now

    def _look(self, activity: Activity, frame: FrameType) -> None:
        """Find out whether a program waits; let a little time pass if it does."""
        loop = loop_around(frame)
        if loop is None or loop != self._loop:
            self._loop, self._since, self._waited = loop, self._reads, 0.0
        elif self._reads - self._since >= (self.LOOK if loop.known_as in self._waiting else self.FREE[loop.iterates]):
            self._waiting.add(loop.known_as)
            step = min(self.STEP[0] + self._waited / 64, self.STEP[1])
            self._waited += step
            activity.now = self._moment = activity.now + step
            self._next_look = self._reads + 1
            return
        self._next_look = self._reads + self.LOOK


class Loop(NamedTuple):
    """A loop that runs.

    Attributes:
        frame: identity of the call that it runs in.
        known_as: the code that it stands in, and where.
        iterates: whether it is a `for` loop.
    """

    frame: int
    known_as: tuple[Any, int]
    iterates: bool


def loop_around(frame: FrameType | None) -> Loop | None:
    """The innermost loop in which a call stands, or the calls above it."""
    while frame is not None:
        around = [loop for loop in _loops(frame.f_code) if loop[0] <= frame.f_lasti <= loop[1]]
        if around:
            first, _, iterates = max(around)
            return Loop(id(frame), (frame.f_code, first), iterates)
        frame = frame.f_back
    return None


@functools.cache
def _loops(code: Any) -> Sequence[tuple[int, int, bool]]:
    """(first instruction, last one, whether it is a `for` loop) of each loop of a function."""
    instructions = {instruction.offset: instruction for instruction in dis.get_instructions(code)}
    return [
        (instruction.argval, offset, instructions[instruction.argval].opname == "FOR_ITER")
        for offset, instruction in instructions.items()
        if "JUMP_BACKWARD" in instruction.opname and "NO_INTERRUPT" not in instruction.opname
    ]


def _waits_outside(caller: FrameType) -> bool:
    """Whether code waits for a thread or a process, and counts the time."""
    return str(caller.f_globals.get("__name__")).partition(".")[0] in _WAITING


def _virtual(read: Callable[[], Any], clock_of_rank: Clock, base: float, scale: int | None) -> Callable[[], Any]:
    def clock() -> Any:
        if of_process() is None or _waits_outside(sys._getframe(1)):
            return read()
        now = clock_of_rank.now()
        return base + now if scale is None else int(base) * scale + int(now * scale)

    clock.__name__ = read.__name__
    clock.__doc__ = read.__doc__
    return never_compiled(clock)


def _sleep(sleep: Callable[[float], None], clock: Clock) -> Callable[[float], None]:
    @never_compiled
    def virtual_sleep(seconds: float) -> None:
        link = of_thread()
        if link is None or clock.real or _waits_outside(sys._getframe(1)):
            return sleep(seconds)
        if seconds < 0:
            raise ValueError("sleep length must be non-negative")
        link.ask("sleep", seconds)

    return virtual_sleep


def _select(select: Callable[..., Any], clock: Clock) -> Callable[..., Any]:
    """How `asyncio` waits for files and for its next timer: if no file is ready in time, that much time has passed."""

    @never_compiled
    def virtual_select(selector: Any, timeout: float | None = None) -> Any:
        link = of_thread()
        if link is None or clock.real or timeout is None or timeout <= 0:
            return select(selector, timeout)
        ready = select(
            selector, 0 if alone() and len(selector.get_map()) <= 1 else timeout
        )  # one wakes the loop itself
        if not ready:
            link.ask("sleep", timeout)
        return ready

    return virtual_select
