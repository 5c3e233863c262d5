"""The built-in loop as its node in an elastic job sees it: its state, its reports and the commits."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from geartrain.common.job_record import JobRecord, Report, SharePiece
from geartrain.core.elastic import Loop
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.task.job_batches import JobBatches
from geartrain.core.training_step import HookedWorker
from geartrain.trainer.callbacks import StepMetrics
from geartrain.trainer.loop.job_history import JobHistory
from geartrain.trainer.loop.lost_samples import LostSamples
from geartrain.trainer.loop.moving_average import MovingAverage
from geartrain.trainer.loop.parameter_guard import ParameterGuard
from geartrain.trainer.loop.reporting import StepReporter

_AVERAGE_PREFIX = "moving average of "
_DISPLAY_SECONDS = 1.0


class TaskLoopState(Loop):
    """See `Loop`.

    Attributes:
        history: The job's losses and events.
        share: This node's part of the open step, if others would have to make up for it; see `Report`.
        is_void: Whether the members must repeat that step.
        can_look_ahead: See `Member`.
    """

    def __init__(
        self,
        worker: HookedWorker,
        batches: JobBatches,
        guard: ParameterGuard,
        average: MovingAverage,
        reporter: StepReporter,
        lost: LostSamples,
    ) -> None:
        self._worker = worker
        self._lost = lost
        self._batches = batches
        self._guard = guard
        self._average = average
        self._reporter = reporter
        self._shown_time = 0.0
        self.history = JobHistory()
        self.share: SharePiece | None = None
        self.is_void = False
        self.can_look_ahead = False

    def tensors(self) -> dict[str, Tensor]:
        state = self._worker.model_state_dict()
        for name, average in self._worker.averaged_weights.items():
            state[_AVERAGE_PREFIX + name] = average
        return {name: local_tensor(value) for name, value in state.items() if isinstance(value, Tensor)}

    def load_tensors(self, values: Mapping[str, Tensor]) -> None:
        if not self._worker.averaged_weights:  # they are created in a node's first step
            self._create_averages(values)
        super().load_tensors(values)

    def _create_averages(self, values: Mapping[str, Tensor]) -> None:
        current = self._worker.model_state_dict()
        averages = {}
        for key, value in values.items():
            if key.startswith(_AVERAGE_PREFIX):
                name = key.removeprefix(_AVERAGE_PREFIX)
                averages[name] = torch.empty_like(current[name], dtype=value.dtype)
        self._average.load(averages)

    def shared_state_dict(self) -> dict[str, Any]:
        return {
            "schedule": self._worker.optimizer_step.schedule_state_dict(),
            "lr_scale": self._worker.optimizer_step.lr_scale,
            "guard": self._guard.state_dict(),
            "stream": self._batches.state_dict() if self._batches.is_shared_stream else None,
        }

    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        self._worker.optimizer_step.load_schedule_state_dict(state["schedule"])
        self._worker.optimizer_step.lr_scale = state["lr_scale"]
        self._guard.load_state_dict(state["guard"])
        self.history = JobHistory()  # after a restart of the main node, the job repeats steps that it holds
        if state["stream"] is not None:
            self._batches.load_state_dict(state["stream"])

    def complete_report(self, report: Report) -> Report:
        return report.replace(
            has_overflow=self._worker.has_overflow(),
            share=self.share,
            can_repeat=True,
            can_look_ahead=self.can_look_ahead,
            owes_samples=self._lost.has_untaken,
        )

    def on_commit(self, record: JobRecord) -> None:
        if record.is_repeated:
            self.is_void = True
            return
        self.history.add_commit(record)
        self._lost.add(record)

    def skip_update(self) -> None:
        self._worker.skip_update()

    def on_standby(self, record: JobRecord) -> None:
        if abs(record.time - self._shown_time) < _DISPLAY_SECONDS:
            return
        self._shown_time = record.time
        metrics = StepMetrics(
            step=record.step,
            loss=record.loss,
            step_time=record.step_seconds,
            samples_per_second=record.throughput,
            num_nodes=len(record.members),
        )
        self._reporter.show_standby(metrics)
