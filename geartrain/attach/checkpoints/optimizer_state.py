"""An optimizer's part of the checkpoints that a job writes by itself."""

from __future__ import annotations

from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.attach.wrappers.detection import base_optimizers
from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.model.local_shards import as_dtensor_like, is_dtensor, local_tensor


def optimizer_state(optimizer: Optimizer) -> dict[str, Any]:
    """Return the state, with this worker's shards of any DTensors."""
    names = {id(parameter): name for name, parameter in _named_parameters(optimizer).items()}
    bases = base_optimizers(optimizer)
    if not bases:
        saved = optimizer.state_dict()
        return {**saved, "state": _storable(saved["state"], names)}
    # The `state_dict` of a wrapper such as SAM or Lookahead often lacks its base's state, or its own.
    attributes = {}
    for name, value in vars(optimizer).items():
        is_shared = any(value is base.state or value is base.defaults for base in bases)
        if not is_shared and _is_plain(value):
            attributes[name] = _storable(value, names)
    return {"bases": [optimizer_state(base) for base in bases], "attributes": attributes}


def load_optimizer_state(optimizer: Optimizer, saved: dict[str, Any]) -> None:
    """Restore the result of `optimizer_state`."""
    named = _named_parameters(optimizer)
    parameters = list(named.values())
    if "bases" not in saved and "param_groups" not in vars(optimizer) and (bases := base_optimizers(optimizer)):
        _load_in_place(bases[0], saved)  # older checkpoints have only the base of a wrapper that borrows its groups
        return
    if "bases" not in saved:
        state = {}
        for key, values in saved["state"].items():  # a key that is no index holds state of the whole optimizer
            state[key] = _restored(values, named, parameters[key] if isinstance(key, int) else None)
        optimizer.load_state_dict({**saved, "state": state})
        return
    for base, saved_base in zip(base_optimizers(optimizer), saved["bases"], strict=True):
        _load_in_place(base, saved_base)
    for name, value in saved["attributes"].items():
        restored = _restored(value, named, parameters[0], moves_to_device=True)
        if isinstance(current := vars(optimizer).get(name), dict):  # it may be a `defaultdict`
            current.update(restored)
        else:
            setattr(optimizer, name, restored)


def placed_like(saved: Any, like: Any) -> Any:
    """Return a saved shard as a DTensor, if it belongs to one."""
    if is_dtensor(like) and isinstance(saved, Tensor) and saved.shape == local_tensor(like).shape:
        return as_dtensor_like(saved.to(like.device), like)
    return saved


def _named_parameters(optimizer: Optimizer) -> dict[str, Any]:
    return {f"parameter {index}": parameter for index, parameter in enumerate(optimizer_parameters(optimizer))}


def _is_plain(value: Any) -> bool:
    """Return whether `value` is a counter, a copy of weights, or a list or a dictionary of such values."""
    if isinstance(value, dict):
        entries = [each for each in value.values() if not (isinstance(each, dict) and not each)]
        return all(isinstance(key, str | int | nn.Parameter) for key in value) and _is_plain(entries)
    if isinstance(value, list):
        return bool(value) and all(map(_is_plain, value))
    return isinstance(value, int | float | str | Tensor | None) and not isinstance(value, nn.Parameter)


def _storable(value: Any, names: dict[int, str]) -> Any:
    """Replace each DTensor by its shard, and each parameter that is a key by its name."""
    if isinstance(value, dict):
        return {names.get(id(key), key): _storable(each, names) for key, each in value.items()}
    if type(value) is list:
        return [_storable(each, names) for each in value]
    return local_tensor(value) if is_dtensor(value) else value


def _restored(value: Any, named: dict[str, Any], like: Tensor | None, *, moves_to_device: bool = False) -> Any:
    """Invert `_storable`, for a value that belongs to the parameter `like`."""
    if isinstance(value, dict):
        return {
            named.get(key, key): _restored(
                each, named, named.get(key, like), moves_to_device=moves_to_device or key in named
            )
            for key, each in value.items()
        }
    if type(value) is list:
        return [_restored(each, named, like, moves_to_device=moves_to_device) for each in value]
    if moves_to_device and isinstance(value, Tensor) and like is not None:
        value = value.to(like.device)
    return placed_like(value, like)


def _load_in_place(base: Optimizer, saved: dict[str, Any]) -> None:
    """Loading replaces an optimizer's state and groups, but its wrapper shares those objects."""
    state = base.state
    groups = base.param_groups
    load_optimizer_state(base, saved)
    if base.state is state:
        return
    state.clear()
    state.update(base.state)
    for group, loaded in zip(groups, base.param_groups, strict=True):
        group.update(loaded)
    base.state = state
    base.param_groups = groups
