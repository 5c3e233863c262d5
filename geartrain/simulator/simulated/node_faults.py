"""Injects the node failures, departures and joins of a fault schedule into a simulation."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from geartrain.common.errors import RankFailed
from geartrain.common.units import format_time
from geartrain.simulator.cluster.fault_schedule import MembershipChange
from geartrain.simulator.simulated.comm_matching import SimulatedGroupState
from geartrain.simulator.simulated.meetings import SimulatedMeeting
from geartrain.simulator.simulated.state import SimulationState
from geartrain.training.core.control_plane import WorkerLost
from geartrain.training.trace.rank_log import RankLog


def schedule_membership_changes(
    simulation: SimulationState, since: float, on_change: Callable[[MembershipChange], None]
) -> None:
    """Call `on_change` at the virtual time of each node failure, departure or join after `since`."""
    upcoming = simulation.fault_schedule.membership_changes()

    def schedule_next() -> None:
        change = next((candidate for candidate in upcoming if candidate.time > since), None)
        if change is not None:
            simulation.scheduler.schedule_background_timer(change.time, lambda: apply_change(change))

    def apply_change(change: MembershipChange) -> None:
        schedule_next()
        on_change(change)

    schedule_next()


def abort_on_node_loss(simulation: SimulationState) -> None:
    """Abort the run when one of its nodes is lost. For runs that cannot resume from a checkpoint."""
    placement = simulation.placement

    def on_change(change: MembershipChange) -> None:
        ranks = [rank for rank in range(placement.num_ranks) if placement.node(rank) == change.node]
        if ranks and change.kind != "joins":
            simulation.scheduler.stop(node_lost_error(placement.cluster.node_name(change.node), change, ranks[0]))

    schedule_membership_changes(simulation, 0.0, on_change)


def node_lost_error(name: str, change: MembershipChange, rank: int) -> RankFailed:
    """Return the error for a run that was aborted by an injected node loss."""
    return RankFailed(
        f"{name}, the machine of rank {rank}, {change.kind} at t = {format_time(change.time)}, as set in the cluster's "
        "events, and this program cannot continue without it.\n"
        "  train a task with `geartrain compare`, which resumes from checkpoints, or leave the event out",
        rank=rank,
    )


def kill_ranks(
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
