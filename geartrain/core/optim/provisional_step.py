"""An optimizer step that leaves the optimizer as it was, and a step with the hyperparameters of an earlier one.

The optimizer is a black box. It may keep state per parameter, in its parameter groups, in its attributes, or in
another optimizer that it wraps.
"""

from __future__ import annotations

import copy
import logging
from collections import Counter, defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from types import ModuleType
from typing import Any

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.errors import RunError, describe_error
from geartrain.common.torch_compat import tree_leaves
from geartrain.common.torch_compat.optimizer_steps import (
    attributes_without_hooks,
    preserved_versions,
    step_without_hooks,
)
from geartrain.common.units import format_size
from geartrain.core.gradients.backward import match_parameter_strides, optimizer_parameters
from geartrain.core.optim.shardability import is_optimizer_shardable
from geartrain.core.task.rng import fork_rng

logger = logging.getLogger(__name__)

GroupOptions = list[dict[str, Any]]
"""The numeric options of each parameter group, such as "lr" and "betas"."""

_COPIES_OF_WEIGHTS = 2  # the shared ones, and the temporary values of an update
_TRIAL_GRADIENT = 1e-3  # some optimizers divide by a gradient's norm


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


def passes_provisional_step(optimizer: Optimizer, model: nn.Module) -> bool:
    """Return whether `try_provisional_step` succeeds, and log the reason if it does not."""
    try:
        with fork_rng():
            try_provisional_step(optimizer, model)
    except Exception as error:  # the optimizer is a black box
        logger.info("The job will not look ahead, because a provisional step has failed: %s", describe_error(error))
        return False
    return True


@torch.no_grad()
def try_provisional_step(optimizer: Optimizer, model: nn.Module) -> None:
    """Take one that is as large as any of look-ahead, and undo it. Raise if it fails, or would not fit."""
    trained = [parameter for parameter in optimizer_parameters(optimizer) if parameter.requires_grad]
    stepped = trained
    if allows_partial_steps(optimizer):
        stepped = sorted(trained, key=Tensor.numel)[-1:]
    _check_device_memory(optimizer, trained, stepped)
    gradients = {parameter: parameter.grad for parameter in optimizer_parameters(optimizer)}
    weights = [parameter.detach().clone() for parameter in stepped]
    with preserved_versions(stepped):
        try:
            for parameter in gradients:
                parameter.grad = None
            for parameter in stepped:
                parameter.grad = torch.full_like(parameter, _TRIAL_GRADIENT)
            step_provisionally(optimizer, model, set(stepped))
        finally:
            for parameter, gradient in gradients.items():
                parameter.grad = gradient
            for parameter, values in zip(stepped, weights, strict=True):
                parameter.copy_(values)


def _check_device_memory(optimizer: Optimizer, trained: Sequence[Tensor], stepped: Sequence[Tensor]) -> None:
    """Some drivers move an excess to host memory, where it is slow, instead of refusing it."""
    needed = Counter[torch.device]()
    for parameter in trained:
        needed[parameter.device] += parameter.nbytes  # the gradients of the earlier step
    for parameter in stepped:
        state = [value for value in tree_leaves(optimizer.state.get(parameter, {})) if isinstance(value, Tensor)]
        needed[parameter.device] += _COPIES_OF_WEIGHTS * parameter.nbytes + sum(value.nbytes for value in state)
    for device, nbytes in needed.items():
        if device.type == "cuda":
            cached = max(0, torch.cuda.memory_reserved(device) - torch.cuda.memory_allocated(device))
            if nbytes > torch.cuda.mem_get_info(device)[0] + cached:
                raise torch.OutOfMemoryError(f"it needs {format_size(nbytes)} more than the loop on {device}")


def _copy_optimizer(optimizer: Optimizer, parameters: Collection[Tensor], memo: dict[int, Any]) -> Optimizer:
    """Unlike `copy.deepcopy`, keep all attributes. `memo` holds what has been copied, and what must not be."""
    scratch = object.__new__(type(optimizer))
    memo[id(optimizer)] = scratch
    attributes = attributes_without_hooks(optimizer)
    if "state" in attributes and id(optimizer.state) not in memo:
        memo[id(optimizer.state)] = _copy_state(optimizer.state, parameters, memo)
    for value in attributes.values():
        if isinstance(value, ModuleType):  # such as a compiled extension
            memo[id(value)] = value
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
                if getattr(value, "is_paged", False):  # a GPU's kernel would fail on a copy, and take the process along
                    raise RunError("look-ahead cannot copy the state of a paged optimizer.\n  use delay=0, or auto")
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
