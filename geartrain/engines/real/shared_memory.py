"""Tensors shared by the processes of a node through an unlinked, memory-mapped file."""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from geartrain.common.errors import RunError, StrategyError
from geartrain.common.output_files import reserve_file_space

_SHM_DIR = Path("/dev/shm")
_FILE_NAME_PREFIX = "geartrain-tensor-"


def create_shared_tensor(store: Any, rank: int, local_ranks: Sequence[int], like: Tensor) -> Tensor:
    """Return a zeroed CPU tensor shaped like `like` and shared by `local_ranks`.

    The first rank creates the file and unlinks it once all have opened it, so a later crash leaves nothing behind.

    Args:
        store: A `torch.distributed` store dedicated to this tensor.
        local_ranks: Ranks on this node, including `rank`.
    """
    if like.device.type != "cpu":
        raise StrategyError(
            f"shared memory needs a model on the CPU, but this model is on {like.device}; train it on cpu"
        )
    if rank == local_ranks[0]:
        path = _allocate_file(max(1, like.nbytes))
        store.set(f"file-{rank}", path)
    else:
        path = store.get(f"file-{local_ranks[0]}").decode(errors="replace")
    if not _is_shared_file(Path(path)):
        raise RunError(
            f"rank {rank} cannot find the shared memory that rank {local_ranks[0]} created.\n"
            "  the cluster places both on one machine; make it match the real placement"
        )
    memory = torch.from_file(path, shared=True, size=max(1, like.numel()), dtype=like.dtype)
    store.set(f"opened-{rank}", "")
    if rank == local_ranks[0]:
        store.wait([f"opened-{peer}" for peer in local_ranks])
        Path(path).unlink()
    return memory[: like.numel()].view(like.shape)


def _shared_folder() -> Path:
    return _SHM_DIR if os.access(_SHM_DIR, os.W_OK) else Path(tempfile.gettempdir())


def _is_shared_file(path: Path) -> bool:
    """Return whether `path` is a shared tensor file created by this module, and thus safe to overwrite.

    The path comes from the rendezvous store, which anyone can write to.
    """
    if path.parent != _shared_folder() or not path.name.startswith(_FILE_NAME_PREFIX) or not path.exists():
        return False
    status = path.lstat()
    return stat.S_ISREG(status.st_mode) and status.st_uid == os.geteuid() and status.st_nlink == 1


def _allocate_file(nbytes: int) -> str:
    """Create a file with `nbytes` preallocated and return its path."""
    descriptor, path = tempfile.mkstemp(prefix=_FILE_NAME_PREFIX, dir=_shared_folder())
    try:
        reserve_file_space(descriptor, nbytes)
    except OSError as error:
        Path(path).unlink()
        raise RunError(
            f"cannot allocate {nbytes} bytes of shared memory in {Path(path).parent} ({error.strerror}); "
            "in a container, raise the limit, e.g. with `docker run --shm-size`"
        ) from error
    finally:
        os.close(descriptor)
    return path
