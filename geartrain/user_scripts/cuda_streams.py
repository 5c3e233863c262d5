"""Timing model of CUDA streams: the host launches work, and streams run it concurrently.

    host  += launch overhead
    start  = max(host, end of the stream's work so far)
    end    = start + seconds, on a dedicated engine                copies, communication
             the earliest time by which `seconds` were free        compute kernels

Each stream runs in order. Compute kernels share one engine: kernel times assume the full device, so two concurrent
kernels take as long as two consecutive ones. Earlier launches have precedence and later ones fill the gaps. A
high-priority stream starts immediately, and the time it preempts is added to the next normal kernel.
"""

from __future__ import annotations

import bisect
import threading
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

GPU_COMPUTE_ENGINE = "compute"
"""Name of the GPU engine that all compute kernels share."""

_POLL_SECONDS = 2e-6
"""Host time of a query that finds the GPU busy. Without it, a polling loop would never end."""

_MAX_BUSY_INTERVALS = 64  # above this count, past intervals are dropped


@dataclass(slots=True)
class _GpuExecutionUnit:
    """The busy time of one GPU execution unit, such as compute or copy, as sorted, disjoint (start, end) intervals.

    `preempted_seconds` is time lost to high-priority work, which is added to the next reservation.
    """

    busy_intervals: list[tuple[float, float]] = field(default_factory=list)
    preempted_seconds: float = 0.0

    def reserve(self, ready: float, seconds: float, now: float) -> float:
        """Reserve `seconds` of this GPU execution unit's idle time, from time `ready` on, and return the end time.

        Intervals that end before `now` may be discarded.
        """
        intervals = self.busy_intervals
        if not seconds:
            return ready
        seconds = seconds + self.preempted_seconds
        self.preempted_seconds = 0.0
        if intervals and intervals[-1][1] > ready:
            return self._schedule_in_idle_intervals(ready, seconds)
        end = ready + seconds
        if intervals and intervals[-1][1] == ready:
            intervals[-1] = (intervals[-1][0], end)
        else:
            intervals.append((ready, end))
            if len(intervals) > _MAX_BUSY_INTERVALS:
                del intervals[: bisect.bisect_right(intervals, now, key=lambda interval: interval[1])]
        return end

    def _schedule_in_idle_intervals(self, ready: float, seconds: float) -> float:
        intervals = self.busy_intervals
        time = ready
        remaining = seconds
        begin = ready
        first = last = bisect.bisect_left(intervals, ready, key=lambda interval: interval[1])
        while last < len(intervals) and intervals[last][0] - time < remaining:
            start, stop = intervals[last]
            remaining -= max(0.0, start - time)
            begin = min(begin, start)
            time = max(time, stop)
            last += 1
        intervals[first:last] = [(begin, time + remaining)]
        return time + remaining

    def preempt(self, ready: float, seconds: float) -> float:
        """Reserve this GPU execution unit from time `ready` on, preempting other work, and return the end time."""
        intervals = self.busy_intervals
        begin = ready
        end = ready + seconds
        first = last = bisect.bisect_left(intervals, ready, key=lambda interval: interval[1])
        latest = end
        while last < len(intervals) and intervals[last][0] < end:
            start, stop = intervals[last]
            self.preempted_seconds += min(end, stop) - max(ready, start)
            begin = min(begin, start)
            latest = max(latest, stop)
            last += 1
        intervals[first:last] = [(begin, latest)]
        return end


StreamKey = tuple[int, int]
"""Identifies a CUDA stream as (device index, stream ID). ID 0 is the device's default stream."""


class HostClock(Protocol):
    """The host's current virtual time, in seconds."""

    now: float


class GpuTimeline:
    """Tracks the virtual time of one rank's host and CUDA streams.

    Args:
        host: The host clock, which launching and blocking advance.
        on_idle: Called with (cause, start, end) when compute was idle because it waited for `cause` rather than for the
            host.

    Attributes:
        wait_causes: The cause of each stream's last wait, as passed to `wait`.
        high_priority: The high-priority streams.
    """

    def __init__(self, host: HostClock, on_idle: Callable[[Any, float, float], None] | None = None) -> None:
        self.host = host
        self._on_idle = on_idle
        self._busy_until = 0.0
        self.thread_state = threading.local()
        self._default_stream = (0, 0)
        self.wait_causes: dict[StreamKey, Any] = {}
        self.high_priority: set[StreamKey] = set()
        self._end_times: dict[StreamKey, float] = {}
        self._engines: dict[tuple[int, str], _GpuExecutionUnit] = {}

    @property
    def current(self) -> StreamKey:
        """The stream that receives the calling thread's work. A new thread starts on the default stream."""
        return getattr(self.thread_state, "stream", self._default_stream)

    @current.setter
    def current(self, stream: StreamKey) -> None:
        self.thread_state.stream = stream
        self._default_stream = (stream[0], 0)

    def has_passed(self, time: float) -> bool:
        """Return whether the host has reached virtual `time`. If not, charge it for asking."""
        if time <= self.host.now:
            return True
        self.host.now += _POLL_SECONDS
        return False

    def launch(self, host_seconds: float, device_seconds: float, *, engine: str = GPU_COMPUTE_ENGINE) -> float:
        """Launch work on the current stream and return its completion time.

        Args:
            host_seconds: Launch overhead on the host.
            device_seconds: Duration of the work on an otherwise idle engine.
            engine: The GPU engine that runs it. Different engines run concurrently.
        """
        self.host.now += host_seconds
        ready = max(self.host.now, self._end_times.get(self.current, 0.0))
        if engine == GPU_COMPUTE_ENGINE:
            self._report_gpu_idle_time(ready, self.wait_causes.get(self.current))
        key = (self.current[0], engine)
        gpu_engine = self._engines.get(key)
        if gpu_engine is None:
            gpu_engine = self._engines[key] = _GpuExecutionUnit()
        if self.current in self.high_priority:
            end = gpu_engine.preempt(ready, device_seconds)
        else:
            end = gpu_engine.reserve(ready, device_seconds, self.host.now)
        self._end_times[self.current] = end
        if engine == GPU_COMPUTE_ENGINE:
            self._busy_until = max(self._busy_until, end)
        return end

    def end_time(self, stream: StreamKey | None = None) -> float:
        """Return the virtual time at which a stream finishes its queued work, or the current time if it is idle."""
        return max(self.host.now, self._end_times.get(self.current if stream is None else stream, 0.0))

    def wait(self, time: float, stream: StreamKey | None = None, cause: Any = None) -> None:
        """Delay a stream's future work until `time`, without blocking the host.

        Args:
            cause: The operation being waited for.
        """
        key = self.current if stream is None else stream
        if time > self._end_times.get(key, 0.0):
            self._end_times[key] = time
            self.wait_causes[key] = cause

    def synchronize(self, device: int | None = None) -> float:
        """Block the host until all streams of `device` (default: all) finish. Return the seconds blocked."""
        ends = [(end, key) for key, end in self._end_times.items() if device in (None, key[0])]
        return self.block_until(*max(ends, default=(0.0, self.current)))

    def block_until(self, until: float, stream: StreamKey | None = None) -> float:
        """Block the host until virtual time `until`. Return the time blocked, in seconds."""
        self._report_gpu_idle_time(until, self.wait_causes.get(self.current if stream is None else stream))
        blocked_seconds = max(0.0, until - self.host.now)
        self.host.now += blocked_seconds
        return blocked_seconds

    def _report_gpu_idle_time(self, until: float, cause: Any) -> None:
        begin = max(self._busy_until, self.host.now)
        if until > begin and cause is not None and self._on_idle is not None:
            self._busy_until = until
            self._on_idle(cause, begin, until)
