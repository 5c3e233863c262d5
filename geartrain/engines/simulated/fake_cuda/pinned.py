"""Pinned memory: ordinary memory that says of itself that it is pinned.

PyTorch takes it from an allocator of the accelerator, which a stand-in in Python cannot give it. So the flag is taken
off what scripts ask for, and put on the storage that they get.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from geartrain.engines.simulated.fake_cuda.backend import core

FACTORIES = [
    "arange",
    "empty",
    "empty_like",
    "empty_strided",
    "eye",
    "full",
    "full_like",
    "linspace",
    "ones",
    "ones_like",
    "rand",
    "rand_like",
    "randint",
    "randn",
    "randn_like",
    "randperm",
    "scalar_tensor",
    "tensor",
    "zeros",
    "zeros_like",
]

METHODS = ["new_empty", "new_empty_strided", "new_full", "new_ones", "new_zeros"]

_storage_of = core.TensorBase.untyped_storage


class Pinning:
    """What makes pinned tensors, pins them and asks: replaced for good once a script has turned to its GPUs.

    Args:
        turn: turns the script to its GPUs; then `install` is called.
    """

    def __init__(self, turn: Callable[[], None]) -> None:
        self._turn = turn
        self._plain: Mapping[Any, Mapping[str, Callable[..., Tensor]]] = {
            torch: {name: getattr(torch, name) for name in FACTORIES},
            Tensor: {name: getattr(Tensor, name) for name in METHODS},
        }

    def turn_first(self) -> None:
        """Let the first tensor that a script pins turn it to its GPUs, as it initialises CUDA where there is one."""
        tensor: Any = Tensor

        def pin(unpinned: Tensor, device: Any = None) -> Tensor:
            self._turn()
            return unpinned.pin_memory()

        tensor.pin_memory = pin
        self._replace(self._turning)

    def leave(self) -> None:
        """Give PyTorch its own functions back, for a script that compiles before it turns to a GPU."""
        self._replace(lambda place, name, factory: factory)

    def install(self) -> None:
        """The script has turned to its GPUs."""
        tensor: Any = Tensor
        tensor.pin_memory, tensor.is_pinned = _pin, _is_pinned
        self._replace(lambda place, name, factory: _taking_flag(factory))

    def _replace(self, made: Callable[[Any, str, Callable[..., Tensor]], Callable[..., Tensor]]) -> None:
        for place, factories in self._plain.items():
            for name, factory in factories.items():
                setattr(place, name, made(place, name, factory))

    def _turning(self, place: Any, name: str, factory: Callable[..., Tensor]) -> Callable[..., Tensor]:
        @functools.wraps(factory)
        def make(*args: Any, **kwargs: Any) -> Tensor:
            if not kwargs.get("pin_memory"):
                return factory(*args, **kwargs)
            self._turn()
            made: Tensor = getattr(place, name)(*args, **kwargs)
            return made

        return make


def _marked(tensor: Tensor) -> Tensor:
    _storage_of(tensor).pinned = True
    return tensor


def _taking_flag(factory: Callable[..., Tensor]) -> Callable[..., Tensor]:
    @functools.wraps(factory)
    def make(*args: Any, **kwargs: Any) -> Tensor:
        return _marked(factory(*args, **kwargs)) if kwargs.pop("pin_memory", False) else factory(*args, **kwargs)

    return make


def _pin(self: Tensor, device: Any = None) -> Tensor:
    if self.is_cuda:
        raise RuntimeError(f"cannot pin '{self.type()}' only dense CPU tensors can be pinned")
    return self if _is_pinned(self) else _marked(self.clone())


def _is_pinned(self: Tensor, device: Any = None) -> bool:
    return not self.is_meta and getattr(_storage_of(self), "pinned", False)


@functools.cache
def let_core_pin() -> list[torch.library.Library]:
    """Let PyTorch's core have such memory, too: a few microseconds for each tensor that it makes like another one."""
    library = torch.library.Library("aten", "IMPL")
    empty: Any = torch.ops.aten.empty.memory_format

    def empty_strided(
        size: Sequence[int],
        stride: Sequence[int],
        *,
        dtype: Any = None,
        layout: Any = None,
        device: Any = None,
        pin_memory: bool | None = None,
    ) -> Tensor:
        last = sum((length - 1) * step for length, step in zip(size, stride, strict=True))
        made = empty([last + 1 if 0 not in size else 0], dtype=dtype).as_strided_(size, stride)
        return _marked(made) if pin_memory else made

    library.impl("empty_strided", empty_strided, "CPU")
    library.impl("is_pinned", _is_pinned, "CPU")
    return [library]
