"""The state of one layout search, and the steps that several searches share."""

from __future__ import annotations

import math
from bisect import bisect_left
from collections.abc import Sequence
from dataclasses import replace
from typing import cast

from geartrain.auto.layout_search.space import candidate_accumulation_rounds
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.costs.cache import CostCache, EvaluatedStrategy
from geartrain.simulator.costs.resolution import resolve_parallel
from geartrain.simulator.graph.pipeline_partition import balanced_split_points
from geartrain.simulator.memory import usable_memory
from geartrain.strategies.model_parallel.parallel import Parallel

EvaluatedLayout = EvaluatedStrategy[Parallel]

_ASSUMED_PROCESS_GROUPS = 3  # each has communication buffers on the device


class LayoutEvaluator:
    """Looks up the layouts that one search proposes in a `CostCache`, and keeps the fastest that fits.

    Args:
        memory_limit: Bytes of tensors that each device may hold. If None, a layout fits if the verdict of its
            prediction is "fits", and not just "tight".

    Attributes:
        best: The fastest layout so far that fits. Ties go to the one evaluated first.
        smallest: The layout so far that holds the fewest bytes of tensors.
        tensor_budget: The bytes of tensors to aim for, for a search that adds up the memory of layers itself.
    """

    def __init__(
        self,
        costs: CostCache,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel,
        memory_limit: int | None = None,
    ) -> None:
        self._costs = costs
        self._memory_limit = memory_limit
        self.workload = costs.workload
        self.placement = placement
        self.batch = batch
        self.compute_model = compute_model
        self.tensor_budget = memory_limit or default_tensor_budget(placement)
        self.best: EvaluatedLayout | None = None
        self.smallest: EvaluatedLayout | None = None

    @property
    def best_step_seconds(self) -> float:
        """The step time of the fastest parallel layout that fits in memory; infinite if there is none."""
        return self.best.seconds if self.best else math.inf

    def resolve_strategy_options(self, strategy: Parallel) -> Parallel:
        """Return `strategy` with all options resolved. Raises `StrategyError` if it does not suit the model."""
        return resolve_parallel(strategy, self.workload, self.placement, self.batch, self.compute_model)

    def evaluate(self, strategy: Parallel) -> EvaluatedLayout:
        """Return the step time and memory of `strategy`, and record it as a candidate of the layout search."""
        result = cast(EvaluatedLayout, self._costs.evaluate(strategy, self.placement, self.batch, self.compute_model))
        if result.seconds < self.best_step_seconds and self._accepts(result):
            self.best = result
        if self.smallest is None or result.peak_bytes < self.smallest.peak_bytes:
            self.smallest = result
        return result

    def fits_in_memory(self, strategy: Parallel) -> bool:
        """Record `strategy` as a candidate, and return whether it fits in memory."""
        return self._accepts(self.evaluate(strategy))

    def _accepts(self, result: EvaluatedLayout) -> bool:
        if self._memory_limit:
            return result.peak_bytes <= self._memory_limit
        return result.fits_with_margin


def default_tensor_budget(placement: Placement) -> int:
    """Return a cautious estimate of the bytes of tensors that fit on the smallest device, before a layout is known."""
    devices = [placement.device(rank) for rank in placement.representative_ranks]
    smallest = min(devices, key=lambda device: device.memory)
    return usable_memory(smallest, _ASSUMED_PROCESS_GROUPS)


def with_balanced_pipeline_stages(strategy: Parallel, evaluator: LayoutEvaluator) -> Parallel:
    """Return a pipeline with balanced stages, without checking its parallel degrees against the batch size."""
    layout = strategy.layout(evaluator.placement.num_workers)
    points = balanced_split_points(
        evaluator.workload, layout, strategy.pp, evaluator.placement, evaluator.compute_model, strategy.framework
    )
    return replace(strategy, split_points=points or None)


def fit_with_fewest_microbatches(
    strategy: Parallel, counts: Sequence[int], evaluator: LayoutEvaluator
) -> Parallel | None:
    """Return `strategy` with the first of the increasing micro-batch `counts` that fits in memory, or None."""
    variants = [with_microbatches(strategy, count) for count in counts]
    if evaluator.fits_in_memory(variants[0]):
        return variants[0]
    if not evaluator.fits_in_memory(variants[-1]):
        return None
    return variants[bisect_left(variants, True, key=evaluator.fits_in_memory)]


def fit_with_gradient_accumulation(strategy: Parallel, evaluator: LayoutEvaluator) -> Parallel | None:
    """Return the pipeline with the fewest gradient accumulation rounds above 1 that fits in memory, or None."""
    counts = candidate_accumulation_rounds(strategy.num_microbatches or 1, strategy.pp)
    fitting = None
    for rounds in reversed(counts):  # short rounds come first, because they are quick to predict
        variant = replace(strategy, pipeline_rounds=rounds)
        if not evaluator.fits_in_memory(variant):
            break
        fitting = variant
    return fitting


def with_microbatches(strategy: Parallel, count: int) -> Parallel:
    """Return `strategy` with `count` micro-batches, leaving the option unset for one without a pipeline."""
    if count == 1 and strategy.pp == 1:
        return replace(strategy, num_microbatches=None)
    return replace(strategy, num_microbatches=count)
