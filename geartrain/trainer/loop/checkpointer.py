"""When the training loop saves a checkpoint, and what it contains. `CheckpointManager` does the writing."""

from __future__ import annotations

import logging
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

from geartrain.checkpoint.disks import Disks
from geartrain.checkpoint.final_model import write_final_weights
from geartrain.checkpoint.manager import CheckpointManager
from geartrain.checkpoint.retry import CheckpointRetry
from geartrain.common.errors import OutputError
from geartrain.core.adaptation import ExchangeAdapter
from geartrain.core.context import Context
from geartrain.core.sync.requests import RequestKind, StepRequest
from geartrain.core.worker import Worker
from geartrain.trainer.loop.loop_clock import LoopClock
from geartrain.trainer.loop.loss_history import LossHistory
from geartrain.trainer.loop.moving_average import MovingAverage
from geartrain.trainer.loop.parameter_guard import ParameterGuard
from geartrain.trainer.loop.reporting import StepReporter
from geartrain.trainer.loop.run_model import RunModel
from geartrain.trainer.loop.settings import TrainingSettings
from geartrain.trainer.loop.work import WorkSource

logger = logging.getLogger(__name__)


@dataclass(frozen=True, kw_only=True)
class TrainState:
    """The parts of one worker's training loop whose state goes into a checkpoint."""

    worker: Worker
    average: MovingAverage
    guard: ParameterGuard
    run_model: RunModel
    work_source: WorkSource
    reporter: StepReporter
    history: LossHistory
    clock: LoopClock
    adapter: ExchangeAdapter | None

    def state_dict(self, training_time: float, averages: bool) -> dict[str, Any]:
        """Return the state. With `averages` it includes the mean of the replicas. All workers call this."""
        self.work_source.prepare_checkpoint()
        worker_state = {**self.worker.state_dict(), **self.average.state_dict()}
        if averages:
            worker_state = self.run_model.with_mean(worker_state)
        return {
            "worker": worker_state,
            "replica_metrics": self.run_model.replica_metrics,
            **self.work_source.state_dict(),
            "guard": self.guard.state_dict(),
            **self.reporter.state_dict(),
            **self.history.state_dict(),
            "time": training_time,
            "adapter": None if self.adapter is None else self.adapter.adapter_state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any], manager: CheckpointManager) -> None:
        average = state["worker"].pop("ema", {})
        self.worker.load_state_dict(state["worker"])
        if self.adapter is not None and state.get("adapter") is not None:
            self.adapter.load_adapter_state_dict(state["adapter"])
        self.average.load(average)
        self.run_model.replica_metrics = dict(state["replica_metrics"])
        self.guard.load_state_dict(state["guard"])
        self.work_source.load_state_dict(state, manager)
        self.reporter.load_state_dict(state)
        if manager.has_same_layout:  # otherwise the saved losses are those of another worker
            self.history.load_state_dict(state)
        self.clock.resume(state["time"], manager.checkpoint_time)


class Checkpointer:
    """Saves and restores a `TrainState`. Without a `manager`, it saves only the final weights."""

    def __init__(
        self, training: TrainingSettings, ctx: Context, manager: CheckpointManager | None, state: TrainState
    ) -> None:
        self._training = training
        self._ctx = ctx
        self._manager = manager
        self._state = state
        self._reporter = state.reporter
        self._last_steps = 0  # of the last checkpoint that was begun or resumed
        self._retry = CheckpointRetry()
        self._reported_failure: OutputError | None = None

    @property
    def is_enabled(self) -> bool:
        return self._manager is not None

    @property
    def has_saved(self) -> bool:
        """Whether the last completed step has a checkpoint. Call after `report_completed` has waited."""
        if self._manager is None or self._manager.failure is not None:
            return False
        return 0 < self._last_steps == self._state.work_source.completed_steps

    def raise_if_failed(self) -> None:
        """Raise `OutputError` if the last checkpoint has failed, and the run stops before it could be tried again."""
        if self._manager is not None and self._manager.failure is not None:
            raise self._manager.failure

    def resume(self) -> int:
        """Load the checkpoint, if any, and return the index of the first step to run."""
        if self._manager is None:
            return 0
        self._manager.restore(self._state.worker, partial(self._state.load_state_dict, manager=self._manager))
        self._last_steps = self._manager.first_step
        return self._manager.first_step

    def keep_reserves(self) -> None:
        """Keep a recent state in memory, in case a preemption leaves no time to finish the step."""
        manager = self._manager
        if manager is not None and manager.can_keep_reserve and self._state.work_source.waits_for_lost_workers:
            self._reporter.agreement.keep_reserves(self._training.strategy.steps_per_period, manager.write_reserve)

    def is_scheduled_after(self, step: int) -> bool:
        """Return whether a periodic checkpoint follows `step`."""
        return self._manager is not None and self._manager.is_due(step + 1)

    def save_if_due(self, step: int, requested: set[RequestKind]) -> None:
        """Save a checkpoint after `step` if one is scheduled or `requested`."""
        manager = self._manager
        if manager is None:
            return
        self.report_completed()
        completed_steps = step + 1
        if completed_steps == self._last_steps:  # the node has stopped in the step after a checkpoint
            return
        if self._retry.take_due():
            self._reporter.agreement.post(StepRequest("checkpoint"))
        ends_early = "stop" in requested or self._state.work_source.has_completed_schedule()
        if requested & {"checkpoint", "preemption"}:
            # The grace period of a pre-empted job may be too short to average the replicas over a slow link.
            is_hurried = "preemption" in requested and not self._reporter.evaluates(step)
            self._save(manager, completed_steps, averages=not is_hurried)
        elif manager.is_due(completed_steps, ends_early=ends_early, evaluated=self._reporter.evaluates(step)):
            if "target" in requested:
                logger.debug("Skipping the checkpoint of step %d, because training stops there", completed_steps)
            else:
                self._save(manager, completed_steps)
        elif "reserve" in requested and completed_steps < self._training.steps:
            self._save(manager, completed_steps, averages=False, in_reserve=True)

    def _save(self, manager: CheckpointManager, steps: int, *, averages: bool = True, in_reserve: bool = False) -> None:
        state = self._state
        if not state.history.check():
            return
        with state.clock.saving() as training_time:
            state.worker.apply_pending_updates()  # state must not change after the checkpoint barrier
            state.worker.pause()
            self.report_completed(wait=True)  # before the new one can replace it
            manager.save(
                steps,
                partial(state.state_dict, training_time, averages),
                lambda: self._reporter.monitor.evaluations.get(steps - 1, {}),
                in_reserve=in_reserve,
            )
            self.report_completed()
        if not in_reserve:
            self._last_steps = steps
            self._reporter.agreement.checkpoint_saved()

    def report_completed(self, *, wait: bool = False) -> None:
        """Tell the callbacks of newly completed checkpoints, and raise the error of one in the background."""
        manager = self._manager
        if manager is None:
            return
        if wait:
            manager.wait()
        for steps, path in manager.take_completed().items():
            self._reporter.checkpoint_saved(steps, path)
            if self._ctx.elastic is not None:
                self._ctx.elastic.note_checkpoint(steps)
        if manager.failure is not None and manager.failure is not self._reported_failure:
            self._reported_failure = manager.failure
            self._retry.note_failure(manager.failure)

    def save_final_weights(self, folder: Path, disks: Disks) -> None:
        """Write the final model into `folder`, which exists on each of `disks`. All workers call this."""
        select = self._manager.without_rebuilt_parameters if self._manager else dict
        with self._state.run_model.as_averaged_weights():
            write_final_weights(self._ctx, self._state.worker, folder, select, disks)

    def notes(self) -> list[str]:
        """Return remarks for the user on what was resumed."""
        if self._manager is None:
            return []
        return self._manager.resume_notes()
