"""The cost models of `parallel` and its presets."""

from __future__ import annotations

from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.costs.cross_replica import sharded_replicas_step_cost
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.resolution import resolve_parallel, resolve_preset
from geartrain.simulator.graph.cost import layout_cost
from geartrain.simulator.graph.framework_profiles import framework_for_layout
from geartrain.simulator.step_cost import Cost
from geartrain.simulator.workload.spec import Workload
from geartrain.strategies.model_parallel.parallel import Parallel
from geartrain.strategies.model_parallel.preset import ParallelPreset


class ParallelPresetCostModel(CostModel):
    """The cost of a step of `ParallelPreset`."""

    strategy: ParallelPreset
    includes_accumulation = True

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        resolved = resolve_preset(self.strategy, workload, placement, batch, compute_model)
        return CostModel.of(resolved.parallel(placement.num_workers)).step_cost(
            workload, placement, batch, compute_model
        )


class ParallelCostModel(CostModel):
    """The cost of a step of `parallel`."""

    strategy: Parallel

    @property
    def warmup_steps(self) -> int:
        if self.strategy.replicate is None:
            return 0
        return CostModel.of(self.strategy.replicate).warmup_steps

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        layout = resolve_parallel(strategy, workload, placement, batch, compute_model).layout(placement.num_workers)
        if strategy.replicate:
            return sharded_replicas_step_cost(
                strategy.replicate, workload, layout, placement, batch, compute_model, strategy.framework
            )
        return layout_cost(workload, layout, placement, batch, compute_model, framework_for_layout(strategy))
