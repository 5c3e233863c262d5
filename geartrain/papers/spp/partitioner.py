"""Splits a model into pipeline stages and assigns devices to them by dynamic programming, as in the SPP paper.

Each stage maps a range of blocks to a range of the ordered devices. W(l, x, r, i) is the cost of the first l blocks in
x stages on the first i devices, with the last stage on the last r of them:

    C(l, x, r, i) = max(C(l', x - 1, r', i - r), channel at l', compute of blocks l'+1..l on r devices)
    A(l, x, r, i) = max(A(l', x - 1, r', i - r), all-reduce of those blocks' gradients over r devices)
    plan          = argmin of M C + A;   l = all blocks, i <= all devices, any r

Each W holds the Pareto front of (C, A). Both only grow as stages are added, so the search is exact for M C + A.

Source: Luo et al., 2022, arXiv 2204.10562, as recalled. The Pareto front replaces a separate search for each A.
"""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.common.errors import StrategyError
from geartrain.papers.shared.uneven_pipeline.cost import WorkloadStageCostModel
from geartrain.papers.shared.uneven_pipeline.stage_plan import StageAssignment, StagePlan


@dataclass(frozen=True)
class _PartialPlan:
    """Pipeline stages for the first blocks of a model, stored as their costs, the last stage and the plan before it."""

    bottleneck: float
    all_reduce_time: float
    blocks: range
    ranks: tuple[int, ...]
    previous: _PartialPlan | None

    def stages(self) -> tuple[StageAssignment, ...]:
        last = StageAssignment(num_blocks=len(self.blocks), ranks=tuple(sorted(self.ranks)))
        if self.previous is None:
            return (last,)
        return (*self.previous.stages(), last)


def partition_stages(
    costs: WorkloadStageCostModel,
    order: Sequence[int],
    num_stages: int,
    num_microbatches: int,
    *,
    replicate: bool = True,
    allow_idle: bool = True,
) -> tuple[StagePlan, float]:
    """Return the pipeline split that minimizes `num_microbatches * bottleneck + all-reduce time`, and that value.

    Args:
        order: Device order. See `geartrain.papers.spp.device_order`.
        replicate: Whether a stage may run on several devices.
        allow_idle: Whether devices at the end of the order may go unused.

    Raises:
        StrategyError: If no plan is feasible.
    """
    search = _PartitionSearch(costs, order, replicate)
    fewest_devices = num_stages if allow_idle else len(order)
    candidates = []
    for devices in range(fewest_devices, len(order) + 1):
        candidates += search.candidate_plans(costs.num_blocks, num_stages, devices)
    if not candidates:
        raise StrategyError(
            f"cannot place a model of {costs.num_blocks} block(s) on {costs.num_devices} device(s) in {num_stages} "
            "stage(s): each stage needs at least one block, a device with enough memory, "
            "and one sample per device in every micro-batch"
        )
    objective = [num_microbatches * candidate.bottleneck + candidate.all_reduce_time for candidate in candidates]
    index = objective.index(min(objective))
    return StagePlan(candidates[index].stages()), objective[index]


class _PartitionSearch:
    """The dynamic program of the module docstring, as a recursion with cached results."""

    def __init__(self, costs: WorkloadStageCostModel, order: Sequence[int], replicate: bool) -> None:
        self._costs = costs
        self._order = tuple(order)
        self._replicate = replicate
        self._cached_front = functools.cache(self._front)
        self._cached_transfer_times = functools.cache(costs.stage_transfer_times)
        self._cached_stage_cost = functools.cache(self._stage_cost)

    def candidate_plans(self, blocks: int, stages: int, devices: int) -> list[_PartialPlan]:
        """Return the best ways to place the first `blocks` blocks on the first `devices` devices in `stages` stages.

        The result holds a Pareto front for each replica count of the last stage.
        """
        max_replicas = devices if self._replicate else min(1, devices)
        candidates = []
        for replicas in range(1, max_replicas + 1):
            candidates += self._cached_front(blocks, stages, replicas, devices)
        return candidates

    def _front(self, blocks: int, stages: int, replicas: int, devices: int) -> list[_PartialPlan]:
        """Return W(l, x, r, i): the Pareto front of the plans whose last stage has `replicas` replicas."""
        remaining = devices - replicas
        ranks = self._order[remaining:devices]
        if stages == 1:
            if remaining:
                return []
            stage_cost = self._cached_stage_cost(range(blocks), ranks)
            if stage_cost is None:
                return []
            compute_time, all_reduce_time = stage_cost
            return [_PartialPlan(compute_time, all_reduce_time, range(blocks), ranks, None)]

        # Each earlier stage needs at least one device and one block.
        if remaining < stages - 1:
            return []
        candidates = []
        for cut in range(stages - 1, blocks):
            stage_cost = self._cached_stage_cost(range(cut, blocks), ranks)
            if stage_cost is None:
                continue
            compute_time, all_reduce_time = stage_cost
            for previous in self.candidate_plans(cut, stages - 1, remaining):
                channel_time = self._cached_transfer_times(cut, previous.ranks, ranks).busy_time
                candidate = _PartialPlan(
                    bottleneck=max(previous.bottleneck, channel_time, compute_time),
                    all_reduce_time=max(previous.all_reduce_time, all_reduce_time),
                    blocks=range(cut, blocks),
                    ranks=ranks,
                    previous=previous,
                )
                candidates.append(candidate)
        return _pareto_front(candidates)

    def _stage_cost(self, blocks: range, ranks: tuple[int, ...]) -> tuple[float, float] | None:
        """Return a pipeline stage's compute and all-reduce seconds, or None if its devices cannot run it."""
        if not self._costs.stage_fits(blocks, ranks):
            return None
        return sum(self._costs.compute_times(blocks, ranks)), self._costs.all_reduce_time(blocks, ranks)


def _pareto_front(candidates: Sequence[_PartialPlan]) -> list[_PartialPlan]:
    """Return the pipeline plans that no other beats in both bottleneck and all-reduce time. Ties keep the first."""
    front: list[_PartialPlan] = []
    for candidate in sorted(candidates, key=lambda candidate: (candidate.bottleneck, candidate.all_reduce_time)):
        if not front or candidate.all_reduce_time < front[-1].all_reduce_time:
            front.append(candidate)
    return front
