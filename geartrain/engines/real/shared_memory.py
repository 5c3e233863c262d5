"""Tensors shared by the processes of a node through an unlinked, memory-mapped file."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from geartrain.common.errors import RunError, StrategyError

_SHM_DIR = Path("/dev/shm")


def create_shared_tensor(store: Any, rank: int, local_ranks: Sequence[int], like: Tensor) -> Tensor:
    """Return a zeroed CPU tensor shaped like `like` and shared by `local_ranks`.

    The first rank creates the file and unlinks it once all have opened it, so a later crash leaves nothing behind.

    Args:
        store: A `torch.distributed` store dedicated to this tensor.
        local_ranks: Ranks on this node, including `rank`.
    """
    if like.device.type != "cpu":
        raise StrategyError(f"processes share memory of the host, and this model is on {like.device}; train it on cpu")
    if rank == local_ranks[0]:
        store.set(f"file-{rank}", _allocate_file(max(1, like.nbytes)))
    path = store.get(f"file-{local_ranks[0]}").decode()
    if not Path(path).exists():
        raise RunError(
            f"rank {rank} does not find the memory that rank {local_ranks[0]} has made for their machine.\n"
            "  the cluster says that both are on one machine; say where they are"
        )
    memory = torch.from_file(path, shared=True, size=max(1, like.numel()), dtype=like.dtype)
    store.set(f"opened-{rank}", "")
    if rank == local_ranks[0]:
        store.wait([f"opened-{peer}" for peer in local_ranks])
        Path(path).unlink()
    return memory[: like.numel()].view(like.shape)


def _allocate_file(nbytes: int) -> str:
    """Create a file with `nbytes` preallocated and return its path."""
    folder = _SHM_DIR if os.access(_SHM_DIR, os.W_OK) else None
    descriptor, path = tempfile.mkstemp(prefix="geartrain-", dir=folder)
    try:
        os.posix_fallocate(descriptor, 0, nbytes)
    except OSError as error:
        Path(path).unlink()
        raise RunError(
            f"no {nbytes} bytes are left in {Path(path).parent} for the memory that workers of a machine share "
            f"({error.strerror}); a container may be allowed more, as with `docker run --shm-size`"
        ) from error
    finally:
        os.close(descriptor)
    return path
