"""Galvatron's search for the parallelism of each layer, at one pipeline degree and number of micro-batches."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from geartrain.auto.layout_search.evaluator import with_microbatches
from geartrain.papers.galvatron.layer_costs import LayerCostModel
from geartrain.papers.galvatron.layer_parallelism import LayerParallelism, build_per_layer_strategy
from geartrain.papers.shared.knapsack import PerLayerKnapsackSolver
from geartrain.simulator.graph.builder import build_step_graph
from geartrain.simulator.graph.partitioned_model import partition_workload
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
        # For each choice, the cost of each kind of layer.
        self._tables = [costs.layer_costs(choice, num_microbatches) for choice in self._choices]
        switch_seconds = self._switch_seconds()

        # Each stage's solver knows the fastest plan for every memory budget, up to the limit.
        memory_limit = self._evaluator.tensor_budget
        self._solvers = []
        for stage in range(costs.base.pp):
            seconds, nbytes = self._stage_costs(stage)
            self._solvers.append(PerLayerKnapsackSolver(seconds, nbytes, switch_seconds, memory_limit))
        self._largest_budgets = [solver.memory_budget_index(memory_limit) for solver in self._solvers]  # -1: none fits
        self.min_bytes = max(solver.budgets[0] for solver in self._solvers)

        self.estimated_seconds = math.inf
        if min(self._largest_budgets) >= 0:
            stage_seconds = []
            for solver, budget in zip(self._solvers, self._largest_budgets, strict=True):
                stage_seconds.append(solver.seconds[budget])
            self.estimated_seconds = self._pipeline_seconds(stage_seconds)

    def _switch_seconds(self) -> NDArray[np.float64]:
        """Return the seconds that it costs to follow a layer of one choice with a layer of another."""
        redistribution = self._costs.activation_resharding_seconds(self._choices, self._num_microbatches)
        layer_seconds = []
        for table in self._tables:
            layer_seconds += [cost.seconds for cost in table.values()]
        penalty = _SWITCH_PENALTY * min(layer_seconds, default=0.0)
        is_switch = 1 - np.eye(len(self._choices))
        return redistribution + penalty * is_switch

    def _stage_costs(self, stage: int) -> tuple[list[list[float]], list[list[float]]]:
        """Return the seconds and bytes of each way to parallelize each layer of a pipeline stage."""
        seconds: list[list[float]] = []
        nbytes: list[list[float]] = []
        for layer in self._costs.layers_by_stage[stage]:
            costs = [table[layer.template] for table in self._tables]
            seconds.append([cost.seconds for cost in costs])
            nbytes.append([cost.bytes_by_stage[stage] for cost in costs])
        return seconds, nbytes

    def _pipeline_seconds(self, stage_seconds: Sequence[float]) -> float:
        # The slowest stage runs all micro-batches. The others add one each, to fill and drain the pipeline.
        slowest = max(stage_seconds)
        return slowest + (sum(stage_seconds) - slowest) / self._num_microbatches

    def evaluate_uniform_layouts(self) -> None:
        """Predict the step cost of the most promising layouts that parallelize all layers in the same way."""
        estimates: dict[LayerParallelism, float] = {}
        for choice, table in zip(self._choices, self._tables, strict=True):
            stage_seconds = []
            stage_bytes = []
            for stage, layers in enumerate(self._costs.layers_by_stage):
                costs = [table[layer.template] for layer in layers]
                stage_seconds.append(sum(cost.seconds for cost in costs))
                stage_bytes.append(sum(cost.bytes_by_stage[stage] for cost in costs))
            if max(stage_bytes) <= self._evaluator.tensor_budget:
                estimates[choice] = self._pipeline_seconds(stage_seconds)

        layer_names = []
        for layers in self._costs.layers_by_stage:
            layer_names += [layer.name for layer in layers]
        fastest_first = sorted(estimates, key=lambda choice: estimates[choice])
        for choice in fastest_first[:_MAX_UNIFORM_CANDIDATES]:
            # The estimate is optimistic, so a choice that loses even by it need not be predicted.
            if estimates[choice] < self._evaluator.best_step_seconds:
                plan = dict.fromkeys(layer_names, choice)
                self._evaluator.evaluate(self._build_strategy(choice.zero_stage, plan))

    def evaluate_per_layer_layouts(self) -> None:
        """Evaluate the fastest per-layer layout that fits in memory, with and without sharding embedding and head."""
        budgets = [max(0, budget) for budget in self._largest_budgets]
        counts = Counter(self._best_parallelism_by_layer(budgets).values())
        common = max(self._choices, key=lambda choice: counts[choice])
        lighter_zero_stage = 1 if common.zero_stage == 1 else 0
        for zero_stage in (lighter_zero_stage, 3):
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
        low = np.zeros(len(self._solvers), dtype=int)
        high = np.maximum(0, self._largest_budgets)
        leanest = self._build_strategy(zero_stage, self._best_parallelism_by_layer(low.tolist()))
        # Per-layer costs omit the pipeline's buffers, so even this layout may not fit.
        if leanest.pp > 1 and not self._evaluator.fits_in_memory(leanest):
            return leanest
        while (low < high).any():
            middle = (low + high + 1) // 2
            strategy = self._build_strategy(zero_stage, self._best_parallelism_by_layer(middle.tolist()))
            fits = np.less_equal(self._peak_bytes_by_stage(strategy), self._evaluator.tensor_budget)
            high = np.where(fits, high, np.maximum(low, middle - 1))
            low = np.where(fits, middle, low)
        return self._build_strategy(zero_stage, self._best_parallelism_by_layer(low.tolist()))

    def _peak_bytes_by_stage(self, strategy: Parallel) -> list[int]:
        placement = self._evaluator.placement
        data_parallel_degree = placement.num_workers // (strategy.tp * strategy.pp)
        samples = math.ceil(self._evaluator.batch / data_parallel_degree)
        model = partition_workload(self._evaluator.workload, strategy.layout(placement.num_workers), strategy.framework)
        staging_copy = bool(placement.cluster.collectives.staging_copy)
        graphs = [build_step_graph(model, stage, samples, staging_copy) for stage in range(strategy.pp)]
        return [graph.nodes.total_bytes[0] for graph in graphs]

    def _best_parallelism_by_layer(self, budgets: Sequence[int]) -> dict[str, LayerParallelism]:
        """Return the fastest parallelism for each layer, given the index of each pipeline stage's memory budget."""
        plan = {}
        for layers, solver, budget in zip(self._costs.layers_by_stage, self._solvers, budgets, strict=True):
            for layer, option in zip(layers, solver.best_option_per_layer(budget), strict=True):
                plan[layer.name] = self._choices[option]
        return plan

    def _build_strategy(self, zero_stage: int, layers: dict[str, LayerParallelism]) -> Parallel:
        base = with_microbatches(self._costs.base, self._num_microbatches)
        return build_per_layer_strategy(base, layers, zero_stage, split_sequence=self._costs.split_sequence)
