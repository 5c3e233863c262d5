"""How the workers tell each other of their steps and evaluations, and pass them to the callbacks.

Everything goes through coordination logs, which take no virtual time and do not count as traffic. On a logged
step, each worker posts its measurements. The leader, which is the lowest live worker, combines them, calls the
callbacks and posts what they request; see `requests.py`.

If a callback may steer, all workers wait until it has run, and so act after the logged step itself. That would change
what an asynchronous strategy computes, so its workers do not wait.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.common.compute_accounting import untimed
from geartrain.core.context import Context
from geartrain.core.control_plane import (
    FIRST_STEP_LOG_NAME,
    PROGRESS_LOG_NAME,
    CoordinationMessage,
    WorkerLost,
)
from geartrain.core.sync.requests import (
    RealTimeAgreement,
    RequestKind,
    StepAgreement,
    StepRequest,
    VirtualTimeAgreement,
)
from geartrain.core.worker import StepResult, Worker
from geartrain.trainer.callbacks import Action, CallbackList, SavedCheckpoint, StepMetrics
from geartrain.trainer.loop.early_stopping import (
    EarliestStart,
    EarlyStoppingMonitor,
    FirstStepBegan,
    ModelEvaluated,
    StoppingTargets,
)
from geartrain.trainer.loop.settings import LoggingSettings, TrainingSettings
from geartrain.trainer.loop.step_metrics import StepMeter, WorkerMetrics, combine_metrics

_MEASUREMENT_LOG_NAME = "measurements"


@dataclass(frozen=True)
class _StepMeasured(CoordinationMessage):
    """One worker's `WorkerMetrics` of a logged step."""

    step: int
    rank: int
    metrics: Sequence[Any]


@dataclass(frozen=True)
class _StepLogged(CoordinationMessage):
    """The callbacks have seen `step`, and their requests are posted."""

    step: int


@dataclass(frozen=True)
class _LoopAbandoned(CoordinationMessage):
    """A worker has left the loop, and the run will fail."""


class StepReporter:
    """One worker's part in logging, early stopping and resizing. Steps are counted from 0.

    Args:
        targets: Early stopping and periodic evaluation, or None if there is neither.
        checkpoints: If they are saved by time or on preemption, the workers must agree on the step.

    Attributes:
        targets: Those of the run, or none.
        monitor: The state of the targets and the evaluations.
        agreement: Decides when requests take effect. `start` opens it, and the caller must close it.
        to_job_metrics: See `WorkSource.job_metrics`.
    """

    def __init__(
        self,
        training: TrainingSettings,
        logging: LoggingSettings,
        ctx: Context,
        worker: Worker,
        *,
        targets: StoppingTargets | None,
        checkpoints: CheckpointConfig | None,
    ) -> None:
        self._steps = training.steps
        self._peak_samples_per_second = logging.peak_samples_per_second
        self.checkpoints = checkpoints
        self._ctx = ctx
        self._worker = worker
        self.targets = targets or StoppingTargets()
        self.monitor = EarlyStoppingMonitor()
        self.agreement = StepAgreement()
        self.to_job_metrics: Callable[[StepMetrics], StepMetrics] = lambda metrics: metrics
        self._lost_workers: set[int] = set()
        self._leader = 0
        self._first_step = 0
        self._completed_steps = 0
        self._callbacks = CallbackList(logging.callbacks)
        self._log_every = logging.log_every if logging.callbacks else 0
        self._meter = StepMeter(ctx, worker)
        self._measured: dict[int, dict[int, WorkerMetrics]] = {}  # by step and rank, until the callbacks have seen it
        self._measurement: _StepMeasured | None = None
        self._answered_step = -1

        strategy = training.strategy
        self._steps_per_period = strategy.steps_per_period
        has_fixed_batch = not strategy.requirements.dynamic_batch_size
        self._samples_per_step = None
        if self._log_every and has_fixed_batch:
            with untimed():
                self._samples_per_step = strategy.samples_per_step(training.task, training.batch)
        is_steered = self._log_every > 0 and self._callbacks.steers
        self._waits_for_answer = is_steered and has_fixed_batch and strategy.effect not in ("asynchronous", "gossip")
        self._reads_every_step = self.targets.can_stop_early or ctx.control_plane.elastic
        if is_steered and not self._waits_for_answer:
            self._reads_every_step = True
        self._log = None
        if self._reads_every_step or self._waits_for_answer or targets:
            self._log = ctx.control_plane.open_coordination_log(PROGRESS_LOG_NAME)
        # Unless another worker may take over, only worker 0 reads the measurements. Then it can also discard them.
        self._measurement_log = self._log
        if self._log_every and not ctx.control_plane.elastic:
            self._measurement_log = ctx.control_plane.open_coordination_log(_MEASUREMENT_LOG_NAME)
        self._collects_alone = ctx.rank == 0 and self._measurement_log is not self._log
        self._is_abandoned = False
        if self.targets.can_stop_early:
            self._first_step_log = ctx.control_plane.open_coordination_log(FIRST_STEP_LOG_NAME)
            self._earliest_start = self._first_step_log.summarize(EarliestStart)

    # --- what happens in a step ---------------------------------------------------------------------------------------

    def evaluates(self, step: int) -> bool:
        """Return whether the model is evaluated after `step`."""
        if step + 1 == self._steps and self.targets.evaluate_last_step:
            return True
        return self.targets.evaluates_after(step + 1, self._steps_per_period)

    def logs(self, step: int) -> bool:
        """Return whether the callbacks receive the metrics of `step`."""
        if not self._log_every:
            return False
        return step + 1 in (1, self._steps) or (step + 1) % self._log_every == 0 or self.evaluates(step)

    # --- events, in the order in which the loop reports them ----------------------------------------------------------

    def start(self, first_step: int) -> None:
        self._first_step = first_step
        self._completed_steps = first_step
        self.agreement = self._open_agreement()
        if self.targets.can_stop_early and self.monitor.reached is not None:  # resumed just before the stop
            self.agreement.post(StepRequest("target", first_step + 1))
        if self.is_leader():
            with untimed():
                self._callbacks.on_start(first_step)

    def _open_agreement(self) -> StepAgreement:
        checkpoints = self.checkpoints
        interval = checkpoints.every_seconds if checkpoints else 0.0
        saves_on_preemption = checkpoints is not None and checkpoints.on_preemption
        stops_on_signal = saves_on_preemption or not self._ctx.node_role.owns_run
        if not (self._reads_every_step or self._waits_for_answer or interval or stops_on_signal):
            return StepAgreement()
        if self._ctx.control_plane.has_virtual_clock:
            return VirtualTimeAgreement(self._ctx, self._first_step)
        return RealTimeAgreement(self._ctx, self._first_step, interval)

    def set_schedule(self, steps: int, evaluate_every: int, evaluate_last_step: bool) -> None:
        """Take over the length and the evaluations of an elastic job's main node."""
        self._steps = steps
        self.targets = replace(self.targets, evaluate_every=evaluate_every, evaluate_last_step=evaluate_last_step)

    def show_standby(self, metrics: StepMetrics) -> None:
        """Pass on how an elastic job is doing without this node. Call on the first worker."""
        self._callbacks.on_standby(metrics)

    def begin_step(self, step: int, now: float) -> None:
        self.agreement.begin_step()
        if self._log_every:
            self._meter.begin_step(now, logs=self.logs(step))

    def end_step(self, step: int, result: StepResult, begin: float, end: float) -> None:
        """Post what the other workers need to know of this step."""
        rank = self._ctx.rank
        self._completed_steps = step + 1
        if self._log_every:
            self._meter.end_step(result)
        if self.logs(step):
            with untimed():
                self._measurement = _StepMeasured(step, rank, self._meter.read(end))
        if step == self._first_step and self.targets.can_stop_early:
            self._first_step_log.post(FirstStepBegan(begin))
        self.agreement.end_step(step + 1)

    def wait_for_evaluation(self, step: int) -> None:
        """Wait until the evaluation of `step` is posted, or until it falls to this worker because others are lost."""
        self._wait_until(lambda: self._is_leader() or self.monitor.last_evaluated_step >= step)

    def post_evaluation(self, step: int, metrics: Mapping[str, float], crossing: float | None, time: float) -> None:
        if crossing is not None and self.monitor.reached is None:
            # Real workers are waiting for this evaluation. They take one more step, as simulated ones do.
            steps = None if self._ctx.control_plane.has_virtual_clock else step + 2
            self.agreement.post(StepRequest("target", steps))
        self._post(ModelEvaluated(step, crossing, time, dict(metrics)))

    def run_callbacks(self, step: int) -> None:
        """Call the callbacks on the leader. The other workers wait for those that may steer."""
        if self._measurement is not None:  # only now, so that a step that all have measured has its evaluation
            assert self._measurement_log is not None, "a run that logs has opened it"
            self._measurement_log.post(self._measurement)
            self._measurement = None
        if self._is_leader():
            with untimed():
                self._callbacks.on_step(step + 1)
        if self._waits_for_answer and self.logs(step):
            self._worker.pause()
            self._wait_until(lambda: self._answered_step >= step or (self._is_leader() and self._is_measured(step)))
        elif self._reads_every_step or self.evaluates(step) or self.logs(step) or self._measured:
            self._read()
        self._log_measured_steps()

    def take_due_requests(self, step: int) -> set[RequestKind]:
        """Return what all workers do after `step`."""
        expects_request = self._reads_every_step or (self._waits_for_answer and self.logs(step))
        return self.agreement.take_due(step + 1, expects_request=expects_request)

    def checkpoint_saved(self, steps: int, path: Path) -> None:
        """Tell the callbacks of a complete checkpoint. Call on the one worker that has completed it."""
        evaluation = self.monitor.evaluations.get(steps - 1)
        with untimed():
            self._callbacks.on_checkpoint(SavedCheckpoint(step=steps, path=path, evaluation=evaluation))

    def abandon(self) -> None:
        """Tell the other workers not to wait for this one, whose weights are no longer finite."""
        for log in {self._log, self._measurement_log}:
            if log is not None:
                log.post(_LoopAbandoned())

    def end(self, steps: int, evaluation: Mapping[str, float]) -> None:
        """Log the steps that slower workers had not finished, and tell the callbacks that training has ended."""
        if not self._callbacks.callbacks or not self.is_leader():
            return
        self._wait_until(lambda: all(self._is_measured(step) for step in self._measured if step < steps))
        self._log_measured_steps()
        with untimed():
            self._callbacks.on_end(steps, evaluation or None)

    def state_dict(self) -> dict[str, Any]:
        """Return the state for a checkpoint. Call once all workers have finished its step."""
        self._read()
        self.read_start_time()
        self._log_measured_steps()
        if self._log is not None and self._reads_every_step and self._is_leader():
            self._log.discard_old_entries()  # every worker has read the log in a step since the last checkpoint
        return {
            "early_stopping": self.monitor.state_dict() if self._log else None,
            "callbacks": self._callbacks.state_dict() if self._is_leader() else {},
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        if self._log and state["early_stopping"]:
            self.monitor.load_state_dict(state["early_stopping"])
        if self._is_leader():
            self._callbacks.load_state_dict(state.get("callbacks", {}))

    # --- the log ------------------------------------------------------------------------------------------------------

    def is_leader(self) -> bool:
        """Read the log, and return whether this worker has the lowest rank among the live workers."""
        self._read()
        return self._is_leader()

    def lost_workers(self) -> set[int]:
        """Read the log, and return the ranks of the workers that are known to be lost."""
        self._read()
        return self._lost_workers

    def read_start_time(self) -> None:
        """Tell the monitor when the training began, from which it measures the time to the targets."""
        if not self.targets.can_stop_early:
            return
        message = self._earliest_start.read().message
        if message is not None:
            self.monitor.process_entries([message])

    def _is_leader(self) -> bool:
        return self._ctx.rank == self._leader

    def _is_measured(self, step: int) -> bool:
        measured = self._measured.get(step, {})
        num_lost = sum(rank not in measured for rank in self._lost_workers)
        return len(measured) + num_lost == self._ctx.num_workers

    def _log_measured_steps(self) -> None:
        """On the leader, pass the steps that all workers have measured to the callbacks, in order."""
        for step in sorted(self._measured):
            if not self._is_measured(step):
                return
            by_rank = self._measured.pop(step)
            if not self._is_leader() or step <= self._answered_step:
                continue
            if self._log is not None and self.evaluates(step) and step not in self.monitor.evaluations:
                self._process_entries(self._log.read())  # another worker has evaluated it
            if self._log is not None and self._waits_for_answer and not self._reads_every_step:
                self._log.discard_old_entries()  # to measure this step, every worker has read the previous answer
            with untimed():
                action = self._callbacks.on_log(self.to_job_metrics(self._combine(step, by_rank)))
            if self._waits_for_answer or (action and self._reads_every_step):
                steps = step + 1 if self._waits_for_answer else None
                if Action.CHECKPOINT in action:
                    self.agreement.post(StepRequest("checkpoint", steps))
                if Action.STOP in action:
                    self.agreement.post(StepRequest("stop", steps))
                self._post(_StepLogged(step))
                self._read()

    def _combine(self, step: int, by_rank: Mapping[int, WorkerMetrics]) -> StepMetrics:
        has_known_peak = self._ctx.control_plane.has_virtual_clock or self._ctx.device.type == "cuda"
        return combine_metrics(
            step + 1,
            [by_rank[rank] for rank in sorted(by_rank)],
            evaluation=self.monitor.evaluations.get(step),
            samples_per_step=self._samples_per_step,
            peak_samples_per_second=self._peak_samples_per_second if has_known_peak else None,
        )

    def _post(self, entry: CoordinationMessage) -> None:
        assert self._log is not None, "a run that has something to report has opened the log"
        self._log.post(entry)

    def _read(self) -> None:
        if self._log is not None:
            self._process_entries(self._log.read())
        if self._collects_alone and self._measurement_log is not None:
            self._process_entries(self._measurement_log.read())
            self._measurement_log.discard_old_entries()

    def _wait_until(self, condition: Callable[[], bool]) -> None:
        self._read()
        log = self._measurement_log if self._collects_alone else self._log  # the leader waits only for measurements
        while log is not None and not (condition() or self._is_abandoned):
            self._process_entries(log.wait())

    def _process_entries(self, entries: Iterable[CoordinationMessage]) -> None:
        for entry in entries:
            if isinstance(entry, _StepMeasured):
                self._measured.setdefault(entry.step, {})[entry.rank] = WorkerMetrics(*entry.metrics)
            elif isinstance(entry, _StepLogged):
                self._answered_step = entry.step
            elif isinstance(entry, _LoopAbandoned):
                self._is_abandoned = True
            elif isinstance(entry, WorkerLost) and entry.rank < self._ctx.num_workers:
                self._lost_workers.add(entry.rank)
                while self._leader in self._lost_workers:
                    self._leader += 1
            elif isinstance(entry, ModelEvaluated):
                if entry.crossing is not None:
                    self.read_start_time()
                self.monitor.process_entries([entry])
