"""Optimizer steps that the loop does not observe: no step hook, no scheduler and no autograd graph."""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer

_HOOK_REGISTRIES = (
    "_optimizer_step_pre_hooks",
    "_optimizer_step_post_hooks",
    "_optimizer_state_dict_pre_hooks",
    "_optimizer_state_dict_post_hooks",
    "_optimizer_load_state_dict_pre_hooks",
    "_optimizer_load_state_dict_post_hooks",
)


def attributes_without_hooks(optimizer: Optimizer) -> dict[str, Any]:
    """Return the optimizer's attributes, with empty hook registries and without a scheduler's wrapper of `step`."""
    attributes = dict(vars(optimizer))
    attributes.pop("step", None)
    for name in _HOOK_REGISTRIES:
        attributes[name] = OrderedDict()
    return attributes


def step_without_hooks(optimizer: Optimizer) -> None:
    """Run the `step` of the optimizer's class, but none of its step hooks."""
    step: Any = type(optimizer).step
    while getattr(step, "hooked", False):
        step = step.__wrapped__
    # A subclass that calls `super().step()` would run them after all.
    attributes = vars(optimizer)
    hooks = {name: attributes[name] for name in _HOOK_REGISTRIES if name in attributes}
    attributes.update({name: OrderedDict() for name in hooks})
    try:
        step(optimizer)
    finally:
        attributes.update(hooks)


def preserved_versions(tensors: Sequence[Tensor]) -> AbstractContextManager[None]:
    """Return a context in which writes to `tensors` do not invalidate the autograd graphs that have saved them."""
    context: AbstractContextManager[None] = torch.autograd.grad_mode._unsafe_preserve_version_counter(tuple(tensors))
    return context


@torch.no_grad()
def tensor_norms(tensors: Sequence[Tensor]) -> Tensor:
    """Return the 2-norm of each tensor, with few kernels, on the device of the first."""
    norms = torch._foreach_norm(list(tensors))
    return torch.stack([norm.to(norms[0].device) for norm in norms])
