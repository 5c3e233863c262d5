"""A process pool for concurrent simulated runs, which threads could not run in parallel.

Workers are forked to avoid importing PyTorch again, and are reused so that operation costs stay cached. Only the parent
handles Ctrl-C: it stops the workers and collects their partial results. A worker exits as soon as its parent dies, so
that it cannot write into a folder that another process has resumed.
"""

from __future__ import annotations

import multiprocessing
import os
import pickle
import signal
import sys
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection, wait
from typing import TYPE_CHECKING, Any, NoReturn

import cloudpickle
import torch

from geartrain.engines.launch.child_processes import KILL_GRACE_SECONDS, ChildProcess, stop_processes
from geartrain.engines.simulated.host_gpus import can_use_torch_after_fork, spawn_without_gpus
from geartrain.run.compare.grid import ComparisonGrid
from geartrain.run.compare.grid_results import GridRun, GridRunOutcome, execute_run
from geartrain.run.compare.single_run import ComparisonRunResult

if TYPE_CHECKING:
    from geartrain.perf.trace.progress import ProgressReporter


_STOP_TIMEOUT = 30.0  # seconds for a stopped run to write its partial results; chosen


def run_in_processes(
    grid: ComparisonGrid, runs: Sequence[GridRun], progress: ProgressReporter
) -> Iterator[tuple[GridRun, GridRunOutcome]]:
    """Execute a comparison's runs in parallel child processes, yielding (run, outcome) as each finishes.

    On Ctrl-C, yield the partial results and re-raise.
    """
    for cluster in grid.clusters:
        grid.engine(cluster)  # take any compute measurements once, before workers compete for cores
    pending = deque(runs)
    workers: list[_PoolWorker] = []
    try:
        for _ in range(min(grid.jobs, len(runs))):
            workers.append(_PoolWorker(grid))
        for worker in workers:
            _submit_next_run(worker, pending, workers, progress)
        while busy := [worker for worker in workers if worker.run]:
            for worker in _wait_for_finished_workers(busy):
                run, outcome = worker.receive_outcome()
                if worker.crashed:
                    workers[workers.index(worker)] = worker = _PoolWorker(grid)
                _submit_next_run(worker, pending, workers, progress)
                yield run, outcome
    except KeyboardInterrupt:
        yield from _stop_busy_workers(workers)
        raise
    finally:
        for worker in workers:
            worker.close()


def _submit_next_run(
    worker: _PoolWorker, pending: deque[GridRun], workers: Sequence[_PoolWorker], progress: ProgressReporter
) -> None:
    if pending:
        worker.submit(pending.popleft())
        progress.start("; ".join(str(other.run) for other in workers if other.run))


def _wait_for_finished_workers(workers: Sequence[_PoolWorker], timeout: float | None = None) -> list[_PoolWorker]:
    ready = wait([worker.connection for worker in workers], timeout)
    return [worker for worker in workers if worker.connection in ready]


def _stop_busy_workers(workers: Sequence[_PoolWorker]) -> Iterator[tuple[GridRun, GridRunOutcome]]:
    """Stop all busy workers and yield their partial results."""
    busy = [worker for worker in workers if worker.run]
    for worker in busy:
        worker.process.send_signal(signal.SIGTERM)
    while busy and (ready := _wait_for_finished_workers(busy, _STOP_TIMEOUT)):
        for worker in ready:
            run, outcome = worker.receive_outcome()
            if isinstance(outcome, ComparisonRunResult):
                yield run, outcome
        busy = [worker for worker in busy if worker.run]


class _PoolWorker:
    """A child process that executes runs one at a time.

    Attributes:
        run: The run in progress, or None if idle.
        crashed: Whether the process exited during a run.
    """

    def __init__(self, grid: ComparisonGrid) -> None:
        self.connection, child_end = multiprocessing.Pipe()
        forked = can_use_torch_after_fork()
        self._dumps = (
            pickle.dumps if forked else cloudpickle.dumps
        )  # A new interpreter lacks the classes of `__main__`.
        main = partial(_worker_main, grid, self._dumps)
        self.process = ChildProcess("fork", main, child_end) if forked else spawn_without_gpus(main, child_end)
        self.run: GridRun | None = None
        self.crashed = False
        self._grid = grid

    def submit(self, run: GridRun) -> None:
        self.run = run
        self.connection.send_bytes(self._dumps(run))

    def receive_outcome(self) -> tuple[GridRun, GridRunOutcome]:
        """Wait for the current run and return it with its outcome."""
        run = self.run
        self.run = None
        assert run is not None, "only a process with a run is waited for"
        try:
            reply = self.connection.recv()
        except (EOFError, OSError):
            self.crashed = True
            reply = f"its process exited unexpectedly, with status {self.process.wait(1.0)}"
        if isinstance(reply, str):
            return run, reply if run.is_baseline else _failed_result(self._grid, run, reply)
        outcome: GridRunOutcome = reply[0]
        return run, outcome

    def close(self) -> None:
        """Shut down the process, killing it if it is still busy."""
        if self.run is None:
            with suppress(OSError):
                self.connection.send(None)
            self.process.wait(KILL_GRACE_SECONDS)
        stop_processes([self.process], grace=0)
        self.connection.close()


def _failed_result(grid: ComparisonGrid, run: GridRun, error: str) -> ComparisonRunResult:
    return ComparisonRunResult(cell=run.cell, engine=grid.engine_name, metrics={}, error=error)


def _worker_main(grid: ComparisonGrid, dumps: Callable[[Any], bytes], connection: Connection) -> None:
    """Execute the runs received on `connection` until None arrives."""
    signal.signal(signal.SIGTERM, _raise_keyboard_interrupt)
    _reset_after_fork()
    try:
        while (run := connection.recv()) is not None:
            try:
                reply: Any = (execute_run(grid, run),)
            except Exception as error:
                reply = f"{type(error).__name__}: {error}"
            connection.send_bytes(dumps(reply))
    except (KeyboardInterrupt, EOFError):
        return


def _reset_after_fork() -> None:
    """In a newly forked child process, release the state inherited from the parent and its threads."""
    torch.set_num_threads(1)  # the parent's thread pool does not survive the fork
    for name, fd in (("stdout", 1), ("stderr", 2)):  # a thread may have been writing, and so locked the old ones
        if getattr(sys, name) is not None:
            setattr(sys, name, os.fdopen(fd, "w", errors="backslashreplace", closefd=False))


def _raise_keyboard_interrupt(signum: int, frame: Any) -> NoReturn:
    raise KeyboardInterrupt
