"""Estimates the time and memory that one model block adds to a pipeline stage, by modeling a few copies of it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np

from geartrain.core.layout import BlockPlan
from geartrain.simulator.graph.builder import build_step_graph
from geartrain.simulator.graph.mesh_comm_cost import MeshCommCostModel
from geartrain.simulator.graph.nodes import GraphNode, MeshCollective, StageRecv, StageSend, Subgraph, WaitEvent
from geartrain.simulator.graph.partitioned_model import (
    FSDPUnitSpec,
    LocalModelChunk,
    PartitionedModel,
    RankLocalModelBlock,
)
from geartrain.simulator.graph.scheduler import OpTimeEstimator, simulate_step_time


class MarginalBlockCost(NamedTuple):
    """The seconds that one model block adds to a training step, and the peak bytes it adds on each pipeline stage."""

    seconds: float
    bytes_by_stage: list[float]


@dataclass(frozen=True, eq=False, kw_only=True)
class _RepeatedBlockModel(PartitionedModel):
    """A model in which every pipeline stage consists of copies of one block."""

    block: RankLocalModelBlock
    num_copies: int

    @property
    def reduces_in_buckets(self) -> bool:
        return False  # the block is meant for a layout that mixes plans, where each unit is reduced on its own

    @cached_property
    def chunks(self) -> tuple[LocalModelChunk, ...]:
        units = self.block.units or (self.build_root_fsdp_unit([self.block]),)
        sharding = replace(self.block.sharding, casts_weights=False)
        copies = []
        for _ in range(self.num_copies):
            own_units = tuple(replace(unit) for unit in units)  # a unit's identity names its buffers
            copies.append(RankLocalModelBlock(self.block.unsharded, sharding, own_units, root_parameters=()))
        empty_root = FSDPUnitSpec(BlockPlan(), parameters=(), replica_axes=(), num_shards=1)
        return (LocalModelChunk(tuple(copies), empty_root),) * self.layout.pp


def marginal_block_cost(
    model: PartitionedModel,
    index: int,
    local_batch: int,
    num_microbatches: int,
    timer: OpTimeEstimator,
    network: MeshCommCostModel,
) -> MarginalBlockCost:
    """Return the marginal time and memory of model block `index`, excluding pipeline bubbles and sends."""
    layout = replace(model.layout, num_microbatches=num_microbatches)
    # Once a pipeline is full, each further micro-batch adds the same time and no memory.
    counts = [2 * layout.pp + 1, 2 * layout.pp + 2]
    if num_microbatches <= sum(counts) or local_batch % num_microbatches or layout.schedule == "gpipe":
        counts = [num_microbatches]
    seconds = []
    peaks = []
    for num_copies in (2, 3):  # the first and the last block overlap differently
        stages = _RepeatedBlockModel(
            model.workload, layout, model.framework, block=model.blocks[index], num_copies=num_copies
        )
        times = []
        for count in counts:
            samples = local_batch * count // num_microbatches
            graph = build_step_graph(stages, 0, samples, False, count).nodes
            times.append(simulate_step_time([_without_pipeline_communication(graph)], [timer], network))
        seconds.append(times[-1] + (num_microbatches - count) * (times[-1] - times[0]))
        last_graph = build_step_graph(stages, layout.pp - 1, samples, False, count).nodes
        peaks.append([graph.total_bytes[0], last_graph.total_bytes[0]])
    # Only the first and the last stage were built. Between them, memory follows the micro-batches in flight.
    added_bytes = np.subtract(peaks[1], peaks[0])
    in_flight = np.minimum(layout.pp - np.arange(layout.pp), num_microbatches)
    bytes_by_stage = np.interp(in_flight, [1, in_flight[0]], [added_bytes[-1], added_bytes[0]])
    return MarginalBlockCost(seconds[1] - seconds[0], bytes_by_stage.tolist())


def _without_pipeline_communication(graph: Subgraph) -> Subgraph:
    receives = {node.tag for node in graph.nodes if isinstance(node, StageRecv)}

    def crosses_stages(node: GraphNode) -> bool:
        if isinstance(node, WaitEvent):
            return node.event in receives
        if isinstance(node, MeshCollective):
            return bool(node.stages)
        return isinstance(node, StageSend | StageRecv)

    return Subgraph(tuple(node for node in graph.nodes if not crosses_stages(node)))
