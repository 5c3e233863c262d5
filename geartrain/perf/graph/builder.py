"""Construction of the graph of kernels, communication and allocations in one pipeline stage's training step."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from itertools import zip_longest

from geartrain.perf.cluster.batch_split import even_split_size
from geartrain.perf.compute.host_work import HOST_COPY_OP
from geartrain.perf.compute.models import OpCost
from geartrain.perf.graph.block_passes import build_block_subgraph
from geartrain.perf.graph.nodes import Allocate, GraphNode, MeshCollective, StageRecv, StageSend, Subgraph, WaitEvent
from geartrain.perf.graph.parameter_sync import (
    DistributedOptimizerSyncModel,
    FSDPSyncModel,
    GraphNodeRecorder,
    ParameterSyncModel,
)
from geartrain.perf.graph.partitioned_model import LocalModelChunk, PartitionedModel, RankLocalModelBlock
from geartrain.perf.graph.pipeline_actions import ActionKind, PipelineAction, actions_by_stage, prefetches_receives
from geartrain.perf.graph.sharded_classifier import ShardedClassifierGraphBuilder
from geartrain.perf.layout import MeshAxes, exclude_axes

_cached_pipeline_actions = lru_cache(maxsize=8)(actions_by_stage)


@dataclass(frozen=True)
class StepGraph:
    """One rank's kernels, communication and allocations in a training step, and its host memory in bytes per
    category.
    """

    nodes: Subgraph
    host_memory: Mapping[str, int]


@lru_cache(maxsize=64)
def build_step_graph(
    model: PartitionedModel,
    stage: int,
    local_batch: int,
    staging_copy: bool = False,
    num_microbatches: int | None = None,
) -> StepGraph:
    """Return the operations in a training step of a rank of pipeline stage `stage` with `local_batch` samples.

    Args:
        staging_copy: Whether the backend copies the buffers of collectives, which takes memory.
        num_microbatches: Overrides the layout's number of micro-batches.
    """
    return _StageGraphBuilder(
        model, stage, local_batch, staging_copy, num_microbatches or model.layout.num_microbatches
    ).build()


class _StageGraphBuilder:
    """Builds the graph of operations in a pipeline stage's training step. Identical micro-batches share a subgraph."""

    def __init__(
        self, model: PartitionedModel, stage: int, local_batch: int, staging_copy: bool, num_microbatches: int
    ) -> None:
        self._num_microbatches = num_microbatches
        self._model = model
        self._layout = model.layout
        self._stage = stage
        self._local_batch = local_batch
        self._out = GraphNodeRecorder()
        sharded = any(plan.param_shard or plan.grad_shard or plan.cpu_offload for plan in model.layout.plans)
        self._state: ParameterSyncModel = (
            DistributedOptimizerSyncModel(model, stage, self._out)
            if model.framework.flat_buffers and not sharded
            else FSDPSyncModel(model, stage, self._out, staging_copy)
        )
        self._cache = dict[Hashable, tuple[Subgraph, dict[Hashable, Allocate]]]()

    def build(self) -> StepGraph:
        layout = self._layout
        nodes = self._out.nodes
        schedule = layout.schedule if layout.pp > 1 else "1f1b"
        per_round = layout.microbatches_per_round if layout.pipeline_rounds > 1 else self._num_microbatches
        first_round = _cached_pipeline_actions(schedule, layout.pp, layout.num_chunks, per_round)[self._stage]
        actions = list(first_round)
        for start in range(per_round, self._num_microbatches, per_round):
            actions += [PipelineAction(kind, chunk, start + index) for kind, chunk, index in first_round]
        receives = [self._pipeline_recv_nodes(action) for action in actions]
        ahead = prefetches_receives(schedule)
        self._state.begin_step()
        nodes.append(Allocate("buffers", self._module_buffer_bytes()))
        nodes.append(Allocate("activations", self._retained_logits_bytes(actions[0])))
        if self._model.framework.keeps_receive_buffers:
            buffered = receives[: len(first_round)]
            nodes.append(Allocate("buffers", sum(receive.nbytes for row in buffered for receive in row)))
        nodes += receives[0] if ahead else ()
        for action, needed, following in zip_longest(actions, receives, receives[1:]):
            nodes += (following or ()) if ahead else needed
            nodes += [
                *(WaitEvent(receive.tag) for receive in needed),
                self._microbatch_pass_subgraph(action),
                *self._pipeline_send_nodes(action),
            ]
        self._state.end_step()
        if any(plan.activation_offload for plan in layout.plans):
            self._state.host["activations"] = self._peak_offloaded_activation_bytes(actions)
        return StepGraph(Subgraph(tuple(nodes)), dict(self._state.host))

    def _peak_offloaded_activation_bytes(self, actions: Sequence[PipelineAction]) -> int:
        live = peak = 0.0
        for action in (action for action in actions if action.kind != "I"):
            for block in self._model.chunks[action.chunk].blocks:
                samples = self._block_microbatch_size(block, self._microbatch_size(action))
                nodes = build_block_subgraph(block.sharding, samples, "F")
                nbytes = sum(node.nbytes for node in nodes if isinstance(node, OpCost) and node.name == HOST_COPY_OP)
                live += nbytes if action.kind == "F" else -nbytes
            peak = max(peak, live)
        return round(peak)

    def _module_buffer_bytes(self) -> int:
        workload = self._model.workload
        return max(0, workload.memory.buffers - workload.frozen_bytes) // self._layout.pp if workload.memory else 0

    def _retained_logits_bytes(self, action: PipelineAction) -> int:
        """Return the memory of the copies of the logits that a framework holds besides those that the loss needs."""
        framework = self._model.framework
        head = self._model.chunks[-1].blocks[-1]
        if self._stage != self._layout.pp - 1:
            return 0
        copies = framework.logits_buffers
        if framework.gathers_logits and head.sharding.tp > 1:
            copies += 2  # `all_gather` into a list needs a flat buffer and the list, before they are concatenated
        logits = head.unsharded.block
        return copies * self._microbatch_size(action) * logits.numel * logits.element_size // head.sharding.cp

    def _microbatch_size(self, action: PipelineAction) -> int:
        return even_split_size(self._local_batch, self._num_microbatches, action.microbatch)

    def _pipeline_recv_nodes(self, action: PipelineAction) -> list[StageRecv]:
        return [
            StageRecv(*message) for message in self._adjacent_stage_messages(action, -1 if action.kind == "F" else 1)
        ]

    def _pipeline_send_nodes(self, action: PipelineAction) -> list[StageSend]:
        return [
            StageSend(*message) for message in self._adjacent_stage_messages(action, 1 if action.kind == "F" else -1)
        ]

    def _adjacent_stage_messages(self, action: PipelineAction, offset: int) -> Iterator[tuple[int, int, int]]:
        """Yield `(peer stage, bytes, tag)` of the activation or gradient exchanged with an adjacent pipeline stage, if
        any.
        """
        chunks = self._model.chunks
        peer = action.chunk + offset
        if action.kind != "W" and 0 <= peer < len(chunks):
            boundary = min(peer, action.chunk)
            block = chunks[boundary].blocks[-1]
            nbytes = self._microbatch_size(action) * block.unsharded.block.numel * block.unsharded.block.element_size
            if self._model.framework.splits_whole_sequence:
                nbytes //= block.sharding.tp * block.sharding.cp
            tag = 2 * (action.microbatch * len(chunks) + boundary) + (action.kind != "F")
            yield peer % self._layout.pp, nbytes, tag

    def _microbatch_pass_subgraph(self, action: PipelineAction) -> Subgraph:
        out = self._out
        samples = self._microbatch_size(action)
        last = action.kind != "F" and action.microbatch == self._num_microbatches - 1
        key = action.kind, action.chunk, samples, last, frozenset(out.live_buffers)
        if key not in self._cache:
            outer = out.nodes
            out.nodes = []
            if self._model.framework.synchronizes_microbatches and (action.kind == "F" or self._layout.pp > 1):
                out.nodes.append(WaitEvent(None, blocks_host=True))
            if action.kind == "F":
                self._add_forward_nodes(self._model.chunks[action.chunk], samples)
            else:
                self._add_backward_nodes(self._model.chunks[action.chunk], samples, action.kind, last)
            self._cache[key] = (Subgraph(tuple(out.nodes)), out.live_buffers)
            out.nodes = outer
        subgraph, live = self._cache[key]
        out.live_buffers = dict(live)
        return subgraph

    def _add_forward_nodes(self, chunk: LocalModelChunk, samples: int) -> None:
        state = self._state
        nodes = self._out.nodes
        upcoming = list(chunk.units)
        gathered = [[unit for unit in block.units if unit.needs_all_gather] for block in chunk.blocks]
        needed_first_in_backward = next((units[0] for units in reversed(gathered) if units), None)
        if chunk.root_unit.numel:
            state.unshard(upcoming.pop(0), upcoming)
        for index, block in enumerate(chunk.blocks):
            for _ in block.units:
                state.unshard(upcoming.pop(0), upcoming)
            nodes.append(build_block_subgraph(block.sharding, self._block_microbatch_size(block, samples), "F"))
            nodes += self._reshard_activations(chunk, index, samples, backward=False)
            for unit in block.units:
                if unit is not needed_first_in_backward:
                    state.after_forward(unit)
        if self._layout.head:
            nodes += ShardedClassifierGraphBuilder(self._model.workload, self._layout, self._model.head_layers).build(
                samples
            )

    def _add_backward_nodes(self, chunk: LocalModelChunk, samples: int, kind: ActionKind, last: bool) -> None:
        state = self._state
        nodes = self._out.nodes
        upcoming = [unit for block in reversed(chunk.blocks) for unit in block.units]
        for index, block in reversed(list(enumerate(chunk.blocks))):
            for _ in block.units:
                state.unshard(upcoming.pop(0), upcoming)
            new_gradients = state.allocates_gradients(block.units[0] if block.units else chunk.root_unit)
            nodes.append(
                build_block_subgraph(block.sharding, self._block_microbatch_size(block, samples), kind, new_gradients)
            )
            nodes += self._reshard_activations(chunk, index, samples, backward=True) if kind != "W" else ()
            if kind != "I":
                state.record_gradient_memory(block, chunk.root_unit)
                for unit in reversed(block.units):
                    state.after_backward(unit, last)
        if kind != "I":
            state.after_backward(chunk.root_unit, last)

    def _block_microbatch_size(self, block: RankLocalModelBlock, samples: int) -> float:
        """Return a model block's micro-batch size: `samples` times its tensor-parallel degree over the default
        degree.
        """
        return samples * block.sharding.tp / self._layout.size(self._layout.default.tensor)

    def _activation_shard_axes(
        self, chunk: LocalModelChunk, index: int
    ) -> tuple[MeshAxes, MeshAxes, MeshAxes, MeshAxes]:
        """Return the mesh axes along which a block's activations are laid out differently from the model's input.

        The four entries are the axes that split the batch further, gather the batch, split the sequence for context
        parallelism, and split it for sequence parallelism.
        """
        if not 0 <= index < len(chunk.blocks):
            return (), (), (), ()
        plan = chunk.blocks[index].sharding.plan
        default = self._layout.default.tensor
        batch = exclude_axes(default, plan.tensor), exclude_axes(plan.tensor, default)
        if self._model.framework.splits_whole_sequence:
            return *batch, (), ()
        return *batch, plan.context, plan.tensor if plan.sequence_parallel else ()

    def _reshard_activations(
        self, chunk: LocalModelChunk, index: int, samples: int, backward: bool
    ) -> Iterator[GraphNode]:
        """Yield the collectives that redistribute activations between adjacent model blocks that shard them
        differently.
        """
        splits = scattered, gathered, context, sequence = self._activation_shard_axes(chunk, index)
        if not any(splits):
            return
        block = chunk.blocks[index]
        step = -1 if backward else 1
        size = block.unsharded.block.element_size
        hidden = block.unsharded.block.numel * size
        local = round(self._block_microbatch_size(block, samples) * hidden)
        if gathered and not backward:  # the ranks compare shapes and agree on a seed
            yield MeshCollective("all_gather", gathered, 8 * self._layout.size(gathered), 4)
        if context and backward and splits != self._activation_shard_axes(chunk, index + 1):
            yield MeshCollective("reduce_scatter", context, local, size)
        gathers = [(gathered, local)] if splits != self._activation_shard_axes(chunk, index - step) else []
        if splits != self._activation_shard_axes(chunk, index + step):
            gathers += [(sequence, local // block.sharding.cp), (() if backward else context, local)]
            gathers.append((scattered, samples * hidden))
        yield from (MeshCollective("all_gather", axes, nbytes, size) for axes, nbytes in gathers if axes)
