"""The per-rank log that every engine records: transfers, blocked intervals, spans and steps.

A `RankLog` holds raw events. `geartrain.core.trace.time_breakdown` combines the logs of all ranks to divide blocked
time into communication and waiting for slower ranks.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from geartrain.core.trace.fault_event import FaultEvent

OpKey = tuple[Any, ...]
"""Identifier of a transfer or collective, equal on all participating ranks.

It is `(group, sequence number)` for a collective, and `(group, source, destination, tag, sequence number)` for a
point-to-point message.
"""


@dataclass(slots=True)
class CommOp:
    """One rank's record of a transfer or collective.

    Attributes:
        key: Identifier shared by all participating ranks.
        kind: Operation type, such as "all_reduce", "send" or "recv".
        nbytes: Payload bytes sent by this rank.
        messages: Number of messages sent by this rank.
        posted: Time at which this rank entered the operation, in seconds.
        done: Time at which it completed on this rank; negative until then.
        task_name: Name of the background task that posted it, or "" for the main thread.
        peers: Global ranks of all participants, including this one.
        size: Size of the user's tensor in bytes.
    """

    key: OpKey
    kind: str
    nbytes: int
    messages: int
    posted: float
    task_name: str
    peers: tuple[int, ...]
    size: int
    done: float = -1.0


@dataclass(slots=True)
class BlockedInterval:
    """A time interval in which a rank blocked on communication `key` or, if that is None, on a queue, sleep, etc."""

    begin: float
    end: float
    key: OpKey | None
    task_name: str
    reason: str = ""


@dataclass(slots=True)
class Span:
    """A named time interval on a rank's timeline: device work (`kind="compute"`) or an annotation (`"user"`)."""

    begin: float
    end: float
    name: str
    task_name: str
    kind: str = "user"


@dataclass(slots=True)
class StepLogEntry:
    """One training step of one rank. `values` holds logged metrics such as loss and staleness."""

    step: int
    begin: float
    end: float = -1.0
    values: dict[str, Any] = field(default_factory=dict)


_RESERVED_STEP_VALUES = frozenset(
    {"loss", "samples", "items", "paused_seconds"}  # from the trainer
    | {"rank", "step", "phase", "begin", "end", "time", "bytes", "messages"}  # the other columns of steps.jsonl
    | {"compute", "wait", "communication", "exposed_communication", "hidden_communication"}
)


def is_reserved_step_value(name: str) -> bool:
    """Return whether geartrain itself logs `name` for a step. All other `StepLogEntry.values` are the strategy's."""
    return name in _RESERVED_STEP_VALUES or name.startswith("wire_")  # the emulator's counters


@dataclass(slots=True)
class RankLog:
    """All events recorded by one rank.

    Attributes:
        end: Time at which its main function ended.
    """

    rank: int
    role: str
    ops: list[CommOp] = field(default_factory=list)
    blocked: list[BlockedInterval] = field(default_factory=list)
    spans: list[Span] = field(default_factory=list)
    steps: list[StepLogEntry] = field(default_factory=list)
    counts: dict[str, float] = field(default_factory=dict)
    end: float = 0.0


@dataclass(kw_only=True)
class RunRecord:
    """The logs and results that an engine returns for a run.

    Attributes:
        engine: "real", "emulated" or "simulated".
        logs: One log per rank, workers first.
        results: Return value of `main(ctx)` on each rank; None if it raised or was interrupted.
        wall: Wall-clock duration in seconds.
        virtual: Whether the logs use virtual time.
        interrupted: Reason why the run ended early, if it did.
        link_bytes: Bytes per link name, if the engine models links. Emulated links include headers.
        emulation: Setup of an emulated run: link bandwidths, requested and measured delays, compute replaced by sleeps,
            and caveats.
        lost: Cause of death of each worker that the run continued without. Its log is truncated or empty.
        incidents: Injected faults that occurred.
        notes: Caveats about the run.
    """

    engine: str
    logs: list[RankLog]
    results: list[Any]
    wall: float
    virtual: bool
    interrupted: str | None = None
    link_bytes: dict[str, float] = field(default_factory=dict)
    emulation: dict[str, Any] = field(default_factory=dict)
    lost: dict[int, str] = field(default_factory=dict)
    incidents: list[FaultEvent] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
