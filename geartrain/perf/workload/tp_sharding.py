"""The workload of one rank under tensor parallelism of degree S: smaller matmuls, same batch.

    columns    y = x W       W and y have 1/S of the output features; x is replicated
    between                  1/S of every tensor
    rows       y = x W       W and x have 1/S of the input features; y has full size
    apart      with sequence parallelism, a block's remaining layers: 1/S of the sequence

Saved activations and peak memory shrink accordingly. All other layers ("whole") are replicated.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate
from math import prod
from typing import Literal

from geartrain.common.errors import StrategyError
from geartrain.perf.workload.spec import (
    UNUSED,
    BatchExtent,
    BatchLine,
    Block,
    Kernel,
    Layer,
    ParameterSpec,
    PeakMemory,
    SequenceBlock,
    StepMemory,
    TPPair,
    Workload,
)

TPRole = Literal["whole", "columns", "between", "rows", "apart"]


def divisible_tp_pairs(tp_pairs: Sequence[TPPair], tp: int) -> tuple[TPPair, ...]:
    """Return the TP pairs that can be sharded evenly across `tp` ranks."""
    return tuple(pair for pair in tp_pairs if pair.num_slices % tp == 0)


def tp_pairs_within_blocks(tp_pairs: Sequence[TPPair], blocks: Sequence[Block]) -> tuple[TPPair, ...]:
    """Return the TP pairs that lie within one block, so that no pipeline boundary can separate them."""
    return tuple(
        pair for pair in tp_pairs if any(all(map(block.contains, (*pair.columns, *pair.rows))) for block in blocks)
    )


def with_block_local_tp_pairs(workload: Workload) -> Workload:
    """Return the workload without the TP pairs that span blocks. The result is cached."""
    cache: list[Workload] = workload.__dict__.setdefault("cuttable", [])
    if not cache:
        tp_pairs = tp_pairs_within_blocks(workload.tp_pairs, workload.blocks)
        cache.append(workload if tp_pairs == workload.tp_pairs else replace(workload, tp_pairs=tp_pairs))
    return cache[0]


def sequence_parallel_blocks(
    name: str, blocks: Sequence[SequenceBlock], tp_pairs: Sequence[TPPair], tp: int
) -> tuple[SequenceBlock, ...]:
    """Return the blocks whose sequence dimension can be sharded evenly across `tp` ranks.

    Args:
        name: Model name for error messages.
        blocks, tp_pairs: Those of the unsharded model.

    Raises:
        StrategyError: If there are no such blocks.
    """
    shardable = shardable_sequence_blocks(blocks, tp_pairs, tp)
    if not shardable:
        raise StrategyError(_unsupported_sp_message(name, blocks, tp))
    feeds_unsharded = {block.producer for block in blocks if block.module not in shardable}
    return tuple(
        replace(
            block,
            producer=block.producer if block.producer in shardable else "",
            needs_full_output=block.needs_full_output or block.module in feeds_unsharded,
        )
        for block in shardable.values()
    )


def shardable_sequence_blocks(
    blocks: Sequence[SequenceBlock], tp_pairs: Sequence[TPPair], tp: int
) -> dict[str, SequenceBlock]:
    """Return the blocks that support sequence parallelism of degree `tp`, unmodified and by name."""
    shardable = dict[str, SequenceBlock]()
    for block in blocks:
        pairs = [pair for pair in tp_pairs if block.contains(pair.columns[0])]
        # A block without TP pairs, such as the final norm, keeps the sharding of its input.
        if (
            (pairs or block.producer in shardable)
            and block.seq_len % tp == 0
            and len(divisible_tp_pairs(pairs, tp)) == len(pairs)
        ):
            shardable[block.module] = block
    return shardable


def _unsupported_sp_message(name: str, blocks: Sequence[SequenceBlock], tp: int) -> str:
    if not blocks:
        reason = "has no blocks that treat the positions of a sequence apart, as those of transformers do"
    elif uneven := next((block.seq_len for block in blocks if block.seq_len % tp), None):
        reason = f"has sequences of {uneven} positions, which {tp} workers cannot share evenly"
    else:
        reason = f"has no blocks of which {tp} workers can split all linear layers (nn.Linear) evenly"
    return f"sequence_parallel=true: {name} {reason}; give another size, or sequence_parallel=false"


def layer_tp_roles(workload: Workload, tp: int, sequence_parallel: bool = False) -> list[TPRole]:
    """Return the tensor-parallel role of each layer."""
    tp_pairs = divisible_tp_pairs(workload.tp_pairs, tp)
    blocks = (
        sequence_parallel_blocks(workload.name, workload.sequence_blocks, workload.tp_pairs, tp)
        if sequence_parallel
        else ()
    )
    columns = {name for pair in tp_pairs for name in pair.columns}
    rows = {name for pair in tp_pairs for name in pair.rows}
    layer_roles, in_tp_region = list[TPRole](), False
    for layer in workload.layers:
        if layer.name in columns:
            layer_roles.append("columns")
            in_tp_region = True
        elif layer.name in rows:
            layer_roles.append("rows")
            in_tp_region = False
        elif in_tp_region and layer.name != UNUSED:
            layer_roles.append("between")
        else:
            layer_roles.append(
                "apart" if any(block.contains(layer.name.partition("#")[0]) for block in blocks) else "whole"
            )
    return layer_roles


def shard_workload(workload: Workload, tp: int, sequence_parallel: bool = False) -> Workload:
    """Return the workload of one of `tp` ranks. It is cached, so cost estimates can be reused.

    Args:
        sequence_parallel: Whether to shard the sequence dimension too. Raises `StrategyError` if that is impossible.
    """
    if tp == 1:
        return workload
    cache: dict[tuple[int, bool], Workload] = workload.__dict__.setdefault("split for", {})
    if (tp, sequence_parallel) not in cache:
        cache[tp, sequence_parallel] = _shard_workload(workload, tp, sequence_parallel)
    return cache[tp, sequence_parallel]


def _shard_workload(workload: Workload, tp: int, sequence_parallel: bool) -> Workload:
    layer_roles, sharder = layer_tp_roles(workload, tp, sequence_parallel), _KernelSharder(tp)
    unsharded = [_without_recomputed(workload.layers, index) for index in range(len(workload.layers))]
    changed = [_shard_layer(layer, role, tp, sharder) for layer, role in zip(unsharded, layer_roles, strict=True)]
    changed = [_with_recomputed(changed, index) for index in range(len(changed))]
    before = _cumulative_activations(workload.layers)
    freed = [unsharded - local for unsharded, local in zip(before, _cumulative_activations(changed), strict=True)]
    layers = [
        _with_held_memory(item, layer, role, tp, *held)
        for item, layer, role, held in zip(
            changed, workload.layers, layer_roles, zip(before, freed, strict=True), strict=False
        )
    ]
    local = replace(workload, layers=tuple(layers), tp_pairs=(), sequence_blocks=())
    return replace(local, memory=workload.memory and _sharded_memory(local, workload))


def _without_recomputed(layers: Sequence[Layer], index: int) -> Layer:
    """Return a layer without the recomputation that precedes its backward pass."""
    layer, recomputed = layers[index], _recomputed(layers, index)
    if not recomputed:
        return layer
    return replace(
        layer,
        backward_kernels=layer.backward_kernels[sum(len(item.forward_kernels) for item in recomputed) :],
        recomputed_flop=layer.recomputed_flop - sum(item.forward_flop for item in recomputed),
    )


def _with_recomputed(layers: Sequence[Layer], index: int) -> Layer:
    """Return a layer with the recomputation added back to its backward pass."""
    layer, recomputed = layers[index], _recomputed(layers, index)
    if not recomputed:
        return layer
    return _with_backward(
        replace(layer, recomputed_flop=layer.recomputed_flop + sum(item.forward_flop for item in recomputed)),
        (*(kernel for item in recomputed for kernel in item.forward_kernels), *layer.backward_kernels),
    )


def _recomputed(layers: Sequence[Layer], index: int) -> Sequence[Layer]:
    return layers[index + 1 - layers[index].recomputed_layers : index + 1]


def _sharded_memory(local: Workload, unsharded: Workload) -> StepMemory:
    """Return the step memory of one TP rank."""
    assert unsharded.memory is not None
    mixed = unsharded.dtype in ("bf16", "fp16") and unsharded.element_size == 4
    copies = 2 * local.num_parameters if mixed else 0  # 16-bit copies of the parameters

    def with_copies(lines: Iterable[BatchLine]) -> PeakMemory:
        return tuple((fixed + copies, per_sample) for fixed, per_sample in lines)

    return replace(
        unsharded.memory,
        forward=with_copies(line for layer in local.layers for line in layer.forward_held),
        backward_kept=with_copies(line for layer in local.layers for line in layer.backward_held),
        backward_fresh=with_copies(_with_gradients(local.layers, local.element_size)),
        update=round(unsharded.memory.update * local.num_parameters / unsharded.num_parameters),
    )


def tp_all_reduce_sizes(workload: Workload, tp: int) -> tuple[dict[int, int], dict[int, int]]:
    """Return the elements all-reduced per sample in forward and in backward, by layer index.

    Forward reduces the output of each TP pair. Backward reduces its input gradient, and its output again if it is
    recomputed.

    Args:
        workload: Unsharded workload.
    """
    cache: dict[int, tuple[dict[int, int], dict[int, int]]] = workload.__dict__.setdefault("sums for", {})
    if tp not in cache:
        layer_indices = {layer.name: index for index, layer in enumerate(workload.layers)}
        forward, backward = dict[int, int](), dict[int, int]()
        recomputed = {
            item
            for index, layer in enumerate(workload.layers)
            for item in range(index + 1 - layer.recomputed_layers, index + 1)
        }
        for pair in divisible_tp_pairs(workload.tp_pairs, tp) if tp > 1 else ():
            last, first = layer_indices[pair.rows[0]], layer_indices[pair.columns[0]]
            forward[last] = _numel(workload.layers[last], -1)
            backward[first] = _numel(workload.layers[first], -3)
            if last in recomputed:
                backward[last] = forward[last]
        cache[tp] = forward, backward
    return cache[tp]


@dataclass(frozen=True, slots=True)
class TPCollective:
    """A collective within a TP group.

    Attributes:
        layer_index: Layer at which it runs.
        backward: True if it runs when the layer's gradient is ready, False if before the layer's forward.
        kind: Collective type.
        numel: Elements per sample of the unsharded tensor.
    """

    layer_index: int
    backward: bool
    kind: Literal["all_reduce", "all_gather", "reduce_scatter"]
    numel: int


def tp_collectives(workload: Workload, tp: int, sequence_parallel: bool = False) -> tuple[TPCollective, ...]:
    """Return all TP collectives of a step. Those at the same layer are in execution order.

    A TP pair all-reduces its output in forward and its input gradient in backward. With sequence parallelism, each
    direction has an all-gather before the pair and a reduce-scatter after it. There is another all-gather wherever
    forward or backward leaves a sequence-parallel region.

    Args:
        workload: Unsharded workload.
    """
    cache: dict[tuple[int, bool], tuple[TPCollective, ...]] = workload.__dict__.setdefault("exchanges for", {})
    if (tp, sequence_parallel) not in cache:
        forward, backward = tp_all_reduce_sizes(workload, tp)
        collectives: Iterable[TPCollective] = (
            *(TPCollective(index, False, "all_reduce", numel) for index, numel in forward.items()),
            *(TPCollective(index, True, "all_reduce", numel) for index, numel in backward.items()),
        )
        if sequence_parallel:
            collectives = _sequence_parallel_collectives(workload, tp, forward, backward)
        # Layers without parameters do not run in meta execution, so use the nearest trainable layer.
        trained = [index for index, layer in enumerate(workload.layers) if layer.parameters and layer.name != UNUSED]
        cache[tp, sequence_parallel] = tuple(
            replace(collective, layer_index=min(trained, key=lambda index: abs(index - collective.layer_index)))
            for collective in collectives
        )
    return cache[tp, sequence_parallel]


def _sequence_parallel_collectives(
    workload: Workload, tp: int, forward: Mapping[int, int], backward: Mapping[int, int]
) -> Iterator[TPCollective]:
    blocks = sequence_parallel_blocks(workload.name, workload.sequence_blocks, workload.tp_pairs, tp)
    layer_indices = {layer.name: index for index, layer in enumerate(workload.layers)}
    for pair in divisible_tp_pairs(workload.tp_pairs, tp):
        last, first = layer_indices[pair.rows[0]], layer_indices[pair.columns[0]]
        output_numel, input_numel = forward[last], backward[first]
        recomputed = (False, True) if last in backward else (False,)
        if any(block.contains(pair.columns[0]) for block in blocks):
            for in_backward in recomputed:
                yield TPCollective(first, in_backward, "all_gather", input_numel)
                yield TPCollective(last, in_backward, "reduce_scatter", output_numel)
            yield TPCollective(last, True, "all_gather", output_numel)
            yield TPCollective(first, True, "reduce_scatter", input_numel)
        else:
            yield from (TPCollective(last, in_backward, "all_reduce", output_numel) for in_backward in recomputed)
            yield TPCollective(first, True, "all_reduce", input_numel)
    for block in blocks:
        block_layers = [index for index, layer in enumerate(workload.layers) if block.contains(layer.name)]
        if block.needs_full_output:
            yield TPCollective(block_layers[-1], False, "all_gather", block.seq_len * block.hidden_size)
        if not block.producer:
            yield TPCollective(block_layers[0], True, "all_gather", block.seq_len * block.hidden_size)


def sequence_parallel_parameters(workload: Workload, tp: int) -> tuple[str, ...]:
    """Return, in order of use, the parameters whose gradients sequence parallelism must all-reduce."""
    blocks = sequence_parallel_blocks(workload.name, workload.sequence_blocks, workload.tp_pairs, tp)
    return tuple(dict.fromkeys(name for block in blocks for name in block.parameters))


def _numel(layer: Layer, position: int) -> int:
    matmul = next(kernel for kernel in layer.forward_kernels if _is_matmul(kernel))
    return prod(fixed + per_sample for fixed, per_sample in matmul.shapes[position])


def _cumulative_activations(layers: Sequence[Layer]) -> list[float]:
    """Return the prefix sums of saved activation bytes per sample, from zero to the total."""
    return list(accumulate((layer.activation for layer in layers), initial=0.0))


class _KernelSharder:
    """Shards tuples of kernels with memoization, so that repeated blocks keep sharing cached costs."""

    def __init__(self, tp: int) -> None:
        self._size = tp
        self._cache: dict[tuple[int, TPRole, bool], tuple[Kernel, ...]] = {}

    def __call__(self, kernels: tuple[Kernel, ...], role: TPRole, backward: bool) -> tuple[Kernel, ...]:
        key = id(kernels), role, backward  # they live as long as the workload that is being split
        if key not in self._cache:
            self._cache[key] = tuple(_shard_kernel(kernel, role, self._size, backward) for kernel in kernels)
        return self._cache[key]


def _shard_layer(layer: Layer, role: TPRole, tp: int, sharder: _KernelSharder) -> Layer:
    """Return one rank's shard of a layer, leaving its peak memory unchanged."""
    if role == "whole":
        return layer
    forward, backward = sharder(layer.forward_kernels, role, False), sharder(layer.backward_kernels, role, True)
    changed = replace(
        layer,
        parameters=layer.parameters
        if role == "apart"
        else tuple(_shard_parameter(p, role, tp) for p in layer.parameters),
        forward_flop=_total(forward, "flop")[1],
        forward_fixed_flop=_total(forward, "flop")[0],
        forward_bytes=_total(forward, "nbytes")[1],
        forward_fixed_bytes=_total(forward, "nbytes")[0],
        activation=layer.activation if role == "columns" else layer.activation / tp,
        recomputed_flop=layer.recomputed_flop / tp,
        forward_kernels=forward,
    )
    return _with_backward(changed, backward)


def _with_backward(layer: Layer, kernels: tuple[Kernel, ...]) -> Layer:
    """Return the layer with new backward kernels and updated totals."""
    (fixed_flop, flop), (fixed_bytes, nbytes) = _total(kernels, "flop"), _total(kernels, "nbytes")
    return replace(
        layer,
        backward_flop=flop,
        backward_fixed_flop=fixed_flop,
        backward_bytes=nbytes,
        backward_fixed_bytes=fixed_bytes,
        backward_kernels=kernels,
    )


def _total(kernels: Sequence[Kernel], what: Literal["flop", "nbytes"]) -> BatchLine:
    lines = [(kernel.count, getattr(kernel, what)) for kernel in kernels]
    return sum(count * line[0] for count, line in lines), sum(count * line[1] for count, line in lines)


def _shard_parameter(parameter: ParameterSpec, role: TPRole, tp: int) -> ParameterSpec:
    """Return one rank's shard of an `(out, in)` weight or a bias. Row-parallel biases stay unsharded."""
    shape = list(parameter.shape)
    if role == "columns":
        shape[0] = -(-shape[0] // tp)
    elif len(shape) > 1:
        shape[1] = -(-shape[1] // tp)
    return replace(parameter, shape=tuple(shape))


# --- kernels ----------------------------------------------------------------------------------------------------------


def _is_matmul(kernel: Kernel) -> bool:
    """Return whether the kernel is a matmul, with or without a bias."""
    return kernel.op.split(".")[1] in ("mm", "addmm", "_addmm_activation")


def _shard_kernel(kernel: Kernel, role: TPRole, tp: int, backward: bool) -> Kernel:
    """Return the kernel as it runs on one rank's shards."""
    shard_dims = list(_shard_dims(kernel, role, backward))
    shapes = tuple(
        tuple(_divided(extent, tp) if position == dimension else extent for position, extent in enumerate(shape))
        for shape, dimension in zip(kernel.shapes, shard_dims, strict=True)
    )
    fixed, per_sample = (_numel_of(shapes, grows) / (_numel_of(kernel.shapes, grows) or 1.0) for grows in (False, True))
    flop_scale = 1 / tp if _is_matmul(kernel) else per_sample
    return replace(
        kernel,
        shapes=shapes,
        flop=(kernel.flop[0] * flop_scale, kernel.flop[1] * flop_scale),
        nbytes=(kernel.nbytes[0] * fixed, kernel.nbytes[1] * per_sample),
    )


def _numel_of(shapes: Sequence[Sequence[BatchExtent]], grows: bool) -> float:
    """Count the elements of the batch-dependent tensors (at batch size 1) if `grows`, else the rest."""
    chosen = (shape for shape in shapes if any(per_sample for _, per_sample in shape) == grows)
    return float(sum(prod(fixed + per_sample for fixed, per_sample in shape) for shape in chosen))


def _shard_dims(kernel: Kernel, role: TPRole, backward: bool) -> Iterator[int | None]:
    """Yield the sharded dimension of each of the kernel's tensors, or None if it is replicated."""
    if role == "apart":
        yield from (_sequence_dim(shape) for shape in kernel.shapes)
    elif role == "between":
        yield from (_feature_dim(shape) for shape in kernel.shapes)
    elif _is_matmul(kernel):
        yield from (0 if role == "columns" else None for _ in kernel.shapes[:-3])  # the bias
        yield from _matmul_shard_dims(kernel, role, backward)
    else:  # weight casts, bias reductions, output gradients and accumulated input gradients
        unsharded = role == "rows" or kernel.op.startswith("aten.add")
        for shape in kernel.shapes:
            if len(shape) == 2 and shape[0][0] > 1:
                yield 1 if role == "rows" else 0
            else:
                yield None if unsharded or not shape else len(shape) - 1


def _matmul_shard_dims(kernel: Kernel, role: TPRole, backward: bool) -> tuple[int | None, int | None, int | None]:
    """Return the sharded dims of (m, k) (k, n) = (m, n): x W in forward, g W' or g' x in backward."""
    of_weight = backward and kernel.shapes[-2][0][1] > 0  # it sums over samples
    if of_weight:
        return (0, None, 0) if role == "columns" else (None, 1, 1)
    inner = (role == "rows") != backward
    return (1, 0, None) if inner else (None, 1, 1)


def _feature_dim(shape: Sequence[BatchExtent]) -> int | None:
    """Return the head or feature dim: first if merged with the batch in 3D, second in 4D, else last."""
    if len(shape) == 4:
        return 1 if shape[1][0] > 1 else 2
    if len(shape) == 3 and shape[0][1] > 1:
        return 0
    return len(shape) - 1 if shape and any(per_sample for _, per_sample in shape) else None


def _sequence_dim(shape: Sequence[BatchExtent]) -> int | None:
    """Return the sequence dimension, which follows the batch dimension or is merged with it."""
    if not shape or not shape[0][1]:
        return None
    return 0 if shape[0][1] > 1 else 1 if len(shape) > 1 else None


def _divided(extent: BatchExtent, tp: int) -> BatchExtent:
    fixed, per_sample = extent
    return -(-fixed // tp), -(-per_sample // tp)


# --- memory -----------------------------------------------------------------------------------------------------------


def _with_held_memory(sharded: Layer, unsharded: Layer, role: TPRole, tp: int, before: float, freed: float) -> Layer:
    """Return the sharded layer with its peak memory updated.

    Args:
        unsharded: The layer before sharding.
        before: Bytes per sample saved by earlier layers before sharding.
        freed: The part of `before` that sharding removes from a rank.
    """
    share = _local_activation_fraction(unsharded, role, tp)

    def shrink(peak: PeakMemory, kept: float, saved: float) -> PeakMemory:
        return tuple(
            (
                fixed * (1 if role in ("whole", "apart") else 1 / tp),
                (kept - saved) + max(per_sample - kept, 0.0) * share,
            )
            for fixed, per_sample in peak
        )

    freed_here = unsharded.activation - sharded.activation
    return replace(
        sharded,
        forward_held=shrink(unsharded.forward_held, before, freed),
        backward_held=shrink(unsharded.backward_held, before + unsharded.activation, freed + freed_here),
    )


def _local_activation_fraction(layer: Layer, role: TPRole, tp: int) -> float:
    """Return the fraction of a layer's inputs and outputs that one rank holds."""
    weight = next((parameter.shape for parameter in layer.parameters if len(parameter.shape) == 2), None)
    if role in ("whole", "between", "apart") or weight is None:
        return 1.0 if role == "whole" else 1 / tp
    outputs, inputs = weight
    local = (outputs / tp + inputs) if role == "columns" else (outputs + inputs / tp)
    return local / (outputs + inputs)


def _with_gradients(layers: Sequence[Layer], element_size: int) -> Iterator[BatchLine]:
    """Yield the backward memory of each layer, including the gradients finished so far."""
    gradient_bytes = 0
    for layer in reversed(layers):
        yield from ((fixed + gradient_bytes, per_sample) for fixed, per_sample in layer.backward_held)
        gradient_bytes += element_size * sum(parameter.numel for parameter in layer.parameters)
