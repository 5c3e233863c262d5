"""An optimizer's part of the checkpoints that a job writes by itself."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.attach.wrappers.detection import base_optimizers
from geartrain.common.torch_compat import tree_map
from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.model.local_shards import as_dtensor_like, is_dtensor, local_tensor


def optimizer_state(optimizer: Optimizer) -> dict[str, Any]:
    """Return the state, with this worker's shards of any DTensors."""
    if bases := base_optimizers(optimizer):
        return _wrapper_state(optimizer, bases)
    saved = optimizer.state_dict()
    return {**saved, "state": {index: _local_values(values) for index, values in saved["state"].items()}}


def load_optimizer_state(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Restore the result of `optimizer_state`."""
    if "bases" in saved:
        _load_wrapper_state(optimizer, saved)
        return
    parameters = optimizer_parameters(optimizer)
    state = {}
    for index, values in saved["state"].items():
        state[index] = {key: placed_like(value, parameters[index]) for key, value in values.items()}
    optimizer.load_state_dict({**saved, "state": state})


def placed_like(saved: Any, like: Any) -> Any:
    """Return a saved shard as a DTensor, if it belongs to one."""
    if is_dtensor(like) and isinstance(saved, Tensor) and saved.shape == local_tensor(like).shape:
        return as_dtensor_like(saved.to(like.device), like)
    return saved


def _local_values(values: dict[str, Any]) -> dict[str, Any]:
    return {key: local_tensor(value) if is_dtensor(value) else value for key, value in values.items()}


def _wrapper_state(wrapper: Optimizer, bases: list[Optimizer]) -> dict[str, Any]:
    """The `state_dict` of a wrapper such as SAM or Lookahead often lacks its base's state, or its own."""
    indices = {id(parameter): index for index, parameter in enumerate(optimizer_parameters(wrapper))}
    attributes = {}
    per_parameter = {}
    for name, value in vars(wrapper).items():
        if name == "defaults" or any(value is base.state for base in bases):
            continue
        if isinstance(value, dict) and value and all(id(key) in indices for key in value):
            local = tree_map(lambda leaf: local_tensor(leaf) if is_dtensor(leaf) else leaf, list(value.values()))
            per_parameter[name] = {indices[id(key)]: each for key, each in zip(value, local, strict=True)}
        elif _is_plain(value):
            attributes[name] = value
    saved_bases = [optimizer_state(base) for base in bases]
    return {"bases": saved_bases, "per_parameter": per_parameter, "attributes": attributes}


def _is_plain(value: Any) -> bool:
    """Return whether `value` is a counter, a copy of weights, or a list or a dictionary of such values."""
    if type(value) is dict and all(isinstance(key, str | int) for key in value):
        return _is_plain(list(value.values()))
    if isinstance(value, list):
        return bool(value) and all(map(_is_plain, value))
    return isinstance(value, int | float | Tensor) and not (isinstance(value, nn.Parameter) or is_dtensor(value))


def _load_wrapper_state(wrapper: Optimizer, saved: dict[str, Any]) -> None:
    for base, saved_base in zip(base_optimizers(wrapper), saved["bases"], strict=True):
        # Loading replaces these objects, but the wrapper shares them.
        state = base.state
        groups = base.param_groups
        load_optimizer_state(base, saved_base)
        if base.state is not state:
            state.clear()
            state.update(base.state)
            for group, loaded in zip(groups, base.param_groups, strict=True):
                group.update(loaded)
            base.state = state
            base.param_groups = groups
    parameters = optimizer_parameters(wrapper)
    for name, values in saved["per_parameter"].items():
        restored = {parameters[index]: _restored(value, parameters[index]) for index, value in values.items()}
        vars(wrapper).setdefault(name, {}).update(restored)
    for name, value in saved["attributes"].items():
        setattr(wrapper, name, _restored(value, parameters[0]))


def _restored(value: Any, like: Tensor) -> Any:
    return tree_map(lambda leaf: placed_like(leaf.to(like.device), like) if isinstance(leaf, Tensor) else leaf, value)
