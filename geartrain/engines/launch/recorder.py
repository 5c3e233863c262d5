"""`Recorder`: what a rank of real processes writes its log with: the clock, the lane it is on, the open operations."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Protocol

from geartrain.engines.launch.device_times import DeviceTimes
from geartrain.perf.trace.log import Blocked, OpKey, RankLog


class Surroundings(Protocol):
    """What an engine puts around a rank: a device that computes beside the process, counters of its wires."""

    def wait_for_device(self) -> None:
        """Stand still until the device has done what the calling lane gave it."""

    def resume(self) -> None:
        """The calling lane goes on after standing still; its device had nothing to do meanwhile."""

    def enter_lane(self) -> None:
        """The calling thread is a lane that begins."""

    def begin_program(self) -> None:
        """All ranks are there and the program begins; called by one rank."""

    def begin_step(self) -> None: ...

    def end_step(self) -> dict[str, float]:
        """What a step's record shall hold besides."""


class _LaneName(threading.local):
    name: str = ""


class Recorder:
    """One rank's log and the clock that its times are taken from.

    Seconds count from a moment that all ranks of a host share: CLOCK_MONOTONIC is the same in all its processes.

    Attributes:
        log: what has been written so far.
        recording: False while the engine sets up, so that its own operations stay out of the log.
        lost: the first error of an operation with other ranks. A rank that fails with it was probably not the cause.
        surroundings: what the engine put around the rank, if anything.
        device_times: of a rank that computes on a CUDA device.
        on_clock: called when seconds count from another moment.
        before_snapshot: called before the log is taken, to look once more at what was still in flight.
        waits: what each lane that stands still waits for; the main one is "".
        lanes: name of each lane but the main one -> id of its thread.
        arrivals: how often the rank has got what it waited for.
    """

    def __init__(self, log: RankLog, origin: float | None = None) -> None:
        self.log, self.origin = log, time.monotonic() if origin is None else origin
        self.recording = True
        self.lost: BaseException | None = None
        self.surroundings: Surroundings | None = None
        self.device_times: DeviceTimes | None = None
        self.on_clock: Callable[[float], None] = lambda origin: None
        self.before_snapshot: list[Callable[[], None]] = []
        self.waits: dict[str, Blocked] = {}
        self.lanes: dict[str, int] = {}
        self.arrivals = 0
        self._lane = _LaneName()

    @property
    def progress(self) -> tuple[int, ...]:
        """Changes whenever a lane posts an operation, begins a step or gets what it has waited for."""
        return len(self.log.ops), len(self.log.steps), self.arrivals

    def set_clock(self, origin: float) -> None:
        """Let seconds count from another moment of the monotonic clock."""
        self.origin = origin
        self.on_clock(origin)

    def now(self) -> float:
        """Seconds since the run began."""
        return time.monotonic() - self.origin

    def stamp(self, thing: object, name: str) -> None:
        """Write the time into an attribute: the host's, corrected later to the device's where that computes."""
        setattr(thing, name, self.now())
        if self.device_times is not None:
            self.device_times.stamp(thing, name)

    @property
    def lane(self) -> str:
        """The lane that the calling thread is; "" is the main one."""
        return self._lane.name

    def enter_lane(self, name: str) -> None:
        """Say that the calling thread is a lane."""
        self._lane.name = name
        self.lanes[name] = threading.get_native_id()
        if self.surroundings is not None:
            self.surroundings.enter_lane()

    def wait_for_device(self) -> None:
        """Before anybody is told of a result: wait for the device that computes it, where there is one."""
        if self.surroundings is not None:
            self.surroundings.wait_for_device()

    def resume(self) -> None:
        """After standing still."""
        if self.surroundings is not None:
            self.surroundings.resume()

    @contextmanager
    def blocked(self, what: str, key: OpKey | None = None) -> Iterator[None]:
        """What runs inside is standing still. The entry is open from the start, so a log cut short shows it too."""
        self.wait_for_device()
        entry = Blocked(self.now(), -1.0, key, self.lane, what)
        if self.recording:
            self.log.blocked.append(entry)
        self.waits[entry.lane] = entry
        try:
            yield
        finally:
            self.waits.pop(entry.lane, None)
            entry.end = self.now()
            self.resume()

    def snapshot(self) -> RankLog:
        """A copy of the log that no lane can grow while it is written to a file."""
        for look in self.before_snapshot:
            look()
        if self.device_times is not None:
            self.device_times.settle()
        log = self.log
        return replace(
            log,
            ops=list(log.ops),
            blocked=list(log.blocked),
            spans=list(log.spans),
            steps=list(log.steps),
            counts=dict(log.counts),
            end=log.end or self.now(),
        )
