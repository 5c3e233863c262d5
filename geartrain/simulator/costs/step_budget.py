"""The cost of a step whose local batches go to whichever worker is free; see `geartrain.trainer.loop.step_budget`.

The workers' throughputs add up, so a step takes the harmonic mean of their times for one batch.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence

from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.costs.terms import StepComputeTimes, local_batch_sizes, slowest_worker_compute
from geartrain.simulator.workload.spec import Workload


def compute_by_group(
    workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel, groups: Sequence[Sequence[int]]
) -> list[StepComputeTimes]:
    """Return the compute times of the slowest worker in each group."""
    sizes = local_batch_sizes(placement, batch)
    times_by_config: dict[Hashable, StepComputeTimes] = {}  # most groups are alike
    result = []
    for group in groups:
        config = frozenset((placement.device(rank), placement.speed(rank), sizes[rank]) for rank in group)
        if config not in times_by_config:
            times_by_config[config] = slowest_worker_compute(workload, placement, batch, compute_model, ranks=group)
        result.append(times_by_config[config])
    return result


def step_shares(groups: Sequence[Sequence[int]], seconds: Sequence[float]) -> list[float]:
    """Return the batches per step of a worker in each group, given its `seconds` for one batch.

    Example:
        >>> step_shares([[0], [1]], [1.0, 4.0])
        [1.6, 0.4]
    """
    if min(seconds) in (0.0, max(seconds)):
        return [1.0] * len(groups)
    batches_per_second = sum(len(group) / time for group, time in zip(groups, seconds, strict=True))
    step_time = sum(len(group) for group in groups) / batches_per_second
    return [step_time / time for time in seconds]


def mean_by_share(seconds: Sequence[float], shares: Sequence[float]) -> float:
    """Return the groups' mean time per step for something that takes each of them `seconds` per batch."""
    return sum(time * share for time, share in zip(seconds, shares, strict=True)) / len(shares)
