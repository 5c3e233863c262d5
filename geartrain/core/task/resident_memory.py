"""Returns the memory of weights that have been read one at a time to the operating system.

Otherwise the process would grow to the size of the whole model, in two ways. `from_pretrained` maps its files, whose
pages count as resident once they are read. And glibc keeps freed tensors in a heap that small objects have fragmented.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

import numpy as np
import torch
from torch import Tensor, UntypedStorage

from geartrain.common.os_features import IS_LINUX

_LIBC: Any = ctypes.CDLL(None) if IS_LINUX else None
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
_RELEASE_EVERY_BYTES = 2**24  # a release takes milliseconds; chosen

# The file has one 64-bit entry per page; see "Examining Process Page Tables" in the Linux kernel's documentation.
_PAGE_TABLE = Path("/proc/self/pagemap")
_ENTRY_BYTES = 8
_FILE_PAGE = np.uint64(1 << 61)
_PRESENT_OR_SWAPPED = np.uint64(3 << 62)


def release_freed_memory() -> None:
    """Release the unused pages of the heap. Does nothing without glibc."""
    if IS_LINUX and hasattr(_LIBC, "malloc_trim"):
        _LIBC.malloc_trim(0)


@contextmanager
def tensors_outside_heap() -> Iterator[None]:
    """Make glibc map each large block by itself. The holes of its heap would still count as allocated memory."""
    if not (IS_LINUX and hasattr(_LIBC, "mallopt")):
        yield
        return
    _LIBC.mallopt(_M_MMAP_THRESHOLD, 2**20)
    try:
        yield
    finally:  # the thresholds no longer adapt, so they get the values at which that ends
        _LIBC.mallopt(_M_MMAP_THRESHOLD, 32 * 2**20)
        _LIBC.mallopt(_M_TRIM_THRESHOLD, 64 * 2**20)


class FreedMemoryCounter:
    """Calls `release_freed_memory` whenever enough bytes have been freed."""

    def __init__(self) -> None:
        self._num_bytes = 0

    def add(self, num_bytes: int) -> None:
        self._num_bytes += num_bytes
        if self._num_bytes > _RELEASE_EVERY_BYTES:
            release_freed_memory()
            self._num_bytes = 0


class _ReadOnlyFile:
    """Stands in for the storage of a whole file, of which `safetensors` only takes slices."""

    def __init__(self, path: str) -> None:
        with warnings.catch_warnings(action="ignore"):  # about the read-only array, which nothing else sees
            # After `from_numpy`, checkpoints would take the weights for unrepeatable, and save a frozen base.
            self._bytes = torch.frombuffer(np.memmap(path, mode="r"), dtype=torch.uint8)

    def untyped(self) -> Self:
        return self

    def __getitem__(self, span: slice) -> Tensor:
        return self._bytes[span].clone()


@contextmanager
def read_only_safetensors() -> Iterator[None]:
    """Make `safetensors` copy each tensor out of a read-only mapping.

    Its own mapping is writable. Linux counts all of that as allocated, and refuses it if the file exceeds the memory.
    """
    map_file = UntypedStorage.from_file

    def from_file(filename: str, *args: Any, **kwargs: Any) -> Any:
        is_weights = os.fspath(filename).endswith(".safetensors")
        return _ReadOnlyFile(filename) if is_weights else map_file(filename, *args, **kwargs)

    UntypedStorage.from_file = staticmethod(from_file)  # type: ignore[method-assign]
    try:
        yield
    finally:
        UntypedStorage.from_file = staticmethod(map_file)  # type: ignore[method-assign]


def may_be_mapped(tensor: Tensor) -> bool:
    """Return whether a dense tensor is in host memory that PyTorch has not allocated."""
    return tensor.is_cpu and not tensor.untyped_storage().resizable()


def release_mapped_pages(tensor: Tensor) -> None:
    """Release the memory of a dense tensor if it is an unmodified part of a file. Does nothing outside Linux.

    The tensor keeps its values, because the kernel maps the pages again when they are next read.
    """
    if not IS_LINUX or not may_be_mapped(tensor):
        return
    storage = tensor.untyped_storage()
    offset = int(tensor.storage_offset()) * tensor.element_size()
    end = min(offset + tensor.nbytes, storage.nbytes())
    first_page = (storage.data_ptr() + offset + mmap.PAGESIZE - 1) // mmap.PAGESIZE
    num_pages = (storage.data_ptr() + end) // mmap.PAGESIZE - first_page
    if num_pages > 0 and _are_file_pages(first_page, num_pages):
        address = ctypes.c_void_p(first_page * mmap.PAGESIZE)
        length = ctypes.c_size_t(num_pages * mmap.PAGESIZE)
        _LIBC.madvise(address, length, mmap.MADV_DONTNEED)


def _are_file_pages(first_page: int, num_pages: int) -> bool:
    """Return whether a file backs all pages that are in use. Releasing any other page would erase it."""
    try:
        with _PAGE_TABLE.open("rb") as file:
            file.seek(first_page * _ENTRY_BYTES)
            entries = np.frombuffer(file.read(num_pages * _ENTRY_BYTES), dtype=np.uint64)
    except OSError:  # some sandboxes hide the table
        return False
    in_use = entries[(entries & _PRESENT_OR_SWAPPED) != 0]
    return len(entries) == num_pages and len(in_use) > 0 and bool((in_use & _FILE_PAGE).all())
