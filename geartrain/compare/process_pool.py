"""The executor for concurrent simulated runs on this machine, which threads could not run in parallel.

Workers are forked to avoid importing PyTorch again, and are reused so that operation costs stay cached. Unlike with
`ProcessPoolExecutor`, a worker that dies fails only its own call, and only the parent handles Ctrl-C. A worker exits as
soon as its parent dies, so that it cannot write into a folder that another process has resumed.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Executor, Future
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from queue import SimpleQueue
from typing import Any

import torch

from geartrain.common.errors import RunError
from geartrain.runtime.launch.child_processes import KILL_GRACE_SECONDS, ChildProcess, stop_processes
from geartrain.simulator.simulated.host_gpus import can_use_torch_after_fork, spawn_without_gpus


class ProcessPool(Executor):
    """Executes calls in `num_processes` child processes. A call whose process exits raises `RunError`.

    Args:
        initializer: Called once in each process. Where processes are forked, it is not pickled.
    """

    def __init__(self, num_processes: int, initializer: Callable[[], None]) -> None:
        self._initializer = initializer
        self._calls: SimpleQueue[tuple[Future[Any], Callable[[], Any]] | None] = SimpleQueue()
        self._is_closed = False
        self._lock = threading.Lock()  # so that no process starts after the others were stopped
        self._workers = [_PoolWorker(initializer) for _ in range(num_processes)]
        self._threads = [threading.Thread(target=self._serve, args=(i,), daemon=True) for i in range(num_processes)]
        for thread in self._threads:
            thread.start()

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        self._calls.put((future, partial(function, *args, **kwargs)))
        return future

    def interrupt(self) -> None:
        """Raise `KeyboardInterrupt` in the running calls, and start no more."""
        with self._lock:
            self._is_closed = True
        for worker in self._workers:
            worker.process.send_signal(signal.SIGTERM)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """End the processes. With `cancel_futures`, kill those that are busy. This always waits."""
        if cancel_futures:
            with self._lock:
                self._is_closed = True
            stop_processes([worker.process for worker in self._workers if worker.is_busy], grace=0)
        for _ in self._threads:
            self._calls.put(None)
        try:
            for thread in self._threads:
                thread.join(KILL_GRACE_SECONDS if cancel_futures else None)
        finally:
            for worker in self._workers:
                worker.close()

    def _serve(self, position: int) -> None:
        """Pass calls to one process, and replace it whenever it has died."""
        for future, call in iter(self._calls.get, None):
            if self._is_closed:
                future.cancel()
            if not future.set_running_or_notify_cancel():
                continue
            try:
                with self._lock:
                    if self._workers[position].has_exited and not self._is_closed:
                        self._workers[position].close()
                        self._workers[position] = _PoolWorker(self._initializer)
                future.set_result(self._workers[position].execute(call))
            except Exception as error:
                future.set_exception(error)


class _PoolWorker:
    """A child process that executes one call at a time."""

    def __init__(self, initializer: Callable[[], None]) -> None:
        self._connection, child_end = multiprocessing.Pipe()
        main = partial(_worker_main, initializer)
        if can_use_torch_after_fork():
            self.process = ChildProcess("fork", main, child_end)
        else:
            self.process = spawn_without_gpus(main, child_end)
        self.is_busy = False
        self.has_exited = False

    def execute(self, call: Callable[[], Any]) -> Any:
        self.is_busy = True
        try:
            self._connection.send(call)
            result, error = self._connection.recv()
        except (EOFError, OSError):
            self.has_exited = True
            raise RunError(f"its process exited unexpectedly, with status {self.process.wait(1.0)}") from None
        finally:
            self.is_busy = False
        if error is not None:
            raise error
        return result

    def close(self) -> None:
        """Shut down the process, killing it if it is still busy."""
        if not self.is_busy:
            with suppress(OSError):
                self._connection.send(None)
            self.process.wait(KILL_GRACE_SECONDS)
        stop_processes([self.process], grace=0)
        self._connection.close()


def _worker_main(initializer: Callable[[], None], connection: Connection) -> None:
    """Execute the calls that arrive on `connection`, until None arrives."""
    with suppress(KeyboardInterrupt, EOFError):
        signal.signal(signal.SIGTERM, signal.default_int_handler)  # raises KeyboardInterrupt
        _reset_after_fork()
        initializer()
        for call in iter(connection.recv, None):
            try:
                connection.send((call(), None))
            except Exception as error:
                connection.send((None, error))


def _reset_after_fork() -> None:
    """In a newly forked child process, release the state inherited from the parent and its threads."""
    torch.set_num_threads(1)  # the parent's thread pool does not survive the fork
    for name, fd in (("stdout", 1), ("stderr", 2)):  # a thread may have been writing, and so locked the old ones
        if getattr(sys, name) is not None:
            setattr(sys, name, os.fdopen(fd, "w", errors="backslashreplace", closefd=False))
