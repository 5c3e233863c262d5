"""Runs the ranks, and starts fewer of them from a checkpoint if `auto` finds during the run that those are faster."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

from geartrain.checkpoint.files import checkpoint_path, read_checkpoint_metadata
from geartrain.core.adaptation import Restart
from geartrain.core.trace.rank_log import RankLog, RunRecord
from geartrain.runtime.launch.launch import LaunchedJob, current_launch
from geartrain.trainer.loop.trainer import Trainer, check_finished
from geartrain.trainer.run.backend import Backend
from geartrain.trainer.run.callbacks import relay_from_first_worker
from geartrain.trainer.run.resume import recover_history
from geartrain.trainer.run.run import BaseRun


def run_with_restart(run: BaseRun, trainer: Trainer, backend: Backend) -> tuple[Trainer, RunRecord]:
    """Return the trainer that has finished the run, and its record. Under a launcher, all processes call this.

    Raises:
        RunError: Unless the training ran to its end.
    """
    launch = current_launch(run.engine)
    first = _run_once(launch, trainer, backend)
    if not trainer.can_restart:
        return trainer, first
    restart = launch.on_rank_zero(lambda: _requested_restart(first))
    if restart is None:
        return trainer, first

    with launch.together():
        _save_history(launch, trainer, restart)
    trainer = _restarted_trainer(trainer, restart, run.workers)
    record = _run_once(launch, trainer, backend)
    for result in first.results:
        record.results[0].warnings.extend(result.warnings)
    record.earlier_logs = [RankLog(log.rank, log.role, steps=log.steps) for log in first.logs]
    record.wall += first.wall
    record.notes.append(f"step times, traffic and the trace cover only the steps after step {restart.step}")
    return trainer, record


def _run_once(launch: LaunchedJob, trainer: Trainer, backend: Backend) -> RunRecord:
    with relay_from_first_worker(launch, trainer) as connected:
        record = backend.run_ranks(replace(connected, disks=trainer.disks.select(trainer.active_ranks)))
    with launch.together():
        if launch.rank == 0 or record.interrupted:
            check_finished(record)
    return record


def _requested_restart(record: RunRecord) -> Restart | None:
    return next((result.restart for result in record.results if result is not None), None)


def _save_history(launch: LaunchedJob, trainer: Trainer, restart: Restart) -> None:
    """Keep the losses so far for a later resume, since the checkpoints of another layout drop their logs."""
    assert trainer.checkpoints is not None, "a restart needs them"
    folder = trainer.checkpoints.folder
    ranks = trainer.active_ranks or range(launch.size)
    if any(trainer.disks.leader(rank) == launch.rank for rank in ranks):
        recover_history(folder.parent, read_checkpoint_metadata(checkpoint_path(folder, restart.step)))


def _restarted_trainer(trainer: Trainer, restart: Restart, num_workers: int) -> Trainer:
    assert trainer.checkpoints is not None, "a restart needs them"
    assert trainer.create_adapter is not None, "its adapter has asked for the restart"
    active_ranks = restart.active_ranks(trainer.active_ranks)
    checkpoints = replace(
        trainer.checkpoints,
        resume=checkpoint_path(trainer.checkpoints.folder, restart.step),
        resumes_own_state=False,
        active_ranks=active_ranks,
        worker_speeds=None,
    )
    return replace(
        trainer,
        strategy=restart.strategy,
        checkpoints=checkpoints,
        active_ranks=active_ranks,
        stream_shards=num_workers,
        worker_speeds=None,
        create_adapter=partial(trainer.create_adapter, first=restart.strategy),
        can_restart=False,
    )
