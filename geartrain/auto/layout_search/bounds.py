"""What is known about a parallel layout before its step is predicted."""

from __future__ import annotations

import math
from dataclasses import replace
from functools import cached_property

from geartrain.auto.layout_search.candidate import TIGHT_FIT_PENALTY
from geartrain.auto.layout_search.request import LayoutRequest
from geartrain.auto.layout_search.space import CandidateLayout
from geartrain.common.divisors import divisors
from geartrain.common.errors import ConfigurationError
from geartrain.simulator.costs.resolution import resolve_parallel
from geartrain.simulator.graph.bounds import BlockBounds, StepBounds, step_bounds
from geartrain.simulator.graph.framework_profiles import framework_for_layout
from geartrain.simulator.graph.partitioned_model import PartitionedModel, has_tp_pairs_across_blocks, partition_workload
from geartrain.simulator.prediction.analytical import step_overheads
from geartrain.simulator.rank_memory import MemoryByRank, MemoryVerdict, most_memory_constrained_rank, rank_memory
from geartrain.simulator.step_cost import Cost
from geartrain.strategies.model_parallel.parallel import Parallel


class LayoutBounds:
    """Lower bounds on the predictions of the layouts that differ from `layout` only in micro-batches and rounds.

    If the batch is split unevenly, they are those of an even split of fewer samples. If the devices differ, nothing
    is known about the time.

    Raises:
        ConfigurationError: If the layout is invalid. Not all invalid layouts are noticed.
    """

    def __init__(self, request: LayoutRequest, layout: CandidateLayout) -> None:
        base = replace(layout, num_microbatches=layout.pp, pipeline_rounds=1)
        self._spec = request.run_spec(base.to_parallel_strategy(), layout.ranks, layout.batch)
        self._placement = self._spec.placement()
        self._compute_model = self._spec.framework_compute_model
        strategy = self._spec.strategy_for_framework(self._placement, self._compute_model)
        assert isinstance(strategy, Parallel)
        self._strategy = strategy
        self._model = self._partition(strategy)
        self._blocks = BlockBounds(self._model)
        self._local_batch = layout.batch // layout.dp
        self._can_be_timed = len(self._placement.representative_ranks) == 1
        self._memories: dict[tuple[int, int], MemoryByRank] = {}
        self._step_times: dict[tuple[int, int], float] = {}
        self._rough_step_times: dict[int, float] = {}

    def rough_score(self, layout: CandidateLayout) -> float:
        """Return a bound like `score` that is less tight, but much faster to find."""
        if self._samples(layout) > self._largest_microbatch:
            return math.inf
        return self.rough_step_time(layout) / layout.batch

    def score(self, layout: CandidateLayout) -> float:
        """Return a lower bound on the `ranking_score` of a layout, which is infinite if it cannot fit."""
        verdict = self.verdict(layout)
        if verdict == "does not fit":
            return math.inf
        return self.step_time(layout) / layout.batch * (TIGHT_FIT_PENALTY if verdict == "tight" else 1)

    def verdict(self, layout: CandidateLayout) -> MemoryVerdict:
        """Return the best verdict on memory that the prediction can have."""
        if self._samples(layout) > self._largest_microbatch:
            return "does not fit"
        return _verdict(self.memory(layout))

    def memory(self, layout: CandidateLayout) -> MemoryByRank:
        """Return the least peak memory of each rank."""
        key = (layout.num_microbatches, layout.pipeline_rounds)
        if key not in self._memories:
            memory = self._state_memory
            if self._step and _verdict(memory) != "does not fit":
                memory = self._memory_by_rank(self._step.peak_bytes(self._samples(layout), *key))
            self._memories[key] = memory
        return self._memories[key]

    def step_time(self, layout: CandidateLayout) -> float:
        """Return the least seconds per step."""
        if self._step is None or not self._can_be_timed:
            return 0.0
        key = (layout.num_microbatches, layout.pipeline_rounds)
        if key not in self._step_times:
            cost = self._step.time(self._samples(layout), *key, self._placement, self._compute_model)
            cost = cost.scale_times(self._spec.framework_profile.time_scale)
            overheads = step_overheads(self._spec, self._placement, cost, self.memory(layout))
            self._step_times[key] = cost.step_time + sum(overheads)
        return self._step_times[key]

    def rough_step_time(self, layout: CandidateLayout) -> float:
        """Return the least seconds per step that the blocks' own passes need."""
        if not self._can_be_timed or not self._are_blocks_known:
            return 0.0
        count = layout.num_microbatches
        if count not in self._rough_step_times:
            seconds = self._blocks.seconds(self._samples(layout), count, self._placement, self._compute_model)
            self._rough_step_times[count] = seconds * self._spec.framework_profile.time_scale
        return self._rough_step_times[count]

    def _samples(self, layout: CandidateLayout) -> int:
        return self._local_batch // layout.num_microbatches

    @cached_property
    def _are_blocks_known(self) -> bool:
        """False if a split point may separate a pair of tensor-parallel layers, which are then not split."""
        return self._strategy.pp == 1 or self._strategy.tp == 1 or not has_tp_pairs_across_blocks(self._spec.workload)

    @cached_property
    def _largest_microbatch(self) -> float:
        """The most samples whose activations alone may fit."""
        if not self._are_blocks_known:
            return math.inf
        largest = 0
        for samples in divisors(self._local_batch):
            if _verdict(self._memory_by_rank(self._blocks.peak_bytes(samples))) == "does not fit":
                break
            largest = samples
        return largest

    @cached_property
    def _step(self) -> StepBounds | None:
        spec = self._spec
        try:
            resolved = resolve_parallel(self._strategy, spec.workload, self._placement, spec.batch, self._compute_model)
            return step_bounds(self._partition(resolved), bool(spec.cluster.collectives.staging_copy))
        except ConfigurationError:  # the prediction records the reason
            return None

    @cached_property
    def _state_memory(self) -> MemoryByRank:
        return self._memory_by_rank(self._step.state_bytes if self._step else 0)

    def _partition(self, strategy: Parallel) -> PartitionedModel:
        layout = strategy.layout(self._spec.ranks)
        return partition_workload(self._spec.workload, layout, framework_for_layout(strategy))

    def _memory_by_rank(self, nbytes: int) -> MemoryByRank:
        offsets = []
        if self._strategy.pp > 1 and self._placement.has_unequal_memory:
            # Only one stage is known to need that much, and at best it has the largest device.
            ranks = range(self._placement.num_workers)
            largest = max(ranks, key=lambda rank: self._placement.device(rank).memory)
            offsets = [{"tensors": 0 if rank == largest else -nbytes} for rank in ranks]
        # The margins for activations are left out, since the true peak may be at a time when there are fewer.
        cost = Cost(
            memory={"tensors": nbytes},
            memory_offsets=tuple(offsets),
            expandable_segments=self._model.framework.expandable_segments,
            num_process_groups=len(self._model.layout.axes),
        )
        return rank_memory(cost, self._placement, self._spec.workload)


def _verdict(memory: MemoryByRank) -> MemoryVerdict:
    if not all(rank.fits for rank in memory.distinct):
        return "does not fit"
    return most_memory_constrained_rank(memory).verdict
