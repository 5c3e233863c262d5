"""The time and memory of a model's layers under each combination of data, sharded and tensor parallelism."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from geartrain.auto.layout_search.evaluator import LayoutEvaluator
from geartrain.core.layout import BlockPlan, exclude_axes
from geartrain.papers.galvatron.block_cost import MarginalBlockCost, marginal_block_cost
from geartrain.papers.galvatron.layer_parallelism import (
    LayerParallelism,
    enumerate_layer_parallelism,
)
from geartrain.simulator.graph.mesh_comm_cost import MeshCommCostModel
from geartrain.simulator.graph.model_structure import BlockLayerCosts, ModelBlock, analyze_structure
from geartrain.simulator.graph.nodes import MeshCollective
from geartrain.simulator.graph.partitioned_model import PartitionedModel, partition_workload
from geartrain.simulator.graph.scheduler import OpTimeEstimator
from geartrain.strategies.model_parallel.layout.options import factorize_mesh_axis
from geartrain.strategies.model_parallel.parallel import Parallel


class LayerCostModel:
    """Lists the ways to parallelize each layer of the already split pipeline `base`, with their time and memory.

    Args:
        extended: Whether to add activation checkpointing, ZeRO-1 and sequence parallelism to the paper's choices.

    Attributes:
        layers_by_stage: The blocks that get plans of their own: transformer layers if there are any, else all untied.
        split_sequence: Whether tensor parallelism includes sequence parallelism.
    """

    def __init__(self, base: Parallel, evaluator: LayoutEvaluator, *, extended: bool) -> None:
        self.base = base
        self.evaluator = evaluator
        self._extended = extended
        placement = evaluator.placement
        self._stage_size = placement.num_workers // base.pp
        self._sub_axes = factorize_mesh_axis("stage", self._stage_size)
        layout = base.layout(placement.num_workers)
        self._layout = replace(layout, mesh=(("pp", base.pp), *self._sub_axes.items()), default=BlockPlan())
        self._network = MeshCommCostModel(self._layout, placement)
        self._timer = OpTimeEstimator(placement, 0, evaluator.compute_model)
        self._models: dict[LayerParallelism, PartitionedModel] = {}

        model = partition_workload(evaluator.workload, layout, base.framework)
        self._blocks = analyze_structure(model.workload).blocks
        untied = []
        for block in self._blocks:
            if block.name and block.parameters and not block.block.tied_parameters:
                untied.append(block)
        transformer_layers = [block for block in untied if _supports_tp(block, 1)]
        self._layers = transformer_layers or untied

        self.layers_by_stage: list[list[ModelBlock]] = [[] for _ in range(base.pp)]
        stage = 0
        for block in self._blocks:
            if block.block.modules[0] in layout.split_points:
                stage += 1
            if block in self._layers:
                self.layers_by_stage[stage].append(block)

        self.split_sequence = extended and self._every_tp_degree_divides_sequences()

    def _every_tp_degree_divides_sequences(self) -> bool:
        """Return whether sequence parallelism, which is chosen for the whole model, suits any choice for a layer."""
        lengths = {block.seq_len for block in self.evaluator.workload.sequence_blocks}
        if not lengths:
            return False
        common_multiple = math.lcm(*(choice.tp for choice in self._supported_parallelisms()))
        return all(length % common_multiple == 0 for length in lengths)

    def _supported_parallelisms(self) -> list[LayerParallelism]:
        supported = []
        for choice in enumerate_layer_parallelism(self._stage_size):
            layers_can_split = bool(self._layers) and all(_supports_tp(block, choice.tp) for block in self._layers)
            if choice.tp == 1 or layers_can_split:
                supported.append(choice)
        return supported

    def list_parallelism_choices(self, num_microbatches: int) -> list[LayerParallelism]:
        """Return the ways to parallelize a layer whose data-parallel degree suits the micro-batch size."""
        batch = self.evaluator.batch
        supported = self._supported_parallelisms()
        choices = [choice for choice in supported if batch % (choice.dp * num_microbatches) == 0]
        is_split_by_speed = len(set(self.evaluator.placement.speeds or ())) > 1
        if is_split_by_speed or (not choices and self.base.pp == 1):
            # Unequal local batches cannot be redistributed between layers.
            choices = [choice for choice in supported if choice.tp == 1 and batch >= choice.dp * num_microbatches]
        if not self._extended:
            return choices

        if self.base.pp == 1:
            choices += [replace(choice, zero_stage=1) for choice in choices if choice.zero_stage]
        checkpointed = [replace(choice, activation_checkpoint="full") for choice in choices]
        if self.base.schedule != "zero_bubble":  # which cannot recompute selectively
            checkpointed += [replace(choice, activation_checkpoint="selective") for choice in choices]
        return choices + checkpointed

    def layer_costs(self, choice: LayerParallelism, num_microbatches: int) -> dict[BlockLayerCosts, MarginalBlockCost]:
        """Return the time and memory of each kind of layer when parallelized as `choice` says."""
        if choice not in self._models:
            layout = replace(self._layout, default=self._to_sharding_plan(choice))
            self._models[choice] = partition_workload(self.evaluator.workload, layout, self.base.framework)
        model = self._models[choice]
        samples = math.ceil(self.evaluator.batch / choice.dp)
        # Layers with the same template cost the same, so one stands for all.
        indices = {block.template: self._blocks.index(block) for block in self._layers}
        costs = {}
        for template, index in indices.items():
            costs[template] = marginal_block_cost(model, index, samples, num_microbatches, self._timer, self._network)
        return costs

    def _to_sharding_plan(self, choice: LayerParallelism) -> BlockPlan:
        tensor = choice.tensor_parallel_axes(self._sub_axes)
        data = exclude_axes(self._sub_axes, tensor)
        param_shard = data if choice.zero_stage == 3 else ()
        optim_shard = data if choice.zero_stage > 0 else ()
        return BlockPlan(
            tensor=tensor,
            param_shard=param_shard,
            grad_shard=param_shard,
            optim_shard=optim_shard,
            sequence_parallel=self.split_sequence,
            activation_checkpoint=choice.activation_checkpoint,
        )

    def activation_resharding_seconds(
        self, choices: Sequence[LayerParallelism], num_microbatches: int
    ) -> NDArray[np.float64]:
        """Return the seconds per step to redistribute activations and gradients between any two layer shardings."""
        sample_bytes = max((layer.block.numel * layer.block.element_size for layer in self._layers), default=0)
        tensor_axes = [choice.tensor_parallel_axes(self._sub_axes) for choice in choices]
        forward = np.zeros((len(choices), len(choices)))
        for source, target in np.ndindex(forward.shape):
            # Ranks that become tensor-parallel need each other's samples. The other direction only slices.
            gathered = exclude_axes(tensor_axes[target], tensor_axes[source])
            if gathered:
                samples = self.evaluator.batch // (choices[target].dp * num_microbatches)
                gather = MeshCollective("all_gather", gathered, samples * sample_bytes, 1)
                forward[source, target] = self._network.seconds(gather, 0)
        return num_microbatches * (forward + forward.T)  # gradients cross the same boundary in reverse


def _supports_tp(block: ModelBlock, degree: int) -> bool:
    """Return whether `block` has column- and row-parallel linear layers, all shardable over `degree` ranks."""
    linears = [item for item in block.template.layers if item.role in ("columns", "rows")]
    has_both_roles = {item.role for item in linears} == {"columns", "rows"}
    return has_both_roles and all(item.num_slices % degree == 0 for item in linears)
