"""Galvatron's search for the parallelism of each layer, at one pipeline degree and number of micro-batches."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

import numpy as np

from geartrain.perf.graph.builder import build_step_graph
from geartrain.perf.graph.partitioned_model import partition_workload
from geartrain.perf.memory import total_bytes
from geartrain.strategies.model_parallel.galvatron.layer_costs import LayerCostModel
from geartrain.strategies.model_parallel.galvatron.layer_parallelism import LayerParallelism, build_per_layer_strategy
from geartrain.strategies.model_parallel.layout_search.evaluator import with_microbatches
from geartrain.strategies.model_parallel.layout_search.knapsack import PerLayerKnapsackSolver
from geartrain.strategies.model_parallel.parallel import Parallel

_SWITCH_PENALTY = 0.01
"""Fraction of a layer's time charged for a change of plan, so that layers with equal plans stay together."""
_MAX_UNIFORM_CANDIDATES = 6


class PerLayerSearch:
    """Chooses each layer's parallelism by dynamic programming, then checks memory with the full step cost model.

    Attributes:
        estimated_seconds: An optimistic step time that counts only the layers; infinite if they alone do not fit.
        min_bytes: Lower bound on the layers' memory, in the stage that needs the most.
    """

    def __init__(self, costs: LayerCostModel, num_microbatches: int, choices: Sequence[LayerParallelism]) -> None:
        self._costs = costs
        self._evaluator = costs.evaluator
        self._num_microbatches = num_microbatches
        self._choices = choices
        self._tables = [costs.layer_costs(choice, num_microbatches) for choice in self._choices]
        redistribution = costs.activation_resharding_seconds(self._choices, num_microbatches)
        fastest = min((cost.seconds for table in self._tables for cost in table.values()), default=0.0)
        switch_seconds = redistribution + _SWITCH_PENALTY * fastest * (1 - np.eye(len(self._choices)))
        self._optima = [
            PerLayerKnapsackSolver(*self._stage_costs(stage), switch_seconds, self._evaluator.memory_limit)
            for stage in range(costs.base.pp)
        ]
        self._upper_indices = [optimum.memory_budget_index(self._evaluator.memory_limit) for optimum in self._optima]
        self.min_bytes = max(optimum.budgets[0] for optimum in self._optima)
        seconds = [optimum.seconds[index] for optimum, index in zip(self._optima, self._upper_indices, strict=True)]
        self.estimated_seconds = self._pipeline_seconds(seconds) if min(self._upper_indices) >= 0 else math.inf

    def _stage_costs(self, stage: int) -> tuple[list[list[float]], list[list[float]]]:
        """Return the seconds and bytes of each way to parallelize each layer of a pipeline stage."""
        rows = [[table[layer.template] for table in self._tables] for layer in self._costs.layers_by_stage[stage]]
        seconds = [[cost.seconds for cost in row] for row in rows]
        return seconds, [[cost.bytes_by_stage[stage] for cost in row] for row in rows]

    def _pipeline_seconds(self, stage_seconds: Sequence[float]) -> float:
        return max(stage_seconds) + (sum(stage_seconds) - max(stage_seconds)) / self._num_microbatches

    def evaluate_uniform_layouts(self) -> None:
        """Predict the step cost of the most promising layouts that parallelize all layers in the same way."""
        estimates = dict[LayerParallelism, float]()
        stages = self._costs.layers_by_stage
        for choice, table in zip(self._choices, self._tables, strict=True):
            costs = [[table[layer.template] for layer in layers] for layers in stages]
            nbytes = max(sum(cost.bytes_by_stage[stage] for cost in row) for stage, row in enumerate(costs))
            if nbytes <= self._evaluator.memory_limit:
                estimates[choice] = self._pipeline_seconds([sum(cost.seconds for cost in row) for row in costs])
        for choice in sorted(estimates, key=estimates.__getitem__)[:_MAX_UNIFORM_CANDIDATES]:
            if estimates[choice] < self._evaluator.best_step_seconds:
                plan = {layer.name: choice for layers in stages for layer in layers}
                self._evaluator.evaluate(self._build_strategy(choice.zero_stage, plan))

    def evaluate_per_layer_layouts(self) -> None:
        """Evaluate the fastest per-layer layout that fits in memory, with and without sharding embedding and head."""
        counts = Counter(self._best_parallelism_by_layer([max(0, index) for index in self._upper_indices]).values())
        common = max(self._choices, key=counts.__getitem__)
        for zero_stage in sorted({0 if common.zero_stage == 3 else common.zero_stage, 3}):
            strategy = self._find_fastest_layout_within_memory(zero_stage)
            self._evaluator.evaluate(strategy)
        # The dynamic program does not know that a single layer raises the tensor degree of the embedding and the head.
        narrower = [choice for choice in self._choices if choice.tp <= common.tp and not choice.strided_tp]
        if narrower and strategy.tp > common.tp:
            PerLayerSearch(self._costs, self._num_microbatches, narrower).evaluate_per_layer_layouts()

    def _find_fastest_layout_within_memory(self, zero_stage: int) -> Parallel:
        """Bisect the memory budgets of all pipeline stages at once, to find the fastest layout that fits.

        A stage in which nothing fits gets the sharding that needs the least memory.
        """
        low = np.zeros(len(self._optima), dtype=int)
        high = np.maximum(0, self._upper_indices)
        leanest = self._build_strategy(zero_stage, self._best_parallelism_by_layer(low.tolist()))
        if leanest.pp > 1 and not self._evaluator.fits_in_memory(
            leanest
        ):  # per-layer costs omit the pipeline's buffers
            return leanest
        while (low < high).any():
            middle = (low + high + 1) // 2
            strategy = self._build_strategy(zero_stage, self._best_parallelism_by_layer(middle.tolist()))
            fits = np.less_equal(self._peak_bytes_by_stage(strategy), self._evaluator.memory_limit)
            low, high = np.where(fits, middle, low), np.where(fits, high, np.maximum(low, middle - 1))
        return self._build_strategy(zero_stage, self._best_parallelism_by_layer(low.tolist()))

    def _peak_bytes_by_stage(self, strategy: Parallel) -> list[int]:
        placement = self._evaluator.placement
        samples = -(-self._evaluator.batch * strategy.tp * strategy.pp // placement.num_workers)
        model = partition_workload(self._evaluator.workload, strategy.layout(placement.num_workers), strategy.framework)
        staging_copy = bool(placement.cluster.collectives.staging_copy)
        graphs = [build_step_graph(model, stage, samples, staging_copy) for stage in range(strategy.pp)]
        return [total_bytes(graph.nodes.memory.peak) for graph in graphs]

    def _best_parallelism_by_layer(self, indices: Sequence[int]) -> dict[str, LayerParallelism]:
        """Return the fastest parallelism for each layer, given the index of each pipeline stage's memory budget."""
        return {
            layer.name: self._choices[option]
            for layers, optimum, index in zip(self._costs.layers_by_stage, self._optima, indices, strict=True)
            for layer, option in zip(layers, optimum.best_option_per_layer(index), strict=True)
        }

    def _build_strategy(self, zero_stage: int, layers: dict[str, LayerParallelism]) -> Parallel:
        base = with_microbatches(self._costs.base, self._num_microbatches)
        return build_per_layer_strategy(base, layers, zero_stage, split_sequence=self._costs.split_sequence)
