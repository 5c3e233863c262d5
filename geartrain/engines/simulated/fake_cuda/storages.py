"""Makes the storages of fake CUDA tensors report their device, so checkpoints work as on a GPU."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor

from geartrain.engines.simulated.fake_cuda.backend import core

_storage_of = core.TensorBase.untyped_storage
_base: Any = core.StorageBase
_device_of, _new_storage, _resize = _base.device.__get__, _base.__new__, _base.resize_


def patch_storage_creation() -> None:
    """Patch the creation of storages on a device, which loading a checkpoint relies on."""
    storage: Any = torch.UntypedStorage
    storage.__new__, storage.to, storage.device = _new, _to, property(_device)


def install(on_resize: Callable[[Any, int], None]) -> None:
    """Make the storage of a tensor report the tensor's device.

    Args:
        on_resize: Called with a storage and its new size in bytes when it is resized.
    """

    def resize(self: Any, size: int) -> Any:
        on_resize(self, size)
        return _resize(self, size)

    tensor: Any = Tensor
    storage: Any = torch.UntypedStorage
    tensor.untyped_storage, storage.resize_ = _labeled_storage, resize


def _labeled_storage(self: Tensor) -> Any:
    storage = _storage_of(self)
    if self.is_cuda:
        storage.home = self.device
    return storage


def _device(self: Any) -> torch.device:
    cuda_device: torch.device | None = getattr(self, "home", None)
    return _device_of(self) if cuda_device is None else cuda_device


def _resolve_cuda_device(device: Any) -> torch.device | None:
    """Return `device` as a CUDA device with an index, or None if it is not a CUDA device."""
    resolved = torch.device(device)
    if resolved.type != "cuda":
        return None
    return torch.device("cuda", torch.cuda.current_device() if resolved.index is None else resolved.index)


def _new(cls: Any, *args: Any, device: Any = None, **kwargs: Any) -> Any:
    cuda_device = None if device is None else _resolve_cuda_device(device)
    if cuda_device is None:
        return _new_storage(cls, *args, **kwargs, **({} if device is None else {"device": device}))
    storage = _new_storage(cls, *args, **kwargs)
    storage.home = cuda_device
    return storage


def _to(self: Any, *, device: Any, non_blocking: bool = False) -> Any:
    resolved = _resolve_cuda_device(device) or torch.device(device)
    return self if resolved == self.device else torch.UntypedStorage(self.nbytes(), device=resolved).copy_(self)
