"""Timing of asynchronous execution: the host launches kernels, and the device runs them in order.

    host   += launch.host
    device  = max(device, host) + launch.device            a launch that blocks: host = device

A collective starts when the device and communication stream of every rank are ready, and ends on all ranks at once.

Source: the end-to-end algorithm of Lin et al., Towards Universal Performance Modeling (arXiv 2404.12674). Its gap of 1
us between kernels and 5 us per kernel are omitted, because the measured kernel times include them.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from geartrain.common.errors import ConfigurationError


@dataclass(frozen=True, slots=True)
class KernelLaunch:
    """The host and device time of one kernel launch.

    Attributes:
        host: Seconds on the host before the kernel can start.
        device: Seconds on the device.
        blocking: Whether the host waits for the device to finish.
    """

    host: float
    device: float
    blocking: bool = False


@dataclass
class StreamClocks:
    """The current times of a host and its device stream, in seconds."""

    host: float = 0.0
    device: float = 0.0

    def run(self, launch: KernelLaunch) -> None:
        """Advance the clocks by one kernel, which starts once it is launched and the device is free."""
        self.host += launch.host
        self.device = max(self.device, self.host) + launch.device
        if launch.blocking:
            self.host = self.device


@dataclass(frozen=True, slots=True)
class CollectiveLaunch:
    """A collective of all ranks on the communication stream.

    Attributes:
        seconds: Duration after all ranks have arrived.
        name: Label for messages.
        blocking: Whether the next kernel waits for it.
    """

    seconds: float
    name: str = ""
    blocking: bool = True


@dataclass(frozen=True)
class LockstepTimes:
    """The result of `simulate_lockstep`, in seconds. Tuples have one entry per rank.

    Attributes:
        seconds: Time until the last rank finishes.
        active: Time that the device computes.
        exposed: Time stalled in collectives.
        waited: Time stalled waiting for other ranks.
    """

    seconds: float
    active: tuple[float, ...]
    exposed: tuple[float, ...]
    waited: tuple[float, ...]


def simulate_lockstep(ranks: Sequence[Sequence[KernelLaunch | CollectiveLaunch]]) -> LockstepTimes:
    """Simulate each rank's kernels and collectives. A collective starts when the last rank arrives.

    A rank's collectives run sequentially, overlapped with its kernels. At a blocking collective and at the end, the
    device waits for all earlier ones.

    Raises:
        ConfigurationError: If the ranks do not run the same collectives in the same order.

    Example:
        >>> ranks = [[KernelLaunch(0, seconds), CollectiveLaunch(0.5)] for seconds in (1.0, 3.0)]
        >>> simulate_lockstep(ranks).waited
        (2.0, 0.0)
    """
    collectives = [[item for item in rank if isinstance(item, CollectiveLaunch)] for rank in ranks]
    if any(rank_collectives != collectives[0] for rank_collectives in collectives):
        raise ConfigurationError(
            "ranks that walk together meet in the same collectives, in one order; these meet in "
            + " | ".join(
                ", ".join(item.name or "?" for item in rank_collectives) or "none" for rank_collectives in collectives
            )
        )
    timelines = [_RankTimeline() for _ in ranks]
    segments = [_split_at_collectives(rank) for rank in ranks]
    for index, collective in enumerate(collectives[0] if ranks else ()):
        ready_times = [
            timeline.run_kernels(rank_segments[index])
            for timeline, rank_segments in zip(timelines, segments, strict=True)
        ]
        for timeline in timelines:
            timeline.run_collective(collective, max(ready_times))
    for timeline, rank_segments in zip(timelines, segments, strict=True):
        timeline.run_kernels(rank_segments[-1])
        timeline.wait_for_comm()
    return LockstepTimes(
        seconds=max((max(timeline.clocks.host, timeline.clocks.device) for timeline in timelines), default=0.0),
        active=tuple(timeline.active for timeline in timelines),
        exposed=tuple(timeline.exposed for timeline in timelines),
        waited=tuple(timeline.waited for timeline in timelines),
    )


def _split_at_collectives(rank: Iterable[KernelLaunch | CollectiveLaunch]) -> list[list[KernelLaunch]]:
    """Return the runs of kernel launches between collectives."""
    segments: list[list[KernelLaunch]] = [[]]
    for item in rank:
        if isinstance(item, CollectiveLaunch):
            segments.append([])
        else:
            segments[-1].append(item)
    return segments


@dataclass
class _RankTimeline:
    """The state of one rank during a lockstep simulation.

    Attributes:
        comm_end: End time of its latest collective.
        comm_intervals: `(start, end, in_collective)` of the communication stream; False means waiting for other ranks.
    """

    clocks: StreamClocks = field(default_factory=StreamClocks)
    comm_end: float = 0.0
    active: float = 0.0
    exposed: float = 0.0
    waited: float = 0.0
    comm_intervals: list[tuple[float, float, bool]] = field(default_factory=list)

    def run_kernels(self, launches: Iterable[KernelLaunch]) -> float:
        """Run the kernels before a collective and return when this rank could start it."""
        for launch in launches:
            self.clocks.run(launch)
            self.active += launch.device
        return max(self.clocks.host, self.clocks.device, self.comm_end)

    def run_collective(self, collective: CollectiveLaunch, start: float) -> None:
        """Record a collective that begins at `start` on all ranks."""
        ready = max(self.clocks.host, self.clocks.device, self.comm_end)
        self.comm_end = start + collective.seconds
        self.comm_intervals += [(ready, start, False), (start, self.comm_end, True)]
        if collective.blocking:
            self.wait_for_comm()

    def wait_for_comm(self) -> None:
        """Stall the device until the communication stream is idle."""
        begin, self.clocks.device = self.clocks.device, max(self.clocks.device, self.comm_end)
        for start, end, in_collective in self.comm_intervals:
            seconds = max(0.0, end - max(start, begin))
            if in_collective:
                self.exposed += seconds
            else:
                self.waited += seconds
        self.comm_intervals.clear()
