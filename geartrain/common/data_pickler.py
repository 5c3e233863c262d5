"""A pickler for datasets that go to other processes of this node, and must not grow on the way."""

from __future__ import annotations

import mmap
import os
from collections import Counter
from typing import IO, Any

import cloudpickle
import numpy as np
import torch

from geartrain.common.torch_compat.introspection import wrapped_storage


class DataPickler(cloudpickle.Pickler):  # type: ignore[misc]
    """Pickles shared memory once, and a read-only memory map as its path.

    Plain pickle stores a whole tensor with each of its rows, and copies each of an array's overlapping windows.
    """

    def __init__(self, file: IO[bytes]) -> None:
        super().__init__(file)
        self._storages: dict[tuple[torch.UntypedStorage, torch.dtype], Any] = {}
        self._view_bytes = Counter[int]()

    def reducer_override(self, obj: Any) -> Any:
        if isinstance(obj, torch.TypedStorage):
            # Each tensor wraps its storage anew, so pickle does not recognize it.
            first = self._storages.setdefault((wrapped_storage(obj), obj.dtype), obj)
            if first is not obj:
                return _identity, (first,)
        elif type(obj) in (np.ndarray, np.memmap) and obj.size and not obj.dtype.hasobject:
            return self._reduce_array(obj)
        return super().reducer_override(obj)

    def _reduce_array(self, array: Any) -> Any:
        owner = _memory_owner(array)
        is_file = _is_mapped_file(owner)
        if array is owner:
            if not is_file:
                return NotImplemented
            order = "C" if array.flags.c_contiguous else "F"
            return np.memmap, (array.filename, array.dtype, "r", array.offset, array.shape, order)
        # Views are copied for as long as that takes less than their owner.
        self._view_bytes[id(owner)] += array.nbytes
        if not owner.flags.forc or (not is_file and self._view_bytes[id(owner)] <= owner.nbytes):
            return NotImplemented
        offset = array.ctypes.data - owner.ctypes.data
        return np.ndarray, (array.shape, array.dtype, owner, offset, array.strides)


def _memory_owner(array: Any) -> Any:
    """Return the array of which `array` is a view, or itself."""
    owner = array
    base = array.base
    while base is not None:  # `as_strided` puts an object between the two
        if isinstance(base, np.ndarray):
            owner = base
        base = getattr(base, "base", None)
    return owner


def _is_mapped_file(array: Any) -> bool:
    if not (isinstance(array, np.memmap) and isinstance(array.base, mmap.mmap)):
        return False
    return array.mode == "r" and array.filename is not None and os.path.exists(array.filename)


def _identity(value: Any) -> Any:
    return value
