"""Forward and backward of one block on one rank: kernels, collectives on activations, and activation memory."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field, replace
from functools import lru_cache
from itertools import groupby

from geartrain.perf.compute.host_work import host_device_copy_cost
from geartrain.perf.compute.models import OpCost, backward_op_cost, forward_op_cost
from geartrain.perf.graph.framework_profiles import FrameworkProfile
from geartrain.perf.graph.fsdp_units import has_no_empty_shard
from geartrain.perf.graph.kernel_fusion import contains_op, drop_moe_token_sort_by_rank, fuse_layers
from geartrain.perf.graph.kernel_sharding import (
    ShardStyle,
    find_matmul,
    has_batch_dim,
    is_matmul,
    numel_per_sample,
    shard_layer,
)
from geartrain.perf.graph.model_structure import BlockLayerCosts, LayerRole, TracedLayer
from geartrain.perf.graph.nodes import Allocate, CollectiveKind, GraphNode, MeshCollective, OverlappedOp, Subgraph
from geartrain.perf.graph.pipeline_actions import ActionKind
from geartrain.perf.graph.weight_slicing import WeightSlicing
from geartrain.perf.layout import ActivationCheckpoint, BlockPlan, MeshAxes
from geartrain.perf.memory import peak_bytes_at_batch_size
from geartrain.perf.workload.low_precision import add_quantization_kernels
from geartrain.perf.workload.spec import BatchDependentDim, Layer, Workload
from geartrain.perf.workload.transforms import ELEMENT_SIZES, input_bytes, with_kernels

_TP_SHARD_STYLES: dict[LayerRole, ShardStyle] = {"columns": "columns", "between": "between", "rows": "rows"}
_VOCAB_SHARD_STYLES: dict[LayerRole, ShardStyle] = {"embedding": "weights", "head": "columns", "loss": "between"}


@dataclass(frozen=True)
class BlockSharding:
    """A model block with its sharding plan and its tensor-, context- and expert-parallel degrees."""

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

    @property
    def offloads_checkpointed_input(self) -> bool:
        """Whether the block is checkpointed, and its input is copied to the host until backward."""
        return self.plan.activation_offload and self.plan.activation_checkpoint == "full"

    def is_tensor_parallel(self, item: TracedLayer) -> bool:
        """Return whether tensor parallelism shards the layer's features or vocabulary."""
        divisible = self.tp > 1 and item.num_slices % self.tp == 0
        if item.role == "loss" and self.framework.gathers_logits:
            return False
        if item.role in _VOCAB_SHARD_STYLES:
            return self.plan.vocab_parallel and (divisible or self.framework.vocab_multiple > 0)
        unsplit = item.role == "between" and self.all_gathers_tp_activations(item)
        return divisible and item.role in _TP_SHARD_STYLES and not unsplit

    def sequence_parallel_degree(self, item: TracedLayer) -> int:
        """Return the number of tensor-parallel ranks among which the layer's tokens are split."""
        return self.tp if self.plan.sequence_parallel and item.role in ("other", "experts") else 1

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
        if not self.is_tensor_parallel(item):
            return "weights", self.ep if self.is_expert_parallel(item) else 1
        if item.role in _TP_SHARD_STYLES:
            return _TP_SHARD_STYLES[item.role], self.tp
        multiple = self.framework.vocab_multiple or 1
        return _VOCAB_SHARD_STYLES[item.role], item.num_slices / (
            -(-item.num_slices // (self.tp * multiple)) * multiple
        )


@dataclass
class _LayerShard:
    """One rank's shard of a layer, with the collectives around its forward pass and those of its backward pass."""

    layer: Layer
    checkpoint: ActivationCheckpoint
    saved_activation_bytes: int
    pre_forward_collectives: list[MeshCollective] = field(default_factory=list)
    post_forward_collectives: list[MeshCollective] = field(default_factory=list)
    backward_collectives: list[MeshCollective] = field(default_factory=list)
    overlaps_collectives: bool = False
    overlaps_backward_collectives: bool = False
    checkpoint_saves_output: bool = False


@lru_cache(maxsize=512)
def shard_and_fuse_layers(split: BlockSharding) -> tuple[TracedLayer, ...]:
    """Return one rank's shards of a model block's layers, with kernels fused as the training framework would."""
    sharded = list[TracedLayer]()
    seq_len = split.template.seq_len
    for item in split.template.layers:
        layer = shard_layer(item.layer, *split.weight_sharding(item))
        layer = shard_layer(layer, "sequence", split.sequence_parallel_degree(item), seq_len)
        sharded.append(item._replace(layer=layer))
    fused = fuse_layers(sharded, split.framework.fused) if split.framework.fused else sharded
    if split.framework.deduplicates_tokens:
        fused = [
            item._replace(layer=drop_moe_token_sort_by_rank(item.layer)) if item.role == "experts" else item
            for item in fused
        ]
    local = (
        item._replace(
            layer=shard_layer(item.layer, "sequence", split.cp, seq_len // split.sequence_parallel_degree(item))
        )
        for item in fused
    )
    quantize_weights = not split.framework.flat_buffers  # Transformer Engine keeps them between micro-batches
    return tuple(item._replace(layer=add_quantization_kernels(item.layer, quantize_weights)) for item in local)


@lru_cache(maxsize=2048)
def build_block_subgraph(
    split: BlockSharding, samples: float, kind: ActionKind, new_gradients: bool = False
) -> Subgraph:
    """Return the kernels, collectives and allocations of a model block's forward or backward on `samples` samples.

    Args:
        kind: Forward, backward, or the input-gradient or weight-gradient half of backward.
        new_gradients: Whether parameter gradients pile up during the pass, instead of being added to existing ones.
            They are released at its end, where the caller takes them over.
    """
    builder = _BlockGraphBuilder(split, samples)
    graph = Subgraph(tuple(builder.forward() if kind == "F" else builder.backward(kind, new_gradients)))
    return _overlap_all_to_alls(graph) if split.overlaps_all_to_alls else graph


def _overlap_all_to_alls(graph: Subgraph) -> Subgraph:
    """Model the overlap of an MoE block's all-to-alls with another micro-batch's compute, using its own kernels."""
    all_to_alls = [node for node in graph.nodes if isinstance(node, MeshCollective) and node.kind == "all_to_all"]
    if not all_to_alls:
        return graph
    compute = Subgraph(tuple(node for node in graph.nodes if node not in all_to_alls))
    return Subgraph((OverlappedOp.build(compute, all_to_alls),))


class _BlockGraphBuilder:
    """Builds the forward and backward graph nodes of a model block at one micro-batch size."""

    def __init__(self, split: BlockSharding, samples: float) -> None:
        self._split = split
        self._samples = samples
        self._size = split.workload.compute_element_size
        items = shard_and_fuse_layers(split)
        layers = [self._build_layer_shard(items, index) for index in range(len(items))]
        for local in _layers_saved_by_selective_checkpoint(layers, split.framework):
            local.checkpoint_saves_output = True
        self._segments = [list(run) for _, run in groupby(layers, lambda local: local.checkpoint)]

    def forward(self) -> Iterator[GraphNode]:
        for segment in self._segments:
            for local in segment:
                yield from self._forward_pass_nodes(local)
                yield from _temporary_allocation(peak_bytes_at_batch_size(local.layer.forward_held, self._samples))
                yield Allocate("activations", local.saved_activation_bytes if local.checkpoint == "none" else 0)
            yield Allocate("activations", self._activation_checkpoint_bytes(segment))
            yield from self._activation_offload_copy_nodes(segment)

    def backward(self, kind: ActionKind, new_gradients: bool) -> Iterator[GraphNode]:
        gradients = 0
        for segment in reversed(self._segments):
            if segment[0].checkpoint != "none" and kind != "W":
                yield from self._activation_offload_copy_nodes(segment)
                nodes = list(self._activation_recompute_nodes(segment))
                yield from nodes if self._split.plan.activation_checkpoint != "none" else _merge_recomputed_ops(nodes)
            for local in reversed(segment):
                yield from self._backward_pass_nodes(local, kind)
                yield from _temporary_allocation(peak_bytes_at_batch_size(local.layer.backward_held, self._samples))
                if kind != "B":
                    yield Allocate("activations", self._output_gradient_bytes(local.layer) * (1 if kind == "I" else -1))
                if kind != "I":
                    nbytes = new_gradients * self._size * sum(item.numel for item in local.layer.parameters)
                    yield from (Allocate("activations", -local.saved_activation_bytes), Allocate("gradients", nbytes))
                    gradients += nbytes
        yield Allocate("gradients", -gradients)

    def _activation_offload_copy_nodes(self, segment: Sequence[_LayerShard]) -> Iterator[GraphNode]:
        if self._split.offloads_checkpointed_input and segment[0].checkpoint != "none":
            yield host_device_copy_cost(round(self._samples * input_bytes(segment[0].layer)))

    def _output_gradient_bytes(self, layer: Layer) -> int:
        """Return the bytes of a layer's output gradient, which a zero-bubble pipeline keeps to compute weight
        gradients.
        """
        outputs = [shape for kernel in layer.forward_kernels[-1:] for shape in kernel.shapes if has_batch_dim(shape)]
        if not (layer.parameters and outputs):
            return 0
        numel = numel_per_sample(outputs[-1]) if find_matmul(layer) else max(map(numel_per_sample, outputs))
        return round(self._samples * numel * self._size)

    def _forward_pass_nodes(self, local: _LayerShard) -> Sequence[GraphNode]:
        op = forward_op_cost(self._split.workload, local.layer, self._samples)
        before = local.pre_forward_collectives
        after = local.post_forward_collectives
        if local.overlaps_collectives and (before or after):
            return [OverlappedOp.build(op, before + after)]
        return [*before, op, *after]

    def _backward_pass_nodes(self, local: _LayerShard, kind: ActionKind) -> Sequence[GraphNode]:
        op = _backward_pass_cost(self._split.workload, local.layer, self._samples, kind)
        collectives = local.backward_collectives if kind != "W" else []
        if (local.overlaps_collectives or local.overlaps_backward_collectives) and collectives:
            return [OverlappedOp.build(op, collectives)]
        return [op, *collectives]

    def _activation_checkpoint_bytes(self, segment: Sequence[_LayerShard]) -> int:
        """Return the bytes that activation checkpointing saves for these layers: input and, if selective, matmul
        outputs.
        """
        if (
            segment[0].checkpoint == "none"
            or self._split.offloads_checkpointed_input
            or self._split.framework.offloads_activations
        ):
            return 0
        outputs = sum(self._saved_output_numel(local) for local in segment if local.checkpoint_saves_output)
        return round(self._samples * (input_bytes(segment[0].layer) + outputs * self._size))

    def _saved_output_numel(self, local: _LayerShard) -> int:
        """Return the output elements per sample of a linear or attention layer."""
        if matmul := find_matmul(local.layer):
            return numel_per_sample(matmul.shapes[-1])
        return sum(numel_per_sample(k.shapes[0]) for k in local.layer.forward_kernels if "attention" in k.op)

    def _activation_recompute_nodes(self, segment: Sequence[_LayerShard]) -> Iterator[GraphNode]:
        # A linear layer saves its input before it computes, so an early stop skips its matmul and what follows.
        stops_early = self._split.framework.checkpoint_early_stop and self._split.plan.activation_checkpoint != "none"
        saving = [
            index for index, local in enumerate(segment) if local.saved_activation_bytes or local.layer.parameters
        ]
        last = max(saving, default=0) if stops_early else len(segment)
        for index, local in enumerate(segment[: last + 1]):
            if index == last and find_matmul(local.layer):
                yield from local.pre_forward_collectives
            elif local.checkpoint == "selective" and self._split.framework.selective_checkpoint != "save_matmuls":
                yield from local.pre_forward_collectives  # the results of reduce-scatters are saved
                if not local.checkpoint_saves_output:
                    yield forward_op_cost(self._split.workload, local.layer, self._samples)
            elif local.checkpoint_saves_output:
                yield from (*local.pre_forward_collectives, *local.post_forward_collectives)
            else:
                yield from self._forward_pass_nodes(local)
        yield Allocate(
            "activations",
            sum(local.saved_activation_bytes for local in segment) - self._activation_checkpoint_bytes(segment),
        )

    def _build_layer_shard(self, items: Sequence[TracedLayer], index: int) -> _LayerShard:
        item = items[index]
        split = self._split
        checkpoint = "none" if item.layer.name.startswith("(") else split.plan.activation_checkpoint
        if checkpoint == "selective" and split.framework.selective_checkpoint == "recompute_attention":
            attends = item.role == "between" and contains_op([item.layer], "attention", "softmax")
            checkpoint = "full" if attends else "none"
        saved = round(item.layer.fixed_activation + self._samples * item.layer.activation)
        local = _LayerShard(item.layer, "full" if item.recomputed else checkpoint, saved)
        if split.is_tensor_parallel(item):
            self._add_tensor_parallelism(local, item.role, items[index - 1].role if index else "other")
            if split.all_gathers_tp_activations(item) and (matmul := find_matmul(item.layer)):
                position, collectives = (
                    (-1, local.post_forward_collectives) if item.role == "columns" else (-3, local.backward_collectives)
                )
                numel = split.tp * numel_per_sample(matmul.shapes[position])
                collectives.append(self._activation_collective("all_gather", split.plan.tensor, numel))
        if split.is_expert_parallel(item):
            experts = [position for position, other in enumerate(items) if other.role == "experts"]
            self._add_expert_all_to_alls(local, item, index in experts[:1], index in experts[-1:])
        self._add_sliced_weight_collectives(local)
        if split.cp > 1:
            self._add_context_parallel_kv_exchange(local)
        if not split.framework.flat_buffers:
            self._add_replicated_grad_all_reduces(local, item)
        return local

    def _activation_collective(
        self, kind: CollectiveKind, axes: MeshAxes, numel: float, size: int = 0
    ) -> MeshCollective:
        """Describe a collective on activations of `numel` elements per sample, by default in the compute dtype."""
        return MeshCollective(kind, axes, round(self._samples * numel) * (size or self._size), size or self._size)

    def _add_tensor_parallelism(self, local: _LayerShard, role: LayerRole, previous: LayerRole) -> None:
        split = self._split
        axes = self._split.plan.tensor
        sequence = self._split.plan.sequence_parallel
        kernel = next((k for k in local.layer.forward_kernels if k.lookup or is_matmul(k)), None)
        enters = role == "head" or (role == "columns" and previous not in ("columns", "between"))
        if kernel is None or not (enters or role in ("rows", "embedding")):
            return
        numel = numel_per_sample(kernel.shapes[-3 if enters else -1])
        local.overlaps_collectives = split.framework.tp_overlap and sequence and role in ("columns", "rows")
        local.overlaps_backward_collectives = split.framework.async_input_grad and enters
        # Under autocast, a linear layer's output is narrower than its input.
        size = self._size if enters else ELEMENT_SIZES[kernel.dtypes[-1]]
        gathered_size = 1 if local.layer.matmul_format else size  # operands are quantized before they are gathered
        gather = [self._activation_collective("all_gather", axes, numel, gathered_size)] if sequence else []
        reduce = [self._activation_collective("reduce_scatter" if sequence else "all_reduce", axes, numel, size)]
        if not enters:
            local.post_forward_collectives = reduce
            local.backward_collectives = gather
            return
        local.pre_forward_collectives, local.backward_collectives = (
            gather,
            reduce if local.layer.num_backward_kernels else [],
        )
        if local.layer.parameters and sum(k.count for k in local.layer.backward_kernels if is_matmul(k)) == 1:
            local.backward_collectives = []  # its input needs no gradient
        if sequence and split.framework.regathers_sequence:
            local.saved_activation_bytes = local.saved_activation_bytes // split.tp
            local.backward_collectives = [*gather, *reduce]
        if role == "head" and split.framework.gathers_logits:
            logits = split.tp * numel_per_sample(kernel.shapes[-1])
            local.post_forward_collectives = [self._activation_collective("all_gather", axes, logits)]
        elif role == "head":  # the loss exchanges a normalizer and a target logit per token
            local.post_forward_collectives = [
                self._activation_collective(
                    "all_gather", axes, 2 * split.tp * numel_per_sample(kernel.shapes[-1][:1]), max(4, size)
                )
            ]

    def _add_sliced_weight_collectives(self, local: _LayerShard) -> None:
        slicing = self._split.slicing
        if not slicing or not (weight := slicing.find_sliced_weight(local.layer)):
            return
        is_trainable = weight.index >= 0
        needs_input_grad = sum(k.count for k in local.layer.backward_kernels if is_matmul(k)) > is_trainable
        local.layer = slicing.layer_cost_with_sliced_weight(local.layer, weight, self._size)
        local.pre_forward_collectives += slicing.collectives("all_gather", weight, self._size)
        if needs_input_grad:
            local.backward_collectives += local.pre_forward_collectives
        if is_trainable:
            local.backward_collectives += slicing.collectives("reduce_scatter", weight, max(4, self._size))

    def _add_replicated_grad_all_reduces(self, local: _LayerShard, item: TracedLayer) -> None:
        """All-reduce the gradients of replicated parameters that were applied to sharded activations."""
        split = self._split
        inside_pair = item.role == "between" and split.is_tensor_parallel(item)
        if inside_pair or (split.plan.sequence_parallel and item.role in ("other", "experts", "rows")):
            local.backward_collectives += [
                MeshCollective("all_reduce", split.plan.tensor, parameter.numel * self._size, self._size)
                for parameter in item.layer.parameters
                if item.role != "rows" or len(parameter.shape) == 1
            ]

    def _add_context_parallel_kv_exchange(self, local: _LayerShard) -> None:
        axes = self._split.plan.context
        for kernel in local.layer.forward_kernels:
            for numel in map(numel_per_sample, kernel.shapes[1:3] if "attention" in kernel.op else ()):
                local.pre_forward_collectives.append(self._activation_collective("all_gather", axes, numel))
                local.backward_collectives.append(self._activation_collective("reduce_scatter", axes, numel))
                if self._split.framework.ring_attention:  # keys and values are not kept, but passed around again
                    local.overlaps_collectives = True
                    local.backward_collectives.append(local.pre_forward_collectives[-1])
                    continue
                local.saved_activation_bytes += round(
                    local.pre_forward_collectives[-1].nbytes * (1 - 1 / self._split.cp)
                )

    def _add_expert_all_to_alls(self, local: _LayerShard, item: TracedLayer, first: bool, last: bool) -> None:
        """Add the all-to-alls of sharded MoE experts or embeddings, assuming that all ranks get equally many tokens."""
        axes = self._split.plan.expert
        kernels = local.layer.forward_kernels
        counts = MeshCollective("all_to_all", axes, 8 * (item.num_slices if first else self._split.ep), 8)
        if lookup := next((kernel.lookup for kernel in kernels if kernel.lookup), None):
            local.pre_forward_collectives = [
                counts,
                self._activation_collective("all_to_all", axes, lookup.per_sample, 8),
            ]
            vectors = lookup.per_sample
            ep = self._split.ep
            if pooling := next((kernel for kernel in kernels if "embedding_bag" in kernel.op), None):
                # A rank returns one sum for each bag that uses its rows. Indices are assumed to be uniform.
                bags = pooling.shapes[2][0][1] or 1
                vectors = bags * ep * (1 - (1 - 1 / ep) ** (vectors / bags))
            local.post_forward_collectives = [self._activation_collective("all_to_all", axes, vectors * lookup.width)]
            local.backward_collectives = list(local.post_forward_collectives)
            return
        matmuls = [kernel for kernel in kernels if "mm." in kernel.op]
        if first:
            local.pre_forward_collectives = [counts, self._token_all_to_all(item, matmuls[0].shapes[0])]
        if last:
            local.post_forward_collectives = [self._token_all_to_all(item, matmuls[-1].shapes[-1])]
            if "activation" not in self._split.framework.fused:
                # The returned rows are saved for the gradient of the routing weights.
                local.saved_activation_bytes += local.post_forward_collectives[0].nbytes
        local.backward_collectives = [*local.post_forward_collectives, *local.pre_forward_collectives[1:]]

    def _token_all_to_all(self, experts: TracedLayer, shape: tuple[BatchDependentDim, ...]) -> MeshCollective:
        """Describe the all-to-all that dispatches or combines MoE tokens of shape `(tokens * top_k, features)`."""
        split = self._split
        collective = self._activation_collective("all_to_all", split.plan.expert, numel_per_sample(shape))
        if not (split.framework.deduplicates_tokens and split.template.seq_len):
            return collective
        local_tokens = split.template.seq_len / (split.cp * split.sequence_parallel_degree(experts))
        return collective._replace(copies_per_token=max(1, round(numel_per_sample(shape[:-1]) / local_tokens)))


def _layers_saved_by_selective_checkpoint(
    layers: Sequence[_LayerShard], framework: FrameworkProfile
) -> list[_LayerShard]:
    """Return the layers whose outputs selective activation checkpointing saves instead of recomputing them."""
    selective = [local for local in layers if local.checkpoint == "selective"]
    linears = [local for local in selective if find_matmul(local.layer)]
    if framework.selective_checkpoint == "save_matmuls":
        return linears
    return linears[::2] + [local for local in selective if contains_op([local.layer], "attention")]


def _merge_recomputed_ops(nodes: Sequence[GraphNode]) -> Iterator[GraphNode]:
    """Merge the operators recomputed by activation checkpointing into one cost entry.

    Strategies that do not use the step graph time recomputation this way, so their estimates stay comparable.
    """
    ops = [node for node in nodes if isinstance(node, OpCost)]
    flop = sum(op.flop for op in ops)
    nbytes = sum(op.nbytes for op in ops)
    count = sum(op.num_kernels for op in ops)
    yield OpCost("recompute", flop, nbytes, ops[0].dtype, count, kernels=tuple(k for op in ops for k in op.kernels))
    yield from (node for node in nodes if not isinstance(node, OpCost))


def _temporary_allocation(nbytes: float) -> tuple[Allocate, ...]:
    return (Allocate("activations", round(nbytes)), Allocate("activations", -round(nbytes))) if nbytes > 0 else ()


def _backward_pass_cost(workload: Workload, layer: Layer, samples: float, kind: ActionKind) -> OpCost:
    """Return the cost of a layer's backward, or of only its input-gradient ("I") or weight-gradient ("W") kernels."""
    full = backward_op_cost(workload, layer, samples)
    if kind == "B":
        return full
    if not layer.backward_kernels or any("convolution" in kernel.op for kernel in layer.backward_kernels):
        return replace(
            full, flop=full.flop / 2, nbytes=full.nbytes / 2, num_kernels=-(-full.num_kernels // 2), kernels=()
        )
    kernels = [
        kernel for kernel in layer.backward_kernels if any(map(has_batch_dim, kernel.shapes[-1:])) == (kind == "I")
    ]
    return backward_op_cost(workload, with_kernels(layer, (), kernels), samples)
