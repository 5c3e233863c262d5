"""The status of an elastic job, from its record and its nodes' heartbeats. It needs no PyTorch."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from typing import Any, Literal

from rich.table import Table

from geartrain.common.job_record import Event, JobPhase, JobRecord, Member, StandbyReason
from geartrain.common.number_format import format_metric, format_throughput
from geartrain.common.result import DisplayItem, Paragraph, as_text
from geartrain.common.terminal_text import TERMINAL_WIDTH, escape_control_characters
from geartrain.elastic.admission import total_speed
from geartrain.elastic.presence import NodeState, Presence

JobState = Literal["not started", "training", "waiting for nodes", "stopped", "failed", "finished"]
NodePhase = Literal[
    "training",
    "late",
    "standby",
    "paused",
    "joining",
    "downloading",
    "finished",
    "disconnected",
    "left",
    "evicted",
    "idle",
    "receiving files",
    "starting",
    "failed",
    "another version",
    "offline",
]

_DEPARTURES: dict[str, NodePhase] = {"failed": "disconnected", "late": "late", "left": "left", "evicted": "evicted"}
_STANDBY_REASONS: dict[StandbyReason, str] = {
    "slow": "too slow for a share",
    "unhelpful": "slows the job down",
    "costly": "joining would not pay",
    "unshareable": "nothing can be shared",
}
_GAP = "   "
_SHOWN_EVENTS = 3
_OVERDUE_SECONDS = 60


@dataclass(frozen=True, kw_only=True)
class NodeStatus:
    """One node of an elastic job.

    Attributes:
        share: Its fraction of each global batch.
        waiting: The fraction of a step in which it does not compute, if that is known.
        speed: Samples per second while it computes, if that is known.
        absent_seconds: The time since it left or was removed from the job.
        reason: Why it is on standby, if that is known.
    """

    name: str
    device: str
    state: NodePhase
    share: float = 0.0
    waiting: float | None = None
    speed: float | None = None
    absent_seconds: float | None = None
    reason: str | None = None


@dataclass(frozen=True, kw_only=True, repr=False)
class JobStatus:
    """A snapshot of an elastic job. Printing it gives the first part of `geartrain status`. Unknown values are None.

    Attributes:
        state: A job is "stopped" if its main node has left or fallen silent before the end.
        job_id: Identifies one start of the main node, which is the first of `nodes`.
        step, steps: The committed steps, and the length of the job.
        epoch, epochs: The same in epochs.
        loss: The mean training loss of the last round, over all nodes.
        throughput: Recent samples per second, over all nodes.
        speedup: That, divided by the speed at which the main node computes in this job.
        checkpoint_step: The step of the main node's newest checkpoint.
        dropped_samples: The samples that were lost with failed nodes.
        events: Recent changes, oldest first.
    """

    state: JobState
    job_id: str | None = None
    name: str = "job"
    strategy: str | None = None
    step: int = 0
    steps: int | None = None
    epoch: float | None = None
    epochs: float | None = None
    loss: float | None = None
    throughput: float | None = None
    speedup: float | None = None
    fastest_node: str | None = None
    seconds_left: float | None = None
    seconds_since_round: float | None = None
    checkpoint_step: int | None = None
    dropped_samples: int = 0
    failure: str | None = None
    nodes: tuple[NodeStatus, ...] = ()
    events: tuple[str, ...] = ()

    def as_json(self) -> dict[str, Any]:
        """Return what `geartrain status --json` prints."""
        return asdict(self)

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the progress, a row for each node, and the latest events."""
        yield Paragraph(self._headline(), "bold")
        if self.failure is not None:
            yield Paragraph(self.failure, "red")
        if self.job_id is not None:
            yield Paragraph("")
            yield _node_table(self.nodes)
            yield Paragraph("")
            yield Paragraph(self._summary(), "dim")
        for event in self.events if details else self.events[-_SHOWN_EVENTS:]:
            yield Paragraph(event, "dim")

    def with_machines(self, machines: Mapping[str, NodePhase]) -> JobStatus:
        """Return a copy that also lists the machines of the pool that are not among the job's nodes."""
        listed = {node.name for node in self.nodes}
        others = [
            NodeStatus(name=name, device="", state=state) for name, state in machines.items() if name not in listed
        ]
        return replace(self, nodes=(*self.nodes, *sorted(others, key=lambda node: node.name)))

    def __repr__(self) -> str:
        return escape_control_characters(as_text(self.display_items()))

    def _headline(self) -> str:
        if self.state == "not started":
            if any(node.state not in ("idle", "offline", "another version") for node in self.nodes):
                return "A job is starting."
            return "The pool is ready, and no job is training."
        parts = [self.name]
        if self.state != "training":
            parts.append(self.state)
        if self.steps is not None:
            parts.append(f"step {self.step}/{self.steps}")
        else:
            parts.append(f"step {self.step}")
        if self.epoch is not None and self.epochs is not None and self.epochs >= 1:
            parts.append(f"epoch {self.epoch:.1f}/{round(self.epochs, 1):g}")
        if self.loss is not None:
            parts.append(f"loss {format_metric(self.loss)}")
        if self.seconds_left is not None:
            parts.append(f"{format_rough_time(self.seconds_left)} left")
        progress = _GAP.join(parts)
        if self.speedup is None:
            return progress
        speedup = f"{self.speedup:.1f}x the throughput of {self.nodes[0].name} alone"
        if len(progress + _GAP + speedup) > TERMINAL_WIDTH:
            return f"{progress}\n{speedup}"
        return progress + _GAP + speedup

    def _summary(self) -> str:
        parts = [f"{self.strategy} at step {self.step}"]
        if self.seconds_since_round is not None and self.seconds_since_round > _OVERDUE_SECONDS:
            parts.append(f"last round {format_rough_time(self.seconds_since_round)} ago")
        if self.throughput is not None:
            parts.append(f"{format_throughput(self.throughput)} samples/s")
        if self.checkpoint_step is not None:
            parts.append(f"checkpoint at step {self.checkpoint_step}")
        if self.dropped_samples:
            parts.append(f"{self.dropped_samples:,} sample(s) dropped")
        return ", ".join(parts)


def summarize_job(
    record: JobRecord | None, alive: Mapping[str, Presence], now: float, *, is_main_running: bool = True
) -> JobStatus:
    """Return the status of a job at the Unix time `now`.

    Args:
        record: The last one that a main node has sent.
        alive: The presence of each other node that sends heartbeats, by its ID.
    """
    if record is None:
        return JobStatus(state="not started", nodes=tuple(_newcomer_status(node, None) for node in alive.values()))
    spec = record.spec
    phase = _job_state(record, is_main_running)
    nodes = [_member_status(record, phase, member, alive) for member in record.members]
    others = [_newcomer_status(node, record) for node_id, node in alive.items() if record.member(node_id) is None]
    nodes += others
    nodes += _departed_nodes(record, {node.name for node in others}, alive, now)
    status = JobStatus(
        state=phase,
        job_id=record.main_id,
        name=spec.name or "job",
        # Alone, `auto` may keep the hooks of a codec, although it rounds nothing.
        strategy=spec.chooser if spec.chooser and len(record.members) == 1 else spec.strategy,
        step=record.step,
        steps=spec.steps,
        loss=record.loss,
        seconds_since_round=max(now - record.time, 0.0),
        checkpoint_step=None if record.is_finished else record.checkpoint_step,  # it may have been deleted
        dropped_samples=max(record.dropped_samples, 0),
        failure=record.failure,
        nodes=tuple(nodes),
        events=tuple(_describe_event(event, record) for event in record.events),
    )
    if spec.steps_per_epoch:
        epochs = None if spec.steps is None else spec.steps / spec.steps_per_epoch
        status = replace(status, epoch=record.step / spec.steps_per_epoch, epochs=epochs)
    if phase == "training":
        status = _with_pace(status, record)
    return status


def _describe_event(event: Event, record: JobRecord) -> str:
    """Use the words of `JobLog`, in which a node has joined only once it is verified."""
    if event.kind != "joined":
        return str(event)
    if record.spec.is_audited and event.node_id != record.main_id:
        arrival = f"{event.name} arrived after step {event.step}"
        if (member := record.member(event.node_id)) is None:  # the record keeps no verdict on a node that has gone
            return arrival
        return f"{arrival}, {'and is verified' if member.is_verified else 'to be verified before it joins'}"
    return f"{event.name} has joined at step {event.step + 1}"


def _job_state(record: JobRecord, is_main_running: bool) -> JobState:
    if record.failure is not None:
        return "failed"
    if record.is_finished:
        return "finished"
    if not is_main_running:
        return "stopped"
    return "waiting for nodes" if record.phase is JobPhase.WAITING else "training"


def _with_pace(status: JobStatus, record: JobRecord) -> JobStatus:
    status = replace(status, throughput=record.throughput)
    if record.step_seconds and record.spec.steps is not None:
        status = replace(status, seconds_left=max(record.spec.steps - record.step, 0) * record.step_seconds)
    fastest = max(record.members, key=lambda member: member.speed or 0.0)
    if record.throughput and record.main.speed and len(record.members) > 1:
        # The job's throughput and the nodes' speeds are averages over different times, so they can disagree.
        speedup = min(record.throughput, total_speed(record.members)) / record.main.speed
        status = replace(status, speedup=speedup, fastest_node=fastest.name)
    return status


def _member_status(record: JobRecord, phase: JobState, member: Member, alive: Mapping[str, Presence]) -> NodeStatus:
    node = NodeStatus(name=member.name, device=member.device, state="training", speed=member.speed)
    if phase == "finished":
        return replace(node, state="finished")
    is_connected = phase not in ("stopped", "failed") if member is record.main else member.id in alive
    if not is_connected:
        return replace(node, state="disconnected")
    node = replace(node, share=_share(record, member))
    if phase != "training" or record.pause_step is not None:
        return replace(node, state="paused")
    if member.name in (record.waiting_for or "").split(", "):
        return replace(node, state="late")
    if record.spec.batch is not None and node.share == 0:
        return replace(node, state="standby")
    if record.throughput and member.speed:
        computing = node.share * record.throughput / member.speed
        return replace(node, waiting=max(1 - computing, 0.0))
    return node


def _share(record: JobRecord, member: Member) -> float:
    if record.spec.batch is not None:
        return record.mean_share(member) / record.spec.batch
    total = sum(report.samples for report in record.reports.values())
    if total == 0 or member.id not in record.reports:
        return 0.0
    return record.reports[member.id].samples / total


def _newcomer_status(presence: Presence, record: JobRecord | None) -> NodeStatus:
    state: NodePhase = "joining" if presence.download is None else "downloading"
    reason = None if record is None else record.standby.get(presence.node.id)
    if reason is not None:
        state = "late" if reason == "late" else "standby"
    elif presence.state in (NodeState.TRAINING, NodeState.FINISHING):  # it has not noticed that it was left out
        state = "late"
    events = () if record is None else record.events
    names = [event.name for event in events if event.node_id == presence.node.id]  # it may have had a number
    name = names[-1] if names else presence.node.name
    return NodeStatus(
        name=name, device=presence.node.device, state=state, reason=reason and _STANDBY_REASONS.get(reason)
    )


def _departed_nodes(
    record: JobRecord, listed: set[str], alive: Mapping[str, Presence], now: float
) -> Iterator[NodeStatus]:
    # A node that is started again has a new ID, but the same name.
    departures: dict[str, Event] = {}
    for event in record.events:
        if event.kind in _DEPARTURES:
            departures[event.name] = event
        elif event.kind == "joined":
            departures.pop(event.name, None)
    for name, event in departures.items():
        if name not in listed and event.node_id not in alive and record.member(event.node_id) is None:
            absent = max(now - event.time, 0.0)
            yield NodeStatus(name=name, device=event.device, state=_DEPARTURES[event.kind], absent_seconds=absent)


def _node_table(nodes: tuple[NodeStatus, ...]) -> Table:
    table = Table("node", "device")
    table.add_column("share", justify="right")
    table.add_column("waiting", justify="right")
    table.add_column("state")
    for node in nodes:
        waiting = "-" if node.waiting is None else f"{node.waiting:.0%}"
        state: str = node.state if node.reason is None else f"{node.state}: {node.reason}"
        if node.absent_seconds is not None:
            state += f" {format_rough_time(node.absent_seconds)} ago"
        table.add_row(node.name, node.device, f"{node.share:.0%}", waiting, state)
    return table


def format_rough_time(seconds: float) -> str:
    """Format a time as people say it, such as "27 min"."""
    if seconds < 90:
        return f"{math.ceil(seconds)} s"
    if seconds < 90 * 60:
        return f"{seconds / 60:.0f} min"
    if seconds < 48 * 3600:
        return f"{seconds / 3600:.1f} h"
    return f"{seconds / 86400:.0f} days"
