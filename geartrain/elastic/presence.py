"""What a node, or a machine of the pool, tells the main node in its heartbeats."""

from __future__ import annotations

from enum import StrEnum
from typing import Literal

from pydantic import Field, NonNegativeInt

from geartrain.common.job_record import Identifier, Member, Message, Report


class NodeState(StrEnum):
    """Where a node stands in the job, as it sees it."""

    STARTING = "starting"  # its loop is not ready, or it has not found a main node
    WAITING = "waiting"  # it wants the members to pause, so that it can download the state
    TRAINING = "training"
    FINISHING = "finishing"  # it is a member whose loop has ended
    STANDBY = "standby"
    LEFT = "left"


class Activity(StrEnum):
    """What the workers of a node are doing. This decides whether it is late."""

    COMPUTING = "computing"  # or hanging, which looks the same
    WAITING = "waiting"  # all of them wait for other nodes
    BUSY = "busy"  # one of them compiles, receives data or does announced work


class Acknowledgement(Message):
    """Says that a node has the result of a round. `step` is the `JobRecord.step` that it expects of the commit."""

    step: NonNegativeInt
    report: Report


class RoundStatus(Message):
    """A node's part in the last round that it has opened.

    Attributes:
        purpose: Says what is exchanged. A round is only committed if that is equal on all members.
        is_abandoned: Whether it will never acknowledge the round.
    """

    id: Identifier
    purpose: str
    acknowledgement: Acknowledgement | None = None
    is_abandoned: bool = False


class DownloadRequest(Message):
    """Asks the main node for the state, on the channel `id`. With `is_final`, only for the final model."""

    id: Identifier
    is_final: bool = False


class Presence(Message):
    """The message in the heartbeats of a node that is not the main node.

    Attributes:
        main_id: The main node whose job it has accepted.
        state_id: The committed state that it has, if any.
        step: The steps that its loop has completed.
        error: Why it has left, unless it was told to or its loop has ended.
    """

    node: Member
    state: NodeState = NodeState.STARTING
    activity: Activity = Activity.COMPUTING
    main_id: Identifier | None = None
    state_id: Identifier | None = None
    step: NonNegativeInt = 0
    round: RoundStatus | None = None
    download: DownloadRequest | None = None
    error: str | None = None


MachineState = Literal["idle", "receiving files", "starting", "training", "failed"]
"""An elastic job itself knows the state of a node that has finished "starting". Only fixed ones say "training"."""


class MachineDescription(Message):
    """A machine's hardware, and its link to the server. `MachineStatus` explains the fields."""

    device: str | None = Field(default=None, max_length=512)
    memory: int | None = Field(default=None, ge=0, lt=2**63)
    address: str | None = Field(default=None, max_length=256)
    route: Literal["local", "relay"] | None = None
    link_speed: float | None = Field(default=None, gt=0, lt=1e15)


class RanksExit(Message):
    """How a machine's ranks of one attempt have ended."""

    attempt_id: Identifier
    code: int
    error: str = ""


class RanksReport(Message):
    """A machine's part in a fixed job.

    Attributes:
        id: New whenever the machine takes up a job, so that the launcher notices if it has lost its ranks.
        workers: How many ranks it would start.
        is_ready: Whether it has the job's files, and waits for an attempt.
        is_leaving: Whether `geartrain join` is about to end.
    """

    id: Identifier
    workers: int = Field(default=1, ge=1, le=64)
    is_ready: bool = False
    is_leaving: bool = False
    last_exit: RanksExit | None = None


class MachineReport(Message):
    """The heartbeat of `geartrain join`. Of the job `job_id`, it has `received` a fraction, or has an `error`.

    `last_error` outlasts a restart of the node and the job's end, until the next job begins.
    """

    state: MachineState = "idle"
    job_id: Identifier | None = None
    received: float | None = Field(default=None, ge=0, le=1)
    error: str | None = None
    last_error: str | None = None
    has_left: bool = False
    can_launch: bool = False
    ranks: RanksReport | None = None
    description: MachineDescription = MachineDescription()


def worker_address(node_id: str, rank: int = 0) -> str:
    """Return the address of a node's worker on the `JobTransport`."""
    return node_id if rank == 0 else f"{node_id}-{rank}"
