"""Tensors and semaphores that the processes of a machine share through unlinked files."""

from __future__ import annotations

import os
import select
import stat
import tempfile
import time
import weakref
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from geartrain.common.errors import RunError, StrategyError
from geartrain.common.output_files import reserve_file_space
from geartrain.core.context import NodeSemaphore
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

_SHM_DIR = Path("/dev/shm")
_FILE_NAME_PREFIX = "geartrain-tensor-"
_SPIN_SECONDS = 200e-6  # waking a core that has gone to sleep can take this long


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
    _check_shared_file(Path(path), stat.S_ISREG, rank, local_ranks[0])
    memory = torch.from_file(path, shared=True, size=max(1, like.numel()), dtype=like.dtype)
    store.set(f"opened-{rank}", "")
    if rank == local_ranks[0]:
        store.wait([f"opened-{peer}" for peer in local_ranks])
        Path(path).unlink()
    return memory[: like.numel()].view(like.shape)


class PipeSemaphore(NodeSemaphore):
    """A semaphore whose count is the number of bytes in a named pipe. Its system calls also order memory accesses."""

    def __init__(self, path: Path, recorder: RankLogRecorder) -> None:
        self._recorder = recorder
        self._descriptor = os.open(path, os.O_RDWR | os.O_NONBLOCK)
        weakref.finalize(self, os.close, self._descriptor)
        self._poller = select.poll()
        self._poller.register(self._descriptor, select.POLLIN)

    def acquire(self) -> None:
        if self._try_acquire():
            return
        with self._recorder.record_blocked_time("another worker of its machine"):
            spin_end = time.perf_counter() + _SPIN_SECONDS
            while not self._try_acquire():
                if time.perf_counter() < spin_end:
                    os.sched_yield()  # the awaited worker may need this core
                else:
                    self._poller.poll()
        self._recorder.arrivals += 1

    def _try_acquire(self) -> bool:
        try:
            os.read(self._descriptor, 1)
        except BlockingIOError:
            return False
        return True

    def release(self) -> None:
        os.write(self._descriptor, b"\0")


def create_semaphores(
    store: Any, rank: int, num_workers: int, count: int, recorder: RankLogRecorder
) -> list[PipeSemaphore]:
    """Return `count` semaphores that all workers share, in the manner of `create_shared_tensor`."""
    if rank == 0:
        prefix = str(_shared_folder() / f"{_FILE_NAME_PREFIX}{os.urandom(8).hex()}")
        for index in range(count):
            os.mkfifo(f"{prefix}-{index}", 0o600)
        store.set("prefix", prefix)
    else:
        prefix = store.get("prefix").decode(errors="replace")
    paths = [Path(f"{prefix}-{index}") for index in range(count)]
    for path in paths:
        _check_shared_file(path, stat.S_ISFIFO, rank, 0)
    semaphores = [PipeSemaphore(path, recorder) for path in paths]
    store.set(f"opened-{rank}", "")
    if rank == 0:
        store.wait([f"opened-{peer}" for peer in range(num_workers)])
        for path in paths:
            path.unlink()
    return semaphores


def _shared_folder() -> Path:
    return _SHM_DIR if os.access(_SHM_DIR, os.W_OK) else Path(tempfile.gettempdir())


def _check_shared_file(path: Path, has_type: Callable[[int], bool], rank: int, creator: int) -> None:
    """Raise `RunError` unless `path` is a file that this module created, and thus safe to overwrite.

    The path comes from the rendezvous store, which anyone can write to.
    """
    if path.parent == _shared_folder() and path.name.startswith(_FILE_NAME_PREFIX) and path.exists():
        status = path.lstat()
        if has_type(status.st_mode) and status.st_uid == os.geteuid() and status.st_nlink == 1:
            return
    raise RunError(
        f"rank {rank} cannot find the shared memory that rank {creator} created.\n"
        "  the cluster places both on one machine; make it match the real placement"
    )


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
