"""When a CUDA device got to what the host gave it, in seconds of the host's clock.

The host runs ahead: it hands work to a stream and goes on, and NCCL's `wait()` only orders streams. What the host's
clock shows then says nothing of computing and waiting. So an event is put into the stream in place of a look at the
clock, and read when the device has passed it. The host waits in `now` and `settle` only.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Any, Protocol

import torch


class Event(Protocol):
    """What is asked of `torch.cuda.Event`."""

    def record(self) -> None: ...

    def query(self) -> bool: ...

    def synchronize(self) -> None: ...

    def elapsed_time(self, end_event: Any) -> float: ...


class DeviceTimes:
    """Writes times into attributes once the device has got there.

    Args:
        origin: gives the moment of the monotonic clock from which seconds count.
        event: makes an event that can be timed.
    """

    def __init__(self, origin: Callable[[], float], event: Callable[[], Any] | None = None) -> None:
        self._origin = origin
        self._event: Callable[[], Any] = event or (lambda: torch.cuda.Event(enable_timing=True))
        self._open: deque[tuple[Event, Any, str]] = deque()
        self._lock = threading.Lock()
        self._anchor, self._anchored = self._event(), 0.0
        self._anchor.record()
        self._anchor.synchronize()
        self._anchored = time.monotonic()

    def stamp(self, thing: Any, name: str) -> None:
        """When the device has done what this thread's stream has got so far, `thing.name` is set to the time."""
        event = self._event()
        event.record()
        with self._lock:
            self._open.append((event, thing, name))
            self._read()

    def now(self) -> float:
        """When the device has done what this thread's stream has got so far; waits for that."""
        event = self._event()
        event.record()
        event.synchronize()
        return self._time_of(event)

    def settle(self) -> None:
        """Wait for the device, and set all that is still open."""
        with self._lock:
            for event, _, _ in self._open:
                event.synchronize()
            self._read()

    def _read(self) -> None:
        while self._open and self._open[0][0].query():
            event, thing, name = self._open.popleft()
            setattr(thing, name, self._time_of(event))

    def _time_of(self, event: Any) -> float:
        since: float = self._anchor.elapsed_time(event) / 1e3
        return self._anchored + since - self._origin()
