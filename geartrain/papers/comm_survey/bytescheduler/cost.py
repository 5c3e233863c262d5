"""Analytical model of ByteScheduler. The link is idle when backward starts, so a step is timed from there."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from itertools import accumulate

from geartrain.papers.shared.deferred_update_cost import (
    bucket_optimizer_step_time,
    bucket_parameters_by_module,
    layer_indices_by_bucket,
)
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.terms import ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.simulator.network.transfer_times import native_collective_cost

_BUCKET_INDEX_BYTES = 8


def priority_schedule_cost(
    workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel, partition_size: int, credit: int
) -> Cost:
    """Estimate a step that all-reduces gradient partitions by priority; see `ByteScheduler` for the options."""
    compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
    buckets = bucket_parameters_by_module(workload, partition_size, None)
    partitions = []
    counts: Counter[int] = Counter()  # Number of partitions by size. Each size is estimated once.
    for bucket in buckets:
        numel = sum(workload.parameters[index].numel for index in bucket)
        numels = partition_numels(numel, workload.element_size, partition_size)
        partitions.append(numels)
        counts.update(numels)

    # Each partition takes one broadcast, to agree on it, and one all-reduce.
    broadcast_seconds, sent = native_collective_cost(placement, "broadcast", _BUCKET_INDEX_BYTES, _BUCKET_INDEX_BYTES)
    traffic = [_multiply_traffic(sent, counts.total())]
    seconds_by_numel = {}
    for numel, count in counts.items():
        seconds_by_numel[numel], sent = cost_terms.backend_all_reduce_cost(placement, numel, workload)
        traffic.append(_multiply_traffic(sent, count))
    durations = []
    for numels in partitions:
        durations.append([seconds_by_numel[numel] for numel in numels])
    comm_seconds = sum(sum(bucket_durations) for bucket_durations in durations)

    # While forward stalls, the host launches the later kernels, which then run without gaps.
    queued = replace(compute, forward=sum(compute.queued_forward), backward=compute.queued_backward)
    launch_gaps = compute.forward_backward - queued.forward_backward

    # A stall also delays all later layers, so the total stall is that of the bucket that is latest for its use.
    ready = cost_terms.grad_ready_times(queued, workload, buckets)
    reduced_at = bucket_all_reduce_finish_times(ready, durations, credit, broadcast_seconds)
    updates = [bucket_optimizer_step_time(bucket, workload, placement, compute_model) for bucket in buckets]
    needed_at = _forward_start_times_by_bucket(queued, layer_indices_by_bucket(workload, buckets), updates)
    exposed = 0.0
    for reduced, needed in zip(reduced_at, needed_at, strict=True):
        exposed = max(exposed, reduced - needed - launch_gaps)

    return Cost(
        compute=compute.forward_backward + sum(updates),
        exposed_communication=exposed,
        hidden_communication=max(0.0, comm_seconds - exposed),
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
    # The (bucket, seconds) of unsent partitions. A stack, because each new bucket is more urgent than all before it.
    waiting: list[tuple[int, float]] = []
    partition_ends: list[float] = []
    finish_times = [0.0] * len(ready)
    now = 0.0  # The scheduler's time. It runs up to `credit` partitions ahead of the link.
    link_free_at = 0.0
    while unreleased or waiting:
        if len(partition_ends) >= credit:
            now = max(now, partition_ends[-credit])

        # Take in the buckets that are ready by now, or wait for the next one if there is nothing to send.
        while unreleased and (not waiting or unreleased[-1] <= now):
            now = max(now, unreleased.pop())
            released = len(unreleased)
            waiting += [(released, seconds) for seconds in durations[released]]

        bucket, seconds = waiting.pop()
        now += broadcast_seconds
        link_free_at = max(now, link_free_at) + seconds
        partition_ends.append(link_free_at)
        finish_times[bucket] = link_free_at
    return finish_times


def _forward_start_times_by_bucket(
    compute: cost_terms.StepComputeTimes, layers: Sequence[Sequence[int | None]], update_seconds: Sequence[float]
) -> list[float]:
    """Return when the next forward pass needs each parameter bucket if it never stalls, from this step's start."""
    layer_starts = list(accumulate(compute.queued_forward, initial=compute.forward_backward))
    first_uses = []
    for bucket_layers in layers:
        first_use = layer_starts[-1]  # A bucket that forward does not use is updated at its end.
        for layer in bucket_layers:
            if layer is not None:
                first_use = min(first_use, layer_starts[layer])
        first_uses.append(first_use)

    # Buckets are updated in order, so each is needed as soon as any later one is.
    for index in reversed(range(len(first_uses) - 1)):
        first_uses[index] = min(first_uses[index], first_uses[index + 1])

    # The updates of earlier buckets delay forward.
    start_times = []
    earlier_updates = 0.0
    for first_use, seconds in zip(first_uses, update_seconds, strict=True):
        start_times.append(first_use + earlier_updates)
        earlier_updates += seconds
    return start_times


def _multiply_traffic(sent: Sequence[Traffic], count: int) -> tuple[Traffic, ...]:
    return tuple(Traffic(nbytes=rank.nbytes * count, messages=rank.messages * count) for rank in sent)


def partition_numels(numel: int, element_size: int, partition_size: int) -> list[int]:
    """Return the element counts of nearly equal partitions of a tensor, each of at most `partition_size` bytes.

    Example:
        >>> partition_numels(10, element_size=4, partition_size=16)
        [4, 3, 3]
    """
    max_numel = max(1, partition_size // element_size)
    count = max(1, math.ceil(numel / max_numel))
    size, remainder = divmod(numel, count)
    return [size + 1] * remainder + [size] * (count - remainder)
