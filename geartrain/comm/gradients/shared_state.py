"""The model and the optimizer as part of a `SharedState`, which a worker that was away receives from a member."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from geartrain.core.hooks import TrainingLoop
from geartrain.core.model.quantized import quantized_entries
from geartrain.core.optim.group_options import adapt_option

_KERNEL_OPTIONS = ("fused", "foreach", "capturable")
"""The options of an optimizer that each node chooses for its own device."""


def model_and_optimizer_state(loop: TrainingLoop) -> dict[str, Any]:
    """Return the part of a `SharedState` that every exchange of gradients has."""
    saved = loop.optimizer.state_dict()
    groups = []
    for group in saved["param_groups"]:
        groups.append({key: value for key, value in group.items() if key not in _KERNEL_OPTIONS})
    quantized = quantized_entries(loop.model)
    model = {key: value for key, value in loop.model.state_dict().items() if key not in quantized}
    return {"model": model, "optimizer": {"state": saved["state"], "param_groups": groups}}


def load_model_and_optimizer(loop: TrainingLoop, state: dict[str, Any]) -> None:
    """Restore the result of `model_and_optimizer_state`."""
    loop.model.load_state_dict(state["model"], strict=not quantized_entries(loop.model))
    optimizer, saved = loop.optimizer, state["optimizer"]
    groups = []
    for own, group in zip(optimizer.param_groups, saved["param_groups"], strict=True):
        options = {key: adapt_option(own.get(key), value) for key, value in group.items()}
        options.update({key: own[key] for key in _KERNEL_OPTIONS if key in own})  # they decide where steps are counted
        groups.append(options)
    optimizer.load_state_dict({"state": saved["state"], "param_groups": groups})
    for loaded, group in zip(optimizer.param_groups, groups, strict=True):  # it has copied the tensors among them
        loaded.update({key: value for key, value in group.items() if isinstance(value, Tensor)})
