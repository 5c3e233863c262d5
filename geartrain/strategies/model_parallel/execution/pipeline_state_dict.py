"""Saves and loads the part of a model's `state_dict` that one pipeline stage holds."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from torch import Tensor, nn

from geartrain.core.model.local_shards import local_tensor


def stage_state_dict(model: nn.Module, holds_tensor: Callable[[str], bool]) -> dict[str, Any]:
    """Return `model.state_dict()` without the parameters and buffers for whose names `holds_tensor` is false."""
    # Tensors are matched by identity, because a state dict lists a tied weight under each of its names.
    foreign = set()
    for name, tensor in (*model.named_parameters(), *model.named_buffers()):
        if not holds_tensor(name):
            foreign.add(id(tensor))
    state = {}
    for name, value in model.state_dict(keep_vars=True).items():
        if id(value) not in foreign:
            state[name] = value.detach() if isinstance(value, Tensor) else value
    return state


def load_stage_state_dict(model: nn.Module, holds_tensor: Callable[[str], bool], state: Mapping[str, Any]) -> None:
    """Copy a state that `stage_state_dict` returned into this pipeline stage's tensors of `model`."""
    extra_state = {}
    for name, value in stage_state_dict(model, holds_tensor).items():
        if name.endswith("_extra_state"):
            extra_state[name] = state[name]
        else:
            local_tensor(value).copy_(local_tensor(state[name]))
    if extra_state:
        model.load_state_dict(extra_state, strict=False)
