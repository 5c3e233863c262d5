"""Construction of the graph of kernels, communication and allocations in one pipeline stage's training step."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import NamedTuple, TypeVar

from geartrain.common.op_cost import HOST_COPY_OP, OpCost
from geartrain.core.layout import MeshAxes, exclude_axes
from geartrain.simulator.graph.block_passes import build_block_subgraph
from geartrain.simulator.graph.bucketed_sync import BucketedSyncModel
from geartrain.simulator.graph.nodes import (
    Allocate,
    GraphNode,
    MeshCollective,
    StageRecv,
    StageSend,
    Subgraph,
    WaitEvent,
)
from geartrain.simulator.graph.parameter_sync import (
    DistributedOptimizerSyncModel,
    FSDPSyncModel,
    GraphNodeRecorder,
    ParameterSyncModel,
)
from geartrain.simulator.graph.partitioned_model import (
    FSDPUnitSpec,
    LocalModelChunk,
    PartitionedModel,
    RankLocalModelBlock,
)
from geartrain.simulator.graph.sharded_classifier import ShardedClassifierGraphBuilder
from geartrain.simulator.graph.zero_sync import ZeROSyncModel
from geartrain.strategies.model_parallel.layout.pipeline_actions import actions_by_stage, prefetches_receives
from geartrain.strategies.model_parallel.layout.pipeline_schedules import ActionKind, ScheduleOp

_cached_pipeline_actions = lru_cache(maxsize=32)(actions_by_stage)
_Message = TypeVar("_Message", StageSend, StageRecv)


@dataclass(frozen=True)
class StepGraph:
    """One rank's kernels, communication and allocations in a training step.

    Attributes:
        host_memory: Bytes per category in host memory.
        synchronizes: Whether the host waits for the device during the step.
    """

    nodes: Subgraph
    host_memory: Mapping[str, int]
    synchronizes: bool


@dataclass(frozen=True)
class _ActivationSharding:
    """The mesh axes along which a block's activations are laid out differently from the model's input.

    Attributes:
        split_batch: Axes that split the batch further, because the block has less tensor parallelism than the default.
        gathered_batch: Axes along which the batch is gathered, because it has more.
        context, sequence: Axes that split the sequence for context parallelism, and for sequence parallelism.
    """

    split_batch: MeshAxes = ()
    gathered_batch: MeshAxes = ()
    context: MeshAxes = ()
    sequence: MeshAxes = ()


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
    count = num_microbatches or model.layout.num_microbatches
    return StageGraphBuilder(model, stage, local_batch, staging_copy, count).build()


class _MicrobatchPass(NamedTuple):
    """A pass of one micro-batch over a model chunk, the buffers that are live after it, and their names."""

    nodes: Subgraph
    live_buffers: dict[Hashable, Allocate]
    live_names: frozenset[Hashable]


@lru_cache(maxsize=64)
def _shared_passes(model: PartitionedModel, stage: int, staging_copy: bool) -> dict[Hashable, _MicrobatchPass]:
    return {}


def _choose_sync_model(
    model: PartitionedModel, stage: int, out: GraphNodeRecorder, staging_copy: bool
) -> ParameterSyncModel:
    if model.framework.zero_engine and model.layout.pp == 1:
        return ZeROSyncModel(model, stage, out)
    if model.reduces_in_buckets:
        return BucketedSyncModel(model, stage, out)
    needs_fsdp = any(plan.param_shard or plan.grad_shard or plan.cpu_offload for plan in model.layout.plans)
    if model.framework.flat_buffers and not needs_fsdp:
        return DistributedOptimizerSyncModel(model, stage, out)
    return FSDPSyncModel(model, stage, out, staging_copy)


class StageGraphBuilder:
    """Builds the graph of operations in a pipeline stage's training step. Identical micro-batches share a subgraph."""

    def __init__(
        self, model: PartitionedModel, stage: int, local_batch: int, staging_copy: bool, num_microbatches: int
    ) -> None:
        self._num_microbatches = num_microbatches
        self._model = model
        self._layout = model.layout
        self._stage = stage
        self._local_batch = local_batch
        self._default_tp = self._layout.size(self._layout.default.tensor)
        self._splits_activations = any(plan.tensor or plan.context for plan in self._layout.plans)
        self._schedule = self._layout.schedule if self._layout.pp > 1 else "1f1b"  # which is gradient accumulation
        self._microbatches_per_round = num_microbatches
        if self._layout.pipeline_rounds > 1:
            self._microbatches_per_round = self._layout.microbatches_per_round
        size, num_larger = divmod(local_batch, num_microbatches)
        self._microbatch_sizes = [size + 1] * num_larger + [size] * (num_microbatches - num_larger)
        self._out = GraphNodeRecorder()
        self._staging_copy = staging_copy

    @cached_property
    def _sync(self) -> ParameterSyncModel:
        return _choose_sync_model(self._model, self._stage, self._out, self._staging_copy)

    @cached_property
    def _cache(self) -> dict[Hashable, _MicrobatchPass]:
        """The passes so far. Steps that differ only in the number of micro-batches share them."""
        if self._model.reduces_in_buckets:  # whose sync model keeps state besides the live buffers
            return {}
        return _shared_passes(self._model, self._stage, self._staging_copy)

    def build(self) -> StepGraph:
        layout = self._layout
        nodes = self._out.nodes
        per_round = self._microbatches_per_round
        first_round = self.round_of_actions(per_round)
        actions = list(first_round)
        for start in range(per_round, self._num_microbatches, per_round):
            for kind, chunk, microbatch in first_round:
                actions.append(ScheduleOp(kind, chunk, start + microbatch))
        receives = self._pipeline_messages(StageRecv, actions)
        sends = self._pipeline_messages(StageSend, actions)

        self._sync.begin_step()
        nodes.extend(self.step_buffers())
        previous = _MicrobatchPass(Subgraph(()), self._out.live_buffers, frozenset(self._out.live_buffers))
        lookahead = 1 if prefetches_receives(self._schedule) else 0
        nodes.extend(filter(None, receives[:lookahead]))
        posts = receives[lookahead:] + [None] * lookahead
        for action, needed, posted, send in zip(actions, receives, posts, sends, strict=True):
            if posted:
                nodes.append(posted)
            if needed:
                nodes.append(WaitEvent(needed.tag))
            previous = self._microbatch_pass(action, previous)
            nodes.append(previous.nodes)
            if send:
                nodes.append(send)
        self._out.live_buffers = dict(previous.live_buffers)
        self._sync.end_step()

        if any(plan.activation_offload for plan in layout.plans):
            self._sync.host["activations"] = self._peak_offloaded_activation_bytes(actions)
        return StepGraph(Subgraph(tuple(nodes)), dict(self._sync.host), self._model.framework.synchronizes_microbatches)

    def round_of_actions(self, num_microbatches: int) -> list[ScheduleOp]:
        """Return the stage's passes in one run of the pipeline schedule."""
        layout = self._layout
        return _cached_pipeline_actions(self._schedule, layout.pp, layout.num_chunks, num_microbatches)[self._stage]

    def step_buffers(self) -> Iterator[Allocate]:
        """Yield the memory that is allocated throughout the step, besides the training state."""
        yield Allocate("buffers", self._module_buffer_bytes())
        yield Allocate("activations", self._retained_logits_bytes())
        if self._model.framework.keeps_receive_buffers:
            yield Allocate("buffers", self._receive_buffer_bytes())

    def _receive_buffer_bytes(self) -> int:
        """Return the bytes of all messages that the stage receives in one round."""
        num_larger = min(self._local_batch % self._num_microbatches, self._microbatches_per_round)
        counts = {0: num_larger, self._num_microbatches - 1: self._microbatches_per_round - num_larger}
        nbytes = 0
        for chunk in range(self._stage, self._layout.num_chunks, self._layout.pp):
            for microbatch, count in counts.items():  # the first and the last have the two sizes that occur
                actions = [ScheduleOp("F", chunk, microbatch), ScheduleOp("B", chunk, microbatch)]
                for receive in self._pipeline_messages(StageRecv, actions):
                    nbytes += count * receive.nbytes if receive else 0
        return nbytes

    def _peak_offloaded_activation_bytes(self, actions: Sequence[ScheduleOp]) -> int:
        live = 0.0
        peak = 0.0
        for action in actions:
            if action.kind == "I":  # the inputs are freed by the second half of backward
                continue
            for block in self._model.chunks[action.chunk].blocks:
                samples = self._block_microbatch_size(block, self._microbatch_sizes[action.microbatch])
                nodes = build_block_subgraph(block.sharding, samples, "F")
                nbytes = sum(node.nbytes for node in nodes if isinstance(node, OpCost) and node.name == HOST_COPY_OP)
                if action.kind == "F":
                    live += block.copies * nbytes
                else:
                    live -= block.copies * nbytes
            peak = max(peak, live)
        return round(peak)

    def _module_buffer_bytes(self) -> int:
        workload = self._model.workload
        if workload.memory is None:
            return 0
        # The trace counts frozen parameters as buffers, but here they belong to FSDP units.
        return max(0, workload.memory.buffers - workload.frozen_bytes) // self._layout.pp

    def _retained_logits_bytes(self) -> int:
        """Return the memory of the copies of the logits that a framework holds besides those that the loss needs."""
        framework = self._model.framework
        head = self._model.chunks[-1].blocks[-1]
        if self._stage != self._layout.pp - 1:
            return 0
        copies = framework.logits_buffers
        if framework.gathers_logits and head.sharding.tp > 1:
            copies += 2  # `all_gather` into a list needs a flat buffer and the list, before they are concatenated
        logits = head.unsharded.block
        return copies * self._microbatch_sizes[0] * logits.numel * logits.element_size // head.sharding.cp

    def _pipeline_messages(self, node_type: type[_Message], actions: Sequence[ScheduleOp]) -> list[_Message | None]:
        """Return what each action receives from or sends to an adjacent model chunk, if anything."""
        tags_per_microbatch = 2 * len(self._model.chunks)
        known: dict[Hashable, tuple[int, int, int] | None] = {}
        messages: list[_Message | None] = []
        for kind, chunk, microbatch in actions:
            key = (kind, chunk, self._microbatch_sizes[microbatch])
            if key not in known:
                known[key] = self._pipeline_message(*key, is_send=node_type is StageSend)
            first = known[key]
            messages.append(first and node_type(first[0], first[1], first[2] + microbatch * tags_per_microbatch))
        return messages

    def _pipeline_message(
        self, kind: ActionKind, chunk: int, samples: int, is_send: bool
    ) -> tuple[int, int, int] | None:
        """Return the peer stage and the bytes of a pass's message, and its tag in the first micro-batch."""
        chunks = self._model.chunks
        peer_chunk = chunk + 1 if (kind == "F") == is_send else chunk - 1
        if kind == "W" or not 0 <= peer_chunk < len(chunks):
            return None
        boundary = min(chunk, peer_chunk)
        block = chunks[boundary].blocks[-1]
        nbytes = samples * block.unsharded.block.numel * block.unsharded.block.element_size
        if self._model.framework.splits_whole_sequence:
            nbytes //= block.sharding.tp * block.sharding.cp
        # Sender and receiver compute the same tag, which is unique within the step.
        direction = 0 if kind == "F" else 1
        return peer_chunk % self._layout.pp, nbytes, 2 * boundary + direction

    def _microbatch_pass(self, action: ScheduleOp, previous: _MicrobatchPass) -> _MicrobatchPass:
        samples = self._microbatch_sizes[action.microbatch]
        last = action.kind != "F" and action.microbatch == self._num_microbatches - 1
        # The live buffers say what is already gathered or accumulated, and so decide what the pass has to do.
        key = (action.kind, action.chunk, samples, last, previous.live_names)
        known = self._cache.get(key)
        if known is not None:
            return known
        out = self._out
        step_nodes = out.nodes
        out.nodes = []
        out.live_buffers = dict(previous.live_buffers)
        if self._model.framework.synchronizes_microbatches and (action.kind == "F" or self._layout.pp > 1):
            out.nodes.append(WaitEvent(None, blocks_host=True))
        if action.kind == "F":
            self._add_forward_nodes(self._model.chunks[action.chunk], samples)
        else:
            self._add_backward_nodes(self._model.chunks[action.chunk], samples, action.kind, last)
        names = frozenset(out.live_buffers)
        # Equal sets become one object, so that finding a pass does not compare the buffers of all blocks.
        for other in list(self._cache.values()):
            if other.live_names == names:
                names = other.live_names
                break
        self._cache[key] = _MicrobatchPass(Subgraph(tuple(out.nodes)), out.live_buffers, names)
        out.nodes = step_nodes
        return self._cache[key]

    def _add_forward_nodes(self, chunk: LocalModelChunk, samples: int) -> None:
        sync = self._sync
        nodes = self._out.nodes
        upcoming = list(chunk.units)
        needed_first_in_backward = last_gathered_unit(chunk)
        if chunk.root_unit.numel:
            sync.unshard(upcoming.pop(0), upcoming)
        cached_bytes = 0
        for index, block in enumerate(self._out.each(chunk.blocks)):
            for _ in block.units:
                sync.unshard(upcoming.pop(0), upcoming)
            nodes.append(build_block_subgraph(block.sharding, self._block_microbatch_size(block, samples), "F"))
            if nbytes := block.sharding.autocast_cache_bytes:
                nodes.append(Allocate("activations", nbytes))
                cached_bytes += block.copies * nbytes
            nodes.extend(self._reshard_activations(chunk, index, samples, backward=False))
            for unit in block.units:
                if unit is not needed_first_in_backward:
                    sync.after_forward(unit)
        if cached_bytes:
            nodes.append(Allocate("activations", -cached_bytes))
        if self._layout.head:
            head = ShardedClassifierGraphBuilder(self._model.workload, self._layout, self._model.head_layers)
            nodes.extend(head.build(samples))

    def _add_backward_nodes(self, chunk: LocalModelChunk, samples: int, kind: ActionKind, last: bool) -> None:
        sync = self._sync
        sync.begin_backward()
        upcoming: list[FSDPUnitSpec] = []
        for block in reversed(chunk.blocks):
            upcoming.extend(block.units)
        for position, block in enumerate(self._out.each(reversed(chunk.blocks))):
            index = len(chunk.blocks) - 1 - position
            for _ in block.units:
                sync.unshard(upcoming.pop(0), upcoming)
            sync.add_block_backward(block, chunk.root_unit, self._block_microbatch_size(block, samples), kind, last)
            if kind != "W":  # which computes no input gradients
                self._out.nodes.extend(self._reshard_activations(chunk, index, samples, backward=True))
            self._finish_block_backward(block, chunk.root_unit, kind, last)
        self._finish_backward(chunk.root_unit, kind, last)

    def _finish_block_backward(
        self, block: RankLocalModelBlock, root: FSDPUnitSpec, kind: ActionKind, last: bool
    ) -> None:
        if kind != "I":  # which computes no weight gradients
            self._sync.record_gradient_memory(block, root)
            for unit in reversed(block.units):
                self._sync.after_backward(unit, last)

    def _finish_backward(self, root: FSDPUnitSpec, kind: ActionKind, last: bool) -> None:
        if kind != "I":
            self._sync.after_backward(root, last)
            self._sync.after_microbatch()

    def _block_microbatch_size(self, block: RankLocalModelBlock, samples: int) -> float:
        """Return a block's micro-batch size, which grows with its tensor-parallel degree relative to the default."""
        return samples * block.sharding.tp / self._default_tp

    def _activation_sharding(self, chunk: LocalModelChunk, index: int) -> _ActivationSharding:
        """Return how block `index` shards its activations. Beyond the chunk's ends, they are like the model's input."""
        if not 0 <= index < len(chunk.blocks):
            return _ActivationSharding()
        plan = chunk.blocks[index].sharding.plan
        default_tensor = self._layout.default.tensor
        split_batch = exclude_axes(default_tensor, plan.tensor)
        gathered_batch = exclude_axes(plan.tensor, default_tensor)
        if self._model.framework.splits_whole_sequence:  # then no block has to gather the sequence for another
            return _ActivationSharding(split_batch, gathered_batch)
        sequence = plan.tensor if plan.sequence_parallel else ()
        return _ActivationSharding(split_batch, gathered_batch, plan.context, sequence)

    def _reshard_activations(
        self, chunk: LocalModelChunk, index: int, samples: int, backward: bool
    ) -> Iterator[GraphNode]:
        """Yield the collectives that redistribute activations between blocks that shard them differently."""
        if not self._splits_activations:
            return
        if self._model.framework.splits_whole_sequence and not self._layout.overrides:
            return  # all blocks shard them alike
        if 0 < index < len(chunk.blocks) - 1:
            before, block, after = chunk.blocks[index - 1 : index + 2]
            is_inside_run = before.sharding is block.sharding is after.sharding
            if is_inside_run and block.sharding.plan.tensor == self._layout.default.tensor:
                return
        sharding = self._activation_sharding(chunk, index)
        if sharding == _ActivationSharding():
            return
        direction = -1 if backward else 1
        is_first = sharding != self._activation_sharding(chunk, index - direction)  # of a run of alike blocks
        is_last = sharding != self._activation_sharding(chunk, index + direction)
        block = chunk.blocks[index]
        element_size = block.unsharded.block.element_size
        bytes_per_sample = block.unsharded.block.numel * element_size
        block_bytes = round(self._block_microbatch_size(block, samples) * bytes_per_sample)

        if sharding.gathered_batch and not backward:  # the ranks compare shapes and agree on a seed
            nbytes = 8 * self._layout.size(sharding.gathered_batch)
            yield MeshCollective("all_gather", sharding.gathered_batch, nbytes, 4)
        if sharding.context and backward and is_first:
            yield MeshCollective("reduce_scatter", sharding.context, block_bytes, element_size)
        gathers = []
        if is_first:
            gathers.append((sharding.gathered_batch, block_bytes))
        if is_last:
            gathers.append((sharding.sequence, block_bytes // block.sharding.cp))
            if not backward:
                gathers.append((sharding.context, block_bytes))
            gathers.append((sharding.split_batch, samples * bytes_per_sample))
        for axes, nbytes in gathers:
            if axes:
                yield MeshCollective("all_gather", axes, nbytes, element_size)


def last_gathered_unit(chunk: LocalModelChunk) -> FSDPUnitSpec | None:
    """Return the first FSDP unit that needs an all-gather in the last block that has one."""
    for block in reversed(chunk.blocks):
        for unit in block.units:
            if unit.needs_all_gather:
                return unit
    return None
