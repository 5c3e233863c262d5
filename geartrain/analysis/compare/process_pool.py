"""A process pool for concurrent simulated runs, which threads could not run in parallel.

Workers are forked to avoid importing PyTorch again, and are reused so that operation costs stay cached. Only the parent
handles Ctrl-C: it stops the workers and collects their partial results. A worker exits as soon as its parent dies, so
that it cannot write into a folder that another process has resumed.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import queue
import signal
import sys
import threading
import warnings
from collections import deque
from collections.abc import Iterator, Sequence
from multiprocessing.connection import Connection, wait
from typing import TYPE_CHECKING, Any, NoReturn

import torch

from geartrain.analysis.compare.cell import CellResult
from geartrain.analysis.compare.grid import Grid
from geartrain.analysis.compare.runs import GridRun, GridRunOutcome, execute_run

if TYPE_CHECKING:
    from geartrain.perf.trace.progress import ProgressReporter


_STOP_TIMEOUT = 30.0  # seconds for a stopped run to write its partial results; chosen


def run_in_processes(
    grid: Grid, runs: Sequence[GridRun], progress: ProgressReporter
) -> Iterator[tuple[GridRun, GridRunOutcome]]:
    """Yield (run, outcome) in completion order. On Ctrl-C, yield the partial results and re-raise."""
    for cluster in grid.clusters:
        grid.engine(cluster)  # take any compute measurements once, before workers compete for cores
    pending = deque(runs)
    workers: list[_PoolWorker] = []
    try:
        for _ in range(min(grid.jobs, len(runs))):
            workers.append(_PoolWorker(grid, workers))
        for worker in workers:
            _submit_next(worker, pending, workers, progress)
        while busy := [worker for worker in workers if worker.run]:
            for worker in _wait_ready(busy):
                run, outcome = worker.receive_outcome()
                if worker.crashed:
                    workers[workers.index(worker)] = worker = _PoolWorker(grid, workers)
                _submit_next(worker, pending, workers, progress)
                yield run, outcome
    except KeyboardInterrupt:
        yield from _stop(workers)
        raise
    finally:
        for worker in workers:
            worker.close()


def _submit_next(
    worker: _PoolWorker, pending: deque[GridRun], workers: Sequence[_PoolWorker], progress: ProgressReporter
) -> None:
    if pending:
        worker.submit(pending.popleft())
        progress.start("; ".join(str(other.run) for other in workers if other.run))


def _wait_ready(workers: Sequence[_PoolWorker], timeout: float | None = None) -> list[_PoolWorker]:
    ready = wait([worker.connection for worker in workers], timeout)
    return [worker for worker in workers if worker.connection in ready]


def _stop(workers: Sequence[_PoolWorker]) -> Iterator[tuple[GridRun, GridRunOutcome]]:
    """Stop all busy workers and yield their partial results."""
    busy = [worker for worker in workers if worker.run]
    for worker in busy:
        worker.process.terminate()
    while busy and (ready := _wait_ready(busy, _STOP_TIMEOUT)):
        for worker in ready:
            run, outcome = worker.receive_outcome()
            if isinstance(outcome, CellResult):
                yield run, outcome
        busy = [worker for worker in busy if worker.run]


class _PoolWorker:
    """A child process that executes runs one at a time.

    Args:
        others: Workers that already exist.

    Attributes:
        run: The run in progress, or None if idle.
        crashed: Whether the process exited during a run.
    """

    def __init__(self, grid: Grid, others: Sequence[_PoolWorker]) -> None:
        # A process that has used a GPU, or macOS's libraries, cannot be forked.
        forked = sys.platform == "linux" and not torch.cuda.is_initialized()
        context: Any = multiprocessing.get_context("fork" if forked else "spawn")
        self.connection, child_end = context.Pipe()
        inherited = [self.connection, *(worker.connection for worker in others)] if forked else None
        self.process = context.Process(target=_worker_main, args=(grid, child_end, inherited))
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # the child does not use the progress bar's thread
            self.process.start()
        child_end.close()
        self.run: GridRun | None = None
        self.crashed = False
        self._grid = grid

    def submit(self, run: GridRun) -> None:
        self.run = run
        self.connection.send(run)

    def receive_outcome(self) -> tuple[GridRun, GridRunOutcome]:
        """Wait for the current run and return it with its outcome."""
        run, self.run = self.run, None
        assert run is not None, "only a process with a run is waited for"
        try:
            reply = self.connection.recv()
        except (EOFError, OSError):
            self.crashed = True
            self.process.join(1.0)
            reply = f"its process exited unexpectedly, with status {self.process.exitcode}"
        if isinstance(reply, str):
            return run, None if run.is_baseline else _failed_result(self._grid, run, reply)
        outcome: GridRunOutcome = reply[0]
        return run, outcome

    def close(self) -> None:
        """Shut down the process, killing it if it is still busy."""
        if self.run is None and not self.crashed:
            self.connection.send(None)
            self.process.join(5.0)
        if self.process.is_alive():
            self.process.kill()
            self.process.join()
        self.connection.close()


def _failed_result(grid: Grid, run: GridRun, error: str) -> CellResult:
    return CellResult(cell=run.cell, engine=grid.engine_name, metrics={}, error=error)


def _worker_main(grid: Grid, connection: Connection, inherited: Sequence[Connection] | None) -> None:
    """Execute the runs received on `connection` until None arrives.

    Args:
        inherited: The parent's pipe ends, if this process was forked.
    """
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, _interrupt)

    if inherited is not None:
        _reset_after_fork(inherited)
    inbox: queue.SimpleQueue[Any] = queue.SimpleQueue()
    threading.Thread(target=_receive, args=(connection, inbox), daemon=True).start()
    try:
        while (run := inbox.get()) is not None:
            try:
                reply: Any = (execute_run(grid, run),)
            except Exception as error:
                reply = f"{type(error).__name__}: {error}"
            connection.send(reply)
    except KeyboardInterrupt:
        return


def _reset_after_fork(inherited: Sequence[Connection]) -> None:
    """Release state inherited from the parent and its threads."""
    for connection in inherited:
        connection.close()  # otherwise the parent's death would not cause EOF
    gc.freeze()  # a collection would write to every object, and so copy all memory that the processes share
    torch.set_num_threads(1)  # the parent's thread pool does not survive the fork
    for name, fd in (("stdout", 1), ("stderr", 2)):  # a thread may have been writing, and so locked the old ones
        if getattr(sys, name) is not None:
            setattr(sys, name, os.fdopen(fd, "w", errors="backslashreplace", closefd=False))


def _receive(connection: Connection, inbox: queue.SimpleQueue[Any]) -> None:
    """Forward the parent's messages to `inbox`, and exit the process if the parent dies."""
    try:
        while True:
            inbox.put(connection.recv())
    except (EOFError, OSError):
        os._exit(1)


def _interrupt(signum: int, frame: Any) -> NoReturn:
    raise KeyboardInterrupt
