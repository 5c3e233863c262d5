"""Predicts the step time and memory of candidate parallel layouts, and keeps the fastest one that fits."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import dataclass, field, replace

from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.models import ComputeModel
from geartrain.perf.graph.pipeline_partition import balanced_split_points
from geartrain.perf.memory import total_bytes
from geartrain.perf.workload.spec import Workload
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.search_space import candidate_accumulation_rounds


@dataclass(frozen=True)
class EvaluatedLayout:
    """A parallel layout with its predicted seconds per step and the highest peak tensor bytes of any rank."""

    strategy: Parallel
    seconds: float
    peak_bytes: int


@dataclass(frozen=True)
class LayoutEvaluator:
    """Predicts the step time and memory of parallel layouts for one model, cluster and global batch size.

    Attributes:
        memory_limit: Bytes of tensors that each device may hold.
        results: All predictions so far.
    """

    workload: Workload
    placement: Placement
    batch: int
    compute_model: ComputeModel
    memory_limit: int
    results: dict[Parallel, EvaluatedLayout] = field(default_factory=dict)

    def resolve_strategy_options(self, strategy: Parallel) -> Parallel:
        """Return `strategy` with all options resolved. Raises `StrategyError` if it does not suit the model."""
        return strategy.resolve_options(self.workload, self.placement, self.batch, self.compute_model)

    def with_balanced_pipeline_stages(self, strategy: Parallel) -> Parallel:
        """Return a pipeline with balanced stages, without checking its parallel degrees against the batch size."""
        layout = strategy.layout(self.placement.num_workers)
        device = self.placement.device(0)
        points = balanced_split_points(
            self.workload, layout, strategy.pp, device, self.compute_model, strategy.framework
        )
        return replace(strategy, split_points=points or None)

    def evaluate(self, strategy: Parallel) -> EvaluatedLayout:
        """Predict the step time and memory of `strategy`, and record it as a candidate of the layout search."""
        if strategy not in self.results:
            resolved = self.resolve_strategy_options(strategy)
            cost = resolved.cost(self.workload, self.placement, self.batch, self.compute_model)
            self.results[strategy] = EvaluatedLayout(resolved, cost.step_time, total_bytes(cost.memory))
        return self.results[strategy]

    def fits_in_memory(self, strategy: Parallel) -> bool:
        """Record `strategy` as a candidate, and return whether it stays within the memory limit."""
        return self.evaluate(strategy).peak_bytes <= self.memory_limit

    def fit_with_fewest_microbatches(self, strategy: Parallel, counts: Sequence[int]) -> Parallel | None:
        """Return `strategy` with the first of the increasing micro-batch `counts` that fits in memory, or None."""
        variants = [with_microbatches(strategy, count) for count in counts]
        if self.fits_in_memory(variants[0]):
            return variants[0]
        if not self.fits_in_memory(variants[-1]):
            return None
        return variants[bisect_left(variants, True, key=self.fits_in_memory)]

    def fit_with_gradient_accumulation(self, strategy: Parallel) -> Parallel | None:
        """Return the pipeline with the fewest gradient accumulation rounds above 1 that fits in memory, or None."""
        counts = candidate_accumulation_rounds(strategy.num_microbatches or 1, strategy.pp)
        fitting = None
        for rounds in reversed(counts):  # short rounds come first, because they are quick to predict
            variant = replace(strategy, pipeline_rounds=rounds)
            if not self.fits_in_memory(variant):
                break
            fitting = variant
        return fitting

    @property
    def best(self) -> EvaluatedLayout | None:
        """The fastest parallel layout so far that fits in memory. Ties go to the one evaluated first."""
        fitting = (result for result in self.results.values() if result.peak_bytes <= self.memory_limit)
        return min(fitting, key=lambda result: result.seconds, default=None)

    @property
    def best_step_seconds(self) -> float:
        """The step time of the fastest parallel layout that fits in memory; infinite if there is none."""
        best = self.best
        return best.seconds if best else math.inf


def with_microbatches(strategy: Parallel, count: int) -> Parallel:
    """Return `strategy` with `count` micro-batches, leaving the option unset for one without a pipeline."""
    if count == 1 and strategy.pp == 1:
        return replace(strategy, num_microbatches=None)
    return replace(strategy, num_microbatches=count)
