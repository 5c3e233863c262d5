"""The time of one rank with a GPU: the host launches, streams run what was launched, each in order, side by side.

    host  += what launching takes
    start  = max(host, end of the stream's work so far)
    end    = start + seconds, on an engine of its own              copies, communication
             the earliest time by which `seconds` were free        computing

Kernels that compute share one engine: a kernel is priced for the whole device, so two of them side by side take as long
as one after the other. What was launched first comes first; a later one takes the time that is left between. A stream
of high priority goes before: it begins at once, and what it takes from others is made up for by the next of them.
"""

from __future__ import annotations

import bisect
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

COMPUTE = "compute"
"""The engine that all kernels share."""


_KEPT = 64  # pieces before those of the past are dropped


@dataclass(slots=True)
class _Engine:
    """When an engine is taken: (from, to), in order, apart from each other. `owed` is still to be made up for."""

    taken: list[tuple[float, float]] = field(default_factory=list)
    owed: float = 0.0

    def take(self, ready: float, seconds: float, now: float) -> float:
        """Use what is free from `ready` on until `seconds` are used up; when that is.

        Nobody asks for times before `now` any more.
        """
        taken = self.taken
        if not seconds:
            return ready
        seconds, self.owed = seconds + self.owed, 0.0
        if taken and taken[-1][1] > ready:
            return self._between(ready, seconds)
        end = ready + seconds
        if taken and taken[-1][1] == ready:
            taken[-1] = (taken[-1][0], end)
        else:
            taken.append((ready, end))
            if len(taken) > _KEPT:
                del taken[: bisect.bisect_right(taken, now, key=lambda piece: piece[1])]
        return end

    def _between(self, ready: float, seconds: float) -> float:
        taken, time, left, begin = self.taken, ready, seconds, ready
        first = last = bisect.bisect_left(taken, ready, key=lambda piece: piece[1])
        while last < len(taken) and taken[last][0] - time < left:
            start, stop = taken[last]
            left -= max(0.0, start - time)
            begin, time = min(begin, start), max(time, stop)
            last += 1
        taken[first:last] = [(begin, time + left)]
        return time + left

    def take_first(self, ready: float, seconds: float) -> float:
        """Use it from `ready` on, whoever has it."""
        taken, begin, end = self.taken, ready, ready + seconds
        first = last = bisect.bisect_left(taken, ready, key=lambda piece: piece[1])
        latest = end
        while last < len(taken) and taken[last][0] < end:
            start, stop = taken[last]
            self.owed += min(end, stop) - max(ready, start)
            begin, latest = min(begin, start), max(latest, stop)
            last += 1
        taken[first:last] = [(begin, latest)]
        return end


Stream = tuple[int, int]
"""(index of the device, number of the stream); number 0 is the device's default stream."""


class Clock(Protocol):
    """Where the program stands, in seconds on the run's time."""

    now: float


class Streams:
    """The clocks of one rank with GPUs.

    Args:
        host: the clock of the program, which launching and standing still move on.
        idle: told (cause, from, to) when nothing was computed, though the program had come so far, until something that
            it waited for was there.

    Attributes:
        current: the stream that work goes to.
        causes: stream -> what it has waited for last, as `wait` was told.
        urgent: streams of high priority.
    """

    def __init__(self, host: Clock, idle: Callable[[Any, float, float], None] | None = None) -> None:
        self.host, self._idle = host, idle
        self._computed = 0.0  # until when there is work
        self.current: Stream = (0, 0)
        self.causes: dict[Stream, Any] = {}
        self.urgent: set[Stream] = set()
        self._ends: dict[Stream, float] = {}
        self._engines: dict[tuple[int, str], _Engine] = {}

    def launch(self, host_seconds: float, device_seconds: float, *, engine: str = COMPUTE) -> float:
        """The host starts work on the current stream; when that will be done.

        Args:
            host_seconds: what starting it takes the host.
            device_seconds: what the work takes, with the engine to itself.
            engine: what of the device does it; one with a name of its own works beside the others.
        """
        self.host.now += host_seconds
        ready = max(self.host.now, self._ends.get(self.current, 0.0))
        if engine == COMPUTE:
            self._note_idle(ready, self.causes.get(self.current))
        key = (self.current[0], engine)
        known = self._engines.get(key)
        if known is None:
            known = self._engines[key] = _Engine()
        if self.current in self.urgent:
            end = known.take_first(ready, device_seconds)
        else:
            end = known.take(ready, device_seconds, self.host.now)
        self._ends[self.current] = end
        if engine == COMPUTE:
            self._computed = max(self._computed, end)
        return end

    def end(self, stream: Stream | None = None) -> float:
        """When all that was launched into a stream will be done, at the earliest now: an event recorded there."""
        return max(self.host.now, self._ends.get(self.current if stream is None else stream, 0.0))

    def wait(self, time: float, stream: Stream | None = None, cause: Any = None) -> None:
        """What is launched into a stream from now on begins at `time` at the earliest. The host goes on.

        Args:
            cause: what happens then.
        """
        chosen = self.current if stream is None else stream
        if time > self._ends.get(chosen, 0.0):
            self._ends[chosen], self.causes[chosen] = time, cause

    def synchronize(self, device: int | None = None) -> float:
        """The host stands still until all streams of a device, or of all, are done; for how long."""
        ends = [(end, at) for at, end in self._ends.items() if device in (None, at[0])]
        return self.stand(*max(ends)) if ends else 0.0

    def stand(self, until: float, stream: Stream | None = None) -> float:
        """The host stands still until a time, when something in a stream is done; for how long."""
        self._note_idle(until, self.causes.get(self.current if stream is None else stream))
        stood = max(0.0, until - self.host.now)
        self.host.now += stood
        return stood

    def _note_idle(self, until: float, cause: Any) -> None:
        begin = max(self._computed, self.host.now)
        if until > begin and cause is not None and self._idle is not None:
            self._computed = until
            self._idle(cause, begin, until)
