"""`Stateful`: a running part that names the attributes of which its state consists, and is saved and loaded by them."""

from __future__ import annotations

from dataclasses import asdict, is_dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor


class Stateful:
    """Saves what it names.

    Attributes:
        saved: names of attributes: plain values, tensors and lists of them, which are loaded in place, dataclasses,
            random generators, and parts with a `state_dict` of their own, such as models and optimizers. In the state
            they stand without underscores.
    """

    saved: ClassVar[tuple[str, ...]] = ()

    def state_dict(self) -> dict[str, Any]:
        """What is needed to go on as if nothing had happened; between steps."""
        return {name.strip("_"): _state_of(getattr(self, name)) for name in self.saved}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for name in self.saved:
            setattr(self, name, _loaded(getattr(self, name), state[name.strip("_")]))


def _state_of(value: Any) -> Any:
    if isinstance(value, torch.Generator):
        return value.get_state()
    if hasattr(value, "state_dict"):
        return value.state_dict()
    return asdict(value) if is_dataclass(value) and not isinstance(value, type) else value


@torch.no_grad()
def _loaded(value: Any, state: Any) -> Any:
    """The value with this state: the same object where it has a state of its own, or is made of tensors."""
    if isinstance(value, torch.Generator):
        value.set_state(state)
    elif hasattr(value, "load_state_dict"):
        value.load_state_dict(state)
    elif is_dataclass(value) and not isinstance(value, type):
        return type(value)(**state)
    elif isinstance(value, Tensor) and isinstance(state, Tensor):
        value.copy_(state)
    elif isinstance(value, list) and value and all(isinstance(one, Tensor) for one in value):
        for tensor, one in zip(value, state, strict=True):
            tensor.copy_(one)
    else:
        return state
    return value
