"""Memory that processes of one machine have in common: a file in memory that all of them map, and that has no name."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from geartrain.common.errors import RunError, StrategyError

_IN_MEMORY = Path("/dev/shm")


def machine_memory(store: Any, rank: int, mates: Sequence[int], like: Tensor) -> Tensor:
    """A tensor like `like` that these ranks share; zeros at first.

    The first of them makes the file, and takes its name away once all have opened it, so that nothing is left behind
    however they end.

    Args:
        store: of PyTorch's kind, for this tensor alone.
        mates: the ranks of the machine, `rank` among them.
    """
    if like.device.type != "cpu":
        raise StrategyError(f"processes share memory of the host, and this model is on {like.device}; train it on cpu")
    if rank == mates[0]:
        store.set(f"file-{rank}", _made(max(1, like.nbytes)))
    path = store.get(f"file-{mates[0]}").decode()
    if not Path(path).exists():
        raise RunError(
            f"rank {rank} does not find the memory that rank {mates[0]} has made for their machine.\n"
            "  the cluster says that both are on one machine; say where they are"
        )
    memory = torch.from_file(path, shared=True, size=max(1, like.numel()), dtype=like.dtype)
    store.set(f"opened-{rank}", "")
    if rank == mates[0]:
        store.wait([f"opened-{mate}" for mate in mates])
        Path(path).unlink()
    return memory[: like.numel()].view(like.shape)


def _made(nbytes: int) -> str:
    """The path of a new file of so many bytes, all of which are there."""
    folder = _IN_MEMORY if os.access(_IN_MEMORY, os.W_OK) else None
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
