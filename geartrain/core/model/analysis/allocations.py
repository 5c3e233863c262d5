"""Counts the memory that operators allocate."""

from __future__ import annotations

import weakref
from typing import Any

import torch
from torch import Tensor
from torch.multiprocessing.reductions import StorageWeakRef

from geartrain.common.tensor_trees import storage_key, tensors_in
from geartrain.common.torch_compat import DispatchMode


class AllocationTracker(DispatchMode):
    """Dispatch mode that counts the bytes of live operator outputs, ignoring preexisting tensors.

    Attributes:
        live_bytes: Bytes currently allocated.
        peak_bytes: Maximum of `live_bytes` so far.
    """

    def __init__(self) -> None:
        super().__init__()
        self.live_bytes = self.peak_bytes = 0
        self._storages: dict[StorageWeakRef, weakref.ref[torch.UntypedStorage]] = {}

    def after_op(self, output: Any) -> None:
        """Update the peak of allocated bytes after an operator has returned `output`."""
        self.peak_bytes = max(self.peak_bytes, self.live_bytes)

    def is_tracked(self, tensor: Tensor) -> bool:
        """Return whether the tensor's storage has been seen as an operator input or output and is still alive."""
        return storage_key(tensor) in self._storages

    def _track_tensor_storages(self, value: Any, *, new: bool) -> None:
        for tensor in tensors_in(value):
            if tensor.layout is torch.strided:
                storage = tensor.untyped_storage()
                key = StorageWeakRef(storage)
                if key not in self._storages:
                    self._storages[key] = self._track_storage(storage, key, storage.nbytes() if new else 0)

    def _track_storage(
        self, storage: torch.UntypedStorage, key: StorageWeakRef, nbytes: int
    ) -> weakref.ref[torch.UntypedStorage]:
        def on_free(_: object) -> None:
            self.live_bytes -= nbytes
            del self._storages[key]

        self.live_bytes += nbytes
        return weakref.ref(storage, on_free)

    def __torch_dispatch__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        self._track_tensor_storages((args, kwargs), new=False)
        out = func(*args, **(kwargs or {}))
        self._track_tensor_storages(out, new=True)
        self.after_op(out)
        return out
