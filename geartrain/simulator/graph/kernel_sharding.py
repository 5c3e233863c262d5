"""Scaling of a traced layer's kernels, parameters and memory to one rank's shard.

columns     y = x W    W and y have 1/n of the output features; x is replicated
between                1/n of the heads or features of every tensor
rows        y = x W    W and x have 1/n of the input features; y has full size
sequence               1/n of the tokens of every tensor
weights                1/n of the rows of an embedding table, or of the experts
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from math import prod
from typing import Literal

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.simulator.compute.matmul_dims import op_base_name
from geartrain.simulator.workload.spec import BatchDependentDim, Kernel, Layer, ParameterSpec, PeakMemory
from geartrain.simulator.workload.transforms import with_kernels

ShardStyle = Literal["columns", "between", "rows", "sequence", "weights"]

_Shape = tuple[BatchDependentDim, ...]
_SHARDED_WEIGHT_DIMS: dict[ShardStyle, int] = {"columns": 0, "weights": 0, "rows": 1}
_sharded_layers: LRUCache[Layer] = LRUCache(4096)


def is_matmul(kernel: Kernel) -> bool:
    """Return whether the kernel is a 2D matmul, with or without a bias."""
    return op_base_name(kernel.op) in ("mm", "addmm", "_addmm_activation", "linear")


def find_matmul(layer: Layer) -> Kernel | None:
    """Return the first matmul of a layer's forward pass. Its last three tensors are input, weight and output."""
    for kernel in layer.forward_kernels:
        if is_matmul(kernel):
            return kernel
    return None


def numel_per_sample(shape: Sequence[BatchDependentDim]) -> int:
    """Return the number of elements of a tensor at batch size 1."""
    return prod(fixed + per_sample for fixed, per_sample in shape)


def has_batch_dim(shape: Sequence[BatchDependentDim]) -> bool:
    """Return whether a tensor grows with the batch size."""
    return any(per_sample for _, per_sample in shape)


def shard_parameter(parameter: ParameterSpec, style: ShardStyle, degree: float) -> ParameterSpec:
    """Return one rank's shard of an `(out, in)` weight or a bias. Row-parallel biases stay unsharded."""
    shape = list(parameter.shape)
    dim = _SHARDED_WEIGHT_DIMS.get(style)
    if dim is not None and dim < len(shape):
        shape[dim] = _sharded_dim_size(shape[dim], degree)
    return ParameterSpec(parameter.name, tuple(shape), parameter.index, parameter.element_size)


def shard_layer(layer: Layer, style: ShardStyle, degree: float, seq_len: int = 0) -> Layer:
    """Scale a layer's kernel costs, parameters and memory to one of `degree` shards.

    `degree` is fractional for a padded vocabulary. Sharding in the "sequence" style requires `seq_len`.
    """
    if degree == 1:
        return layer
    # Layouts that shard a layer alike get the same kernels, whose costs and times are cached by identity.
    key = (IdentityKey(layer), style, degree, seq_len)
    return _sharded_layers.get_or_compute(key, partial(_shard_layer, layer, style, degree, seq_len))


def _shard_layer(layer: Layer, style: ShardStyle, degree: float, seq_len: int) -> Layer:
    forward = [_shard_kernel(kernel, style, degree, False, seq_len) for kernel in layer.forward_kernels]
    backward = [_shard_kernel(kernel, style, degree, True, seq_len) for kernel in layer.backward_kernels]
    sharded = with_kernels(layer, forward, backward) if forward or backward else layer
    weight_fraction = 1 if style == "sequence" else 1 / degree
    activation_fraction = _activation_fraction_per_rank(layer, style, degree)
    saves_replicated_input = style in ("columns", "weights")
    activation = layer.activation if saves_replicated_input else layer.activation / degree
    return replace(
        sharded,
        parameters=tuple(shard_parameter(parameter, style, degree) for parameter in layer.parameters),
        activation=activation,
        fixed_activation=layer.fixed_activation * weight_fraction,
        forward_held=_scale_peak_memory(layer.forward_held, weight_fraction, activation_fraction),
        backward_held=_scale_peak_memory(layer.backward_held, weight_fraction, activation_fraction),
    )


def _scale_peak_memory(peak: PeakMemory, fixed_factor: float, per_sample_factor: float) -> PeakMemory:
    return tuple((fixed * fixed_factor, per_sample * per_sample_factor) for fixed, per_sample in peak)


def _activation_fraction_per_rank(layer: Layer, style: ShardStyle, degree: float) -> float:
    """Return the fraction of a layer's inputs and outputs that one rank holds."""
    if style == "weights":
        return 1.0
    matmul = find_matmul(layer)
    if style not in ("columns", "rows") or matmul is None:
        return 1 / degree
    inputs = numel_per_sample(matmul.shapes[-3])
    outputs = numel_per_sample(matmul.shapes[-1])
    if style == "columns":
        return (outputs / degree + inputs) / (outputs + inputs)
    return (outputs + inputs / degree) / (outputs + inputs)


def _sharded_dim_size(size: int, degree: float) -> int:
    if size == 0:  # the unused half of a `BatchDependentDim`
        return 0
    return max(1, round(size / degree))


def _shard_shape(shape: _Shape, dim: int | None, degree: float) -> _Shape:
    if dim is None or not 0 <= dim < len(shape):
        return shape
    fixed, per_sample = shape[dim]
    sharded = (_sharded_dim_size(fixed, degree), _sharded_dim_size(per_sample, degree))
    return (*shape[:dim], sharded, *shape[dim + 1 :])


def _total_numel(shapes: Sequence[_Shape], *, batched: bool) -> int:
    return sum(numel_per_sample(shape) for shape in shapes if has_batch_dim(shape) == batched)


def _shard_kernel(kernel: Kernel, style: ShardStyle, degree: float, backward: bool, seq_len: int) -> Kernel:
    dims = _shard_dims(kernel, style, backward, seq_len)
    shapes = tuple(_shard_shape(shape, dim, degree) for shape, dim in zip(kernel.shapes, dims, strict=True))
    # Memory traffic shrinks like the tensors: the fixed part like the weights, and the rest like the activations.
    weight_fraction = _total_numel(shapes, batched=False) / max(1, _total_numel(kernel.shapes, batched=False))
    activation_fraction = _total_numel(shapes, batched=True) / max(1, _total_numel(kernel.shapes, batched=True))
    flop_fraction = activation_fraction
    if is_matmul(kernel) or style == "sequence":
        flop_fraction = 1 / degree
    return replace(
        kernel,
        shapes=shapes,
        flop=(kernel.flop[0] * flop_fraction, kernel.flop[1] * flop_fraction),
        nbytes=(kernel.nbytes[0] * weight_fraction, kernel.nbytes[1] * activation_fraction),
    )


def _shard_dims(kernel: Kernel, style: ShardStyle, backward: bool, seq_len: int) -> list[int | None]:
    """Return the sharded dimension of each of the kernel's tensors, or None if it is replicated."""
    if style == "sequence":
        dims = [_sequence_dim(shape, seq_len) for shape in kernel.shapes]
        if "attention" in kernel.op:  # every rank attends to all keys and values
            keys = 2 if backward else 1  # backward has the output gradient before the queries
            for index in range(keys, min(keys + 2, len(dims))):
                dims[index] = None
        return dims
    if style == "weights":
        return [None if has_batch_dim(shape) else 0 for shape in kernel.shapes]
    if style == "between":
        return [_feature_dim(shape) for shape in kernel.shapes]
    if is_matmul(kernel):
        bias_dim = 0 if style == "columns" else None
        num_biases = len(kernel.shapes) - 3
        return [bias_dim] * num_biases + _matmul_shard_dims(kernel, style, backward)
    # What remains are bias reductions, output gradients and accumulated input gradients.
    if style == "rows" or kernel.op.startswith("aten.add"):
        return [None] * len(kernel.shapes)
    return [len(shape) - 1 for shape in kernel.shapes]


def _matmul_shard_dims(kernel: Kernel, style: ShardStyle, backward: bool) -> list[int | None]:
    """Return the sharded dimensions of A, B and C in a linear layer's `C = A B`."""
    splits_rows: list[int | None] = [0, None, 0]
    splits_columns: list[int | None] = [None, 1, 1]
    splits_inner: list[int | None] = [1, 0, None]
    if not backward:  # y = x W
        return splits_columns if style == "columns" else splits_inner
    if has_batch_dim(kernel.shapes[-1]):  # dx = dy W^T
        return splits_inner if style == "columns" else splits_columns
    return splits_rows if style == "columns" else splits_columns  # dW^T = dy^T x


def _feature_dim(shape: Sequence[BatchDependentDim]) -> int | None:
    """Return the dimension of an activation that tensor parallelism shards: its heads or features.

    This is dim 0 of `(batch * heads, *, *)`, dim 1 of a tensor with four or more dimensions, and otherwise the last.
    """
    if not has_batch_dim(shape):
        return None
    if len(shape) >= 4:
        return 1 if shape[1][0] > 1 else 2
    if len(shape) == 3 and shape[0][1] > 1:
        return 0
    return len(shape) - 1


def _sequence_dim(shape: Sequence[BatchDependentDim], seq_len: int) -> int | None:
    """Return the sequence dimension, which may be merged with the batch dimension."""
    if not has_batch_dim(shape):
        return None
    for dim, (_, per_sample) in enumerate(shape):
        if per_sample > 1:
            return dim
    if (seq_len, 0) in shape:
        return shape.index((seq_len, 0))
    return None
