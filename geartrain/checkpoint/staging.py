"""Copies the state of a checkpoint, so that it can be written while training continues.

A copy in memory would double what a job needs for its weights and optimizer. On a local disk, the copy therefore goes
to a nameless file. That is about as fast while the kernel has memory for its cache, and still works when it has not.
"""

from __future__ import annotations

import mmap
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from geartrain.checkpoint.serialization import byte_chunks, copy_state, copy_to_host, map_tensors
from geartrain.common.os_features import IS_LINUX
from geartrain.common.resource_limits import available_memory_bytes
from geartrain.common.storage import is_remote

_MIN_STAGED_BYTES = 2**16


def stage_state(state: Any, folder: Path | None) -> Any | None:
    """Return a copy of a state that `write_state` accepts, or None if neither `folder` nor the memory has room for one.

    Its tensors are on the CPU. Call `release_mapped_pages` after reading one.
    """
    sizes: list[int] = []
    map_tensors(state, lambda tensor: sizes.append(_staged_bytes(tensor)))
    total = sum(sizes)
    if total > 0 and folder is not None and not is_remote(folder):
        with suppress(OSError):
            if shutil.disk_usage(folder).free >= 3 * total:  # the checkpoint itself must fit too
                return _copy_to_file(state, folder, total)
    free = available_memory_bytes()
    if free is not None and 2 * total > free:  # the next step needs some of it
        return None
    return copy_state(state)


def _staged_bytes(tensor: Tensor) -> int:
    """Return the tensor's size in whole pages, or 0 if it stays in memory."""
    is_plain = type(tensor.detach()) is Tensor and tensor.layout is torch.strided and not tensor.is_quantized
    if not is_plain or tensor.nbytes < _MIN_STAGED_BYTES:
        return 0
    return tensor.nbytes + -tensor.nbytes % mmap.PAGESIZE


def _copy_to_file(state: Any, folder: Path, size: int) -> Any:
    if not IS_LINUX:
        raise OSError("only Linux has nameless files")
    # Network file systems reject this flag. On them, the copy would stall the training.
    with open(os.open(folder, os.O_TMPFILE | os.O_RDWR, 0o600), "r+b") as file:
        file.truncate(size)
        mapping = mmap.mmap(file.fileno(), size)

        def copy_tensor(tensor: Tensor) -> Tensor:
            staged_bytes = _staged_bytes(tensor)
            if not staged_bytes:
                return copy_to_host(tensor)
            offset = file.tell()
            file.writelines(byte_chunks(tensor))  # through the mapping, a full disk would kill the process
            file.seek(offset + staged_bytes)
            return torch.frombuffer(mapping, dtype=tensor.dtype, count=tensor.numel(), offset=offset).view(tensor.shape)

        return map_tensors(state, copy_tensor)
