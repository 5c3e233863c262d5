"""Operator splitting: a sharded linear layer that all-gathers its weight one slice of columns at a time.

Source: Jiang et al., OSDP (2023, arXiv 2209.13258).
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.core.model.analysis.tp_analysis import output_dim
from geartrain.strategies.model_parallel.layer_sharding.autograd_collectives import ModelParallelGroup
from geartrain.strategies.model_parallel.layer_sharding.base import (
    ModuleSplit,
    local_parameter,
    replace_linear_forward,
)


@dataclass(frozen=True, kw_only=True)
class SlicedLinearSplit(ModuleSplit):
    """Shards a linear layer's weight by rows. Only `1 / num_slices` of it, or of its gradient, is ever unsharded."""

    num_slices: int
    gradients = "mean"

    def apply(self, module: nn.Module, group: ModelParallelGroup) -> None:
        group.shard_parameter(module, "weight", 0)
        replace_linear_forward(module, partial(self._forward, module, group))

    def _forward(self, module: nn.Module, group: ModelParallelGroup, input: Tensor) -> Tensor:
        shard = local_parameter(module, "weight")
        device_type = input.device.type
        # Autocast covers neither backward nor the in-place matmul, and casting first also halves the all-gathers.
        if torch.is_autocast_enabled(device_type):
            dtype = torch.get_autocast_dtype(device_type)
            input = input.to(dtype)
            shard = shard.to(dtype)
        matmul: Callable[..., Tensor] = _SlicedMatmul.apply
        num_slices = min(self.num_slices, shard.shape[1])
        transpose = output_dim(module) == 0  # nn.Linear, as opposed to the Conv1D of Transformers
        output = matmul(input.reshape(-1, input.shape[-1]), shard, group, num_slices, transpose)
        bias = local_parameter(module, "bias")
        if bias is not None:
            output = output + bias.to(output.dtype)
        return output.view(*input.shape[:-1], output.shape[-1])


class _SlicedMatmul(torch.autograd.Function):
    """Computes `input @ weight`, or `input @ weight.T`, from this rank's rows of `weight`."""

    @staticmethod
    def forward(
        ctx: Any, input: Tensor, shard: Tensor, group: ModelParallelGroup, num_slices: int, transpose: bool
    ) -> Tensor:
        ctx.save_for_backward(input, shard)
        ctx.options = group, num_slices, transpose
        return _multiply_by_gathered_slices(input, shard, group, num_slices, transpose)

    @staticmethod
    def backward(ctx: Any, grad_output: Tensor) -> tuple[Tensor | None, ...]:
        input, shard = ctx.saved_tensors
        group, num_slices, transpose = ctx.options
        grad_input = None
        grad_shard = None
        if ctx.needs_input_grad[0]:
            grad_input = _multiply_by_gathered_slices(grad_output, shard, group, num_slices, not transpose)
        if ctx.needs_input_grad[1]:
            if transpose:
                grad_shard = _matmul_reduce_scatter(grad_output.T, input, group, num_slices)
            else:
                grad_shard = _matmul_reduce_scatter(input.T, grad_output, group, num_slices)
        return grad_input, grad_shard, None, None, None


def _multiply_by_gathered_slices(
    input: Tensor, shard: Tensor, group: ModelParallelGroup, num_slices: int, transpose: bool
) -> Tensor:
    slices = shard.tensor_split(num_slices, dim=1)
    if not transpose:  # each slice gives some of the output features
        return torch.cat([input @ group.all_gather(columns, 0) for columns in slices], dim=1)
    # Each slice takes some of the input features, and adds to all outputs.
    output = input.new_zeros(len(input), len(shard) * group.size)
    for features, columns in zip(input.tensor_split(num_slices, dim=1), slices, strict=True):
        output.addmm_(features, group.all_gather(columns, 0).T)
    return output


def _matmul_reduce_scatter(left: Tensor, right: Tensor, group: ModelParallelGroup, num_slices: int) -> Tensor:
    """Return this rank's rows of `left @ right`, summed over ranks in at least float32, one column slice at a time."""
    dtype = torch.promote_types(left.dtype, torch.float32)
    parts = []
    for columns in right.tensor_split(num_slices, dim=1):
        parts.append(group.reduce_scatter((left @ columns).to(dtype), 0))
    return torch.cat(parts, dim=1)
