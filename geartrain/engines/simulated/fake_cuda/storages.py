"""Storages of CUDA tensors say that they are on that device, so that checkpoints are written and read as on one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from geartrain.engines.simulated.fake_cuda.backend import core

_storage_of = core.TensorBase.untyped_storage
_base: Any = core.StorageBase
_device_of, _new_storage, _resize = _base.device.__get__, _base.__new__, _base.resize_


def let_scripts_load() -> None:
    """Replace what makes a storage on a device, as loading a checkpoint does."""
    storage: Any = torch.UntypedStorage
    storage.__new__, storage.to, storage.device = _new, _to, property(_device)


def install(resized: Callable[[Any, int], None]) -> None:
    """Let storages of tensors know where they are.

    Args:
        resized: told of storages that get another size, and how many bytes.
    """

    def resize(self: Any, size: int) -> Any:
        resized(self, size)
        return _resize(self, size)

    tensor: Any = Tensor
    storage: Any = torch.UntypedStorage
    tensor.untyped_storage, storage.resize_ = _marked, resize


def _marked(self: Tensor) -> Any:
    storage = _storage_of(self)
    if self.is_cuda:
        storage.home = self.device
    return storage


def _device(self: Any) -> torch.device:
    home: torch.device | None = getattr(self, "home", None)
    return _device_of(self) if home is None else home


def _home(device: Any) -> torch.device | None:
    """The GPU that a device names, if it is one."""
    place = torch.device(device)
    if place.type != "cuda":
        return None
    return torch.device("cuda", torch.cuda.current_device() if place.index is None else place.index)


def _new(cls: Any, *args: Any, device: Any = None, **kwargs: Any) -> Any:
    home = None if device is None else _home(device)
    if home is None:
        return _new_storage(cls, *args, **kwargs, **({} if device is None else {"device": device}))
    made = _new_storage(cls, *args, **kwargs)
    made.home = home
    return made


def _to(self: Any, *, device: Any, non_blocking: bool = False) -> Any:
    place = _home(device) or torch.device(device)
    return self if place == self.device else torch.UntypedStorage(self.nbytes(), device=place).copy_(self)
