"""Coordination of simulated ranks outside their process groups, through a shared log in virtual time order.

All ranks share one `LogSummary`. If each read every message, a barrier would cost the square of the ranks.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping
from dataclasses import dataclass, field
from typing import Any, TypeVar

import torch

from geartrain.common.compute_accounting import untimed
from geartrain.common.torch_compat import tree_map
from geartrain.core.context import Context
from geartrain.core.control_plane import (
    FIRST_STEP_LOG_NAME,
    MEMBERSHIP_LOG_NAME,
    PROGRESS_LOG_NAME,
    REQUEST_LOG_NAME,
    ControlPlane,
    CoordinationLog,
    CoordinationMessage,
    LogSummary,
    LoopEvent,
    Meeting,
    Summary,
    SummaryReader,
    WorkerLost,
)
from geartrain.core.trace.rank_log import RankLog
from geartrain.simulator.simulated.discrete_event.scheduler import Scheduler, SimEvent
from geartrain.simulator.simulated.meetings import get_meeting
from geartrain.simulator.simulated.op_timing import ComputeSpeedSampler
from geartrain.simulator.simulated.state import RankState, SimulationState
from geartrain.simulator.simulated.tape import PostProgress, ReadLoopTime, WaitUntil

_Shared = TypeVar("_Shared")

_RECORDED_LOG_NAMES = (FIRST_STEP_LOG_NAME, PROGRESS_LOG_NAME, REQUEST_LOG_NAME)  # the others only serve checks

_INSTANT_SECONDS = 1e-15


@dataclass
class _Parcel:
    """A value on its way from one rank to another."""

    sent: SimEvent
    value: Any = None


class SimulatedControlPlane(ControlPlane):
    """Lets a simulated rank exchange coordination messages and save or restore its RNG state and clock.

    Args:
        ctx: The rank's context, which creates random generators on demand.
        state: The rank's simulation state.
        generators: The generators created so far, by purpose.
        speed_sampler: Samples the rank's compute speed.
    """

    has_virtual_clock = True
    shares_memory = True

    def __init__(
        self,
        ctx: Context,
        simulation: SimulationState,
        state: RankState,
        generators: dict[str, torch.Generator],
        speed_sampler: ComputeSpeedSampler,
    ) -> None:
        self._ctx = ctx
        self._simulation = simulation
        self._state = state
        self._generators = generators
        self._speed_sampler = speed_sampler
        self.elastic = simulation.elastic
        self.availability = simulation.availability

    def open_coordination_log(self, name: str) -> CoordinationLog:
        return SimulatedCoordinationLog(self._simulation, name)

    def send_value(self, key: str, value: Any) -> None:
        scheduler = self._simulation.scheduler
        scheduler.depends_on_timing = True  # a tape does not hold this
        with untimed():
            value = tree_map(lambda leaf: leaf.detach().clone() if isinstance(leaf, torch.Tensor) else leaf, value)
        scheduler.run_earlier_events()
        parcel = self._parcel(key)
        parcel.value = value
        scheduler.fire_event(parcel.sent)

    def receive_value(self, key: str) -> Any:
        parcel = self._parcel(key)
        self._simulation.scheduler.run_earlier_events()
        self._simulation.wait(parcel.sent, None, MEMBERSHIP_LOG_NAME)
        del self._simulation.shared_objects_of_type(_Parcel)[key]
        return parcel.value

    def _parcel(self, key: str) -> _Parcel:
        return self._simulation.shared_objects_of_type(_Parcel).setdefault(key, _Parcel(SimEvent(f"the {key}")))

    def fetch_add(self, name: str, amount: int) -> int:
        scheduler = self._simulation.scheduler
        scheduler.depends_on_timing = True
        if amount:
            # Ranks that arrive at the same time take turns in rank order, even if their steps take no virtual time.
            turn = math.nextafter(scheduler.current_thread().now + _INSTANT_SECONDS, math.inf)
            scheduler.wait(SimEvent(f"the {name}"), turn)
        values = self._simulation.shared_values
        previous: int = values.get(("counter", name), 0)
        values["counter", name] = previous + amount
        return previous

    def meeting(self, name: str) -> Meeting:
        return get_meeting(self._simulation, name)

    def compute_once(self, key: Hashable, compute: Callable[[], _Shared]) -> _Shared:
        values = self._simulation.shared_values
        if key not in values:
            values[key] = compute()
        value: _Shared = values[key]
        return value

    def loop_time(self, now: Callable[[], float], event: LoopEvent) -> float:
        thread = self._simulation.scheduler.current_thread()
        if thread.tape is not None:
            thread.tape.add(ReadLoopTime(event))
        return thread.now

    def random_state(self) -> dict[str, Any]:
        streams = {purpose: generator.get_state() for purpose, generator in self._generators.items()}
        # Save the step too: a rank that marks no steps samples its speed differently.
        return {"streams": streams, "speed_sampler": self._speed_sampler.state(), "step": self._state.step}

    def load_random_state(self, state: Mapping[str, Any]) -> None:
        for purpose, stream in state["streams"].items():
            self._ctx.rng(purpose).set_state(stream)
        if "speed_sampler" in state:
            self._speed_sampler.load_state(state["speed_sampler"])
            self._state.step = state["step"]

    def resume_clock_at(self, timestamp: float) -> None:
        scheduler = self._simulation.scheduler
        if timestamp > scheduler.current_thread().now:
            scheduler.wait(SimEvent("the virtual time of the checkpoint"), timestamp)

    def current_rank_log(self) -> RankLog:
        return self._state.log

    def limit_rank_log(self, max_entries: int) -> None:
        self._state.max_log_entries = max_entries

    def is_preempted(self) -> bool:
        return self._simulation.preemption.is_requested

    def link_bytes(self) -> dict[str, float]:
        return self._simulation.link_bytes()


@dataclass
class _SharedSummary:
    """The summary of a log, and an event that fires when it next has news."""

    summary: Any
    changed: SimEvent


@dataclass
class CoordinationLogBuffer:
    """The coordination messages that simulated ranks have posted to one log, and an event that fires on the next."""

    entries: list[CoordinationMessage]
    appended: SimEvent
    summaries: dict[tuple[type[LogSummary], Hashable], _SharedSummary] = field(default_factory=dict)

    def add(self, scheduler: Scheduler, entry: CoordinationMessage) -> None:
        """Append an entry and wake the waiting readers."""
        self.entries.append(entry)
        event = self.appended
        self.appended = SimEvent(event.describe)
        scheduler.fire_event(event)
        for shared in self.summaries.values():
            if shared.summary.follow([entry]):
                event = shared.changed
                shared.changed = SimEvent(event.describe)
                scheduler.fire_event(event)


def get_log_buffer(simulation: SimulationState, name: str) -> CoordinationLogBuffer:
    """Return the named list of coordination messages that all simulated ranks share, creating it on first use."""
    if name not in simulation.control_logs:
        detected_losses = simulation.lost_ranks if simulation.scheduler.now >= simulation.loss_detected_at else ()
        appended = SimEvent(f"a meeting with the other ranks ({name})")
        simulation.control_logs[name] = CoordinationLogBuffer([WorkerLost(rank) for rank in detected_losses], appended)
    buffer: CoordinationLogBuffer = simulation.control_logs[name]
    return buffer


class SimulatedCoordinationLog(CoordinationLog):
    """A simulated rank's handle to an append-only log of coordination messages that all ranks share.

    Messages posted at the same virtual time are in scheduling order.
    """

    def __init__(self, simulation: SimulationState, name: str) -> None:
        self._simulation = simulation
        self._name = name
        self._num_read = 0
        self._buffer = get_log_buffer(simulation, name)

    def post(self, entry: CoordinationMessage) -> None:
        scheduler = self._simulation.scheduler
        thread = scheduler.run_earlier_events()
        if thread.tape is not None and self._name in _RECORDED_LOG_NAMES:
            thread.tape.add(PostProgress(entry))
        self._buffer.add(scheduler, entry)

    def read(self) -> list[CoordinationMessage]:
        self._simulation.scheduler.run_earlier_events()
        entries = self._buffer.entries[self._num_read :]
        self._num_read += len(entries)
        return entries

    def wait(self) -> list[CoordinationMessage]:
        while not (entries := self.read()):
            _wait_for_message(self._simulation, self._buffer.appended, self._name)
        return entries

    def summarize(self, summary_type: type[Summary], *args: Hashable) -> SummaryReader[Summary]:
        buffer = self._buffer
        if (summary_type, args) not in buffer.summaries:
            summary = summary_type(*args)
            summary.follow(buffer.entries)
            buffer.summaries[summary_type, args] = _SharedSummary(summary, SimEvent(buffer.appended.describe))
        return _SharedSummaryReader(self, self._simulation, self._name, buffer.summaries[summary_type, args])


class _SharedSummaryReader(SummaryReader[Summary]):
    """Reads a summary that the log's buffer keeps up to date for all ranks."""

    def __init__(self, log: CoordinationLog, simulation: SimulationState, name: str, shared: _SharedSummary) -> None:
        super().__init__(log, shared.summary)
        self._simulation = simulation
        self._name = name
        self._shared = shared
        self._news = shared.changed

    def read(self) -> Summary:
        self._simulation.scheduler.run_earlier_events()
        self._news = self._shared.changed
        return self._summary

    def wait(self) -> Summary:
        if not self._news.done:
            _wait_for_message(self._simulation, self._news, self._name)
        return self.read()


def _wait_for_message(simulation: SimulationState, event: SimEvent, log_name: str) -> None:
    thread = simulation.scheduler.current_thread()
    begin = thread.now
    simulation.scheduler.wait(event)
    # Workers compare their initial weights before they first communicate, which takes as long on any network.
    if thread.tape is not None and thread.now <= simulation.first_communication_time:
        thread.tape.add(WaitUntil(thread.now, log_name))
    else:
        simulation.scheduler.depends_on_timing = True
    simulation.record_blocked(thread, begin, None, log_name)
