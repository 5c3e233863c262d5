"""Measure latency and bandwidth between rank pairs, one message at a time while other ranks idle.

    ping    p bytes each way                T0 = latency out + latency back + transfer time of the p bytes
    large   `size` bytes out, p back        T  = T0 + (size - p) / bandwidth out

    bandwidth out = (size - p) / (min T - min T0)
    latency       = (min T0 - p / bandwidth out - p / bandwidth back) / 2

Minima are used because a busy node can only delay a message. Bandwidth is measured per direction. Latency is assumed
symmetric, because clocks on different nodes do not agree well enough to separate the directions.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist

from geartrain.core.context import Context
from geartrain.simulator.calibration.measurement_budget import (
    KiB,
    MeasurementBudget,
    synchronize_rank_device,
)

RankPair = tuple[int, int]
"""A (sender, receiver) pair of ranks."""

PING_BYTES = 4
"""Size in bytes of the small message that measures latency between two ranks."""

_PROBE_BYTES = 256 * KiB  # this message's time determines the size of the large ones; chosen
_WARMUP_PINGS = 5  # pings whose times are thrown away; chosen
_MAX_RANKS_FOR_ALL_PAIRS = 8  # ranks; with more, pairs are sampled at first; chosen


def all_rank_pairs(num_ranks: int) -> tuple[RankPair, ...]:
    """Return every ordered pair of distinct ranks."""
    return tuple((a, b) for a in range(num_ranks) for b in range(num_ranks) if a != b)


def initial_rank_pairs_to_benchmark(num_ranks: int) -> tuple[RankPair, ...]:
    """Return the rank pairs whose latency and bandwidth are measured first, before a topology is fitted.

    With up to 8 ranks these are all pairs. With more, they are the pairs that are adjacent or opposite when the ranks
    are arranged in a ring.
    """
    if num_ranks <= _MAX_RANKS_FOR_ALL_PAIRS:
        return all_rank_pairs(num_ranks)
    pairs = [(rank, (rank + step) % num_ranks) for step in (1, num_ranks // 2) for rank in range(num_ranks)]
    return tuple(dict.fromkeys(pair for a, b in pairs for pair in ((a, b), (b, a))))


@dataclass(frozen=True)
class RoundTripTimes:
    """Round-trip times of one ordered rank pair, in seconds.

    Attributes:
        ping_min, ping_median: Minimum and median round trip of a ping.
        large_message_bytes: Bytes of the large message.
        large_message_min, large_message_median: Minimum and median time of the large message and its short reply.
    """

    ping_min: float
    ping_median: float
    large_message_bytes: int
    large_message_min: float
    large_message_median: float


@dataclass(frozen=True)
class MeasuredLink:
    """Measured link from one rank to another. Bandwidth is per direction; latency is symmetric.

    Attributes:
        latency, bandwidth: Seconds, and payload bytes per second.
        latency_spread, bandwidth_spread: Median time divided by the minimum, minus 1.
    """

    latency: float
    bandwidth: float
    latency_spread: float = 0.0
    bandwidth_spread: float = 0.0


def estimate_links(times: Mapping[RankPair, RoundTripTimes]) -> dict[RankPair, MeasuredLink]:
    """Estimate the latency and bandwidth of each ordered pair. Both directions must be in `times`."""
    bandwidths = {pair: _estimate_bandwidth(timing) for pair, timing in times.items()}
    links = {}
    for (a, b), timing in times.items():
        min_ping = min(timing.ping_min, times[b, a].ping_min)
        latency = (min_ping - PING_BYTES / bandwidths[a, b] - PING_BYTES / bandwidths[b, a]) / 2
        spreads = (timing.ping_median / min_ping - 1, timing.large_message_median / timing.large_message_min - 1)
        links[a, b] = MeasuredLink(max(latency, 0.0), bandwidths[a, b], *spreads)
    return links


def _estimate_bandwidth(timing: RoundTripTimes) -> float:
    extra_seconds = timing.large_message_min - timing.ping_min
    # On a busy node, every ping can take longer than a large message. The whole round trip then gives a lower bound.
    seconds = extra_seconds if extra_seconds > 0 else max(timing.large_message_min, 1e-12)
    return (timing.large_message_bytes - PING_BYTES) / seconds


@dataclass(frozen=True)
class PingPongBenchmark:
    """Callable that times message round trips for each rank pair in turn; the sender returns them."""

    pairs: Sequence[RankPair]
    measurement_budget: MeasurementBudget

    def __call__(self, ctx: Context) -> dict[RankPair, RoundTripTimes]:
        times_by_pair = {}
        for source, target in self.pairs:
            dist.barrier(group=ctx.workers)
            if ctx.rank == source:
                sender = _PingSender(ctx, ctx.workers, target, self.measurement_budget)
                times_by_pair[source, target] = sender.measure_round_trips()
            elif ctx.rank == target:
                _reply_to_pings(ctx, ctx.workers, source, self.measurement_budget)
        return times_by_pair


class _PingSender:
    """Sends messages to one rank and times the round trips."""

    def __init__(self, ctx: Context, group: dist.ProcessGroup, target: int, budget: MeasurementBudget) -> None:
        self._ctx = ctx
        self._group = group
        self._target = target
        self._budget = budget
        self._reply = _byte_buffer(ctx, PING_BYTES)

    def measure_round_trips(self) -> RoundTripTimes:
        budget = self._budget
        if budget.is_deterministic:
            ping = self._time_round_trips(1, PING_BYTES)
            large = self._time_round_trips(1, budget.max_message_bytes)
            return RoundTripTimes(ping[0], ping[0], budget.max_message_bytes, large[0], large[0])
        warm = min(self._time_round_trips(_WARMUP_PINGS, PING_BYTES))
        pings = self._time_round_trips(budget.repeats_for_duration(warm, budget.max_pings), PING_BYTES)
        extra = min(self._time_round_trips(3, _PROBE_BYTES)) - min(pings)
        size = max(
            _PROBE_BYTES, min(budget.max_message_bytes, int(_PROBE_BYTES * budget.target_seconds / max(extra, 1e-9)))
        )
        large = self._time_round_trips(budget.num_large_messages, size)
        self._send_header(0, 0)
        return RoundTripTimes(min(pings), statistics.median(pings), size, min(large), statistics.median(large))

    def _send_header(self, count: int, size: int) -> None:
        if not self._budget.is_deterministic:
            header = torch.tensor([count, size], device=self._ctx.device)
            dist.send(header, group=self._group, group_dst=self._target)

    def _time_round_trips(self, count: int, size: int) -> list[float]:
        ctx = self._ctx
        message = _byte_buffer(self._ctx, size)
        self._send_header(count, size)
        # Wait until the receiver has its buffer: filling it on a slow device would count as link time.
        dist.recv(self._reply, group=self._group, group_src=self._target)
        return [_time_call(ctx, lambda: self._round_trip(message)) for _ in range(count)]

    def _round_trip(self, message: torch.Tensor) -> None:
        dist.send(message, group=self._group, group_dst=self._target)
        dist.recv(self._reply, group=self._group, group_src=self._target)


def _reply_to_pings(ctx: Context, group: dist.ProcessGroup, source: int, budget: MeasurementBudget) -> None:
    """Acknowledge each message from `source` with a short reply until it signals the end."""
    reply = _byte_buffer(ctx, PING_BYTES)
    headers: Iterable[tuple[int, int]] = ((1, PING_BYTES), (1, budget.max_message_bytes))
    if not budget.is_deterministic:
        headers = _receive_headers(ctx, group, source)
    for count, size in headers:
        message = _byte_buffer(ctx, size)
        dist.send(reply, group=group, group_dst=source)
        for _ in range(count):
            dist.recv(message, group=group, group_src=source)
            dist.send(reply, group=group, group_dst=source)


def _receive_headers(ctx: Context, group: dist.ProcessGroup, source: int) -> Iterable[tuple[int, int]]:
    header = torch.zeros(2, dtype=torch.int64, device=ctx.device)
    while True:
        dist.recv(header, group=group, group_src=source)
        count, size = header.tolist()
        if count == 0:
            return
        yield count, size


@dataclass(frozen=True)
class SharedLinkBenchmark:
    """Callable for each rank that tests whether two rank pairs share a link.

    On the first pair's sender it returns the minimum seconds (alone, while the second pair also sends). On other ranks
    it returns None.
    """

    timed_rank_pair: RankPair
    competing_rank_pair: RankPair
    message_bytes: int
    measurement_budget: MeasurementBudget

    def __call__(self, ctx: Context) -> tuple[float, float] | None:
        alone = [self._time_once(ctx, (self.timed_rank_pair,)) for _ in range(3)]
        together = [self._time_once(ctx, (self.timed_rank_pair, self.competing_rank_pair)) for _ in range(3)]
        return (min(alone), min(together)) if ctx.rank == self.timed_rank_pair[0] else None

    def _time_once(self, ctx: Context, pairs: Sequence[RankPair]) -> float:
        message = _byte_buffer(ctx, self.message_bytes)
        reply = _byte_buffer(ctx, PING_BYTES)
        dist.barrier(group=ctx.workers)
        for source, target in pairs:
            if ctx.rank == source:

                def exchange(target: int = target) -> None:
                    dist.send(message, group=ctx.workers, group_dst=target)
                    dist.recv(reply, group=ctx.workers, group_src=target)

                return _time_call(ctx, exchange)
            if ctx.rank == target:
                dist.recv(message, group=ctx.workers, group_src=source)
                dist.send(reply, group=ctx.workers, group_dst=source)
        return 0.0


def _byte_buffer(ctx: Context, nbytes: int) -> torch.Tensor:
    return torch.zeros(nbytes, dtype=torch.uint8, device=ctx.device)


def _time_call(ctx: Context, fn: Callable[[], None]) -> float:
    synchronize_rank_device(ctx)
    begin = ctx.clock.now()
    fn()
    synchronize_rank_device(ctx)
    return ctx.clock.now() - begin
