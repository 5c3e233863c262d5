"""Times a recorded training on another network, without computing it again.

Ranks that only wait for operations which they name compute the same values however long those take. So their tapes
hold for any network, and playing them in the simulator gives exactly the logs of a new training. A run that could have
noticed the time, by reading the clock, polling, receiving from any rank or racing a background task, leaves no
recording; see `Scheduler.depends_on_timing`.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from geartrain.common.compute_accounting import OpCostSequence, add_simulated_op_times
from geartrain.common.torch_compat import CollectiveBuffers, CollectiveCall, without_dispatch_modes
from geartrain.core.context import Context
from geartrain.core.control_plane import PROGRESS_LOG_NAME, REQUEST_LOG_NAME, CoordinationMessage, LoopEvent
from geartrain.core.sync.requests import RequestSchedule, StepRequest
from geartrain.core.trace.rank_log import RunRecord
from geartrain.simulator.simulated.control_plane import SimulatedCoordinationLog, get_log_buffer
from geartrain.simulator.simulated.discrete_event.scheduler import SimEvent
from geartrain.simulator.simulated.meetings import get_meeting
from geartrain.simulator.simulated.process_group import SimulatedGroup, SimulatedWork, make_group
from geartrain.simulator.simulated.state import SimulationState
from geartrain.simulator.simulated.tape import (
    AwaitOperation,
    CatchUp,
    EnterCollective,
    GroupMembership,
    JoinMeeting,
    MarkSpan,
    MarkStep,
    PostProgress,
    PostTransfer,
    ReadLoopTime,
    TapeAction,
    TensorSize,
    WaitUntil,
)
from geartrain.trainer.loop.early_stopping import EarlyStoppingMonitor, FirstStepBegan, ModelEvaluated
from geartrain.trainer.loop.loop_clock import paused_time_values
from geartrain.trainer.loop.trainer import Trainer, WorkerResult


@dataclass(frozen=True, kw_only=True)
class RecordedTraining:
    """A finished training whose arithmetic did not depend on timing.

    Attributes:
        tapes: The actions of each rank.
        nodes: The node of each rank, which a strategy may have used.
        stop_step: The step after which a target ended the run, or None.
    """

    trainer: Trainer
    record: RunRecord
    tapes: Sequence[Sequence[TapeAction]]
    nodes: Sequence[int]
    stop_step: int | None


def recorded_training(trainer: Trainer, record: RunRecord, simulation: SimulationState) -> RecordedTraining | None:
    """Return the recording of a finished simulation, or None if it would not hold on another network."""
    if simulation.scheduler.depends_on_timing or simulation.tapes is None or record.interrupted:
        return None
    return RecordedTraining(
        trainer=trainer,
        record=record,
        tapes=_with_evaluations_at_meetings([tape.actions() for tape in simulation.tapes]),
        nodes=simulation.placement.nodes,
        stop_step=_stop_step(simulation, REQUEST_LOG_NAME),
    )


def _with_evaluations_at_meetings(tapes: Sequence[Sequence[TapeAction]]) -> list[list[TapeAction]]:
    """Move what the last worker at a meeting has posted to the meeting, since another may be last in a replay."""
    evaluations: dict[str, list[CoordinationMessage]] = {}
    new_tapes: list[list[TapeAction]] = []
    for tape in tapes:
        new_tapes.append([])
        evaluation = None
        for action in tape:
            if isinstance(action, JoinMeeting) and not action.waits:
                evaluation = evaluations.setdefault(action.name, [])
                action = replace(action, evaluation=evaluation)
            elif isinstance(action, MarkStep):
                evaluation = None
            elif evaluation is not None and (entry := _evaluation_entry(action)) is not None:
                evaluation.append(entry)
                continue
            new_tapes[-1].append(action)
    return new_tapes


def _evaluation_entry(action: TapeAction) -> CoordinationMessage | None:
    if isinstance(action, PostProgress) and isinstance(action.entry, ModelEvaluated | StepRequest):
        return action.entry
    return None


@dataclass(frozen=True)
class ReplayedLoop:
    """A rank's seconds of pauses before the end of each logged step, and its training time at the end."""

    paused_seconds: Sequence[float]
    finish_time: float


class TapePlayer:
    """Repeats one rank's actions with meta tensors, and keeps its training time as `LoopClock` does."""

    def __init__(self, ctx: Context, simulation: SimulationState) -> None:
        self._ctx = ctx
        self._simulation = simulation
        self._progress_log = SimulatedCoordinationLog(simulation, PROGRESS_LOG_NAME)
        self._groups: dict[GroupMembership, SimulatedGroup] = {}
        self._tensors: dict[TensorSize, Tensor] = {}
        self._operations: dict[int, SimulatedWork] = {}
        self._num_operations = 0
        self._open_spans: list[AbstractContextManager[None]] = []
        self._times: dict[LoopEvent, float] = {}
        self._pause_start = 0.0
        self._paused = 0.0
        self._paused_by_step: list[float] = []

    def play(self, actions: Sequence[TapeAction]) -> ReplayedLoop:
        for action in actions:
            match action:
                case OpCostSequence():
                    add_simulated_op_times(action)
                case CatchUp():
                    self._simulation.scheduler.run_earlier_events()
                case EnterCollective() | PostTransfer():
                    self._operations[self._num_operations] = self._post(action)
                    self._num_operations += 1
                case AwaitOperation():
                    self._operations.pop(action.index).wait()
                case WaitUntil():
                    self._wait_until(action)
                case MarkStep():
                    self._mark_step(action)
                case MarkSpan():
                    self._mark_span(action)
                case ReadLoopTime():
                    self._read_time(action.event)
                case PostProgress():
                    self._post_progress(action.entry)
                case JoinMeeting():
                    self._join_meeting(action)
        return ReplayedLoop(self._paused_by_step, self._times.get("finish", 0.0))

    def _post(self, action: EnterCollective | PostTransfer) -> SimulatedWork:
        if action.group not in self._groups:
            self._groups[action.group] = make_group(self._simulation, *action.group)
        group = self._groups[action.group]
        if isinstance(action, PostTransfer):
            return group.post_p2p(self._tensor(action.size), action.is_send, action.peer, action.tag)
        items = []
        for inputs, outputs in action.buffers:
            items.append(CollectiveBuffers(list(map(self._tensor, inputs)), list(map(self._tensor, outputs))))
        return group.enter(CollectiveCall(action.kind, items, action.op, action.root))

    def _tensor(self, size: TensorSize) -> Tensor:
        if size not in self._tensors:
            numel, dtype = size
            with without_dispatch_modes():
                self._tensors[size] = torch.empty(numel, dtype=dtype, device="meta")
        return self._tensors[size]

    def _wait_until(self, action: WaitUntil) -> None:
        if action.time > self._simulation.scheduler.current_thread().now:
            self._simulation.wait(SimEvent(action.reason), None, action.reason, action.time)

    def _join_meeting(self, action: JoinMeeting) -> None:
        meeting = get_meeting(self._simulation, action.name)
        if action.waits:
            meeting.wait(None, len)
        elif meeting.leave(None) is not None:
            for entry in action.evaluation:
                self._post_progress(entry)

    def _mark_step(self, action: MarkStep) -> None:
        self._ctx.mark_step(action.step, action.phase)
        if action.phase == "begin":
            self._paused_by_step.append(self._paused)

    def _mark_span(self, action: MarkSpan) -> None:
        if action.phase == "begin":
            self._open_spans.append(self._ctx.trace.span(action.name))
            self._open_spans[-1].__enter__()
        else:
            self._open_spans.pop().__exit__(None, None, None)

    def _read_time(self, event: LoopEvent) -> None:
        now = self._simulation.scheduler.current_thread().now
        if event == "pause":
            self._pause_start = now
        elif event == "resume":
            self._paused += now - self._pause_start
        else:
            self._times[event] = now - self._paused

    def _post_progress(self, entry: CoordinationMessage) -> None:
        if isinstance(entry, FirstStepBegan):
            entry = replace(entry, time=self._times["step begin"])
        elif isinstance(entry, ModelEvaluated):
            entry = replace(entry, time=self._times["step end"])
        self._progress_log.post(entry)


def retimed_record(recording: RecordedTraining, replayed: RunRecord, simulation: SimulationState) -> RunRecord | None:
    """Add the values of the recorded training to the logs of its replay.

    Returns None if the workers would have stopped after another step, since they learn of a target without waiting.
    """
    if _stop_step(simulation, PROGRESS_LOG_NAME) != recording.stop_step:  # a replay posts everything to that log
        return None
    monitor = EarlyStoppingMonitor()
    monitor.process_entries(get_log_buffer(simulation, PROGRESS_LOG_NAME).entries)
    original = recording.record
    for log, original_log, loop in zip(replayed.logs, original.logs, replayed.results, strict=True):
        log.counts = dict(original_log.counts)
        for entry, original_entry, paused in zip(log.steps, original_log.steps, loop.paused_seconds, strict=True):
            entry.values = {name: value for name, value in original_entry.values.items() if name != "paused_seconds"}
            entry.values |= paused_time_values(paused)

    leader: WorkerResult = original.results[0]
    trainer = recording.trainer
    if leader.reached is not None and leader.reached.by_final_model:
        assert trainer.targets is not None, "a target was reached"
        crossing = trainer.targets.crossing(monitor.last_evaluation, leader.metrics, trainer.task.lower_is_better)
        finish_time = replayed.results[0].finish_time
        monitor.record_evaluation(leader.reached.evaluated_step, crossing, finish_time, leader.metrics, is_final=True)
    results = []
    for result in original.results:
        if result is not None and result.reached is not None:
            result = replace(result, reached=monitor.reached)
        results.append(result)
    return replace(replayed, results=results, notes=list(original.notes))


def _stop_step(simulation: SimulationState, log_name: str) -> int | None:
    schedule = RequestSchedule()
    schedule.follow(get_log_buffer(simulation, log_name).entries)
    return min(schedule.kinds_by_steps, default=None)
