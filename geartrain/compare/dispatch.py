"""Hands the jobs of a comparison to an executor, and collects their results.

The jobs that share a training make one call of `execute_order`. The workers of our own `ProcessPool` inherit the grid
and write into its folder. Those of the user's executor may be anywhere, so their calls carry the grid and the files.
"""

from __future__ import annotations

import time
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import FIRST_COMPLETED, CancelledError, Executor, Future, wait
from functools import partial

from geartrain.common.errors import GeartrainError, OutputError
from geartrain.compare.grid import Grid
from geartrain.compare.jobs import failed_result
from geartrain.compare.measure import with_error
from geartrain.compare.orders import JobOutcome, Order, execute_order, inherit_grid
from geartrain.compare.shipping import pack_grid, read_job_files, save_job_files
from geartrain.core.results.run_result import RunResult
from geartrain.simulator.progress_reporter import ProgressReporter
from geartrain.simulator.simulated.compute_pool import default_num_cores

_POLL_SECONDS = 0.1  # a future does not announce that it has started; chosen
_STOP_TIMEOUT = 30.0  # seconds for a stopped run to write its partial results; chosen


def run_in_parallel(
    grid: Grid, groups: Sequence[Sequence[int]], executor: Executor | None, progress: ProgressReporter
) -> Iterator[tuple[int, RunResult]]:
    """Execute groups of the jobs of `grid`, and yield (index, result) as each finishes.

    Without an `executor`, use `grid.processes` processes. On Ctrl-C, yield the partial results and re-raise.
    """
    if not groups:
        return
    for run in grid.runs:
        grid.engines(run.cluster)  # take any compute measurements once, on this machine
    grid_id = uuid.uuid4().hex
    pool = None
    if executor is None:
        from geartrain.compare.process_pool import ProcessPool  # POSIX only

        num_processes = min(grid.processes, len(groups))
        cores = max(1, default_num_cores() // num_processes)  # for the ranks of each run
        executor = pool = ProcessPool(num_processes, partial(inherit_grid, grid_id, grid, cores))
    calls = _Calls(grid, grid_id, executor, progress, is_remote=pool is None)
    try:
        for group in groups:
            calls.submit(group)
        while calls.pending:
            yield from calls.collect(_POLL_SECONDS)
    except KeyboardInterrupt:
        calls.cancel()
        yield from calls.collect(0.0)
        if pool is not None:  # an `Executor` has no way to stop a running call
            pool.interrupt()
            deadline = time.monotonic() + _STOP_TIMEOUT
            while calls.pending and time.monotonic() < deadline:
                yield from calls.collect(_POLL_SECONDS)
        raise
    finally:
        calls.cancel()
        if pool is not None:
            pool.shutdown(cancel_futures=True)


class _Calls:
    """The calls that an executor has received.

    Attributes:
        pending: The indices of the jobs of each call that has not been collected.
    """

    def __init__(
        self, grid: Grid, grid_id: str, executor: Executor, progress: ProgressReporter, *, is_remote: bool
    ) -> None:
        self._grid = grid
        self._grid_id = grid_id
        self._executor = executor
        self._progress = progress
        self._packed = pack_grid(grid) if is_remote else None
        self._started: set[int] = set()
        self._is_cancelled = False
        self.pending: dict[Future[list[JobOutcome]], Sequence[int]] = {}

    def submit(self, indices: Sequence[int], *, continues: bool = False) -> None:
        """Start a group of jobs. With `continues`, they have paused at a checkpoint."""
        if self._is_cancelled:
            return
        try:
            resume = continues or any(self._grid.jobs[index].options.resume for index in indices)
            files: dict[str, bytes] = {}
            if self._packed is not None and resume:
                for index in indices:
                    files |= read_job_files(self._grid, self._grid.jobs[index])
            order = Order(self._grid_id, tuple(indices), self._packed, resume, files)
            future = self._executor.submit(execute_order, order)
        except Exception as error:  # for example, the executor has lost its workers
            future = Future()
            future.set_exception(error)
        self.pending[future] = indices

    def cancel(self) -> None:
        """Withdraw the calls that have not started, and make no more."""
        self._is_cancelled = True
        self.pending = {future: indices for future, indices in self.pending.items() if not future.cancel()}

    def collect(self, timeout: float) -> Iterator[tuple[int, RunResult]]:
        """Yield the results of the calls that have ended, after waiting up to `timeout` seconds for one."""
        wait(self.pending, timeout, FIRST_COMPLETED)
        running = [indices[0] for future, indices in self.pending.items() if future.running()]
        self._announce(running)
        for future in [future for future in self.pending if future.done()]:
            indices = self.pending.pop(future)
            try:
                outcomes = future.result()
            except (Exception, CancelledError) as error:
                yield from self._handle_failure(indices, error)
                continue
            for index, outcome in zip(indices, outcomes, strict=False):  # an interrupted group ends early
                self._announce([index])
                result = self._save(index, outcome)
                if result is None:
                    self.submit([index], continues=True)
                else:
                    yield index, result

    def _announce(self, running: Sequence[int]) -> None:
        if not self._started.issuperset(running):
            self._started.update(running)
            self._progress.start("; ".join(str(self._grid.jobs[index]) for index in running))

    def _save(self, index: int, outcome: JobOutcome) -> RunResult | None:
        """Write the files that a remote job has sent. Return its result, or None if it has only paused."""
        job = self._grid.jobs[index]
        if outcome.files is None:
            return outcome.result
        try:
            save_job_files(job, outcome.files)
        except OutputError as error:  # the measurements are still worth printing
            return with_error(outcome.result or RunResult(setup=job.setup), str(error)).replace(out=None)
        return outcome.result and outcome.result.replace(out=job.options.out)

    def _handle_failure(self, indices: Sequence[int], error: BaseException) -> Iterator[tuple[int, RunResult]]:
        first = indices[0]
        job = self._grid.jobs[first]
        reason = str(error)
        if not isinstance(error, GeartrainError):
            reason = f"the executor raised {type(error).__name__}: {error}"
        if self._is_cancelled:  # the signal arrived before or after the ranks ran, which is no failure
            yield first, RunResult(setup=job.setup, error=reason, interrupted=True)
        elif len(indices) > 1:  # only the job that causes it should fail
            for index in indices:
                self.submit([index])
        else:
            self._announce(indices)
            yield first, failed_result(job, reason)
