"""A traced model's division into blocks, and how tensor or expert parallelism can shard each layer."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Literal, NamedTuple

from geartrain.core.model.analysis.structure import Block
from geartrain.simulator.compute.matmul_dims import op_base_name
from geartrain.simulator.graph.kernel_sharding import find_matmul, has_batch_dim
from geartrain.simulator.workload.low_precision import remove_quantization_kernels
from geartrain.simulator.workload.spec import UNUSED_PARAMS_LAYER, Layer, ParameterSpec, PeakMemory, Workload
from geartrain.simulator.workload.transforms import with_kernels
from geartrain.strategies.model_parallel.layout.fsdp_units import enclosing_module

LayerRole = Literal["other", "columns", "between", "rows", "embedding", "table", "head", "loss", "experts"]
"""A layer's role in model parallelism.

It is a column-parallel linear, a row-parallel linear or an operator between the two; the token embedding or another
embedding table; the LM head; the loss; MoE experts; or none of these.
"""


class TracedLayer(NamedTuple):
    """A layer's traced costs, excluding recomputation and weight casts, and how parallelism can shard it.

    Attributes:
        layer: Its `forward_held` excludes the saved activations of earlier layers, and `backward_held` also its own.
        role: How parallelism can split it.
        num_slices: Number of heads, features, rows or experts that a parallel degree must divide.
        recomputed: Whether the workload itself checkpoints it.
        has_fused_projection: Whether its TP pair has one fused projection, such as QKV, whose output is all-gathered.
    """

    layer: Layer
    role: LayerRole = "other"
    num_slices: int = 1
    recomputed: bool = False
    has_fused_projection: bool = False


@dataclass(frozen=True, eq=False)
class BlockLayerCosts:
    """The layer costs of a model block. Identical blocks share one object, so that results can be cached."""

    layers: tuple[TracedLayer, ...]
    seq_len: int


@dataclass(frozen=True, eq=False)
class ModelBlock:
    """A model block, such as a transformer layer.

    Attributes:
        template: Its layer costs. They carry the layer and parameter names of the first identical block.
        parameters: All its parameters, even frozen and tied ones.
        layer_indices: Index in the workload of each of its own layers, in the order of `template.layers`.
    """

    block: Block
    template: BlockLayerCosts
    parameters: tuple[ParameterSpec, ...]
    layer_indices: tuple[int, ...]

    @cached_property
    def name(self) -> str:
        """The block's name: that of the submodule that owns its parameters, or of its first submodule if none does."""
        for parameter in self.parameters:
            owner = enclosing_module(parameter.name, self.block.modules)
            if owner:
                return owner
        return self.block.modules[0]


@dataclass(frozen=True, eq=False)
class ModelStructure:
    """The blocks of a workload in order, and the layer that uses each parameter, by parameter name."""

    blocks: tuple[ModelBlock, ...]
    layer_by_parameter: dict[str, TracedLayer]

    @cached_property
    def block_index_by_module(self) -> dict[str, int]:
        """The index of the block that each module belongs to."""
        return block_index_by_module([block.block for block in self.blocks])

    @cached_property
    def has_experts(self) -> bool:
        """Whether the model is a mixture of experts."""
        return any(item.role == "experts" for item in self.layer_by_parameter.values())


def block_index_by_module(blocks: Sequence[Block]) -> dict[str, int]:
    """Return the index of the block that each module belongs to."""
    index_of = {}
    for index, block in enumerate(blocks):
        for module in block.modules:
            index_of[module] = index
    return index_of


def tied_parameter_names(workload: Workload) -> set[str]:
    """Return the names of the parameters that several blocks use."""
    names: set[str] = set()
    for block in workload.blocks:
        names.update(block.tied_parameters)
    return names


@lru_cache(maxsize=16)
def analyze_structure(workload: Workload) -> ModelStructure:
    """Group a workload's layers and parameters by block. A workload without blocks becomes a single block."""
    blocks = workload.blocks or (Block(modules=("",), shape=()),)
    index_of = block_index_by_module(blocks)
    used = [index for index, layer in enumerate(workload.layers) if layer.name != UNUSED_PARAMS_LAYER]
    stripped = list(_strip_checkpointing_and_casts(workload, [workload.layers[index] for index in used]))
    traced = list(_assign_layer_sharding_roles(workload, stripped))

    layers: list[list[TracedLayer]] = [[] for _ in blocks]
    layer_indices: list[list[int]] = [[] for _ in blocks]
    first_use: dict[str, int] = {}
    current = 0
    for layer_index, item in zip(used, traced, strict=True):
        # A layer outside all blocks, such as the loss, joins the block before it.
        current = index_of.get(enclosing_module(item.layer.name, index_of), current)
        layers[current].append(item)
        layer_indices[current].append(layer_index)
        for parameter in item.layer.parameters:
            first_use[parameter.name] = current
    _subtract_tied_gradient_memory(workload, layers)

    known = {parameter.name: parameter for parameter in (*workload.parameters, *workload.frozen_parameters)}
    parameters = []
    for block in blocks:
        parameters.append({name: known[name] for name in block.tied_parameters if name in known})
    for name, parameter in known.items():
        owner = index_of.get(enclosing_module(name, index_of), first_use.get(name, 0))
        parameters[owner][name] = parameter

    seq_len = _sequence_length(blocks)
    templates: dict[Hashable, BlockLayerCosts] = {}
    model_blocks = []
    for index, block in enumerate(blocks):
        key = tuple(_layer_cost_cache_key(item) for item in layers[index])
        template = templates.setdefault(key, BlockLayerCosts(tuple(layers[index]), seq_len))
        own_parameters = tuple(parameters[index].values())
        model_blocks.append(ModelBlock(block, template, own_parameters, tuple(layer_indices[index])))
    return ModelStructure(tuple(model_blocks), _layer_by_parameter(traced, known))


def _sequence_length(blocks: Sequence[Block]) -> int:
    """Return the length of the first `(sequence, features)` output after that of the first block, or 0 if none."""
    for block in blocks[1:]:
        if len(block.shape) == 2:
            return block.shape[0]
    return 0


def _layer_by_parameter(traced: Sequence[TracedLayer], names: Iterable[str]) -> dict[str, TracedLayer]:
    # Layers list only their trainable parameters, so frozen ones are matched by the name of their module.
    by_module = {item.layer.name: item for item in traced}
    owners = {}
    for name in names:
        module = name.rpartition(".")[0]
        if module in by_module:
            owners[name] = by_module[module]
    for item in traced:
        for parameter in item.layer.parameters:
            owners[parameter.name] = item
    return owners


def _layer_cost_cache_key(item: TracedLayer) -> Hashable:
    """Return a key that is equal for layers that differ only in their names."""
    layer = item.layer
    return (
        (item.role, item.num_slices, item.recomputed, item.has_fused_projection),
        (layer.forward_flop, layer.backward_flop, layer.forward_bytes, layer.backward_bytes),
        (layer.forward_fixed_flop, layer.backward_fixed_flop, layer.forward_fixed_bytes, layer.backward_fixed_bytes),
        (layer.num_kernels, layer.num_backward_kernels, layer.activation, layer.fixed_activation),
        tuple(parameter.shape for parameter in layer.parameters),
        tuple(per_sample for _, per_sample in layer.backward_held),
    )


def _strip_checkpointing_and_casts(workload: Workload, layers: Sequence[Layer]) -> Iterator[TracedLayer]:
    """Yield each layer's costs without activation recomputation and mixed-precision weight casts.

    Both depend on the parallel layout and are added back later. A layer's peak memory no longer includes the
    activations saved by earlier layers.
    """
    segment_ends = {}  # of the checkpointed segments, by their start
    for end, layer in enumerate(layers, 1):
        if layer.recomputed_layers:
            segment_ends[end - layer.recomputed_layers] = end
    start = 0
    saved_per_sample = 0.0
    saved_fixed = 0.0
    while start < len(layers):
        recomputed = start in segment_ends
        segment = layers[start : segment_ends.get(start, start + 1)]
        rebuilt_per_sample = 0.0
        for layer in segment:
            activation = layer.recomputed_activation if recomputed else layer.activation
            forward_held = _subtract_from_peak_memory(layer.forward_held, saved_fixed, saved_per_sample)
            rebuilt_per_sample += activation
            saved_fixed += layer.fixed_activation
            held_per_sample = saved_per_sample + rebuilt_per_sample
            backward_held = _subtract_from_peak_memory(layer.backward_held, saved_fixed, held_per_sample)
            plain = replace(layer, activation=activation, forward_held=forward_held, backward_held=backward_held)
            if layer.recomputed_layers:
                plain = _without_recomputation(plain, segment)
            if workload.casts_whole_model:
                plain = _without_weight_casts(plain)
            yield TracedLayer(remove_quantization_kernels(plain), recomputed=recomputed)
        start += len(segment)
        saved_per_sample += sum(layer.activation for layer in segment)


def _subtract_from_peak_memory(peak: PeakMemory, fixed: float, per_sample: float) -> PeakMemory:
    return tuple((max(0.0, intercept - fixed), slope - per_sample) for intercept, slope in peak)


def _without_recomputation(last: Layer, segment: Sequence[Layer]) -> Layer:
    """Return the last layer of a checkpointed segment without the segment's forward pass, which leads its backward."""
    num_recomputed_kernels = sum(len(layer.forward_kernels) for layer in segment)
    return replace(
        last,
        backward_flop=last.backward_flop - sum(layer.forward_flop for layer in segment),
        backward_bytes=last.backward_bytes - sum(layer.forward_bytes for layer in segment),
        backward_fixed_flop=last.backward_fixed_flop - sum(layer.forward_fixed_flop for layer in segment),
        backward_fixed_bytes=last.backward_fixed_bytes - sum(layer.forward_fixed_bytes for layer in segment),
        num_backward_kernels=last.num_backward_kernels - sum(layer.num_kernels for layer in segment),
        backward_kernels=last.backward_kernels[num_recomputed_kernels:],
    )


def _without_weight_casts(layer: Layer) -> Layer:
    """Undo `with_weight_casts`, which puts one kernel per parameter first in forward and last in backward."""
    count = len(layer.parameters)
    if not (count and layer.forward_kernels and layer.backward_kernels):
        return layer
    return with_kernels(layer, layer.forward_kernels[count:], layer.backward_kernels[:-count])


def _subtract_tied_gradient_memory(workload: Workload, layers_by_block: Sequence[list[TracedLayer]]) -> None:
    """Subtract the gradients of tied weights from each layer's traced peak memory, to avoid counting them twice.

    Such a gradient exists from the backward of the last block that uses the weight to that of the first.
    """
    tied = tied_parameter_names(workload)
    for parameter in workload.parameters:
        if parameter.name not in tied:
            continue
        users = [index for index, block in enumerate(workload.blocks) if parameter.name in block.tied_parameters]
        nbytes = parameter.numel * workload.compute_element_size
        for items in layers_by_block[users[0] : users[-1]]:
            for position, item in enumerate(items):
                held = _subtract_from_peak_memory(item.layer.backward_held, nbytes, 0.0)
                items[position] = item._replace(layer=replace(item.layer, backward_held=held))


def _assign_layer_sharding_roles(workload: Workload, traced: Sequence[TracedLayer]) -> Iterator[TracedLayer]:
    pair_members = _find_tensor_parallel_layers(workload, traced)
    special_roles = _find_vocab_and_expert_layers([item.layer for item in traced])
    between = None  # set from a column-parallel layer until its row-parallel one
    for index, item in enumerate(traced):
        module = item.layer.name.partition("#")[0]
        member = pair_members.get(module, between)
        if member is None:
            role, num_slices = special_roles.get(index, ("other", 1))
            yield item._replace(role=role, num_slices=num_slices)
            continue
        between = None if member.role == "rows" else member._replace(role="between")
        yield member._replace(layer=item.layer, recomputed=item.recomputed)


def _find_tensor_parallel_layers(workload: Workload, traced: Sequence[TracedLayer]) -> dict[str, TracedLayer]:
    """Return the role and slices of each column- and row-parallel module, by name. Their `layer` is a placeholder."""
    matmuls = {item.layer.name: find_matmul(item.layer) for item in traced}
    members = {}
    for pair in workload.tp_pairs:
        column = matmuls.get(pair.columns[0])
        row = matmuls.get(pair.rows[0])
        if not (column and row):
            continue
        # A single projection that is wider than the next layer's input computes several tensors, like Q, K and V.
        is_fused = len(pair.columns) == 1 and column.shapes[-1][-1] != row.shapes[-3][-1]
        for name in pair.columns:
            members[name] = TracedLayer(Layer(name=name), "columns", pair.num_slices, has_fused_projection=is_fused)
        for name in pair.rows:
            members[name] = TracedLayer(Layer(name=name), "rows", pair.num_slices, has_fused_projection=is_fused)
    return members


def _find_vocab_and_expert_layers(layers: Sequence[Layer]) -> dict[int, tuple[LayerRole, int]]:
    """Find embeddings, the LM head, the loss and MoE experts: layer index to role and shardable row or expert count."""
    roles: dict[int, tuple[LayerRole, int]] = {}
    last_linear = None
    for index, layer in enumerate(layers):
        stacked = [parameter.shape[0] for parameter in layer.parameters if len(parameter.shape) == 3]
        for kernel in layer.forward_kernels:
            if kernel.lookup:
                roles[index] = ("table", kernel.lookup.rows)
            elif op_base_name(kernel.op) == "_grouped_mm":
                roles[index] = ("experts", kernel.shapes[1][0][0])
            elif stacked and op_base_name(kernel.op) == "bmm" and not all(map(has_batch_dim, kernel.shapes)):
                roles[index] = ("experts", stacked[0])
        matmul = find_matmul(layer)
        if matmul:
            last_linear = (index, matmul)
    if last_linear is None:
        return roles

    # The last linear layer is an LM head if it has one output for each row of an embedding table.
    head, matmul = last_linear
    vocab_size = matmul.shapes[-1][-1][0]
    embeddings = [index for index, role in roles.items() if role == ("table", vocab_size)]
    if embeddings:
        for index in range(head, len(layers)):
            roles[index] = ("loss", vocab_size)
        roles[embeddings[0]] = ("embedding", vocab_size)
        roles[head] = ("head", vocab_size)
    return roles
