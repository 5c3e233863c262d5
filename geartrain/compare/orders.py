"""What a worker of an executor does for a comparison."""

from __future__ import annotations

import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from geartrain.common.errors import GeartrainError
from geartrain.compare.grid import Grid, Job
from geartrain.compare.jobs import execute_job, failed_result
from geartrain.compare.retiming import RetimingEngines
from geartrain.compare.shipping import JobFiles, PackedGrid, collect_job_files, restore_folder, unpack_grid
from geartrain.core.context import Context
from geartrain.core.results.run_result import RunResult
from geartrain.core.trace.rank_log import RunRecord
from geartrain.simulator.cluster import Cluster, ServicePlacement
from geartrain.simulator.engine import Engine
from geartrain.simulator.runs.engines import SimulatedEngineFactory
from geartrain.trainer.callbacks import Callback, SavedCheckpoint
from geartrain.trainer.loop.trainer import Trainer

SECONDS_BEFORE_PAUSE = 60.0
"""A remote job returns the first checkpoint after this much work, so that the caller can resume from it (chosen)."""


@dataclass(frozen=True)
class Order:
    """A group of jobs for one worker.

    Attributes:
        grid_id: Names the grid, which a worker keeps between orders.
        packed: The grid, or None if the worker has inherited it and writes into its folder.
        resume, files: Whether the jobs of a packed grid continue, and from which files of the comparison's folder.
    """

    grid_id: str
    indices: Sequence[int]
    packed: PackedGrid | None
    resume: bool
    files: Mapping[str, bytes]


@dataclass(frozen=True)
class JobOutcome:
    """The result of a job, or None if it has paused at a checkpoint, and the files that the caller has to save."""

    result: RunResult | None
    files: JobFiles | None = None


_grids: dict[str, Grid] = {}
"""The grid of this process's latest order, by its id."""

_one_at_a_time = threading.Lock()
"""Held during an order. Simulations in the threads of one process would share its random generators."""


def inherit_grid(grid_id: str, grid: Grid, cores: int) -> None:
    """Prepare a child process for the orders of `grid`, whose runs may use `cores` cores each."""
    if isinstance(grid.engines, SimulatedEngineFactory):
        grid.engines.cores = cores
    _grids[grid_id] = grid


def execute_order(order: Order) -> list[JobOutcome]:
    """Execute the jobs in order, and stop after an interrupted one."""
    with _one_at_a_time:
        if order.grid_id not in _grids:
            assert order.packed is not None, "a worker that has not inherited the grid receives it"
            _grids.clear()
            _grids[order.grid_id] = unpack_grid(order.packed)
        grid = _grids[order.grid_id]
        engines = RetimingEngines(grid)
        outcomes = []
        for index in order.indices:
            job = grid.jobs[index]
            if order.packed is None or job.options.out is None:
                outcome = JobOutcome(_execute(grid, job, engines))
            else:
                outcome = _execute_in_temporary_folder(grid, job, engines, order)
            outcomes.append(outcome)
            if outcome.result is not None and outcome.result.interrupted:
                break
        return outcomes


def _execute(grid: Grid, job: Job, engines: RetimingEngines) -> RunResult | None:
    try:
        return execute_job(grid, job, engines)
    except _Paused:
        return None
    except Exception as error:
        return failed_result(job, f"{type(error).__name__}: {error}")


def _execute_in_temporary_folder(grid: Grid, job: Job, engines: RetimingEngines, order: Order) -> JobOutcome:
    assert grid.options.out is not None and job.options.out is not None, "the comparison has a folder"
    # After a pause, a tracker would show a new run, and workers lost to injected faults could return.
    if job.options.checkpoint_every and not (job.options.log_to or job.run.cluster.events):
        engines = _PausingEngines(grid)
    with tempfile.TemporaryDirectory(prefix="geartrain-") as parent:
        folder = Path(parent, grid.options.out.name or "comparison")  # trackers name their runs after it
        restore_folder(folder, order.files)
        out = folder / job.options.out.name
        moved_grid = replace(grid, options=replace(grid.options, out=folder))
        moved_job = replace(job, options=replace(job.options, out=out, resume=order.resume))
        result = _execute(moved_grid, moved_job, engines)
        return JobOutcome(result, collect_job_files(out, order.files))


class _Paused(Exception):
    """The training has been ended after a checkpoint."""


class _PauseAtCheckpoint(Callback):
    def __init__(self) -> None:
        self._deadline = time.monotonic() + SECONDS_BEFORE_PAUSE
        self.has_paused = False

    def on_checkpoint(self, checkpoint: SavedCheckpoint) -> None:
        if time.monotonic() >= self._deadline:
            self.has_paused = True
            raise _Paused


class _PausingEngines(RetimingEngines):
    """Engines that raise `_Paused` at the first checkpoint after `SECONDS_BEFORE_PAUSE`."""

    def __call__(self, cluster: Cluster) -> Engine:
        return self

    def run(
        self,
        main: Callable[[Context], Any],
        cluster: Cluster,
        *,
        workers: int,
        services: Sequence[ServicePlacement] = (),
        seed: int = 0,
        meta: bool = False,
    ) -> RunRecord:
        assert isinstance(main, Trainer), "a comparison runs nothing else"
        pause = _PauseAtCheckpoint()
        trainer = replace(main, callbacks=(*main.callbacks, pause))
        try:
            return self._engines(cluster).run(
                trainer, cluster, workers=workers, services=services, seed=seed, meta=meta
            )
        except GeartrainError:  # the engine reports what a rank has raised as that rank's failure
            if pause.has_paused:
                raise _Paused from None
            raise
