"""Tensor parallelism for pairs of column- and row-parallel linear layers.

Source: Shoeybi et al.: Megatron-LM (2019, arXiv 1909.08053, section 3).
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.core.model.analysis.tp_analysis import output_dim
from geartrain.core.model.side_effects import override_attributes
from geartrain.strategies.model_parallel.layer_sharding.autograd_collectives import ModelParallelGroup
from geartrain.strategies.model_parallel.layer_sharding.base import (
    Forward,
    ModuleSplit,
    draw_seed,
    first_tensor_argument,
    local_parameter,
    map_arguments,
    replace_linear_forward,
    seeded_rng,
    substituted_parameters,
    wrap_forward,
)


@dataclass(frozen=True, kw_only=True)
class ColumnRowLinearPair:
    """Linear layers that are sharded together. All names are relative to the block.

    Attributes:
        columns, rows: Layers sharded along their output features and their input features, respectively.
        parent_module: Innermost module that calls all of them.
        colwise_parent_module: Innermost module that calls the columns.
        attrs_divided_by_tp: Integer attributes of `colwise_parent_module`, like `num_heads`, to divide by TP size.
        gather_colwise_output: Whether to all-gather column outputs and run the code in between unsplit. This is
            correct for fused projections, and keeps the order of their rows.
    """

    columns: tuple[str, ...]
    rows: tuple[str, ...]
    parent_module: str
    colwise_parent_module: str
    attrs_divided_by_tp: tuple[str, ...] = ()
    gather_colwise_output: bool = False


@dataclass(frozen=True, kw_only=True)
class TensorParallelSplit(ModuleSplit):
    """Tensor parallelism for one block.

    Attributes:
        partial_parameters: Unsharded parameters that act on sharded activations, so their gradients need a sum.
        sequence_parallel: Whether a `SequenceParallelSplit` shards the activations between pairs.
        random: Whether to give each rank its own dropout masks between the layers of a pair.
    """

    pairs: tuple[ColumnRowLinearPair, ...]
    partial_parameters: tuple[str, ...] = ()
    sequence_parallel: bool = False
    random: bool = False

    def apply(self, module: nn.Module, group: ModelParallelGroup) -> None:
        for pair in self.pairs:
            _ShardedLinearPair(pair, self, group).wrap_module_forwards(module)
        for name in self.partial_parameters:
            path, _, attribute = name.rpartition(".")
            _all_reduce_grad_in_backward(module.get_submodule(path), attribute, group)


def _all_reduce_grad_in_backward(module: nn.Module, name: str, group: ModelParallelGroup) -> None:
    def run(forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        with substituted_parameters(module, {name: group.all_reduce_in_backward(local_parameter(module, name))}):
            return forward(*args, **kwargs)

    wrap_forward(module, run)


def shard_output_features(layer: nn.Module, group: ModelParallelGroup, *, allow_uneven: bool = False) -> None:
    """Shard a linear layer's weight and bias along its output features."""
    group.shard_parameter(layer, "weight", output_dim(layer), allow_uneven=allow_uneven)
    if getattr(layer, "bias", None) is not None:
        group.shard_parameter(layer, "bias", 0, allow_uneven=allow_uneven)


def local_linear(layer: nn.Module, input: Tensor, bias: bool = True) -> Tensor:
    """Apply this rank's shard of a linear layer."""
    weight = local_parameter(layer, "weight")
    if output_dim(layer) == 1:  # the Conv1D of Transformers stores its weight transposed
        weight = weight.T
    if not bias:
        return F.linear(input, weight)
    return F.linear(input, weight, local_parameter(layer, "bias"))


class _ShardedLinearPair:
    """The forward passes of paired column- and row-parallel linear layers, and their shared per-call state."""

    def __init__(self, pair: ColumnRowLinearPair, split: TensorParallelSplit, group: ModelParallelGroup) -> None:
        self._pair = pair
        self._split = split
        self._group = group
        self._inputs = dict[Tensor, Tensor]()  # Columns with the same input share one collective.
        self._rank_rng = ExitStack()

    def wrap_module_forwards(self, block: nn.Module) -> None:
        for name in self._pair.columns:
            layer = block.get_submodule(name)
            shard_output_features(layer, self._group)
            replace_linear_forward(layer, partial(self._colwise_forward, layer))
            # Without a hook, nn.TransformerEncoderLayer bypasses its linear layers during evaluation.
            layer.register_forward_pre_hook(lambda module, args: None)
        for name in self._pair.rows:
            layer = block.get_submodule(name)
            self._group.shard_parameter(layer, "weight", 1 - output_dim(layer))
            replace_linear_forward(layer, partial(self._rowwise_forward, layer))
        column_owner = block.get_submodule(self._pair.colwise_parent_module)
        wrap_forward(column_owner, partial(self._colwise_parent_forward, column_owner))
        wrap_forward(block.get_submodule(self._pair.parent_module), self._forward_then_exit_tp_region)

    def _forward_then_exit_tp_region(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        try:
            return forward(*args, **kwargs)
        finally:  # Activation checkpointing may end a recomputation before the row layer.
            self._exit_tp_region()

    def _colwise_parent_forward(self, module: nn.Module, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        if self._split.sequence_parallel and self._pair.colwise_parent_module:
            # Attention reads the sequence length from its input, so gathering at the columns would be too late.
            shard = first_tensor_argument(args, kwargs)
            full = self._group.all_gather_with_reduce_scatter_backward(shard, -2)
            args, kwargs = map_arguments((args, kwargs), lambda tensor: full if tensor is shard else tensor)
        local_sizes = {name: getattr(module, name) // self._group.size for name in self._pair.attrs_divided_by_tp}
        with override_attributes(module, local_sizes):
            return forward(*args, **kwargs)

    def _colwise_forward(self, layer: nn.Module, input: Tensor) -> Tensor:
        # Between the column and the row layers, ranks hold different features and need different dropout masks.
        # Everywhere else they hold the same activations, and must draw the same masks.
        is_first_column = not self._inputs
        if self._split.random and is_first_column and not self._pair.gather_colwise_output:
            self._rank_rng.enter_context(seeded_rng(draw_seed() + self._group.rank, input.device))
        if input not in self._inputs:
            self._inputs[input] = self._prepare_colwise_input(input)
        output = local_linear(layer, self._inputs[input])
        if self._pair.gather_colwise_output:
            return self._group.gather_with_scatter_backward(output, -1)
        return output

    def _prepare_colwise_input(self, input: Tensor) -> Tensor:
        if not self._split.sequence_parallel:
            return self._group.all_reduce_in_backward(input)
        if self._pair.colwise_parent_module:
            return input  # `_colwise_parent_forward` has gathered it
        return self._group.all_gather_with_reduce_scatter_backward(input, -2)

    def _rowwise_forward(self, layer: nn.Module, input: Tensor) -> Tensor:
        self._exit_tp_region()
        if self._pair.gather_colwise_output:
            input = self._group.scatter_with_gather_backward(input, -1)
        # The bias is added after the sum over ranks, which would otherwise count it once per rank.
        output = local_linear(layer, input, bias=False)
        if self._split.sequence_parallel:
            output = self._group.differentiable_reduce_scatter(output, -2)
        else:
            output = self._group.all_reduce_in_forward(output)
        bias: Tensor | None = local_parameter(layer, "bias")
        if bias is None:
            return output
        return output + bias.to(output.dtype)

    def _exit_tp_region(self) -> None:
        self._inputs.clear()
        self._rank_rng.close()
