"""A mixin that derives `state_dict` and `load_state_dict` from a list of attribute names."""

from __future__ import annotations

from dataclasses import asdict, is_dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor


class Stateful:
    """Mixin that saves and restores the attributes listed in `saved`.

    Attributes:
        saved: Attribute names. Supported values are plain values, tensors and lists of tensors (restored in place),
            dataclasses, generators, and objects with a `state_dict`. State dict keys omit leading and trailing
            underscores.
        client_state: Likewise, for attributes that belong to the client and not to the worker, such as SCAFFOLD's
            control variate. They are saved too. If a worker runs another client in each round, it gets that client's
            values, or for a new one those that the constructor has set.
    """

    saved: ClassVar[tuple[str, ...]] = ()
    client_state: ClassVar[tuple[str, ...]] = ()

    def state_dict(self) -> dict[str, Any]:
        """Return the state needed to resume training exactly. Call between steps."""
        return self._get_attributes((*self.saved, *self.client_state))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._set_attributes((*self.saved, *self.client_state), state)

    def client_state_dict(self) -> dict[str, Any]:
        """Return what the current client keeps until its next round."""
        return self._get_attributes(self.client_state)

    def load_client_state_dict(self, state: dict[str, Any]) -> None:
        self._set_attributes(self.client_state, state)

    def _get_attributes(self, names: tuple[str, ...]) -> dict[str, Any]:
        return {name.strip("_"): _get_state(getattr(self, name)) for name in names}

    def _set_attributes(self, names: tuple[str, ...], state: dict[str, Any]) -> None:
        for name in names:
            setattr(self, name, _restore_value(getattr(self, name), state[name.strip("_")]))


def _get_state(value: Any) -> Any:
    if isinstance(value, torch.Generator):
        return value.get_state()
    if hasattr(value, "state_dict"):
        return value.state_dict()
    if is_dataclass(value) and not isinstance(value, type):
        return asdict(value)
    return value


@torch.no_grad()
def _restore_value(value: Any, state: Any) -> Any:
    """Return `value` restored from `state`. Tensors and stateful objects are updated in place."""
    if isinstance(value, torch.Generator):
        value.set_state(state)
    elif hasattr(value, "load_state_dict"):
        value.load_state_dict(state)
    elif is_dataclass(value) and not isinstance(value, type):
        return type(value)(**state)
    elif isinstance(value, Tensor) and isinstance(state, Tensor):
        value.copy_(state)  # it may be a view of a bucket or of a parameter
    elif isinstance(value, list) and value and all(isinstance(item, Tensor) for item in value):
        for tensor, item in zip(value, state, strict=True):
            tensor.copy_(item)
    else:
        return state
    return value


def on_devices_of(own: Any, state: Any) -> Any:
    """Return a nested `state` with each tensor on the device of the one at the same place in `own`, if there is one.

    State from another node arrives on the CPU, and `load_state_dict` methods may keep the tensors that they are given.
    """
    if isinstance(state, Tensor) and isinstance(own, Tensor):
        return state.to(own.device)
    if type(state) is dict and isinstance(own, dict):
        return {key: on_devices_of(own.get(key), value) for key, value in state.items()}
    if type(state) in (list, tuple) and isinstance(own, list | tuple) and len(own) == len(state):
        return type(state)(map(on_devices_of, own, state))
    return state
