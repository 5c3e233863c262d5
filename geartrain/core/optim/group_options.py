"""Copies the numeric options of an optimizer's parameter groups, also between nodes whose devices differ."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer


def optimizer_options(optimizer: Optimizer) -> list[dict[str, Any]]:
    """Return the numeric options of each parameter group, which are those that a schedule can change."""

    def is_numeric(value: object) -> bool:
        values: Iterable[object] = value if isinstance(value, tuple) else [value]
        return all(isinstance(item, int | float | Tensor) and not isinstance(item, bool) for item in values)

    groups = []
    for group in optimizer.param_groups:
        groups.append({name: _as_numbers(value) for name, value in group.items() if is_numeric(value)})
    return groups


def _as_numbers(value: Any) -> Any:
    if isinstance(value, tuple):
        return tuple(_as_numbers(item) for item in value)
    return value.item() if isinstance(value, Tensor) and value.numel() == 1 else value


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
    """Restore the result of `optimizer_options`."""
    for group, options in zip(optimizer.param_groups, groups, strict=True):
        for name, value in options.items():
            group[name] = adapt_option(group.get(name), value)
