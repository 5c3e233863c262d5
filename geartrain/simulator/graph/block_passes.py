"""Forward and backward of one block on one rank: kernels, collectives on activations, and activation memory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, lru_cache
from itertools import groupby

from geartrain.common.op_cost import EmbeddingLookup, OpCost, host_device_copy_cost
from geartrain.core.layout import BlockPlan, CollectiveKind, MeshAxes
from geartrain.core.options.choices import ActivationCheckpoint
from geartrain.simulator.compute.models import backward_op_cost, forward_op_cost
from geartrain.simulator.graph.framework_profiles import FrameworkProfile
from geartrain.simulator.graph.kernel_fusion import (
    chunk_logits,
    contains_op,
    drop_moe_token_sort_by_rank,
    fuse_layers,
    without_adapter_kernels,
)
from geartrain.simulator.graph.kernel_sharding import (
    ShardStyle,
    find_matmul,
    has_batch_dim,
    is_matmul,
    numel_per_sample,
    shard_layer,
)
from geartrain.simulator.graph.model_structure import BlockLayerCosts, LayerRole, TracedLayer
from geartrain.simulator.graph.nodes import Allocate, GraphNode, MeshCollective, OverlappedOp, Subgraph
from geartrain.simulator.graph.weight_slicing import WeightSlicing
from geartrain.simulator.memory import peak_bytes_at_batch_size
from geartrain.simulator.workload.low_precision import add_quantization_kernels
from geartrain.simulator.workload.spec import BatchDependentDim, Kernel, Layer, ParameterSpec, PeakMemory, Workload
from geartrain.simulator.workload.transforms import ELEMENT_SIZES, input_bytes, with_kernels, with_weight_casts
from geartrain.strategies.model_parallel.layout.fsdp_units import has_no_empty_shard
from geartrain.strategies.model_parallel.layout.pipeline_schedules import ActionKind

_TP_SHARD_STYLES: dict[LayerRole, ShardStyle] = {"columns": "columns", "between": "between", "rows": "rows"}
_VOCAB_SHARD_STYLES: dict[LayerRole, ShardStyle] = {"embedding": "weights", "head": "columns", "loss": "between"}
_INDEX_BYTES = 8  # int64


@dataclass(frozen=True)
class BlockSharding:
    """A model block with its sharding plan and its tensor-, context- and expert-parallel degrees.

    Attributes:
        slicing: The weights that are gathered in slices, if any.
        allows_uneven_tables: Whether `ep` need not divide the rows of an embedding table.
        overlaps_all_to_alls: Whether MoE all-to-alls overlap with the compute of another micro-batch.
        casts_weights: Whether each layer casts its master weights and their gradients, as under autocast. Otherwise
            the casts are part of gathering parameters and reducing gradients.
    """

    workload: Workload
    template: BlockLayerCosts
    plan: BlockPlan
    framework: FrameworkProfile
    tp: int
    cp: int
    ep: int
    slicing: WeightSlicing | None = None
    allows_uneven_tables: bool = False
    overlaps_all_to_alls: bool = False
    casts_weights: bool = False

    def __hash__(self) -> int:
        return self._hash

    @cached_property
    def _hash(self) -> int:
        # Each block of each pass looks up its sharding, and hashing the plan and the framework would be slow.
        return hash((self.template, self.tp, self.cp, self.ep, self.plan.activation_checkpoint, self.casts_weights))

    @property
    def offloads_checkpointed_input(self) -> bool:
        """Whether the block is checkpointed, and its input is copied to the host until backward."""
        return self.plan.activation_offload and self.plan.activation_checkpoint == "full"

    @cached_property
    def autocast_cache_bytes(self) -> int:
        """The copies of trained weights that checkpointing does not save, but autocast keeps until forward ends."""
        nbytes = 0.0
        for item in self.template.layers if self.workload.autocast else ():
            if item.recomputed or self.plan.activation_checkpoint != "none":
                nbytes += min(item.layer.fixed_activation, 2 * sum(p.numel for p in item.layer.parameters))
        return round(nbytes)

    def is_tensor_parallel(self, item: TracedLayer) -> bool:
        """Return whether tensor parallelism shards the layer's features or vocabulary."""
        divisible = self.tp > 1 and item.num_slices % self.tp == 0
        if item.role == "loss" and self.framework.gathers_logits:
            return False
        if item.role in _VOCAB_SHARD_STYLES:
            pads_vocabulary = self.framework.vocab_multiple > 0
            return self.plan.vocab_parallel and (divisible or pads_vocabulary)
        if item.role == "between" and self.all_gathers_tp_activations(item):
            return False
        return divisible and item.role in _TP_SHARD_STYLES

    def sequence_parallel_degree(self, item: TracedLayer) -> int:
        """Return the number of tensor-parallel ranks among which the layer's tokens are split."""
        if self.plan.sequence_parallel and item.role in ("other", "experts"):
            return self.tp
        return 1

    def all_gathers_tp_activations(self, item: TracedLayer) -> bool:
        """Return whether activations are all-gathered between the column- and row-parallel linear layers."""
        return item.has_fused_projection and "linear" not in self.framework.fused

    def is_expert_parallel(self, item: TracedLayer) -> bool:
        """Return whether expert parallelism shards the layer's MoE experts or embedding rows."""
        shardable = item.role in ("experts", "table", "embedding") and not self.is_tensor_parallel(item)
        if not shardable or self.ep == 1:
            return False
        if self.allows_uneven_tables and item.role != "experts":
            return has_no_empty_shard(item.num_slices, self.ep)
        return item.num_slices % self.ep == 0

    def weight_sharding(self, item: TracedLayer) -> tuple[ShardStyle, float]:
        """Return how the layer's weights are sharded, and by what factor."""
        if self.is_expert_parallel(item):
            return "weights", self.ep
        if not self.is_tensor_parallel(item):
            return "weights", 1
        if item.role in _TP_SHARD_STYLES:
            return _TP_SHARD_STYLES[item.role], self.tp
        # Padding the vocabulary makes a shard larger than 1/tp of it, so the factor is fractional.
        multiple = self.framework.vocab_multiple or 1
        padded_rows_per_rank = -(-item.num_slices // (self.tp * multiple)) * multiple
        return _VOCAB_SHARD_STYLES[item.role], item.num_slices / padded_rows_per_rank


@dataclass
class _LayerShard:
    """One rank's shard of a layer, with the collectives around its forward pass and those of its backward pass."""

    layer: Layer
    checkpoint: ActivationCheckpoint
    checkpointed_by_workload: bool
    saved_activation_bytes: int
    pre_forward_collectives: list[MeshCollective] = field(default_factory=list)
    post_forward_collectives: list[MeshCollective] = field(default_factory=list)
    backward_collectives: list[MeshCollective] = field(default_factory=list)
    overlaps_collectives: bool = False
    overlaps_backward_collectives: bool = False
    checkpoint_saves_output: bool = False


@dataclass(frozen=True)
class LayerRecomputation:
    """What activation checkpointing does with one layer.

    Attributes:
        segment: Identifies, within the block, the consecutive layers that are recomputed together.
        runs_again: Whether backward repeats its forward kernels.
        saved_output_bytes: Bytes per sample of its output that a selective checkpoint keeps instead.
    """

    segment: int
    runs_again: bool
    saved_output_bytes: int


@dataclass(frozen=True)
class LayerBackward:
    """A layer's backward pass, with any recomputation before it, and the parameters whose gradients it completes."""

    nodes: Subgraph
    parameters: tuple[ParameterSpec, ...]


@lru_cache(maxsize=512)
def shard_and_fuse_layers(split: BlockSharding) -> tuple[TracedLayer, ...]:
    """Return one rank's shards of a model block's layers, with kernels fused as the training framework would."""
    if split.plan.activation_checkpoint != "none" or split.overlaps_all_to_alls:
        # Neither changes a layer. Sharing the layers also shares the times of their kernels.
        plan = replace(split.plan, activation_checkpoint="none")
        return shard_and_fuse_layers(replace(split, plan=plan, overlaps_all_to_alls=False))
    seq_len = split.template.seq_len
    items = []
    for item in split.template.layers:
        layer = shard_layer(item.layer, *split.weight_sharding(item))
        layer = shard_layer(layer, "sequence", split.sequence_parallel_degree(item), seq_len)
        items.append(item._replace(layer=layer))
    unfused = items
    if split.framework.fused:
        items = list(fuse_layers(items, split.framework.fused))
    if "loss" in split.framework.fused and split.framework.chunks_logits:
        is_liger = split.framework.python_kernels and "lora" not in split.framework.fused
        items = list(chunk_logits(items, is_liger))
    lora = split.workload.recipe.lora
    keeps_launches = split.framework.python_kernels and not split.framework.compile
    forward_launches, backward_launches = _launches_saved(unfused, items, split) if keeps_launches else (0, 0)

    quantize_weights = not split.framework.flat_buffers  # Transformer Engine keeps them between micro-batches
    shards = []
    for item in items:
        layer = item.layer
        if split.framework.deduplicates_tokens and item.role == "experts":
            layer = drop_moe_token_sort_by_rank(layer)
        if lora and split.framework.compile:  # one kernel then casts, scales and adds
            layer = without_adapter_kernels(layer, ("_to_copy", "clone", "mul"))
        layer = shard_layer(layer, "sequence", split.cp, seq_len // split.sequence_parallel_degree(item))
        layer = add_quantization_kernels(layer, quantize_weights)
        # A layer that is described only by totals still has the casts of the trace.
        if split.casts_weights and layer.forward_kernels and layer.backward_kernels:
            layer = with_weight_casts(layer, split.workload.dtype)
        shards.append(item._replace(layer=layer))
    if forward_launches or backward_launches:
        # The host works ahead within a block, so it matters little to which layer the time is added.
        first = shards[0].layer
        first = replace(
            first,
            num_kernels=first.num_kernels + forward_launches,
            num_backward_kernels=first.num_backward_kernels + backward_launches,
        )
        shards[0] = shards[0]._replace(layer=first)
    return tuple(shards)


def _launches_saved(
    traced: Sequence[TracedLayer], fused: Sequence[TracedLayer], split: BlockSharding
) -> tuple[int, int]:
    """Return by how many kernels fusion shortens a block's forward and backward, except for PyTorch's own dropout."""
    before = [item.layer for item in fuse_layers(traced, split.framework.fused & {"dropout"})]
    after = [item.layer for item in fused]
    forward = sum(layer.num_kernels for layer in before) - sum(layer.num_kernels for layer in after)
    backward = sum(layer.num_backward_kernels for layer in before) - sum(layer.num_backward_kernels for layer in after)
    return max(0, forward), max(0, backward)


def build_block_subgraph(
    split: BlockSharding, samples: float, kind: ActionKind, new_gradients: bool = False
) -> Subgraph:
    """Return the kernels, collectives and allocations of a model block's forward or backward on `samples` samples.

    Args:
        kind: Forward, backward, or the input-gradient or weight-gradient half of backward.
        new_gradients: Whether parameter gradients pile up during the pass, instead of being added to existing ones.
            They are released at its end, where the caller takes them over.
    """
    return _block_subgraph(split, samples, kind, new_gradients)  # a cache would tell omitted arguments from given ones


@lru_cache(maxsize=4096)
def _block_subgraph(split: BlockSharding, samples: float, kind: ActionKind, new_gradients: bool) -> Subgraph:
    builder = _block_graph_builder(split, samples)
    if kind == "F":
        graph = Subgraph(tuple(builder.forward()))
    else:
        graph = Subgraph(tuple(builder.backward(kind, new_gradients)))
    if split.overlaps_all_to_alls:
        return _overlap_all_to_alls(graph)
    return graph


@lru_cache(maxsize=1024)
def build_layer_backwards(split: BlockSharding, samples: float, kind: ActionKind) -> tuple[LayerBackward, ...]:
    """Return a model block's backward pass layer by layer, last layer first, without the memory of gradients."""
    return tuple(_block_graph_builder(split, samples).backward_by_layer(kind))


def plan_recomputation(split: BlockSharding) -> dict[int, LayerRecomputation]:
    """Return the layers that the block's plan checkpoints, by their position in the block."""
    return _BlockGraphBuilder(split, samples=1).plan_recomputation()


def _overlap_all_to_alls(graph: Subgraph) -> Subgraph:
    """Model the overlap of an MoE block's all-to-alls with another micro-batch's compute, using its own kernels."""
    all_to_alls = [node for node in graph.nodes if isinstance(node, MeshCollective) and node.kind == "all_to_all"]
    if not all_to_alls:
        return graph
    compute = Subgraph(tuple(node for node in graph.nodes if node not in all_to_alls))
    return Subgraph((OverlappedOp.build(compute, all_to_alls),))


class _BlockGraphBuilder:
    """Builds the forward and backward graph nodes of a model block at one micro-batch size.

    A segment is a run of layers that are checkpointed together, or that are all not checkpointed.
    """

    def __init__(self, split: BlockSharding, samples: float) -> None:
        self._split = split
        self._samples = samples
        self._element_size = split.workload.compute_element_size
        items = shard_and_fuse_layers(split)
        layers = [self._build_layer_shard(items, index) for index in range(len(items))]
        for local in _layers_saved_by_selective_checkpoint(layers, split.framework):
            local.checkpoint_saves_output = True
        runs = groupby(layers, lambda local: (local.checkpoint, local.checkpointed_by_workload))
        self._segments = [list(run) for _, run in runs]

    def forward(self) -> Iterator[GraphNode]:
        for segment in self._segments:
            for local in segment:
                yield from self._forward_pass_nodes(local)
                yield from self._temporary_allocation(local.layer.forward_held)
                saved_bytes = local.saved_activation_bytes if local.checkpoint == "none" else 0
                yield Allocate("activations", saved_bytes)
            yield Allocate("activations", self._checkpoint_bytes(segment))
            yield from self._activation_offload_copy(segment)

    def backward(self, kind: ActionKind, new_gradients: bool) -> Iterator[GraphNode]:
        gradient_bytes = 0
        for layer in build_layer_backwards(self._split, self._samples, kind):
            yield from layer.nodes.nodes
            if kind == "I":
                continue
            nbytes = 0
            if new_gradients:
                nbytes = self._element_size * sum(parameter.numel for parameter in layer.parameters)
            yield Allocate("gradients", nbytes)
            gradient_bytes += nbytes
        yield Allocate("gradients", -gradient_bytes)

    def backward_by_layer(self, kind: ActionKind) -> Iterator[LayerBackward]:
        for segment in reversed(self._segments):
            nodes: list[GraphNode] = []
            if segment[0].checkpoint != "none" and kind != "W":
                nodes.extend(self._activation_offload_copy(segment))
                nodes.extend(self._recompute_nodes(segment))
            for local in reversed(segment):
                nodes.extend(self._backward_pass_nodes(local, kind))
                nodes.extend(self._temporary_allocation(local.layer.backward_held))
                # Between the two halves of a zero-bubble backward, the output gradient and the input stay alive.
                if kind == "I":
                    nodes.append(Allocate("activations", self._output_gradient_bytes(local.layer)))
                elif kind == "W":
                    nodes.append(Allocate("activations", -self._output_gradient_bytes(local.layer)))
                if kind != "I":
                    nodes.append(Allocate("activations", -local.saved_activation_bytes))
                yield LayerBackward(Subgraph(tuple(nodes)), local.layer.parameters)
                nodes = []

    def plan_recomputation(self) -> dict[int, LayerRecomputation]:
        plan = {}
        start = 0
        for segment in self._segments:
            if segment[0].checkpoint != "none" and not segment[0].checkpointed_by_workload:
                end = self._recomputation_end(segment)
                for index, local in enumerate(segment):
                    runs_again = index < end and not local.checkpoint_saves_output
                    saved_bytes = self._saved_output_numel(local) * self._element_size
                    plan[start + index] = LayerRecomputation(start, runs_again, saved_bytes)
            start += len(segment)
        return plan

    def _temporary_allocation(self, peak: PeakMemory) -> Iterator[Allocate]:
        nbytes = peak_bytes_at_batch_size(peak, self._samples)
        if nbytes > 0:
            yield Allocate("activations", round(nbytes))
            yield Allocate("activations", -round(nbytes))

    def _activation_offload_copy(self, segment: Sequence[_LayerShard]) -> Iterator[GraphNode]:
        if self._split.offloads_checkpointed_input and segment[0].checkpoint != "none":
            yield host_device_copy_cost(round(self._samples * input_bytes(segment[0].layer)))

    def _output_gradient_bytes(self, layer: Layer) -> int:
        """Return the bytes of a layer's output gradient, which a zero-bubble pipeline keeps for the weight gradient."""
        if not layer.parameters or not layer.forward_kernels:
            return 0
        shapes = [shape for shape in layer.forward_kernels[-1].shapes if has_batch_dim(shape)]
        if not shapes:
            return 0
        if find_matmul(layer):
            numel = numel_per_sample(shapes[-1])
        else:
            numel = max(numel_per_sample(shape) for shape in shapes)
        return round(self._samples * numel * self._element_size)

    def _forward_pass_nodes(self, local: _LayerShard) -> Sequence[GraphNode]:
        op = forward_op_cost(self._split.workload, local.layer, self._samples)
        before = local.pre_forward_collectives
        after = local.post_forward_collectives
        if local.overlaps_collectives and (before or after):
            return [OverlappedOp.build(op, before + after)]
        return [*before, op, *after]

    def _backward_pass_nodes(self, local: _LayerShard, kind: ActionKind) -> Sequence[GraphNode]:
        op = _backward_pass_cost(self._split.workload, local.layer, self._samples, kind)
        if kind == "W" or not local.backward_collectives:
            return [op]
        if local.overlaps_collectives or local.overlaps_backward_collectives:
            return [OverlappedOp.build(op, local.backward_collectives)]
        return [op, *local.backward_collectives]

    def _checkpoint_bytes(self, segment: Sequence[_LayerShard]) -> int:
        """Return the device bytes that a checkpoint saves: the segment's input and, if selective, matmul outputs."""
        if segment[0].checkpoint == "none":
            return 0
        if self._split.offloads_checkpointed_input or self._split.framework.offloads_activations:
            return 0
        outputs = sum(self._saved_output_numel(local) for local in segment)
        return round(self._samples * (input_bytes(segment[0].layer) + outputs * self._element_size))

    def _saved_output_numel(self, local: _LayerShard) -> int:
        """Return the elements per sample that a selective checkpoint saves of a linear or attention layer's output."""
        if not local.checkpoint_saves_output:
            return 0
        matmul = find_matmul(local.layer)
        if matmul:
            return numel_per_sample(matmul.shapes[-1])
        attention = [kernel for kernel in local.layer.forward_kernels if "attention" in kernel.op]
        return sum(numel_per_sample(kernel.shapes[0]) for kernel in attention)

    def _last_saving_layer(self, segment: Sequence[_LayerShard]) -> int:
        """Return the position at which recomputation stops early, or the segment's length if it does not."""
        if segment[0].checkpointed_by_workload or not self._split.framework.checkpoint_early_stop:
            return len(segment)
        last = 0
        for index, local in enumerate(segment):
            if local.saved_activation_bytes or local.layer.parameters:
                last = index
        return last

    def _recomputation_end(self, segment: Sequence[_LayerShard]) -> int:
        """Return the number of leading layers of a segment that recomputation runs through."""
        last = self._last_saving_layer(segment)
        if last == len(segment):
            return last
        # A linear layer saves its input before it computes, so an early stop skips its matmul too.
        return last if find_matmul(segment[last].layer) else last + 1

    def _recompute_nodes(self, segment: Sequence[_LayerShard]) -> list[GraphNode]:
        saves_reduced_outputs = self._split.framework.selective_checkpoint != "save_matmuls"
        end = self._recomputation_end(segment)
        nodes: list[GraphNode] = []
        for local in segment[:end]:
            if local.checkpoint == "selective" and saves_reduced_outputs:
                nodes += local.pre_forward_collectives  # the results of reduce-scatters are saved
                if not local.checkpoint_saves_output:
                    nodes.append(forward_op_cost(self._split.workload, local.layer, self._samples))
            elif local.checkpoint_saves_output:
                nodes += local.pre_forward_collectives
                nodes += local.post_forward_collectives
            else:
                nodes += self._forward_pass_nodes(local)
        if end < len(segment) and end == self._last_saving_layer(segment):
            nodes += segment[end].pre_forward_collectives  # the skipped linear layer still gathers its input
        rebuilt_bytes = sum(local.saved_activation_bytes for local in segment)
        nodes.append(Allocate("activations", rebuilt_bytes - self._checkpoint_bytes(segment)))
        if segment[0].checkpointed_by_workload:
            return _merge_recomputed_ops(nodes)
        return nodes

    def _build_layer_shard(self, items: Sequence[TracedLayer], index: int) -> _LayerShard:
        item = items[index]
        split = self._split
        saved_bytes = round(item.layer.fixed_activation + self._samples * item.layer.activation)
        local = _LayerShard(item.layer, self._checkpoint_mode(item), item.recomputed, saved_bytes)
        if split.is_tensor_parallel(item):
            previous_role = items[index - 1].role if index else "other"
            self._add_tensor_parallelism(local, item.role, previous_role)
            if split.all_gathers_tp_activations(item):
                self._add_fused_projection_all_gather(local, item.role)
        if split.is_expert_parallel(item):
            experts = [position for position, other in enumerate(items) if other.role == "experts"]
            self._add_expert_parallelism(local, item, is_first=index in experts[:1], is_last=index in experts[-1:])
        self._add_sliced_weight_collectives(local)
        if split.cp > 1:
            self._add_context_parallel_kv_exchange(local)
        if not split.framework.flat_buffers:
            self._add_replicated_grad_all_reduces(local, item)
        return local

    def _checkpoint_mode(self, item: TracedLayer) -> ActivationCheckpoint:
        if item.recomputed:
            return "full"
        if item.layer.name.startswith("("):  # outside the model, like "(loss)"
            return "none"
        mode = self._split.plan.activation_checkpoint
        if mode == "selective" and self._split.framework.selective_checkpoint == "recompute_attention":
            attends = item.role == "between" and contains_op([item.layer], "attention", "softmax")
            return "full" if attends else "none"
        return mode

    def _activation_collective(
        self, kind: CollectiveKind, axes: MeshAxes, numel: float, element_size: int = 0
    ) -> MeshCollective:
        """Describe a collective on activations of `numel` elements per sample, by default in the compute dtype."""
        element_size = element_size or self._element_size
        return MeshCollective(kind, axes, round(self._samples * numel) * element_size, element_size)

    def _add_tensor_parallelism(self, local: _LayerShard, role: LayerRole, previous_role: LayerRole) -> None:
        """Add the collectives of a layer at which activations enter or leave a tensor-parallel region."""
        split = self._split
        kernels = [kernel for kernel in local.layer.forward_kernels if kernel.lookup or is_matmul(kernel)]
        # The query, key and value projections share an input, so only the first of them communicates.
        enters = role == "head" or (role == "columns" and previous_role not in ("columns", "between"))
        leaves = role in ("rows", "embedding")
        if not kernels or not (enters or leaves):
            return
        if split.framework.tp_overlap and split.plan.sequence_parallel and role in ("columns", "rows"):
            local.overlaps_collectives = True
        if leaves:
            self._leave_tensor_parallel_region(local, kernels[0])
            return
        self._enter_tensor_parallel_region(local, kernels[0])
        if role == "head":
            local.post_forward_collectives = [self._logits_collective(kernels[0])]

    def _region_collectives(
        self, local: _LayerShard, numel: int, element_size: int
    ) -> tuple[list[MeshCollective], list[MeshCollective]]:
        """Return the collectives that replicate, and those that sum, the activations at the edge of a region."""
        axes = self._split.plan.tensor
        if not self._split.plan.sequence_parallel:
            return [], [self._activation_collective("all_reduce", axes, numel, element_size)]
        gathered_size = 1 if local.layer.matmul_format else element_size  # operands are quantized before the gather
        gather = self._activation_collective("all_gather", axes, numel, gathered_size)
        reduce = self._activation_collective("reduce_scatter", axes, numel, element_size)
        return [gather], [reduce]

    def _enter_tensor_parallel_region(self, local: _LayerShard, matmul: Kernel) -> None:
        split = self._split
        layer = local.layer
        gather, reduce = self._region_collectives(local, numel_per_sample(matmul.shapes[-3]), self._element_size)
        local.pre_forward_collectives = gather
        local.overlaps_backward_collectives = split.framework.async_input_grad
        has_only_weight_gradient = bool(layer.parameters) and _count_backward_matmuls(layer) == 1
        if split.plan.sequence_parallel and split.framework.regathers_sequence:
            local.saved_activation_bytes //= split.tp
            local.backward_collectives = [*gather, *reduce]
        elif layer.num_backward_kernels and not has_only_weight_gradient:
            local.backward_collectives = reduce

    def _leave_tensor_parallel_region(self, local: _LayerShard, kernel: Kernel) -> None:
        output_size = ELEMENT_SIZES[kernel.dtypes[-1]]  # under autocast, narrower than the input's
        gather, reduce = self._region_collectives(local, numel_per_sample(kernel.shapes[-1]), output_size)
        local.post_forward_collectives = reduce
        local.backward_collectives = gather

    def _logits_collective(self, matmul: Kernel) -> MeshCollective:
        """Describe what the ranks of a vocabulary-parallel LM head exchange to compute the loss."""
        split = self._split
        logits = matmul.shapes[-1]
        if split.framework.gathers_logits:
            return self._activation_collective("all_gather", split.plan.tensor, split.tp * numel_per_sample(logits))
        numel = 2 * split.tp * numel_per_sample(logits[:1])  # a normalizer and a target logit per token
        return self._activation_collective("all_gather", split.plan.tensor, numel, max(4, self._element_size))

    def _add_fused_projection_all_gather(self, local: _LayerShard, role: LayerRole) -> None:
        """Gather the output of a fused projection such as QKV, or the input gradient of the row-parallel layer."""
        matmul = find_matmul(local.layer)
        if matmul is None:
            return
        if role == "columns":
            shape = matmul.shapes[-1]
            collectives = local.post_forward_collectives
        else:
            shape = matmul.shapes[-3]
            collectives = local.backward_collectives
        numel = self._split.tp * numel_per_sample(shape)
        collectives.append(self._activation_collective("all_gather", self._split.plan.tensor, numel))

    def _add_sliced_weight_collectives(self, local: _LayerShard) -> None:
        slicing = self._split.slicing
        if slicing is None:
            return
        weight = slicing.find_sliced_weight(local.layer)
        if weight is None:
            return
        is_trainable = weight.index >= 0
        weight_gradient_matmuls = 1 if is_trainable else 0
        needs_input_grad = _count_backward_matmuls(local.layer) > weight_gradient_matmuls
        local.layer = slicing.layer_cost_with_sliced_weight(local.layer, weight, self._element_size)
        local.pre_forward_collectives += slicing.collectives("all_gather", weight, self._element_size)
        if needs_input_grad:
            local.backward_collectives += local.pre_forward_collectives
        if is_trainable:
            local.backward_collectives += slicing.collectives("reduce_scatter", weight, max(4, self._element_size))

    def _add_replicated_grad_all_reduces(self, local: _LayerShard, item: TracedLayer) -> None:
        """All-reduce the gradients of replicated parameters that were applied to sharded activations."""
        split = self._split
        inside_pair = item.role == "between" and split.is_tensor_parallel(item)
        on_sequence_shard = split.plan.sequence_parallel and item.role in ("other", "experts", "rows")
        if not (inside_pair or on_sequence_shard):
            return
        for parameter in item.layer.parameters:
            if item.role == "rows" and len(parameter.shape) != 1:
                continue  # of a row-parallel layer, only the bias is replicated
            nbytes = parameter.numel * self._element_size
            all_reduce = MeshCollective("all_reduce", split.plan.tensor, nbytes, self._element_size)
            local.backward_collectives.append(all_reduce)

    def _add_context_parallel_kv_exchange(self, local: _LayerShard) -> None:
        axes = self._split.plan.context
        for kernel in local.layer.forward_kernels:
            if "attention" not in kernel.op:
                continue
            for shape in kernel.shapes[1:3]:  # keys and values
                numel = numel_per_sample(shape)
                gather = self._activation_collective("all_gather", axes, numel)
                local.pre_forward_collectives.append(gather)
                local.backward_collectives.append(self._activation_collective("reduce_scatter", axes, numel))
                if self._split.framework.ring_attention:  # keys and values are not kept, but passed around again
                    local.overlaps_collectives = True
                    local.backward_collectives.append(gather)
                else:
                    local.saved_activation_bytes += round(gather.nbytes * (1 - 1 / self._split.cp))

    def _add_expert_parallelism(self, local: _LayerShard, item: TracedLayer, *, is_first: bool, is_last: bool) -> None:
        """Add the all-to-alls of sharded MoE experts or embeddings, assuming that all ranks get equally many tokens.

        Args:
            is_first, is_last: Whether this is the first, or the last, of the block's expert layers.
        """
        num_counts = item.num_slices if is_first else self._split.ep
        counts = MeshCollective("all_to_all", self._split.plan.expert, _INDEX_BYTES * num_counts, _INDEX_BYTES)
        for kernel in local.layer.forward_kernels:
            if kernel.lookup:
                self._add_embedding_all_to_alls(local, kernel.lookup, counts)
                return
        matmuls = [kernel for kernel in local.layer.forward_kernels if "mm." in kernel.op]
        if is_first:
            local.pre_forward_collectives = [counts, self._token_all_to_all(item, matmuls[0].shapes[0])]
        if is_last:
            combine = self._token_all_to_all(item, matmuls[-1].shapes[-1])
            local.post_forward_collectives = [combine]
            if "activation" not in self._split.framework.fused:
                # The returned rows are saved for the gradient of the routing weights.
                local.saved_activation_bytes += combine.nbytes
        # Backward sends the tokens' gradients the other way. It already knows the counts.
        local.backward_collectives = [*local.post_forward_collectives, *local.pre_forward_collectives[1:]]

    def _add_embedding_all_to_alls(self, local: _LayerShard, lookup: EmbeddingLookup, counts: MeshCollective) -> None:
        axes = self._split.plan.expert
        ep = self._split.ep
        indices = self._activation_collective("all_to_all", axes, lookup.per_sample, _INDEX_BYTES)
        num_vectors = lookup.per_sample
        poolings = [kernel for kernel in local.layer.forward_kernels if "embedding_bag" in kernel.op]
        if poolings:
            # A rank returns one sum for each bag that uses its rows. Indices are assumed to be uniform.
            bags = poolings[0].shapes[2][0][1] or 1
            num_vectors = bags * ep * (1 - (1 - 1 / ep) ** (num_vectors / bags))
        vectors = self._activation_collective("all_to_all", axes, num_vectors * lookup.width)
        local.pre_forward_collectives = [counts, indices]
        local.post_forward_collectives = [vectors]
        local.backward_collectives = [vectors]

    def _token_all_to_all(self, experts: TracedLayer, shape: tuple[BatchDependentDim, ...]) -> MeshCollective:
        """Describe the all-to-all that dispatches or combines MoE tokens of shape `(tokens * top_k, features)`."""
        split = self._split
        collective = self._activation_collective("all_to_all", split.plan.expert, numel_per_sample(shape))
        if not (split.framework.deduplicates_tokens and split.template.seq_len):
            return collective
        local_tokens = split.template.seq_len / (split.cp * split.sequence_parallel_degree(experts))
        top_k = round(numel_per_sample(shape[:-1]) / local_tokens)
        return collective._replace(copies_per_token=max(1, top_k))


_block_graph_builder = lru_cache(maxsize=1024)(_BlockGraphBuilder)


def _count_backward_matmuls(layer: Layer) -> int:
    return sum(kernel.count for kernel in layer.backward_kernels if is_matmul(kernel))


def _layers_saved_by_selective_checkpoint(
    layers: Sequence[_LayerShard], framework: FrameworkProfile
) -> list[_LayerShard]:
    """Return the layers whose outputs selective activation checkpointing saves instead of recomputing them."""
    selective = [local for local in layers if local.checkpoint == "selective"]
    linears = [local for local in selective if find_matmul(local.layer)]
    if framework.selective_checkpoint == "save_matmuls":
        return linears
    attention = [local for local in selective if contains_op([local.layer], "attention")]
    return linears[::2] + attention


def _merge_recomputed_ops(nodes: Sequence[GraphNode]) -> list[GraphNode]:
    """Merge the operators that a workload's own checkpointing recomputes into one cost entry.

    Strategies that do not use the step graph time recomputation this way, so their estimates stay comparable.
    """
    ops = [node for node in nodes if isinstance(node, OpCost)]
    others = [node for node in nodes if not isinstance(node, OpCost)]
    kernels: list[OpCost] = []
    for op in ops:
        kernels.extend(op.kernels)
    merged = OpCost(
        "recompute",
        flop=sum(op.flop for op in ops),
        nbytes=sum(op.nbytes for op in ops),
        dtype=ops[0].dtype,
        num_kernels=sum(op.num_kernels for op in ops),
        kernels=tuple(kernels),
    )
    return [merged, *others]


def _backward_pass_cost(workload: Workload, layer: Layer, samples: float, kind: ActionKind) -> OpCost:
    """Return the cost of a layer's backward, or of only its input-gradient ("I") or weight-gradient ("W") kernels."""
    full = backward_op_cost(workload, layer, samples)
    if kind == "B":
        return full
    # One traced operator computes both gradients of a convolution, so each half is assumed to take half of it.
    if not layer.backward_kernels or any("convolution" in kernel.op for kernel in layer.backward_kernels):
        num_kernels = -(-full.num_kernels // 2)
        return replace(full, flop=full.flop / 2, nbytes=full.nbytes / 2, num_kernels=num_kernels, kernels=())
    kernels = []
    for kernel in layer.backward_kernels:
        # Unlike the gradient of a weight, that of an input grows with the batch.
        is_input_gradient = bool(kernel.shapes) and has_batch_dim(kernel.shapes[-1])
        if is_input_gradient == (kind == "I"):
            kernels.append(kernel)
    return backward_op_cost(workload, with_kernels(layer, (), kernels), samples)
