"""Tracing of deep transformers in constant time: identical blocks are traced once, and their costs are copied."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from itertools import groupby
from typing import Any

from torch import Tensor, nn

from geartrain.common.errors import TaskError
from geartrain.core.model.analysis.model_blocks import block_names
from geartrain.simulator.models.tracing.meta_device import copy_to_meta


def find_repeated_blocks(module: nn.Module) -> dict[str, str]:
    """Map the name of each consecutive transformer block to that of the block which is traced for it."""
    runs = groupby(block_names(module), lambda name: name.rstrip("0123456789"))
    names: list[str] = max((list(run) for _, run in runs), key=len, default=[])
    traced_as = {name: name for name in names}
    first_of_kind = dict[Hashable, str]()
    for name in names[1:-1]:  # The first and the last block have other neighbours, so they are always traced.
        traced_as[name] = first_of_kind.setdefault(_module_signature(module.get_submodule(name)), name)
    return traced_as


def _module_signature(block: nn.Module) -> Hashable:
    """Return a value that is equal for modules with the same classes, settings and parameter shapes."""
    settings = tuple(
        (type(module).__name__, key, value)
        for module in block.modules()
        for key, value in vars(module).items()
        if isinstance(value, int | float | str) and key != "layer_idx"
    )
    return settings, tuple(tuple(parameter.shape) for parameter in block.parameters())


class _SkippedBlock(nn.Module):
    """Identity module that replaces a repeated block during tracing. It keeps attributes that the parent may read."""

    def __init__(self, block: nn.Module) -> None:
        super().__init__()
        vars(self).update({key: value for key, value in vars(block).items() if isinstance(value, int | float | str)})

    def __call__(self, hidden_states: Tensor, *args: Any, **kwargs: Any) -> Tensor:
        return hidden_states  # Bypassing the hooks hides the block from the tracer.


def _check_block_keeps_shape(block: nn.Module, args: Any, output: Any) -> None:
    if not (args and isinstance(output, Tensor) and output.shape == args[0].shape):
        raise TaskError(f"{type(block).__name__} does not map one hidden state to another")


def copy_without_repeats(module: nn.Module, traced_as: Mapping[str, str]) -> nn.Module:
    """Return a meta copy that skips repeated blocks. It raises `TaskError` unless they pass one hidden state along."""
    skipped = [module.get_submodule(name) for name, traced in traced_as.items() if name != traced]
    shallow = copy_to_meta(module, {block: _SkippedBlock(block) for block in skipped})
    for name in traced_as if skipped else ():
        shallow.get_submodule(name).register_forward_hook(_check_block_keeps_shape)
    return shallow
