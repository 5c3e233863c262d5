"""Injects the node failures, departures and joins of a fault schedule into a simulation."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from geartrain.common.errors import ConfigurationError, RankFailed
from geartrain.common.units import format_time
from geartrain.core.control_plane import WorkerLost
from geartrain.core.trace.rank_log import RankLog
from geartrain.simulator.cluster.fault_schedule import FaultSchedule, MembershipChange
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.simulated.comm_matching import SimulatedGroupState
from geartrain.simulator.simulated.meetings import SimulatedMeeting
from geartrain.simulator.simulated.state import SimulationState

_ADVICE = "train a task with an elastic strategy, such as ddp or local_sgd, or remove the event from the cluster"


def check_no_late_nodes(placement: Placement, seed: int, subject: str) -> None:
    """Raise `ConfigurationError` if one of the run's nodes joins after the start. `subject` names what is running."""
    schedule = FaultSchedule(placement.cluster, placement.num_nodes, seed)
    late_nodes = schedule.nodes_absent_at_start() & set(placement.nodes)
    if late_nodes:
        name = placement.cluster.node_name(min(late_nodes))
        raise ConfigurationError(
            f"{name} joins after the start (an injected event), but {subject} cannot add workers.\n  {_ADVICE}"
        )


def inject_node_faults(
    simulation: SimulationState, subject: str, survives: bool = False, start_time: float = 0.0
) -> None:
    """Schedule the node faults of a run that cannot add workers. Elastic runs use `SimulatedAvailability` instead.

    A node that fails or leaves ends the run with `RankFailed`, unless the run survives that. A node that joins
    late takes part from the start, and one that comes back stays unused. The run's notes report both.

    Args:
        subject: What is running, for messages.
        survives: Whether the other workers continue when one is lost.
        start_time: Seconds on the clock at which the run starts or resumes.
    """
    schedule = simulation.fault_schedule
    if not schedule.changes_membership:
        return
    late_nodes = schedule.nodes_absent_at_start() & set(simulation.placement.nodes)
    for node in sorted(late_nodes):
        name = simulation.placement.cluster.node_name(node)
        simulation.notes.append(f"{name} took part from the start, because {subject} cannot add workers")
    simulation.elastic = survives
    changes = _changes_since(schedule.membership_changes(), start_time)
    _NodeFaultInjector(simulation, changes, subject, survives, start_time).schedule_next()


def _changes_since(changes: Iterator[MembershipChange], start_time: float) -> Iterator[MembershipChange]:
    """Yield the changes, without the outages that have ended before `start_time`."""
    outages: dict[int, MembershipChange] = {}
    change = next(changes, None)
    while change is not None and change.time < start_time:
        if change.kind == "joins":
            outages.pop(change.node, None)
        else:
            outages[change.node] = change
        change = next(changes, None)
    yield from outages.values()
    if change is not None:
        yield change
        yield from changes


@dataclass
class _NodeFaultInjector:
    """Schedules one change at a time, because a recurring fault has infinitely many."""

    simulation: SimulationState
    changes: Iterator[MembershipChange]
    subject: str
    survives: bool
    start_time: float

    def schedule_next(self) -> None:
        change = next(self.changes, None)
        if change is not None:
            time = max(change.time, self.start_time)
            self.simulation.scheduler.schedule_background_timer(time, lambda: self._apply(change))

    def _apply(self, change: MembershipChange) -> None:
        self.schedule_next()
        simulation = self.simulation
        cluster = simulation.placement.cluster
        name = cluster.node_name(change.node)
        ranks = [rank for rank, node in enumerate(simulation.placement.nodes) if node == change.node]
        if not ranks:
            return
        if change.kind == "joins":
            note = f"{name} came back but was not used again, because {self.subject} cannot add workers"
            if ranks[0] in simulation.lost_ranks and note not in simulation.notes:
                simulation.notes.append(note)
            return
        if ranks[0] in simulation.lost_ranks:
            return

        reason = self._reason_to_stop(ranks)
        if reason is not None:
            message = (
                f"{name} (rank {ranks[0]}) {change.kind} at t = {format_time(change.time)}. "
                f"This injected fault ended the run, because {reason}.\n  {_ADVICE}"
            )
            simulation.scheduler.stop(RankFailed(message, rank=ranks[0]))
        elif change.kind == "leaves" or change.time < self.start_time:
            _kill_ranks(simulation, change, ranks, detection_delay=0.0)
        else:
            _kill_ranks(simulation, change, ranks, cluster.recovery.detect / cluster.event_time_scale)

    def _reason_to_stop(self, ranks: Sequence[int]) -> str | None:
        """Return why the run cannot continue without `ranks`, or None if it can."""
        placement = self.simulation.placement
        if not self.survives:
            return f"{self.subject} is not fault-tolerant"
        if max(ranks) >= placement.num_workers:
            return f"{self.subject} cannot continue without its {placement.role(max(ranks))}"
        if len(self.simulation.lost_ranks) + len(ranks) == placement.num_workers:
            return "no worker is left"
        return None


def _kill_ranks(
    simulation: SimulationState, change: MembershipChange, ranks: Sequence[int], detection_delay: float
) -> None:
    """Kill the ranks of a failed node. The others continue and notice after `detection_delay` seconds."""
    scheduler = simulation.scheduler
    name = simulation.placement.cluster.node_name(change.node)
    simulation.loss_detected_at = scheduler.now + detection_delay

    def announce_loss() -> None:
        for buffer in simulation.control_logs.values():
            for rank in ranks:
                buffer.add(scheduler, WorkerLost(rank))
        for meeting in list(simulation.shared_objects_of_type(SimulatedMeeting).values()):
            meeting.end_if_complete()

    # runs before operations fail, so that ranks know the cause
    scheduler.call_at(simulation.loss_detected_at, announce_loss)
    for rank in ranks:
        simulation.lost_ranks[rank] = f"was lost with {name} at t = {format_time(change.time)}"
        scheduler.kill_rank(rank)
        _truncate_log(simulation.ranks[rank].log, scheduler.now)
        for channel in simulation.shared_objects_of_type(SimulatedGroupState).values():
            channel.on_rank_lost(rank)


def _truncate_log(log: RankLog, end: float) -> None:
    """Drop a killed rank's log entries after its time of death `end`, which its virtual clock may have overshot."""
    log.end = end
    log.ops = [op for op in log.ops if op.posted <= end]
    log.blocked = [blocked for blocked in log.blocked if blocked.begin <= end]
    log.spans = [span for span in log.spans if span.end <= end]
    log.steps = [mark for mark in log.steps if mark.begin <= end]
    if log.steps and log.steps[-1].end > end:
        log.steps[-1].end = -1.0
