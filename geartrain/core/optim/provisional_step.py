"""An optimizer step that leaves the optimizer as it was, and a step with the hyperparameters of an earlier one.

The optimizer is a black box. It may keep state per parameter, in its parameter groups, in its attributes, or in
another optimizer that it wraps.
"""

from __future__ import annotations

import copy
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.torch_compat.optimizer_steps import attributes_without_hooks, step_without_hooks
from geartrain.core.gradients.backward import match_parameter_strides
from geartrain.core.optim.shardability import is_optimizer_shardable

GroupOptions = list[dict[str, Any]]
"""The numeric options of each parameter group, such as "lr" and "betas"."""


def allows_partial_steps(optimizer: Optimizer) -> bool:
    """Return whether stepping a few parameters at a time is known to equal one step, if no hook runs."""
    bare = object.__new__(type(optimizer))
    vars(bare).update(attributes_without_hooks(optimizer))
    return is_optimizer_shardable(bare, "partial_steps")


def step_provisionally(optimizer: Optimizer, model: nn.Module, parameters: Collection[Tensor]) -> None:
    """Update `parameters` with their gradients, by stepping a copy of `optimizer` that has only their state.

    The optimizer's other parameters must have no gradients. Nothing of `model` is copied.
    """
    memo: dict[int, Any] = {id(item): item for item in (*model.modules(), *model.parameters())}
    scratch = _copy_optimizer(optimizer, parameters, memo)
    match_parameter_strides(scratch)
    step_without_hooks(scratch)


def _copy_optimizer(optimizer: Optimizer, parameters: Collection[Tensor], memo: dict[int, Any]) -> Optimizer:
    """Unlike `copy.deepcopy`, keep all attributes. `memo` holds what has been copied, and what must not be."""
    scratch = object.__new__(type(optimizer))
    memo[id(optimizer)] = scratch
    attributes = attributes_without_hooks(optimizer)
    if "state" in attributes and id(optimizer.state) not in memo:
        memo[id(optimizer.state)] = _copy_state(optimizer.state, parameters, memo)
    for value in attributes.values():
        items = value if isinstance(value, list | tuple) else [value]
        for item in items:
            if isinstance(item, Optimizer) and id(item) not in memo:
                _copy_optimizer(item, parameters, memo)
    vars(scratch).update(copy.deepcopy(attributes, memo))
    return scratch


def _copy_state(state: dict[Any, Any], parameters: Collection[Tensor], memo: dict[int, Any]) -> dict[Any, Any]:
    copied: dict[Any, Any] = defaultdict(dict)
    for key, values in state.items():
        is_model_parameter = isinstance(key, nn.Parameter) and memo.get(id(key)) is key
        if is_model_parameter and key not in parameters:
            continue
        if isinstance(values, dict):
            for value in values.values():
                if type(value) is Tensor:  # much faster than `deepcopy`
                    memo[id(value)] = value.detach().clone()
        copied[copy.deepcopy(key, memo)] = copy.deepcopy(values, memo)
    return copied


def group_options(optimizer: Optimizer) -> GroupOptions:
    """Return a copy of the options that a scheduler may change."""
    options = []
    for group in optimizer.param_groups:
        options.append({key: copy.deepcopy(value) for key, value in group.items() if _is_numeric(value)})
    return options


def _is_numeric(value: object) -> bool:
    if isinstance(value, tuple):
        return all(_is_numeric(item) for item in value)
    if isinstance(value, Tensor):
        return value.numel() == 1
    return isinstance(value, int | float) and not isinstance(value, bool)


@contextmanager
def earlier_options(optimizer: Optimizer, options: Sequence[dict[str, Any]]) -> Iterator[None]:
    """Take back within this block what has changed since `options`, the `group_options` after the last update.

    Some optimizers keep running estimates in their groups. Those are unchanged since that update, and so stay in place.
    """
    replaced = []
    for group, earlier in zip(optimizer.param_groups, options, strict=False):
        for key, value in earlier.items():
            if key in group and not _are_equal(group[key], value):
                replaced.append((group, key, group[key]))
                group[key] = value
    try:
        yield
    finally:
        for group, key, value in replaced:
            group[key] = value


def _are_equal(first: Any, second: Any) -> bool:
    if isinstance(first, tuple | list):
        return all(_are_equal(*pair) for pair in zip(first, second, strict=True))
    if isinstance(first, Tensor) and isinstance(second, Tensor):
        return first.is_meta or torch.equal(first, second.to(first.device))
    return bool(first == second)
