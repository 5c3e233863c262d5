"""Machines that die, leave and join by a cluster's timetable, told to whoever drives a simulated run."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from geartrain.common.errors import RankFailed
from geartrain.common.units import format_time
from geartrain.engines.simulated.fabric import Fabric
from geartrain.perf.cluster.fault_schedule import Change
from geartrain.perf.trace.log import RankLog
from geartrain.training.core.control_plane import LOST


def plan_machines(fabric: Fabric, since: float, on_change: Callable[[Change], None]) -> None:
    """Call `on_change` when a machine goes or comes after `since`, at that moment of the virtual clock."""
    coming = fabric.timetable.changes()

    def plan_next() -> None:
        change = next((one for one in coming if one.time > since), None)
        if change is not None:
            fabric.kernel.plan(change.time, lambda: happen(change))

    def happen(change: Change) -> None:
        plan_next()
        on_change(change)

    plan_next()


def end_without(fabric: Fabric) -> None:
    """End the run when a machine that it uses goes; for programs that cannot go on from a saved state."""
    placement = fabric.placement

    def on_change(change: Change) -> None:
        ranks = [rank for rank in range(placement.num_ranks) if placement.node(rank) == change.node]
        if ranks and change.how != "joins":
            fabric.kernel.stop(lost_machine(placement.cluster.node_name(change.node), change, ranks[0]))

    plan_machines(fabric, 0.0, on_change)


def lost_machine(name: str, change: Change, rank: int) -> RankFailed:
    """The error of a run that a planned event has ended."""
    return RankFailed(
        f"{name}, the machine of rank {rank}, {change.how} at t = {format_time(change.time)}, as the events of the "
        "cluster have it, and this program cannot continue without it.\n"
        "  train a task with `geartrain compare`, which resumes from checkpoints, or leave the event out",
        rank=rank,
    )


def lose(fabric: Fabric, change: Change, ranks: Sequence[int], detect: float) -> None:
    """The machine of some workers is gone and the others go on; they know of it after `detect` seconds."""
    kernel, name = fabric.kernel, fabric.placement.cluster.node_name(change.node)
    fabric.known_at = kernel.now + detect

    def tell() -> None:
        for page in fabric.pages.values():
            for rank in ranks:
                page.add(kernel, [LOST, rank])

    kernel.at(fabric.known_at, tell)  # before operations break at that moment: who goes on then knows why
    for rank in ranks:
        fabric.lost[rank] = f"was lost with {name} at t = {format_time(change.time)}"
        kernel.kill(rank)
        _cut(fabric.ranks[rank].log, kernel.now)
        for channel in fabric.channels.values():
            channel.lose(rank)


def _cut(log: RankLog, end: float) -> None:
    """What a rank did ahead of the others' clocks, and after its end, never happened."""
    log.end = end
    log.ops = [op for op in log.ops if op.posted <= end]
    log.blocked = [blocked for blocked in log.blocked if blocked.begin <= end]
    log.spans = [span for span in log.spans if span.end <= end]
    log.steps = [mark for mark in log.steps if mark.begin <= end]
    if log.steps and log.steps[-1].end > end:
        log.steps[-1].end = -1.0
