"""Copies the numeric options of an optimizer's parameter groups, also between nodes whose devices differ."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

_OTHER_TYPES = (bool, type(None), list)


def optimizer_options(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return copies of the numeric options of each parameter group, which are those that a schedule can change."""
    groups = []
    for group in optimizer.param_groups:
        options = {}
        for name, value in group.items():
            if type(value) is float:  # the common types come first, because this runs in every step
                options[name] = value
            elif type(value) not in _OTHER_TYPES and _is_numeric(value):
                options[name] = _as_numbers(value)
        groups.append(options)
    return groups


def _is_numeric(value: object) -> bool:
    if isinstance(value, tuple):
        return all(map(_is_numeric, value))
    return isinstance(value, int | float | Tensor) and not isinstance(value, bool)


def _as_numbers(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(map(_as_numbers, value))
    if isinstance(value, int | float):
        return value
    if isinstance(value, Tensor):
        return value.item() if value.numel() == 1 else value.detach().clone()
    return value


def adapt_option(own: Any, received: Any) -> Any:
    """Return another node's optimizer option in the form of this node's `own`: a number, a tensor, or a tuple of them.

    A tensor is changed in place, because a compiled step or a CUDA graph may have captured it.
    """
    if isinstance(own, tuple):
        return tuple(adapt_option(*pair) for pair in zip(own, received, strict=True))
    if isinstance(own, Tensor):
        return own.copy_(torch.as_tensor(received, dtype=own.dtype))
    return _as_numbers(received) if isinstance(own, int | float) else received


def load_optimizer_options(optimizer: Optimizer, groups: Sequence[Mapping[str, Any]]) -> None:
    """Restore the result of `optimizer_options`. A group that was added since keeps its own."""
    for group, options in zip(optimizer.param_groups, groups, strict=False):
        for name, value in options.items():
            group[name] = adapt_option(group.get(name), value)
