"""The side of the round protocol that follows a main node. It decides nothing, except whom to follow."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from geartrain.common.errors import NodeRefusedError
from geartrain.common.job_record import JobPhase, JobRecord, JobSpec, Member, Report
from geartrain.elastic.checks import advice_for, spec_differences
from geartrain.elastic.heartbeat import (
    SILENCE_SECONDS,
    Header,
    describe_version_mismatch,
    encode_heartbeat,
    is_running,
    precedence,
    read_records,
)
from geartrain.elastic.presence import Acknowledgement, Activity, DownloadRequest, NodeState, Presence, RoundStatus
from geartrain.elastic.protocol import (
    LONG_WAIT_SECONDS,
    QUIET_SECONDS,
    CommitAction,
    JobLostError,
    RoundAction,
    RoundProtocol,
    StepAction,
)
from geartrain.network.transport import JobTransport

_MAX_ERROR_LENGTH = 2000
_MEMBER_STATES = (NodeState.TRAINING, NodeState.FINISHING)


class Participant(RoundProtocol):
    """See `RoundProtocol`. It sends heartbeats from the start, but asks to join only after `begin`."""

    def __init__(
        self, transport: JobTransport, node: Member, *, timeout: float, clock: Callable[[], float] = time.time
    ) -> None:
        super().__init__(transport, node, timeout, clock)
        self._spec: JobSpec | None = None
        self._presence = Presence(node=node)
        self._activity = Activity.COMPUTING
        self._other_version: Header | None = None
        # Readings of the stopwatch.
        self._last_heard = 0.0
        self._last_not_waiting = 0.0
        transport.set_heartbeat(self._heartbeat)

    def begin(self, node: Member, spec: JobSpec) -> None:
        """Say what this node trains."""
        with self._lock:
            self.node = node
            self._spec = spec

    def poll_job(self) -> JobSpec | None:
        """Return what the main node trains, or None while there is none."""
        with self._lock:
            record = self._read()
            return None if record is None or record.phase is JobPhase.STOPPED else record.spec

    def adopt(self, record: JobRecord) -> None:
        """Note that this node has downloaded the state of `record`."""
        with self._lock:
            self.record = record
            self._announce(state_id=record.state_id if record.main_id == self._presence.main_id else None)

    def drop_out(self) -> None:
        """Give up this node's state, so that the main node goes on without it, and then sends its own."""
        with self._lock:
            if self._presence.state is NodeState.TRAINING:
                self._announce(state=NodeState.WAITING, state_id=None)

    def request_download(self, request: DownloadRequest | None) -> None:
        """Ask the main node for the state, or stop asking."""
        with self._lock:
            self._announce(download=request)

    # --- steps --------------------------------------------------------------------------------------------------------

    def poll_step(self, *, is_finishing: bool = False) -> StepAction:
        with self._lock:
            record = self._read()
            if record is None:
                return "wait"
            if record.is_finished:
                return self._poll_end(record)
            if not self._is_member(record):
                return self._poll_outside(record, is_finishing)
            self.record = record
            self._announce(state=NodeState.FINISHING if is_finishing else NodeState.TRAINING)
            # A node that has completed a delayed round early must first reach the step in which the others did.
            if record.pause_step is not None and self.step >= record.pause_step:
                return "pause"
            if self.node.id in record.standby and self.step >= record.open_step and not is_finishing:
                return "stand by"
            return "train"

    def _poll_outside(self, record: JobRecord, is_finishing: bool) -> StepAction:
        self._forget_own_state()
        is_at_end = record.end_step is not None or (record.spec.steps is not None and self.step >= record.spec.steps)
        if is_finishing and not is_at_end:
            return "quit"
        if self.node.id in record.standby:
            return "stand by"
        self._announce(state=NodeState.WAITING)
        return "wait" if record.joiner(self.node.id) is None or self._has_state(record) else "download"

    def _forget_own_state(self) -> None:
        """What a former member has computed by itself may differ from the job's state, whatever its ID says."""
        if self._presence.state in _MEMBER_STATES:
            self._presence = self._presence.replace(state_id=None)

    def _poll_end(self, record: JobRecord) -> StepAction:
        if self.node.needs_final_model:
            self._forget_own_state()
        if self._has_state(record) or not self.node.needs_final_model:
            self.record = record
            return "end"
        if record.joiner(self.node.id) is None or self._seconds_without_main > SILENCE_SECONDS:
            raise NodeRefusedError(f"the job has ended after step {record.step}, and {record.main.name} has its model")
        self._announce(state=NodeState.WAITING)
        return "download"

    def poll_standby(self) -> bool:
        """Stay out of the rounds, and return whether the standby that `poll_step` has asked for is over."""
        with self._lock:
            record = self._read()
            if record is not None and self.node.id not in record.standby:
                return True
            self._announce(state=NodeState.STANDBY, state_id=None)
            return False

    # --- rounds -------------------------------------------------------------------------------------------------------

    def poll_round(self, purpose: str, share: range | None = None) -> RoundAction:
        with self._lock:
            record = self._read()
            if record is None or record.has_ended or not self._is_member(record):
                return "drop out"
            if share is not None and share != record.share(self.node.id, self.step):
                return "drop out"
            if self._presence.round is not None and self._presence.round.id == record.round_id:
                self.abandon_round()  # its channel cannot be used twice
                return "wait"
            self.record = record
            self._presence = self._presence.replace(round=RoundStatus(id=record.round_id, purpose=purpose))
            return "exchange"

    def poll_commit(self, report: Report, step: int, *, ends_job: bool = False) -> CommitAction:
        with self._lock:
            record = self._read()
            opened = self._presence.round
            assert record is not None and opened is not None, "a round is open"
            if record.state_id == opened.id:
                self.record = record
                self._presence = self._presence.replace(state_id=record.state_id, round=None)
                return "apply"
            if record.round_id != opened.id:
                return "discard"
            self.acknowledge(report, step)
            return "wait"

    def acknowledge(self, report: Report, step: int) -> bool:
        with self._lock:
            opened = self._presence.round
            if opened is not None and opened.acknowledgement is None:
                self._announce(round=opened.replace(acknowledgement=Acknowledgement(step=step, report=report)))
            return True

    def abandon_round(self) -> None:
        with self._lock:
            if self._presence.round is not None:
                self._announce(round=self._presence.round.replace(is_abandoned=True))

    def reason_to_abort(self, opened: JobRecord) -> str | None:
        if self._seconds_without_main > self._timeout:
            return "the main node does not answer"
        return super().reason_to_abort(opened)

    def leave(self, error: str | None = None) -> None:
        with self._lock:
            if self._presence.state is not NodeState.LEFT:
                self._announce(state=NodeState.LEFT, error=error and error[:_MAX_ERROR_LENGTH], round=None)

    # --- the main node ------------------------------------------------------------------------------------------------

    def tick(self, activity: Activity) -> None:
        with self._lock:
            self._listen()
            self._activity = activity
            if activity is not Activity.WAITING or self._presence.state in (NodeState.STANDBY, NodeState.LEFT):
                self._last_not_waiting = self._stopwatch.seconds
            self.notice = self._describe_wait()

    def _describe_wait(self) -> str | None:
        record = self.latest
        waited = self._stopwatch.seconds - self._last_not_waiting
        if waited < QUIET_SECONDS:
            return None
        if record is None or self._seconds_without_main > QUIET_SECONDS:
            return f"Waiting up to {self._timeout:g} s for {self._describe_missing_main()}"
        if record.phase is JobPhase.WAITING:
            return f"Waiting, as the main node {record.main.name} does, for more nodes"
        if self._presence.state is NodeState.WAITING and record.joiner(self.node.id) is None:
            return f"Waiting for the main node {record.main.name} to end its current round"
        if waited > LONG_WAIT_SECONDS:
            return f"Waiting for {record.waiting_for or f'the main node {record.main.name}'}"
        return None

    def _describe_missing_main(self) -> str:
        if self._transport.error:
            return f"the server{self._connection_error()}"
        if self.latest is None:
            return "a main node (one launch of the job needs GEARTRAIN_MAIN=1, or the option `main`)"
        return f"the main node {self.latest.main.name} to come back"

    @property
    def _seconds_without_main(self) -> float:
        return self._stopwatch.seconds - self._last_heard

    def _listen(self) -> None:
        """Update `latest`. This node stays with its main node until that stops or falls silent."""
        self._stopwatch.update()
        heartbeats = read_records(self._transport)
        current = None if self.latest is None else heartbeats.get(self.latest.main_id)
        if self.latest is not None and current is not None and current.message is not None:
            if current.message.revision > self.latest.revision:  # heartbeats can overtake each other at a reconnect
                self.latest = current.message
            if current.age < SILENCE_SECONDS and self.latest.phase is not JobPhase.STOPPED:
                self._last_heard = self._stopwatch.seconds
                self._other_version = None
                return
        if self.latest is not None and (self.latest.is_finished or self.latest.failure is not None):
            return

        running = [heartbeat for heartbeat in heartbeats.values() if is_running(heartbeat)]
        records = [heartbeat.message for heartbeat in running if heartbeat.message is not None]
        self._other_version = running[0].header if running and not records else None
        if records:
            self.latest = min(records, key=precedence)
            self._last_heard = self._stopwatch.seconds

    def _read(self) -> JobRecord | None:
        """Return the newest record, if there is one. Raise if this node cannot continue with it."""
        self._transport.check()
        self._listen()
        if self._other_version is not None:
            mismatch = describe_version_mismatch(self._other_version)
            raise NodeRefusedError("the main node {}\n  install the same version on all nodes", mismatch)
        record = self.latest
        is_finished = record is not None and record.is_finished
        if self._seconds_without_main > self._timeout and not is_finished:
            raise JobLostError(f"it has waited {self._timeout:g} s for {self._describe_missing_main()}")
        if record is None or self._spec is None:
            return record
        if record.main_id != self._presence.main_id:
            self._accept_job(self._spec, record)
        if self.node.id in record.evicted:
            raise JobLostError(f"it was evicted: {record.evicted[self.node.id]}")
        if record.failure is not None:
            raise JobLostError(record.failure)
        return record

    def _accept_job(self, spec: JobSpec, record: JobRecord) -> None:
        if differences := spec_differences(spec, record.spec):
            lines = "".join(f"\n  {line}" for line in [*differences, *advice_for(differences)])
            raise NodeRefusedError("the job trains something else:{}", lines)
        self._presence = self._presence.replace(
            main_id=record.main_id, state=NodeState.STARTING, state_id=None, download=None
        )

    def _has_state(self, record: JobRecord) -> bool:
        return self._presence.state_id == record.state_id

    def _is_member(self, record: JobRecord) -> bool:
        return record.member(self.node.id) is not None and self._has_state(record)

    def _announce(self, **changes: Any) -> None:
        """Change the presence, and send it at once if it differs."""
        if any(getattr(self._presence, name) != value for name, value in changes.items()):
            self._presence = self._presence.replace(**changes)
            self._transport.set_heartbeat(self._heartbeat)

    def _heartbeat(self) -> bytes | None:
        if not self.is_healthy and self._presence.state is not NodeState.LEFT:
            return None
        presence = self._presence.replace(node=self.node, step=self.step, activity=self._activity)
        return encode_heartbeat(self.node.name, presence)
