"""Divides the global batch of a fixed cluster by its workers' speeds and limits, or by its nodes' own datasets."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from typing import SupportsFloat

from geartrain.attach.data.work_split import BatchShare
from geartrain.attach.progress import Progress
from geartrain.common.errors import StrategyError
from geartrain.core.splits import share_ranges
from geartrain.elastic.shares import Capacity, SpeedMeter, divide


def uneven_share(progress: Progress, timings: Sequence[tuple[int, SupportsFloat]], *, is_whole: bool) -> BatchShare:
    """Return this worker's share for the rest of the job. Call on all workers.

    Args:
        timings: This worker's samples and seconds in each measured step, if there are any.
        is_whole: Whether the workers take whole batches.
    """
    if progress.plan.local_samples is not None:
        return _divide_among_nodes(progress, progress.plan.local_samples)
    meter = SpeedMeter()
    for samples, seconds in timings:
        meter.add(samples, seconds)
    return _divide_among_workers(progress, meter.speed, (is_whole and progress.plan.loader_batch) or progress.plan.unit)


def _divide_among_workers(progress: Progress, own_speed: float | None, unit: int) -> BatchShare:
    workers = progress.workers
    plan = progress.plan
    whole = progress.whole_batch()
    speeds = workers.all_gather(own_speed or 0)
    limits = [int(limit) for limit in workers.all_gather(plan.max_share or whole.batch)]
    if whole.needs_equal_parts:
        limits = [min(limits)] * len(limits)
    if sum(limits) < whole.batch:
        raise StrategyError(
            f"a step has {whole.batch} samples, but max_share lets the workers take only {sum(limits)}.\n"
            "  add workers, or accumulate smaller batches with num_microbatches"
        )
    if whole.needs_equal_parts:
        return whole
    capacities = [Capacity(speed=speed or None, maximum=limit) for speed, limit in zip(speeds, limits, strict=True)]
    # The shares are final, so noise must not make them uneven, nor leave a worker without samples.
    even = divide(whole.batch, [Capacity(maximum=limit) for limit in limits], unit=unit)
    shares = divide(whole.batch, capacities, unit=unit, previous=even, allow_standby=False)
    own = share_ranges(shares)[workers.ctx.rank]
    return replace(whole, start=own.start, stop=own.stop, worker=0, num_workers=1)


def _divide_among_nodes(progress: Progress, local_samples: int) -> BatchShare:
    ctx = progress.workers.ctx
    plan = progress.plan
    nodes = ctx.nodes[: ctx.num_workers]
    sizes = [int(size) for size in progress.workers.all_gather(local_samples)]
    size_of_node = dict(zip(nodes, sizes, strict=True))
    if sizes != [size_of_node[node] for node in nodes]:
        raise StrategyError(
            f"the workers of a node divide its local dataset, but theirs have the sizes {sizes}.\n"
            "  give the workers of each node the same dataset"
        )
    whole = progress.whole_batch(sum(size_of_node.values()))
    capacities = [Capacity(local_samples=size) for size in size_of_node.values()]
    shares = dict(zip(size_of_node, divide(whole.batch, capacities, unit=plan.unit), strict=True))
    own_node = nodes[ctx.rank]
    num_workers = nodes.count(own_node)
    size = min(shares[own_node], (plan.max_share or whole.batch) * num_workers)
    worker = nodes[: ctx.rank].count(own_node)
    return replace(whole, stop=size, worker=worker, num_workers=num_workers)
