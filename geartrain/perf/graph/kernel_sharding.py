"""Scaling of a traced layer's kernels, parameters and memory to one rank's shard.

columns     y = x W    W and y have 1/n of the output features; x is replicated
between                1/n of the heads or features of every tensor
rows        y = x W    W and x have 1/n of the input features; y has full size
sequence               1/n of the tokens of every tensor
weights                1/n of the rows of an embedding table, or of the experts
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from math import prod
from typing import Literal

from geartrain.perf.compute.matmul_dims import op_base_name
from geartrain.perf.workload.spec import BatchDependentDim, Kernel, Layer, LinearInBatchSize, ParameterSpec, PeakMemory
from geartrain.perf.workload.transforms import with_kernels

ShardStyle = Literal["columns", "between", "rows", "sequence", "weights"]


def is_matmul(kernel: Kernel) -> bool:
    """Return whether the kernel is a 2D matmul, with or without a bias."""
    return op_base_name(kernel.op) in ("mm", "addmm", "_addmm_activation", "linear")


def find_matmul(layer: Layer) -> Kernel | None:
    """Return the first matmul of a layer's forward pass. Its last three tensors are input, weight and output."""
    return next(filter(is_matmul, layer.forward_kernels), None)


def numel_per_sample(shape: Sequence[BatchDependentDim]) -> int:
    """Return the number of elements of a tensor at batch size 1."""
    return prod(fixed + per_sample for fixed, per_sample in shape)


def has_batch_dim(shape: Sequence[BatchDependentDim]) -> bool:
    """Return whether a tensor grows with the batch size."""
    return any(per_sample for _, per_sample in shape)


def shard_parameter(parameter: ParameterSpec, style: ShardStyle, degree: float) -> ParameterSpec:
    """Return one rank's shard of an `(out, in)` weight or a bias. Row-parallel biases stay unsharded."""
    dim = {"columns": 0, "weights": 0, "rows": 1}.get(style)
    shape = tuple(
        _sharded_dim_size(size, degree) if index == dim else size for index, size in enumerate(parameter.shape)
    )
    return ParameterSpec(parameter.name, shape, parameter.index, parameter.element_size)


def shard_layer(layer: Layer, style: ShardStyle, degree: float, seq_len: int = 0) -> Layer:
    """Scale a layer's kernel costs, parameters and memory to one of `degree` shards.

    `degree` is fractional for a padded vocabulary. Sharding in the "sequence" style requires `seq_len`.
    """
    if degree == 1:
        return layer
    forward = [_shard_kernel(kernel, style, degree, False, seq_len) for kernel in layer.forward_kernels]
    backward = [_shard_kernel(kernel, style, degree, True, seq_len) for kernel in layer.backward_kernels]
    scale = 1 if style == "sequence" else 1 / degree, _activation_fraction_per_rank(layer, style, degree)
    return replace(
        with_kernels(layer, forward, backward) if forward or backward else layer,
        parameters=tuple(shard_parameter(parameter, style, degree) for parameter in layer.parameters),
        activation=layer.activation / (1 if style in ("columns", "weights") else degree),
        fixed_activation=layer.fixed_activation * scale[0],
        forward_held=_scale_peak_memory(layer.forward_held, scale),
        backward_held=_scale_peak_memory(layer.backward_held, scale),
    )


def _scale_peak_memory(peak: PeakMemory, factors: LinearInBatchSize) -> PeakMemory:
    return tuple((fixed * factors[0], per_sample * factors[1]) for fixed, per_sample in peak)


def _activation_fraction_per_rank(layer: Layer, style: ShardStyle, degree: float) -> float:
    """Return the fraction of a layer's inputs and outputs that one rank holds."""
    matmul = find_matmul(layer)
    if style not in ("columns", "rows") or matmul is None:
        return 1.0 if style == "weights" else 1 / degree
    inputs = numel_per_sample(matmul.shapes[-3])
    outputs = numel_per_sample(matmul.shapes[-1])
    return (outputs / degree + inputs if style == "columns" else outputs + inputs / degree) / (outputs + inputs)


def _sharded_dim_size(size: int, degree: float) -> int:
    return size and max(1, round(size / degree))


def _shard_kernel(kernel: Kernel, style: ShardStyle, degree: float, backward: bool, seq_len: int) -> Kernel:
    shapes = tuple(
        tuple(
            (_sharded_dim_size(a, degree), _sharded_dim_size(b, degree)) if index == dim else (a, b)
            for index, (a, b) in enumerate(shape)
        )
        for shape, dim in zip(kernel.shapes, _shard_dims(kernel, style, backward, seq_len), strict=True)
    )
    fixed, per_sample = (
        sum(numel_per_sample(shape) for shape in shapes if has_batch_dim(shape) == batched)
        / max(1, sum(numel_per_sample(shape) for shape in kernel.shapes if has_batch_dim(shape) == batched))
        for batched in (False, True)
    )
    flop = 1 / degree if is_matmul(kernel) or style == "sequence" else per_sample
    return replace(
        kernel,
        shapes=shapes,
        flop=(kernel.flop[0] * flop, kernel.flop[1] * flop),
        nbytes=(kernel.nbytes[0] * fixed, kernel.nbytes[1] * per_sample),
    )


def _shard_dims(kernel: Kernel, style: ShardStyle, backward: bool, seq_len: int) -> Iterator[int | None]:
    """Yield the sharded dimension of each of the kernel's tensors, or None if it is replicated."""
    if style == "sequence":
        keys_and_values = (1 + backward, 2 + backward) if "attention" in kernel.op else ()
        for index, shape in enumerate(kernel.shapes):
            yield None if index in keys_and_values else _sequence_dim(shape, seq_len)
    elif style == "weights":
        yield from (None if has_batch_dim(shape) else 0 for shape in kernel.shapes)
    elif style == "between":
        yield from map(_feature_dim, kernel.shapes)
    elif is_matmul(kernel):
        yield from (0 if style == "columns" else None for _ in kernel.shapes[:-3])  # the bias
        if backward and not has_batch_dim(kernel.shapes[-1]):  # the weight gradient
            yield from (0, None, 0) if style == "columns" else (None, 1, 1)
        else:
            yield from (1, 0, None) if (style == "rows") != backward else (None, 1, 1)
    else:  # bias reductions, output gradients and accumulated input gradients
        replicated = style == "rows" or kernel.op.startswith("aten.add")
        yield from (None if replicated else len(shape) - 1 for shape in kernel.shapes)


def _feature_dim(shape: Sequence[BatchDependentDim]) -> int | None:
    """Return the dimension of an activation that tensor parallelism shards: its heads or features.

    This is dim 0 of `(batch * heads, *, *)`, dim 1 of a tensor with four or more dimensions, and otherwise the last.
    """
    if not has_batch_dim(shape):
        return None
    if len(shape) >= 4:
        return 1 if shape[1][0] > 1 else 2
    return 0 if len(shape) == 3 and shape[0][1] > 1 else len(shape) - 1


def _sequence_dim(shape: Sequence[BatchDependentDim], seq_len: int) -> int | None:
    """Return the sequence dimension, which may be merged with the batch dimension."""
    if not has_batch_dim(shape):
        return None
    merged = (dim for dim, (_, per_sample) in enumerate(shape) if per_sample > 1)
    return next(merged, shape.index((seq_len, 0)) if (seq_len, 0) in shape else None)
