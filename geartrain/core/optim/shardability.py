"""Determines whether an optimizer still computes the same update when its parameters are split.

That must be known or declared. Running the optimizer for a few steps would not show it: one that adapts a step size for
the whole model, like Prodigy, begins just as an element-wise one does.
"""

from __future__ import annotations

import inspect
from typing import Any

import torch
from torch.optim import Optimizer

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import has_step_hooks
from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.optim.muon import MuonWithAdamW
from geartrain.core.optim.optimizer_scope import ELEMENTWISE_OPTIMIZERS, PER_TENSOR_OPTIMIZERS, OptimizerScope

# No declaration allows partial steps, since an optimizer may count its steps in the parameter groups.
_SPLITS_BY_DECLARATION: dict[str, frozenset[OptimizerScope]] = {
    "element": frozenset({"element", "tensor", "model"}),
    "tensor": frozenset({"tensor", "model"}),
    "model": frozenset({"model"}),
}

_SPLIT_DESCRIPTIONS = {
    "model": "updates a copy of the parameters",
    "tensor": "updates tensors separately",
    "element": "updates slices of tensors",
    "partial_steps": "updates a few tensors at a time",
}

_REQUIRED_PROPERTIES = {
    "model": "keep all that it needs in state and param_groups",
    "tensor": "update tensor by tensor",
    "element": "update element by element",
    "partial_steps": "allow several partial steps in place of one",
}

_HARMLESS_OVERRIDES = ("__init__", "__repr__", "__str__")


def reject_lbfgs(optimizer: Optimizer) -> None:
    """Raise `StrategyError` for LBFGS, with which no strategy can train."""
    if isinstance(optimizer, torch.optim.LBFGS):
        raise StrategyError("LBFGS evaluates the loss several times in a step; use a first-order optimizer")


def check_optimizer_shardable(optimizer: Optimizer, scope: OptimizerScope, what: str) -> None:
    """Raise `StrategyError` unless sharding `optimizer` at granularity `scope` is known to keep its update.

    `what` names the strategy in the error message.
    """
    reject_lbfgs(optimizer)
    if has_step_hooks(optimizer):
        raise StrategyError(
            f"{what} cannot run the optimizer's step hooks, which expect the model's own parameters.\n"
            "  clip with Task(max_grad_norm=...) and schedule with Task(lr_scheduler=...), or use ddp"
        )
    if is_optimizer_shardable(optimizer, scope):
        return
    splits = _allowed_splits(optimizer)
    verb = "does not"
    advice = "use ddp"
    if "tensor" in splits:
        advice += ", or parameter_server:partition=tensors"
    if scope == "partial_steps":
        verb = "is not known to"
        advice = "use an optimizer of torch.optim, or use ddp"
    elif not splits:
        verb = "is not known to"
        advice = f'if it does, set optimizer.update_scope = "{scope}" where you create it; otherwise use ddp'
    raise StrategyError(
        f"{what} {_SPLIT_DESCRIPTIONS[scope]}, but {type(optimizer).__name__} {verb} {_REQUIRED_PROPERTIES[scope]}.\n"
        f"  {advice}"
    )


def is_optimizer_shardable(optimizer: Optimizer, scope: OptimizerScope) -> bool:
    """Return whether `optimizer` is known or declared to give the same update when sharded at granularity `scope`."""
    if has_step_hooks(optimizer):
        return False
    if scope in _allowed_splits(optimizer):
        return True
    parameters = optimizer_parameters(optimizer)
    return all(parameter.is_meta for parameter in parameters)  # a timing-only run has no values to get wrong


def _allowed_splits(optimizer: Optimizer) -> frozenset[OptimizerScope]:
    if "update_scope" in vars(optimizer):
        return _declared_splits(optimizer)
    if _has_replaced_step(optimizer):
        return frozenset()
    # What is known of a class holds for its subclasses only as long as they run the same code.
    for base in type(optimizer).__mro__:
        splits = _known_splits(base)
        if "update_scope" in vars(base):
            splits = _declared_splits(base)
        if splits:
            return frozenset() if _overrides_methods(type(optimizer), base) else splits
    return frozenset()


def _known_splits(optimizer_class: type) -> frozenset[OptimizerScope]:
    name = optimizer_class.__name__
    is_from_torch = optimizer_class is getattr(torch.optim, name, None)  # and not a namesake
    if is_from_torch and name in ELEMENTWISE_OPTIMIZERS:
        return _SPLITS_BY_DECLARATION["element"] | {"partial_steps"}
    if (is_from_torch and name in PER_TENSOR_OPTIMIZERS) or optimizer_class is MuonWithAdamW:
        return _SPLITS_BY_DECLARATION["tensor"] | {"partial_steps"}
    return frozenset()


def _declared_splits(owner: Any) -> frozenset[OptimizerScope]:
    declaration = owner.update_scope
    if not isinstance(declaration, str) or declaration not in _SPLITS_BY_DECLARATION:
        raise StrategyError(f'the optimizer\'s update_scope is {declaration!r}; use "element", "tensor" or "model"')
    return _SPLITS_BY_DECLARATION[declaration]


def _has_replaced_step(optimizer: Optimizer) -> bool:
    """Return whether the instance has a `step` of its own, other than a scheduler's wrapper of the usual one."""
    step = vars(optimizer).get("step")
    if step is None:
        return False
    is_from_scheduler = getattr(step, "__globals__", None) is vars(torch.optim.lr_scheduler)
    return not is_from_scheduler or step.__wrapped__ is not type(optimizer).step


def _overrides_methods(subclass: type, base: type) -> bool:
    for name in dir(base):
        inherited = inspect.getattr_static(base, name)
        own = inspect.getattr_static(subclass, name)
        is_code = callable(own) or isinstance(own, property | classmethod)
        if not is_code or name in _HARMLESS_OVERRIDES:
            continue
        if _without_hook_wrapper(own) is not _without_hook_wrapper(inherited):
            return True
    return False


def _without_hook_wrapper(method: Any) -> Any:
    """Undo how PyTorch wraps `step` in each class that it instantiates, even if that class only inherits it."""
    return method.__wrapped__ if getattr(method, "hooked", False) else method
