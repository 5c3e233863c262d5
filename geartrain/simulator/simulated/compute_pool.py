"""Lets simulated ranks compute on several cores without changing any result.

Only a computation whose virtual duration is known beforehand runs here, such as a repeated backward pass. Its rank
waits for that much virtual time, while the scheduler runs the other ranks. Whatever touches the rank's tensors in the
meantime first waits for the computation, so that it appears to have finished at once, as it does on one core.

The scheduler still runs one thread at a time, and all user code runs in those threads. Global random generators and
other shared state are therefore used in the same order on any number of cores.
"""

from __future__ import annotations

import contextvars
from collections.abc import Callable, Iterable, Iterator
from concurrent import futures
from contextlib import contextmanager

import torch
from torch.utils.weak import WeakIdKeyDictionary

from geartrain.common.resource_limits import available_cores


def default_num_cores() -> int:
    """Return the number of cores that PyTorch would use, which `OMP_NUM_THREADS` sets."""
    return min(torch.get_num_threads(), available_cores())


class ComputePool:
    """Runs at most one computation per rank, and at most `cores` threads including the scheduler's."""

    def __init__(self, cores: int = 1) -> None:
        self._cores = cores
        self._executor: futures.ThreadPoolExecutor | None = None
        self._running: dict[int, futures.Future[None]] = {}
        self._readers = WeakIdKeyDictionary()  # the ranks that have read a storage

    @property
    def is_parallel(self) -> bool:
        """Whether computations run while other ranks do."""
        return self._cores > 1

    def note_reads(self, rank: int, storages: Iterable[torch.UntypedStorage]) -> bool:
        """Record that `rank` reads `storages`, and return whether the user's code on another rank may write one.

        That holds for a global tensor, such as a buffer that `collate_fn` reuses. It is also assumed of memory that
        PyTorch has not allocated, since each `from_numpy` of one array gives a new storage.
        """
        is_shared = False
        for storage in storages:
            readers = self._readers.setdefault(storage, set())
            readers.add(rank)
            if len(readers) > 1 or not storage.resizable():
                is_shared = True
        return is_shared

    def start(self, rank: int, compute: Callable[[], None]) -> futures.Future[None]:
        """Start `compute` for `rank`, and return when a core is free for the scheduler. The future holds any error."""
        if self._cores == 1:
            future: futures.Future[None] = futures.Future()
            try:
                compute()
                future.set_result(None)
            except Exception as error:
                future.set_exception(error)
            return future
        if self._executor is None:
            self._executor = futures.ThreadPoolExecutor(self._cores, "simulated compute", _initialize_thread)
        future = self._running[rank] = self._executor.submit(contextvars.copy_context().run, compute)
        unfinished = [other for other in self._running.values() if not other.done()]
        if len(unfinished) >= self._cores:
            futures.wait(unfinished, return_when=futures.FIRST_COMPLETED)
        return future

    def wait_for(self, ranks: Iterable[int]) -> None:
        """Block in real time until none of `ranks` is computing."""
        if not self._running:
            return
        for rank in ranks:
            future = self._running.get(rank)
            if future is not None:
                future.exception()  # waits; the error is for the rank to raise
                self._running.pop(rank, None)

    @contextmanager
    def accessing_tensors_of(self, ranks: Iterable[int]) -> Iterator[None]:
        """Enclose code that moves data between `ranks`."""
        self.wait_for(ranks)
        yield

    def close(self) -> None:
        """Wait for all computations, and end the threads."""
        if self._executor is not None:
            self._executor.shutdown()


def _initialize_thread() -> None:
    # PyTorch configures a new thread only when it first runs a parallel loop. Until then, MKL and oneDNN would use
    # all cores, and sum in another order.
    torch.set_num_threads(1)
    torch.autograd.set_multithreading_enabled(False)
