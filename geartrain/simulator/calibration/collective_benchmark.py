"""Benchmark collectives by kind and size, from a barrier until the slowest rank finishes.

    time of a repeat = max over ranks of (end - begin), every rank having left a barrier just before

Ranks leave the barrier microseconds apart; this skew counts as time of the collective.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import get_args

import torch
import torch.distributed as dist

from geartrain.common.torch_compat import all_gather_single, reduce_scatter_single
from geartrain.core.context import Context
from geartrain.simulator.calibration.measurement_budget import MeasurementBudget, synchronize_rank_device
from geartrain.simulator.cluster.measurements import CollectiveKind, CollectiveTime

COLLECTIVE_KINDS: tuple[CollectiveKind, ...] = get_args(CollectiveKind)
TINY_ALL_REDUCE_BYTES = 4
"""Size of the all-reduce that measures the fixed overhead of a collective."""

CollectiveKindAndBytes = tuple[CollectiveKind, int]
CollectiveTimings = dict[CollectiveKindAndBytes, list[float]]
_ELEMENT_BYTES = 4


def collectives_to_benchmark(sizes: Sequence[int], num_ranks: int) -> tuple[CollectiveKindAndBytes, ...]:
    """Return the (collective kind, bytes) pairs to benchmark: a tiny all-reduce, then all kinds at all sizes.

    Sizes are rounded up so that they split evenly across ranks.
    """
    alignment = _ELEMENT_BYTES * num_ranks
    aligned_sizes = dict.fromkeys(-(-size // alignment) * alignment for size in sizes)
    return (
        ("all_reduce", TINY_ALL_REDUCE_BYTES),
        *((kind, size) for kind in COLLECTIVE_KINDS for size in aligned_sizes),
    )


@dataclass(frozen=True)
class CollectiveBenchmark:
    """Callable for each rank that times collectives in sequence and returns the seconds of each repeat."""

    collectives: Sequence[CollectiveKindAndBytes]
    measurement_budget: MeasurementBudget

    def __call__(self, ctx: Context) -> CollectiveTimings:
        return {spec: self._time_repeats(ctx, prepare_collective(ctx, *spec)) for spec in self.collectives}

    def _time_repeats(self, ctx: Context, collective: Callable[[], object]) -> list[float]:
        if self.measurement_budget.is_deterministic:
            return [_time_once(ctx, collective)]
        warmup_times = [_time_once(ctx, collective) for _ in range(2)]
        num_repeats = broadcast_repeat_count(ctx, self.measurement_budget, warmup_times[-1])
        return [_time_once(ctx, collective) for _ in range(num_repeats)]


def merge_rank_timings(results: Sequence[CollectiveTimings]) -> tuple[CollectiveTime, ...]:
    """Return each collective's median and minimum time, counting each repetition as its slowest rank's time."""
    rows = []
    for spec in results[0]:
        slowest = [max(rank_times) for rank_times in zip(*(times[spec] for times in results), strict=True)]
        rows.append(CollectiveTime(kind=spec[0], size=spec[1], time=statistics.median(slowest), min_time=min(slowest)))
    return tuple(rows)


def broadcast_repeat_count(ctx: Context, budget: MeasurementBudget, seconds: float) -> int:
    """Agree on how often to repeat a benchmark that took `seconds` once, by broadcasting rank 0's choice.

    All ranks must call this.
    """
    num_repeats = torch.tensor([budget.repeats_for_duration(seconds, 5 * budget.max_repeats)], device=ctx.device)
    dist.broadcast(num_repeats, group=ctx.workers, group_src=0)
    return int(num_repeats.item())


def _time_once(ctx: Context, collective: Callable[[], object]) -> float:
    dist.barrier(group=ctx.workers)
    synchronize_rank_device(ctx)
    begin = ctx.clock.now()
    collective()
    synchronize_rank_device(ctx)
    return ctx.clock.now() - begin


def prepare_collective(ctx: Context, kind: CollectiveKind, size: int) -> Callable[[], object]:
    """Allocate buffers and return a function that runs the collective.

    `size` is in bytes, as defined in `geartrain.simulator.network.collectives`.
    """
    group = ctx.workers
    numel = size // _ELEMENT_BYTES
    full = torch.zeros(numel, device=ctx.device)
    shard = torch.zeros(numel // ctx.num_workers, device=ctx.device)
    match kind:
        case "all_reduce":
            return lambda: dist.all_reduce(full, group=group)
        case "broadcast":
            return lambda: dist.broadcast(full, group=group, group_src=0)
        case "reduce":
            return lambda: dist.reduce(full, group=group, group_dst=0)
        case "all_gather":
            return lambda: all_gather_single(full, shard, group=group)
        case "reduce_scatter":
            return lambda: reduce_scatter_single(shard, full, group=group)
        case "all_to_all":
            output = torch.empty_like(full)
            return lambda: dist.all_to_all_single(output, full, group=group)
