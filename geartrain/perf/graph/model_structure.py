"""A traced model's division into blocks, and how tensor or expert parallelism can shard each layer."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from typing import Literal, NamedTuple

from geartrain.perf.compute.matmul_dims import op_base_name
from geartrain.perf.graph.fsdp_units import enclosing_module
from geartrain.perf.graph.kernel_sharding import find_matmul, has_batch_dim
from geartrain.perf.workload.low_precision import remove_quantization_kernels
from geartrain.perf.workload.spec import UNUSED_PARAMS_LAYER, Block, Layer, ParameterSpec, PeakMemory, Workload
from geartrain.perf.workload.transforms import with_kernels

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
    """The layer costs of a model block. Identical blocks, e.g. transformer layers, share one so results can be
    cached.
    """

    layers: tuple[TracedLayer, ...]
    seq_len: int


@dataclass(frozen=True, eq=False)
class ModelBlock:
    """A model block, e.g. a transformer layer, with its layer costs and all its parameters, even frozen and
    tied ones.
    """

    block: Block
    template: BlockLayerCosts
    parameters: tuple[ParameterSpec, ...]

    @cached_property
    def name(self) -> str:
        """The block's name: that of the submodule that owns its parameters, or of its first submodule if none does."""
        owners = (enclosing_module(parameter.name, self.block.modules) for parameter in self.parameters)
        return next(filter(None, owners), self.block.modules[0])


@dataclass(frozen=True, eq=False)
class ModelStructure:
    """The blocks of a workload in order, and the layer that uses each parameter, by parameter name."""

    blocks: tuple[ModelBlock, ...]
    layer_by_parameter: dict[str, TracedLayer]


@lru_cache(maxsize=16)
def analyze_structure(workload: Workload) -> ModelStructure:
    """Group a workload's layers and parameters by block. A workload without blocks becomes a single block."""
    blocks = workload.blocks or (Block(modules=("",), shape=()),)
    index_of = {module: index for index, block in enumerate(blocks) for module in block.modules}
    traced = list(_assign_layer_sharding_roles(workload, list(_strip_checkpointing_and_casts(workload))))
    layers: list[list[TracedLayer]] = [[] for _ in blocks]
    current = 0
    first_use = dict[str, int]()
    for item in traced:
        current = index_of.get(enclosing_module(item.layer.name, index_of), current)
        layers[current].append(item)
        first_use.update((parameter.name, current) for parameter in item.layer.parameters)
    known = {parameter.name: parameter for parameter in (*workload.parameters, *workload.frozen_parameters)}
    parameters = [{name: known[name] for name in block.tied_parameters if name in known} for block in blocks]
    for name, parameter in known.items():
        parameters[index_of.get(enclosing_module(name, index_of), first_use.get(name, 0))][name] = parameter
    _subtract_tied_gradient_memory(workload, layers)
    seq_len = next((block.shape[0] for block in blocks[1:] if len(block.shape) == 2), 0)
    templates = dict[Hashable, BlockLayerCosts]()
    shared = [
        templates.setdefault(tuple(map(_layer_cost_cache_key, row)), BlockLayerCosts(tuple(row), seq_len))
        for row in layers
    ]
    by_module = {item.layer.name: item for item in traced}
    owners = {name: by_module[module] for name in known if (module := name.rpartition(".")[0]) in by_module}
    owners |= {parameter.name: item for item in traced for parameter in item.layer.parameters}
    return ModelStructure(tuple(map(ModelBlock, blocks, shared, (tuple(row.values()) for row in parameters))), owners)


def _layer_cost_cache_key(item: TracedLayer) -> Hashable:
    layer = item.layer
    totals = layer.forward_flop, layer.backward_flop, layer.forward_bytes, layer.backward_bytes, layer.activation
    fixed = layer.forward_fixed_flop, layer.backward_fixed_flop, layer.forward_fixed_bytes, layer.backward_fixed_bytes
    shapes = tuple(parameter.shape for parameter in layer.parameters)
    held = tuple(slope for _, slope in layer.backward_held)
    return item[1:], totals, fixed, layer.num_kernels, layer.num_backward_kernels, shapes, held, layer.fixed_activation


def _strip_checkpointing_and_casts(workload: Workload) -> Iterator[TracedLayer]:
    """Yield each layer's costs without activation recomputation and mixed-precision weight casts.

    Both depend on the parallel layout and are added back later. A layer's peak memory no longer includes the
    activations saved by earlier layers.
    """
    layers = [layer for layer in workload.layers if layer.name != UNUSED_PARAMS_LAYER]
    segments = {end - layer.recomputed_layers: end for end, layer in enumerate(layers, 1) if layer.recomputed_layers}
    start = 0
    saved = 0.0
    fixed = 0.0
    while start < len(layers):
        segment = layers[start : segments.get(start, start + 1)]
        recomputed = start in segments
        rebuilt = 0.0
        for layer in segment:
            activation = layer.recomputed_activation if recomputed else layer.activation
            rebuilt += activation
            plain = replace(
                _without_recomputation(layer, segment) if layer.recomputed_layers else layer,
                activation=activation,
                forward_held=_subtract_from_peak_memory(layer.forward_held, fixed, saved),
                backward_held=_subtract_from_peak_memory(
                    layer.backward_held, fixed + layer.fixed_activation, saved + rebuilt
                ),
            )
            fixed += layer.fixed_activation
            plain = _without_weight_casts(plain) if workload.has_master_weights else plain
            yield TracedLayer(remove_quantization_kernels(plain), recomputed=recomputed)
        start = start + len(segment)
        saved = saved + sum(layer.activation for layer in segment)


def _subtract_from_peak_memory(peak: PeakMemory, fixed: float, per_sample: float) -> PeakMemory:
    return tuple([(max(0.0, line[0] - fixed), line[1] - per_sample) for line in peak])


def _without_recomputation(layer: Layer, segment: Sequence[Layer]) -> Layer:
    totals = {
        f"backward_{name}": getattr(layer, f"backward_{name}") - sum(getattr(x, f"forward_{name}") for x in segment)
        for name in ("flop", "bytes", "fixed_flop", "fixed_bytes")
    }
    return replace(
        layer,
        **totals,
        num_backward_kernels=layer.num_backward_kernels - sum(item.num_kernels for item in segment),
        backward_kernels=layer.backward_kernels[sum(len(item.forward_kernels) for item in segment) :],
    )


def _without_weight_casts(layer: Layer) -> Layer:
    count = len(layer.parameters)
    if not (count and layer.forward_kernels and layer.backward_kernels):
        return layer
    return with_kernels(layer, layer.forward_kernels[count:], layer.backward_kernels[:-count])


def _subtract_tied_gradient_memory(workload: Workload, layers: Sequence[list[TracedLayer]]) -> None:
    """Subtract the gradients of tied weights from each layer's traced peak memory, to avoid counting them twice."""
    tied = {name for block in workload.blocks for name in block.tied_parameters}
    for parameter in (parameter for parameter in workload.parameters if parameter.name in tied):
        users = [index for index, block in enumerate(workload.blocks) if parameter.name in block.tied_parameters]
        nbytes = parameter.numel * workload.compute_element_size
        for row in layers[users[0] : users[-1]]:
            row[:] = [
                item._replace(
                    layer=replace(
                        item.layer, backward_held=_subtract_from_peak_memory(item.layer.backward_held, nbytes, 0.0)
                    )
                )
                for item in row
            ]


def _assign_layer_sharding_roles(workload: Workload, traced: Sequence[TracedLayer]) -> Iterator[TracedLayer]:
    layers = {item.layer.name: item.layer for item in traced}
    members = dict[str, TracedLayer]()
    for pair in workload.tp_pairs:
        column, row = (
            find_matmul(layers[name]) if name in layers else None for name in (pair.columns[0], pair.rows[0])
        )
        if column and row:
            fused = len(pair.columns) == 1 and column.shapes[-1][-1] != row.shapes[-3][-1]
            member = TracedLayer(layers[pair.rows[0]], "rows", pair.num_slices, has_fused_projection=fused)
            members |= dict.fromkeys(pair.columns, member._replace(role="columns")) | dict.fromkeys(pair.rows, member)
    special = _find_vocab_and_expert_layers([item.layer for item in traced])
    inside = None
    for index, item in enumerate(traced):
        if like := members.get(item.layer.name.partition("#")[0], inside):
            inside = None if like.role == "rows" else like._replace(role="between")
            yield like._replace(layer=item.layer, recomputed=item.recomputed)
        else:
            role, num_slices = special.get(index, ("other", 1))
            yield item._replace(role=role, num_slices=num_slices)


def _find_vocab_and_expert_layers(layers: Sequence[Layer]) -> dict[int, tuple[LayerRole, int]]:
    """Find embeddings, the LM head, the loss and MoE experts: layer index to role and shardable row or expert count."""
    roles = dict[int, tuple[LayerRole, int]]()
    for index, layer in enumerate(layers):
        stacked = [parameter.shape[0] for parameter in layer.parameters if len(parameter.shape) == 3]
        for kernel in layer.forward_kernels:
            if kernel.lookup:
                roles[index] = "table", kernel.lookup.rows
            elif op_base_name(kernel.op) == "_grouped_mm":
                roles[index] = "experts", kernel.shapes[1][0][0]
            elif stacked and op_base_name(kernel.op) == "bmm" and not all(map(has_batch_dim, kernel.shapes)):
                roles[index] = "experts", stacked[0]
    head = next((index for index in reversed(range(len(layers))) if find_matmul(layers[index])), None)
    if head is not None and (matmul := find_matmul(layers[head])):
        vocab_size = matmul.shapes[-1][-1][0]
        if embeddings := [index for index, role in roles.items() if role == ("table", vocab_size)]:
            roles |= {index: ("loss", vocab_size) for index in range(head, len(layers))}
            roles |= {embeddings[0]: ("embedding", vocab_size), head: ("head", vocab_size)}
    return roles
