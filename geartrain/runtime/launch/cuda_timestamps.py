"""Timestamps of CUDA stream progress, converted to seconds on the host clock.

The host runs ahead of the device, and NCCL's `wait()` only orders streams, so host time does not show compute or
stalls. Events are recorded instead and read once they complete. Only `now` and `flush` block the host.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import torch

_ANCHOR_SECONDS = 10.0
"""CUDA gives the time between events in float32. Counting from one that is this recent keeps microseconds."""


class StreamMark:
    """The current point in the current stream of `device`. Subtracting an earlier mark gives seconds."""

    def __init__(self, device: torch.device) -> None:
        self._event: Any = torch.cuda.Event(enable_timing=True)
        self._event.record(torch.cuda.current_stream(device))

    def __sub__(self, earlier: StreamMark) -> float:
        earlier._event.synchronize()  # it may be in another stream
        self._event.synchronize()
        milliseconds: float = earlier._event.elapsed_time(self._event)
        return max(0.0, milliseconds / 1e3)


class DeviceTimestamps:
    """Uses CUDA events to record when the GPU reaches points in a stream, without blocking the host.

    Args:
        origin: Returns the monotonic clock reading that counts as time zero.
        event: Creates a CUDA event with timing enabled.
    """

    def __init__(self, origin: Callable[[], float], event: Callable[[], Any] | None = None) -> None:
        self._origin = origin
        self._event: Callable[[], Any] = event or (lambda: torch.cuda.Event(enable_timing=True))
        self._pending: deque[tuple[Any, Any, Callable[[float], None]]] = deque()
        self._lock = threading.Lock()
        self._anchor = self._event()
        self._anchor.record()
        self._anchor.synchronize()
        self._anchor_time = time.monotonic()

    def set_timestamp(self, target: Any, name: str) -> None:
        """Set attribute `name` of `target` to the time at which the current stream reaches this point."""
        self.call_when_reached(target, partial(setattr, target, name))

    def call_when_reached(self, target: Any, update: Callable[[float], None]) -> None:
        """Call `update` with the time at which the current stream reaches this point. `target` is pending till then."""
        event = self._event()
        event.record()
        with self._lock:
            self._pending.append((event, target, update))
            self._resolve_completed_events()

    def now(self) -> float:
        """Wait for the current stream and return the time at which it finished, in seconds."""
        event = self._event()
        event.record()
        event.synchronize()
        with self._lock:
            return self._event_seconds(event)

    def pending_ids(self) -> set[int]:
        """Return the `id` of each target whose timestamp is not set yet."""
        with self._lock:
            return {id(target) for _, target, _ in self._pending}

    def flush(self, wait: bool = True) -> None:
        """Set the pending timestamps: all of them, or without `wait` those that the device has reached."""
        if wait:
            for event, _, _ in self._pending.copy():
                event.synchronize()  # without the lock, which the report of a hang needs
        with self._lock:
            self._resolve_completed_events()

    def _resolve_completed_events(self) -> None:
        while self._pending and self._pending[0][0].query():
            event, _, update = self._pending.popleft()
            update(self._event_seconds(event))

    def _event_seconds(self, event: Any) -> float:
        elapsed: float = self._anchor.elapsed_time(event) / 1e3
        event_time = self._anchor_time + elapsed
        if elapsed > _ANCHOR_SECONDS:
            self._anchor = event
            self._anchor_time = event_time
        return event_time - self._origin()
