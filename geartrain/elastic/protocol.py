"""The round protocol of an elastic job. It needs no PyTorch, starts no thread and never blocks.

The main node decides everything, and publishes the result as a `JobRecord` in its heartbeats; see `Coordinator`. Each
other node answers with its `Presence`; see `Participant`. Both describe a state and not a change, so a heartbeat that
is lost or repeated needs no special care.

    round       Each record names one round. Its members exchange their updates and acknowledge the result. The main
                node then commits it, by publishing the record of the next state. Only then do they apply the result.
    look-ahead  Members may acknowledge a round while they compute the next step. What that commit decides, such as
                shares or a pause, then applies a step later. Before a pause, they all wait for their round.
    failure     Any other change of the members draws a new round ID, so that the open round can no longer be committed.
    joining     A commit lists the waiting nodes as `joining`. The members pause before their next step, until each of
                those has downloaded the state from the main node, or has failed.
                If the remaining steps would not repay that pause, the node stands by instead; see `admission.py`.
    standby     A node that is late, or too slow for a share, waits outside the job. The wait doubles each time.
    end         The last commit lists the nodes that need the final model as `joining`, and they download it.
    restart     A main node has a new ID at each start. The others then download its state, even if that is older.
"""

from __future__ import annotations

import secrets
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Literal

from geartrain.common.job_record import JobRecord, Member, Report
from geartrain.elastic.presence import Activity
from geartrain.network.transport import JobTransport

QUIET_SECONDS = 3.0
"""A shorter wait for the server or for a missing node is not mentioned."""

LONG_WAIT_SECONDS = 30.0
"""Any longer wait is mentioned, with the name of the node that causes it."""

_MAX_GAP_SECONDS = 2.5

StepAction = Literal["wait", "train", "pause", "download", "stand by", "quit", "end"]
RoundAction = Literal["wait", "exchange", "drop out"]
CommitAction = Literal["wait", "apply", "discard"]


class JobLostError(Exception):
    """Raised if this node cannot continue in the job."""


def random_id() -> str:
    """Return a new ID for a node, a round or a channel."""
    return secrets.token_hex(8)


class AwakeClock:
    """Counts the time in which this process has been running. It must not blame others for its own sleep.

    Attributes:
        seconds: The time until the last `update`.
        unbroken_seconds: The part of it since the process last woke up.
    """

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._last_update = clock()
        self.seconds = 0.0
        self.unbroken_seconds = 0.0

    def update(self) -> None:
        """Add the time since the last call. Call this several times a second."""
        now = self._clock()
        gap = max(0.0, now - self._last_update)
        self._last_update = now
        self.seconds += min(gap, _MAX_GAP_SECONDS)
        self.unbroken_seconds += gap
        if gap > _MAX_GAP_SECONDS:
            self.unbroken_seconds = 0.0


class RoundProtocol(ABC):
    """One node's side of the protocol. Any thread may call its methods.

    The node calls the `poll_` method for the point that it has reached, until it gets another answer than "wait". These
    methods raise `NodeRefusedError` and `JobLostError`.

    Args:
        timeout: Seconds to wait for a main node, or on the main node for the job's minimum number of nodes.
        clock: Returns the Unix time.

    Attributes:
        node: How this node introduces itself.
        step: The steps that its loop has completed. The caller keeps these two up to date.
        is_healthy: While it is False, no heartbeats are sent.
        latest: The newest record, which may change at any time.
        record: The newest record whose state this node has had. It changes only in the `poll_` methods.
        notice: What holds up this node or keeps it from the others, if the user should know.
    """

    def __init__(self, transport: JobTransport, node: Member, timeout: float, clock: Callable[[], float]) -> None:
        self._transport = transport
        self._timeout = timeout
        self._clock = clock
        self._stopwatch = AwakeClock(clock)
        self._lock = threading.RLock()
        self.node = node
        self.step = 0
        self.is_healthy = True
        self.latest: JobRecord | None = None
        self.record: JobRecord | None = None
        self.notice: str | None = None

    @abstractmethod
    def tick(self, activity: Activity) -> None:
        """React to the heartbeats and to the time. Call this several times a second, whatever the loop is doing."""

    @abstractmethod
    def poll_step(self, *, is_finishing: bool = False) -> StepAction:
        """Return what to do before the next step.

        On "pause", complete any open round; the main node then sends the state to the joining nodes. On "download", get
        it. On "quit", the job continues although this node's loop has ended. On "end", this node has the final model.
        On "stand by", complete any open round too, and then call `Participant.poll_standby`.
        """

    @abstractmethod
    def poll_round(self, purpose: str, share: range | None = None) -> RoundAction:
        """Try to open a round. On "exchange", it is that of `record`. On "drop out", this node's work is outdated.

        Args:
            purpose: See `RoundStatus`.
            share: The range of the batch that this node has fetched, if it must still be the assigned one.
        """

    @abstractmethod
    def poll_commit(self, report: Report, step: int, *, ends_job: bool = False) -> CommitAction:
        """Acknowledge the result of the open round, and return what to do with it. See `Acknowledgement`."""

    @abstractmethod
    def acknowledge(self, report: Report, step: int) -> bool:
        """Do this node's part of `poll_commit` ahead of time, and return whether it is done. This never raises."""

    @abstractmethod
    def abandon_round(self) -> None:
        """Give up the open round without acknowledging it, so that it cannot be committed."""

    @abstractmethod
    def leave(self, error: str | None = None) -> None:
        """Tell the other nodes that this one is gone, and why."""

    def reason_to_abort(self, opened: JobRecord) -> str | None:
        """Return why the exchange of the round of `opened` cannot complete, if so."""
        latest = self.latest
        if latest is not None and opened.round_id not in (latest.round_id, latest.state_id):
            return "the main node has cancelled the round"
        return None

    def _connection_error(self) -> str:
        return f" ({self._transport.error})" if self._transport.error else ""
