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

from geartrain.distributed.parallel.split.base import (
    Forward,
    ModuleSplit,
    draw_seed,
    local_parameter,
    main_input,
    map_arguments,
    overriding,
    seeded,
    wrap_forward,
)
from geartrain.distributed.parallel.split.groups import SplitGroup
from geartrain.perf.capture.tp_analysis import output_dim


@dataclass(frozen=True, kw_only=True)
class LinearPair:
    """Linear layers that are sharded together. All names are relative to the block.

    Attributes:
        columns, rows: Layers sharded along their output features and their input features, respectively.
        owner: Innermost module that calls all of them.
        column_owner: Innermost module that calls the columns.
        divided: Integer attributes of `column_owner`, such as `num_heads`, to divide by the TP degree.
        gathered: Whether to all-gather the columns' outputs and run the code between the layers unsplit. This is
            correct for fused projections, and keeps the order of their rows.
    """

    columns: tuple[str, ...]
    rows: tuple[str, ...]
    owner: str
    column_owner: str
    divided: tuple[str, ...] = ()
    gathered: bool = False


@dataclass(frozen=True, kw_only=True)
class TensorSplit(ModuleSplit):
    """Tensor parallelism for one block.

    Attributes:
        partial_parameters: Unsharded parameters that act on sharded activations, so their gradients need a sum.
        sequence_parallel: Whether a `SequenceSplit` shards the activations between pairs.
        random: Whether to give each rank its own dropout masks between the layers of a pair.
    """

    pairs: tuple[LinearPair, ...]
    partial_parameters: tuple[str, ...] = ()
    sequence_parallel: bool = False
    random: bool = False

    def apply(self, module: nn.Module, group: SplitGroup) -> None:
        for pair in self.pairs:
            _ShardedPair(pair, self, group).install(module)
        for name in self.partial_parameters:
            path, _, attribute = name.rpartition(".")
            _sum_parameter_gradient(module.get_submodule(path), attribute, group)


def _sum_parameter_gradient(module: nn.Module, name: str, group: SplitGroup) -> None:
    def run(forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        with overriding(module, {name: group.sum_gradient(local_parameter(module, name))}):
            return forward(*args, **kwargs)

    wrap_forward(module, run)


def shard_output_features(layer: nn.Module, group: SplitGroup) -> None:
    """Shard a linear layer's weight and bias along its output features."""
    group.shard_parameter(layer, "weight", output_dim(layer))
    if getattr(layer, "bias", None) is not None:
        group.shard_parameter(layer, "bias", 0)


def local_linear(layer: nn.Module, input: Tensor, bias: bool = True) -> Tensor:
    """Apply this rank's shard of a linear layer."""
    weight = local_parameter(layer, "weight")
    return F.linear(input, weight.T if output_dim(layer) else weight, local_parameter(layer, "bias") if bias else None)


class _ShardedPair:
    """The forward passes of one pair's layers, and the state that they share during a call."""

    def __init__(self, pair: LinearPair, split: TensorSplit, group: SplitGroup) -> None:
        self._pair, self._split, self._group = pair, split, group
        self._inputs = dict[Tensor, Tensor]()  # Columns with the same input share one collective.
        self._rank_rng = ExitStack()

    def install(self, block: nn.Module) -> None:
        for layer in map(block.get_submodule, self._pair.columns):
            shard_output_features(layer, self._group)
            layer.forward = partial(self._column, layer)
            # Without a hook, nn.TransformerEncoderLayer bypasses its linear layers during evaluation.
            layer.register_forward_pre_hook(lambda module, args: None)
        for layer in map(block.get_submodule, self._pair.rows):
            self._group.shard_parameter(layer, "weight", 1 - output_dim(layer))
            layer.forward = partial(self._row, layer)
        column_owner = block.get_submodule(self._pair.column_owner)
        wrap_forward(column_owner, partial(self._call_column_owner, column_owner))
        wrap_forward(block.get_submodule(self._pair.owner), self._call_owner)

    def _call_owner(self, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        try:
            return forward(*args, **kwargs)
        finally:  # Activation checkpointing may end a recomputation before the row layer.
            self._leave()

    def _call_column_owner(self, module: nn.Module, forward: Forward, /, *args: Any, **kwargs: Any) -> Any:
        if self._split.sequence_parallel and self._pair.column_owner:
            # Attention reads the sequence length from its input, so gathering at the columns would be too late.
            shard = main_input(args, kwargs)
            full = self._group.gather_summing_gradient(shard, -2)
            args, kwargs = map_arguments((args, kwargs), lambda tensor: full if tensor is shard else tensor)
        with overriding(module, {name: getattr(module, name) // self._group.size for name in self._pair.divided}):
            return forward(*args, **kwargs)

    def _column(self, layer: nn.Module, input: Tensor) -> Tensor:
        if self._split.random and not self._inputs and not self._pair.gathered:
            self._rank_rng.enter_context(seeded(draw_seed() + self._group.rank, input.device))
        if input not in self._inputs:
            self._inputs[input] = self._column_input(input)
        output = local_linear(layer, self._inputs[input])
        return self._group.gather(output, -1) if self._pair.gathered else output

    def _column_input(self, input: Tensor) -> Tensor:
        if not self._split.sequence_parallel:
            return self._group.sum_gradient(input)
        return input if self._pair.column_owner else self._group.gather_summing_gradient(input, -2)

    def _row(self, layer: nn.Module, input: Tensor) -> Tensor:
        self._leave()
        output = local_linear(layer, self._group.scatter(input, -1) if self._pair.gathered else input, bias=False)
        output = self._group.sum_and_scatter(output, -2) if self._split.sequence_parallel else self._group.sum(output)
        bias: Tensor | None = local_parameter(layer, "bias")
        return output if bias is None else output + bias.to(output.dtype)

    def _leave(self) -> None:
        self._inputs.clear()
        self._rank_rng.close()
