"""Analytical model of ByteScheduler. The link is idle when backward starts, so a step is timed from there."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import accumulate

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.distributed.gradient_exchange.deferred_update_cost import (
    bucket_optimizer_step_time,
    bucket_parameters_by_module,
    layer_indices_by_bucket,
)
from geartrain.perf.comm.transfer_times import native_collective_cost
from geartrain.strategies.data_parallel.bytescheduler.reducer import partition_numels

_BUCKET_INDEX_BYTES = 8


def priority_schedule_cost(
    workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel, partition_size: int, credit: int
) -> Cost:
    """Estimate a step that all-reduces gradient partitions by priority; see `ByteScheduler` for the options."""
    compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
    buckets = bucket_parameters_by_module(workload, partition_size, None)
    numels = [sum(workload.parameters[index].numel for index in bucket) for bucket in buckets]
    partitions = [partition_numels(numel, workload.element_size, partition_size) for numel in numels]
    counts = Counter(numel for bucket in partitions for numel in bucket)

    broadcast_seconds, sent = native_collective_cost(placement, "broadcast", _BUCKET_INDEX_BYTES, _BUCKET_INDEX_BYTES)
    traffic = [_multiply_traffic(sent, counts.total())]
    seconds = {}
    for numel, count in counts.items():
        seconds[numel], sent = cost_terms.backend_all_reduce_cost(placement, numel, workload)
        traffic.append(_multiply_traffic(sent, count))

    durations = [[seconds[numel] for numel in bucket] for bucket in partitions]
    ready = cost_terms.grad_ready_times(compute, workload, buckets)
    reduced = bucket_all_reduce_finish_times(ready, durations, credit, broadcast_seconds)
    updates = [bucket_optimizer_step_time(bucket, workload, placement, compute_model) for bucket in buckets]
    needed = _forward_start_times_by_bucket(compute, layer_indices_by_bucket(workload, buckets), updates)
    exposed = max(0.0, *(end - use for end, use in zip(reduced, needed, strict=True)))
    return Cost(
        compute=compute.forward_backward + sum(updates),
        exposed_communication=exposed,
        hidden_communication=max(0.0, sum(map(sum, durations)) - exposed),
        sent=cost_terms.sum_traffic(traffic, placement.num_ranks),
        memory=cost_terms.worker_memory(workload, compute.max_local_batch_size),
        notes=(f"{counts.total()} partition(s), first layers first",),
    )


def bucket_all_reduce_finish_times(
    ready: Sequence[float], durations: Sequence[Sequence[float]], credit: int, broadcast_seconds: float
) -> list[float]:
    """Return when each gradient bucket finishes its all-reduce, if pieces of the earliest layers are sent first.

    Args:
        ready: Time at which each bucket's gradients are computed, in forward order. Buckets are released last to first.
        durations: Seconds of the all-reduce of each bucket's partitions.
        credit: Number of partitions that may be chosen but not yet reduced.
        broadcast_seconds: Time to agree on the next partition.

    Example:
        >>> bucket_all_reduce_finish_times([1.0, 0.0], [[1.0], [1.0, 1.0, 1.0]], credit=1, broadcast_seconds=0.0)
        [2.0, 4.0]
    """
    unreleased = list(ready)
    waiting = list[tuple[int, float]]()  # a stack, because each new bucket is more urgent than all before it
    ends = list[float]()
    finish_times = [0.0] * len(ready)
    now = 0.0
    while unreleased or waiting:
        if len(ends) >= credit:
            now = max(now, ends[-credit])
        while unreleased and (not waiting or unreleased[-1] <= now):
            now = max(now, unreleased.pop())
            waiting += [(len(unreleased), seconds) for seconds in durations[len(unreleased)]]
        bucket, seconds = waiting.pop()
        now += broadcast_seconds
        finish_times[bucket] = max(now, ends[-1] if ends else 0.0) + seconds
        ends.append(finish_times[bucket])
    return finish_times


def _forward_start_times_by_bucket(
    compute: cost_terms.StepComputeTimes, layers: Sequence[Sequence[int | None]], update_seconds: Sequence[float]
) -> list[float]:
    """Return when the next forward pass needs each parameter bucket if it never stalls, from this step's start."""
    layer_starts = list(accumulate(compute.forward_by_layer, initial=compute.forward_backward))
    first_uses = [min(layer_starts[-1 if layer is None else layer] for layer in bucket) for bucket in layers]
    in_order = list(accumulate(reversed(first_uses), min))[::-1]  # a bucket is updated before all later ones
    return [use + earlier for use, earlier in zip(in_order, accumulate(update_seconds, initial=0.0), strict=False)]


def _multiply_traffic(sent: Sequence[Traffic], count: int) -> tuple[Traffic, ...]:
    return tuple(Traffic(nbytes=rank.nbytes * count, messages=rank.messages * count) for rank in sent)
