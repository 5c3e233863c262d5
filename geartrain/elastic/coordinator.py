"""The main node's side of the round protocol: it chooses the members and their shares, and commits the rounds.

It never needs the server. A node that it does not hear is gone, whichever link has failed.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from geartrain.common.errors import NodeRefusedError
from geartrain.common.job_record import Advice, EventKind, JobPhase, JobRecord, JobSpec, Member, Report
from geartrain.common.sharing import FAILS_ON_ODD_PARTS, FAILS_ON_PARTS
from geartrain.elastic.accounting import account_round, round_deadline
from geartrain.elastic.admission import Admission, DownloadEstimate, add_member, recall_all
from geartrain.elastic.audits import PLAN_ROUND, REPORT_ROUND, Audits, cannot_help, with_finding
from geartrain.elastic.checks import reload_after_skip, repair_drift, review_round
from geartrain.elastic.heartbeat import (
    DISCOVERY_SECONDS,
    SILENCE_SECONDS,
    encode_heartbeat,
    is_running,
    own_header,
    precedence,
    read_heartbeats,
    read_presences,
    read_records,
)
from geartrain.elastic.lost_shares import review_delivery
from geartrain.elastic.presence import Activity, MachineReport, NodeState, Presence, RoundStatus
from geartrain.elastic.protocol import (
    LONG_WAIT_SECONDS,
    QUIET_SECONDS,
    CommitAction,
    JobLostError,
    RoundAction,
    RoundProtocol,
    StepAction,
    random_id,
)
from geartrain.elastic.record_shares import after_removal, assign_shares, balance_shares
from geartrain.network.transport import JobTransport

_MAX_START_SECONDS = 10.0  # for a server that accepts the connection, and then does not answer
_SILENCE_AFTER_FAILURE_SECONDS = 1.0  # another process with the same name would be heard in this time
_START_TOGETHER_SECONDS = 2.0  # a node that is ready before the first step has little or nothing to download
_MAX_FAILED_ROUNDS = 8  # in a row. A node leaves by itself after fewer failures of its own.
_RECENT_ROUNDS = 32


@dataclass
class _Wait:
    """The main node's wait for one round or pause.

    Attributes:
        seconds: For how long it has been blocked.
        late_seconds: The part of that since any of the nodes was last busy.
    """

    seconds: float = 0.0
    late_seconds: float = 0.0


class Coordinator(RoundProtocol):
    """See `RoundProtocol`.

    Args:
        step: The steps that the loop has already completed.
        saved: Fields of the `JobRecord` that come from a checkpoint.
        min_nodes: Training waits while the job has fewer nodes.
        is_pool_empty: Whether its launcher has already listened for others, and has heard none.
        review: See `JobAdapter.review`.
    """

    latest: JobRecord

    def __init__(
        self,
        transport: JobTransport,
        node: Member,
        spec: JobSpec,
        *,
        step: int = 0,
        saved: Mapping[str, Any] | None = None,
        timeout: float,
        min_nodes: int = 1,
        is_pool_empty: bool = False,
        review: Callable[[JobRecord], Advice] | None = None,
        clock: Callable[[], float] = time.time,
        new_id: Callable[[], str] = random_id,
    ) -> None:
        super().__init__(transport, node, timeout, clock)
        self.step = step
        self._is_pool_empty = is_pool_empty
        self._review = review
        self._new_id = new_id
        self._presences: dict[str, Presence] = {}  # of the nodes that are alive or have left
        self._mentioned: set[str] = set()  # the nodes whose refusal or departure is an event
        self._rival: str | None = None
        self._admission = Admission(min_nodes)
        self._audits = Audits()
        self._round: RoundStatus | None = None
        self._failed_rounds = 0
        self._recent_norms = deque[float](maxlen=_RECENT_ROUNDS)
        self._wait = _Wait()
        self._is_paused = False
        self._computing_seconds = 0.0
        # Readings of the stopwatch.
        self._last_tick = 0.0
        self._last_connected = 0.0
        self._short_of_nodes_since = 0.0

        record = JobRecord(
            main_id=node.id,
            start_time=clock(),
            spec=spec,
            round_id=new_id(),
            state_id=new_id(),
            step=step,
            pause_step=step,
            members=(node,),
            time=clock(),
            **(saved or {}),
        )
        self.latest = assign_shares(with_finding(record, node)).with_event("joined", node, clock())
        transport.set_heartbeat(self._heartbeat)

    # --- steps --------------------------------------------------------------------------------------------------------

    def poll_step(self, *, is_finishing: bool = False) -> StepAction:
        with self._lock:
            self._update()
            self._raise_if_failed()
            self._remove_members_on_standby()
            action: StepAction
            if self.latest.is_finished:
                action = self._poll_end()
            elif self.latest.phase is JobPhase.STARTING and not self._poll_start():
                action = "wait"
            else:
                action = self._poll_members(is_finishing)
            if self._is_paused != (action == "pause"):
                self._is_paused = action == "pause"
                self._wait = _Wait()
            self.record = self.latest
            return action

    def _poll_start(self) -> bool:
        """Listen for another main node, and for the nodes that start together with this one.

        A second main node is thus refused before it has trained. One that finds another only after an outage has work
        to lose, and so trains alone instead.
        """
        self._transport.check()
        if self._rival is not None:
            raise NodeRefusedError(
                "the server already has a main node, {}\n  stop that job first, or join it as an ordinary node",
                self._rival,
            )
        limit = QUIET_SECONDS if self._transport.error else _MAX_START_SECONDS
        has_listened = self._is_pool_empty or self._transport.listening_seconds() >= DISCOVERY_SECONDS
        if not has_listened and self._stopwatch.seconds < limit:
            return False
        if self._expects_nodes() and self._stopwatch.seconds < _START_TOGETHER_SECONDS:
            return False
        record = self._with_joining(self.latest.replace(phase=JobPhase.TRAINING))
        self._publish(self._with_advice(record))
        return True

    def _expects_nodes(self) -> bool:
        """Return whether a node is about to be ready. One that has only looked up the job leaves, and then returns."""
        if self.latest.spec.has_first_test and self._admission.min_nodes == 1:  # that takes too long
            return False
        states = [presence.state for presence in self._presences.values() if presence.error is None]
        if NodeState.STARTING in states:
            return True
        return max(states.count(NodeState.LEFT), self._num_starting_machines()) > len(self.waiting_nodes())

    def _num_starting_machines(self) -> int:
        """Count the machines of the pool that run the script. Their nodes are silent until it has loaded its model."""
        count = 0
        for heartbeat in read_heartbeats(self._transport, "machine", MachineReport).values():
            if heartbeat.message is not None and heartbeat.message.state == "starting":
                count += 1
        return count

    def _machine_error(self, name: str) -> str:
        """Return why `geartrain join` on a machine says that its node has just failed, in one line."""
        heartbeat = read_heartbeats(self._transport, "machine", MachineReport).get(name)
        error = None if heartbeat is None or heartbeat.message is None else heartbeat.message.error
        return "; ".join(map(str.strip, (error or "")[:600].splitlines()))

    def _poll_members(self, is_finishing: bool) -> StepAction:
        if is_finishing and self.latest.end_step is None:
            self._publish(self.latest.replace(end_step=self.step))
        if self.latest.is_delayed and self.step < self.latest.open_step:  # the others may have begun this step
            return "train"
        if self.latest.joining and self.step >= self.latest.step:
            self._admit_joining_nodes()
            if self.latest.joining:
                return "pause"
        if self.latest.has_ended:
            return "train"
        if self._num_nodes() < self._admission.min_nodes and not is_finishing:
            self._wait_for_nodes()
            return "wait"
        if self.latest.pause_step is not None and not self.latest.joining:
            self._publish(self.latest.replace(phase=JobPhase.TRAINING, pause_step=None))
        is_short_of_samples = len(self.latest.main.share) < (self.latest.spec.batch or 0)
        if len(self.latest.members) == 1 and is_short_of_samples:  # no other member needs to agree on the step
            self._publish(assign_shares(self.latest))
        return "train"

    def _num_nodes(self) -> int:
        """Count the members, the joining nodes, and those that stand by without being late."""
        node_ids = {node.id for node in (*self.latest.members, *self.latest.joining)}
        for node_id, reason in self.latest.standby.items():
            if reason != "late" and self._is_alive(node_id):
                node_ids.add(node_id)
        return len(node_ids)

    def _wait_for_nodes(self) -> None:
        record = self.latest
        if record.phase is not JobPhase.WAITING:
            self._short_of_nodes_since = self._stopwatch.seconds
            record = record.replace(phase=JobPhase.WAITING, pause_step=max(self.step, record.step))
        if self._stopwatch.seconds - self._short_of_nodes_since > self._timeout:
            raise JobLostError(f"it has waited {self._timeout:g} s for {self._describe_missing_nodes()}")
        standby = {node_id: reason for node_id, reason in record.standby.items() if reason != "late"}
        self._publish(self._with_joining(record.replace(standby=standby)))

    def _describe_missing_nodes(self) -> str:
        return f"{self._admission.min_nodes} nodes, of which the job has {self._num_nodes()}{self._connection_error()}"

    def _poll_end(self) -> StepAction:
        """Stay until the others have the final model, because nothing else could give it to them."""
        self._admit_joining_nodes()
        if self.latest.joining:
            return "pause"
        return "wait" if self._awaited_nodes() else "end"

    # --- joining ------------------------------------------------------------------------------------------------------

    def waiting_nodes(self, states: Sequence[NodeState] = (NodeState.WAITING,)) -> list[Presence]:
        """Return the nodes in one of `states` that have accepted this job, and that it would let in."""
        with self._lock:
            self._listen()
            return self._waiting_nodes(self.latest, states)

    def _waiting_nodes(self, record: JobRecord, states: Sequence[NodeState]) -> list[Presence]:
        if record.phase is JobPhase.STOPPED or self._rival is not None:
            return []
        waiting = []
        for node_id, presence in self._presences.items():
            is_excluded = record.member(node_id) is not None or node_id in record.standby or node_id in record.evicted
            # The heartbeats of a node that hangs repeat the state that it had before.
            is_inactive = presence.activity is Activity.COMPUTING and presence.download is None
            may_hang = is_inactive and self._admission.was_late(node_id)
            if presence.main_id == self.node.id and presence.state in states and not is_excluded and not may_hang:
                waiting.append(presence)
        return waiting

    def review_download(self, download: DownloadEstimate) -> None:
        """Keep pausing for a joining node if that pays. Otherwise it stands by."""
        with self._lock:
            now = self._stopwatch.seconds
            self._publish(self._admission.review_download(self.latest, download, now, self._clock()))

    def _with_joining(self, record: JobRecord, states: Sequence[NodeState] = (NodeState.WAITING,)) -> JobRecord:
        waiting = self._waiting_nodes(record, states)
        newcomers = [presence.node for presence in waiting if record.joiner(presence.node.id) is None]
        if not record.is_finished:
            for node in newcomers:
                record = with_finding(record, node)
            record = self._without_useless(record, newcomers)
            for node in newcomers:
                if node.id not in record.standby and not self._audits.has_passed(node.id):
                    record = self._admission.review_audit(record, node, self._stopwatch.seconds, self._clock())
        return record.replace(joining=(*record.joining, *(node for node in newcomers if node.id not in record.standby)))

    def _without_useless(self, record: JobRecord, nodes: Sequence[Member]) -> JobRecord:
        for node in nodes:
            if cannot_help(record, node):
                record = self._admission.exclude(record, node, self._clock())
        return record

    def _admit_joining_nodes(self) -> None:
        """Make members of those that have the state. Call only while the members pause."""
        for node in self.latest.joining:
            presence = self._presences.get(node.id)
            if presence is None or presence.state_id != self.latest.state_id:
                continue
            # One that was a member has the ID of the state, before it notices that it needs a download.
            if presence.state in (NodeState.WAITING, NodeState.LEFT):
                self._admission.note_pause(node.id, self._wait.seconds)
                record = add_member(self.latest, self._admission.welcome(presence.node), self._clock())
                if not record.is_finished:
                    record = self._with_advice(assign_shares(self._audits.admit(record, node.id)))
                self._cancel_round(record)

    # --- rounds -------------------------------------------------------------------------------------------------------

    def poll_round(self, purpose: str, share: range | None = None) -> RoundAction:
        with self._lock:
            self.abandon_round()
            self._update()
            self._raise_if_failed()
            self._remove_members_on_standby()
            if self.latest.is_finished or share not in (None, self.latest.share(self.node.id, self.step)):
                return "drop out"
            self._round = RoundStatus(id=self.latest.round_id, purpose=purpose)
            self._is_paused = False
            self._wait = _Wait()
            self.record = self.latest
            return "exchange"

    def abandon_round(self) -> None:
        with self._lock:
            if self._is_round_open:
                self._repeat_round()

    @property
    def _is_round_open(self) -> bool:
        return self._round is not None and self._round.id == self.latest.round_id

    def _repeat_round(self) -> None:
        self._failed_rounds += 1
        if self._failed_rounds >= _MAX_FAILED_ROUNDS:
            self._leave_out(self.latest.members[1:], f"{self._failed_rounds} exchanges with it have failed in a row")
        self._cancel_round(self.latest)

    def _round_status(self, node: Member) -> RoundStatus | None:
        """Return a member's part in the round of `latest`, if it has opened that."""
        presence = self._presences.get(node.id)
        if presence is None or presence.round is None or presence.round.id != self.latest.round_id:
            return None
        return presence.round

    def acknowledge(self, report: Report, step: int) -> bool:
        return self.poll_commit(report, step) != "wait"

    def poll_commit(self, report: Report, step: int, *, ends_job: bool = False) -> CommitAction:
        with self._lock:
            self._update()
            if self._round is not None and self._round.id == self.latest.state_id:  # by `acknowledge`
                self.record = self.latest
                return "apply"
            if not self._is_round_open:
                return "discard"
            reports = {self.node.id: report}
            for member in self.latest.members[1:]:
                status = self._round_status(member)
                if status is None or status.acknowledgement is None:
                    return "wait"
                reports[member.id] = status.acknowledgement.report
                step = max(step, status.acknowledgement.step)

            recent_norm = max(self._recent_norms, default=0.0)
            reviewed, is_accepted = review_round(self.latest, reports, self._clock(), recent_norm)
            if is_accepted:
                self._commit(reviewed, reports, step, ends_job)
                return "apply"
            self._cancel_round(after_removal(reviewed))
            return "discard"

    def _commit(self, record: JobRecord, reports: dict[str, Report], step: int, ends_job: bool) -> None:
        self._failed_rounds = 0
        if norms := [report.update_norm for report in reports.values() if report.update_norm]:
            self._recent_norms.append(max(norms))
        has_returning_member = any(member.is_muted and not member.share for member in self.latest.members)
        record = review_delivery(record, reports, has_new_loss=self._audits.is_requested)
        record = account_round(record, reports, record.step if record.is_repeated else step, self._clock())
        record = record.replace(state_id=record.round_id, num_commits=record.num_commits + 1, reports=reports)
        if record.is_repeated:  # the members stay in their step, so nothing else may change
            self._cancel_round(assign_shares(record))
            self.record = self.latest
            return
        if ends_job:
            record = self._with_final_downloads(record)
        elif not self._round_is(PLAN_ROUND):  # the members have already loaded their shares of that step
            record = self._with_audits(record, reports)
            record = reload_after_skip(repair_drift(record, reports, self._clock()), reports)
            record = assign_shares(record) if has_returning_member else balance_shares(record)
            if record.end_step is None:
                record = self._admission.review_shares(record, self._stopwatch.seconds)
            record = self._with_advice(self._with_joining(record))
        self._cancel_round(record.replace(pause_step=record.open_step if self._needs_pause(record) else None))
        self.record = self.latest

    def request_audit(self) -> None:
        """See `ElasticNode.request_audit`."""
        self._audits.is_requested = True

    def dismiss_members(self) -> None:
        """Go on alone, because the loop trains other parameters now. The others join again, and are audited."""
        with self._lock:
            self._audits.forget_passes()
            record = self.latest.replace(audit_step=None, spec=self.latest.spec.replace(is_split_tested=False))
            for member in record.members[1:]:
                record = record.without(member.id)
            self._cancel_round(after_removal(record))

    def _round_is(self, purpose: str) -> bool:
        return self._round is not None and self._round.purpose.startswith(purpose)

    def _with_audits(self, record: JobRecord, reports: Mapping[str, Report]) -> JobRecord:
        if not self._round_is(REPORT_ROUND):
            return self._audits.plan(record) if self._round_is("update") else record
        reviewed = self._audits.review(record, reports, self._clock())
        if (reviewed.members, reviewed.sharing) == (record.members, record.sharing):
            return reviewed
        return assign_shares(self._without_useless(reviewed, reviewed.members[1:]))

    def _needs_pause(self, record: JobRecord) -> bool:
        if record.joining or not record.is_delayed:
            return bool(record.joining)
        # Members whose rounds are delayed never stop between two steps, unless they are told to.
        has_leaving_member = any(member.id in record.standby for member in record.members)
        return has_leaving_member or self._num_nodes() < self._admission.min_nodes

    def _with_final_downloads(self, record: JobRecord) -> JobRecord:
        """End the job, and offer its model to every node that needs it, has accepted the job and does not hang."""
        states = [state for state in NodeState if state is not NodeState.LEFT]
        record = self._with_joining(record.replace(phase=JobPhase.FINISHED, standby={}), states)
        receivers = tuple(node for node in (*record.members[1:], *record.joining) if node.needs_final_model)
        members = tuple(member for member in record.members if member not in receivers)
        return record.replace(members=members, joining=receivers)

    def _with_advice(self, record: JobRecord) -> JobRecord:
        if self._review is None or record.end_step is not None:
            return record
        members = tuple(member.replace(recent_rate=self._transport.rate_to(member.id)) for member in record.members)
        advice = self._review(record.replace(members=members))
        if advice.change is not None:
            record = record.replace(exchange_change=advice.change).at_step(record.step)
        return self._admission.follow_advice(record, advice, self._stopwatch.seconds)

    def _remove_members_on_standby(self) -> None:
        """If a delayed round is always open, they instead complete it early, and then say that they stand by."""
        if self.step >= self.latest.open_step and not self._is_round_open:
            for member in self.latest.members[1:]:
                if member.id in self.latest.standby:
                    self._cancel_round(self.latest.without(member.id))

    # --- deadlines ----------------------------------------------------------------------------------------------------

    def tick(self, activity: Activity) -> None:
        with self._lock:
            self._update()
            elapsed = self._stopwatch.seconds - self._last_tick
            self._last_tick = self._stopwatch.seconds
            awaited = self._awaited_nodes()
            if activity is Activity.COMPUTING:
                self._computing_seconds += elapsed
            elif awaited:
                self._check_deadline(awaited, activity, elapsed)

            waiting_for = None
            if awaited and self._wait.seconds > LONG_WAIT_SECONDS:
                waiting_for = ", ".join(node.name for node in self._slowest(awaited))
            if waiting_for != self.latest.waiting_for:
                self._publish(self.latest.replace(waiting_for=waiting_for))
            self.notice = self._describe_wait()

    def _awaited_nodes(self) -> list[Member]:
        record = self.latest
        if record.is_finished:
            return [node for node in (*record.members[1:], *record.joining) if self._is_alive(node.id)]
        if self._is_round_open:
            statuses = {member: self._round_status(member) for member in record.members[1:]}
            return [member for member, status in statuses.items() if status is None or status.acknowledgement is None]
        return list(record.joining) if self._is_paused else []

    def _activity_of(self, node: Member) -> Activity:
        presence = self._presences.get(node.id)
        return Activity.COMPUTING if presence is None else presence.activity

    def _slowest(self, awaited: list[Member]) -> list[Member]:
        """Return the nodes that the others are waiting for. If all are waiting, their links must have stalled."""
        return [node for node in awaited if self._activity_of(node) is not Activity.WAITING] or awaited

    def _check_deadline(self, awaited: list[Member], activity: Activity, elapsed: float) -> None:
        wait = self._wait
        wait.seconds += elapsed
        wait.late_seconds += elapsed
        if Activity.BUSY in (activity, *map(self._activity_of, awaited)):
            wait.late_seconds = 0.0
        deadline = round_deadline(self.latest, self.step, self._computing_seconds)
        if wait.late_seconds > deadline:
            self._leave_out(self._slowest(awaited), f"the job has waited {deadline:.0f} s for it, and continues")
            self._wait = _Wait()  # also if they were only joining

    def _leave_out(self, nodes: Sequence[Member], reason: str) -> None:
        for node in nodes:
            self._remove(node, "late", reason)
            self._publish(self._admission.leave_out(self.latest, node, self._stopwatch.seconds))

    def _describe_wait(self) -> str | None:
        now = self._stopwatch.seconds
        if self._transport.error is None:
            self._last_connected = now
        if self.latest.phase is JobPhase.WAITING and not self.latest.joining:
            if now - self._short_of_nodes_since > QUIET_SECONDS:
                return f"Waiting up to {self._timeout:g} s for {self._describe_missing_nodes()}"
            return None
        if self._rival is not None and self.latest.phase is not JobPhase.STARTING:
            return f"Training alone for as long as the server has another main node, {self._rival}"
        if now - self._last_connected > QUIET_SECONDS and len(self.latest.members) == 1:
            return f"Training alone until the server answers{self._connection_error()}"
        return self.latest.waiting_for and f"Waiting for {self.latest.waiting_for}"

    # --- the other nodes ----------------------------------------------------------------------------------------------

    def _update(self) -> None:
        """Draw the consequences of the heartbeats."""
        self._listen()
        for node in (*self.latest.members[1:], *self.latest.joining):
            self._check_node(node)
        statuses = [self._round_status(member) for member in self.latest.members[1:]]
        if any(status is not None and status.is_abandoned for status in statuses):
            self._repeat_round()
        self._mention_errors()
        self._end_standby()

    def _is_standby_over(self, node_id: str) -> bool:
        # A member that is recalled at once may still be running its step, and must first notice its standby.
        presence = self._presences.get(node_id)
        is_in_step = presence is not None and presence.state is NodeState.TRAINING
        if is_in_step and self.latest.standby[node_id] != "late":
            return False
        return self._admission.is_standby_over(node_id, self._stopwatch.seconds)

    def _listen(self) -> None:
        self._stopwatch.update()
        self._presences = {}
        for address, heartbeat in read_presences(self._transport).items():
            presence = heartbeat.message
            if presence is None:
                self._mention_other_version(address, heartbeat.header.node, heartbeat.header.version)
                continue
            node_id = presence.node.id
            is_silent = self._is_gone(presence.node, heartbeat.age)
            if presence.state is NodeState.LEFT and address.partition("-")[0] == node_id:  # any worker may say that
                self._presences[node_id] = presence
            elif address == node_id and not is_silent:
                self._presences.setdefault(node_id, presence)

        self._rival = None
        for other in filter(is_running, read_records(self._transport).values()):
            if other.message is None and self.latest.phase is JobPhase.STARTING:
                self._rival = f"{other.header.node}, with {other.header.version}"
            elif other.message is not None and precedence(other.message) < precedence(self.latest):
                self._rival = other.header.node

    def _is_gone(self, node: Member, silent_seconds: float) -> bool:
        """A killed process cannot say goodbye, but `geartrain join` reports that, and so spares the job a wait."""
        if min(silent_seconds, self._stopwatch.unbroken_seconds) >= SILENCE_SECONDS:
            return True
        if silent_seconds < _SILENCE_AFTER_FAILURE_SECONDS:
            return False
        machine = read_heartbeats(self._transport, "machine", MachineReport).get(node.name)
        if machine is None or machine.message is None or machine.message.state != "failed":
            return False
        return silent_seconds - machine.age >= _SILENCE_AFTER_FAILURE_SECONDS

    def _is_alive(self, node_id: str) -> bool:
        return node_id in self._presences and self._presences[node_id].state is not NodeState.LEFT

    def _check_node(self, node: Member) -> None:
        """Remove a member or a joining node that cannot take part in the open round."""
        record = self.latest
        presence = self._presences.get(node.id)
        if presence is None or presence.main_id not in (self.node.id, None) or self._rival is not None:
            self._remove(node, "failed", self._machine_error(node.name))
        elif presence.state is NodeState.LEFT:
            self._mentioned.add(node.id)
            if not record.is_finished or presence.state_id != record.state_id:
                self._remove(node, "left", presence.error or "")
        elif record.member(node.id) is not None and not record.is_finished:
            self._check_member(node, presence)

    def _check_member(self, member: Member, presence: Presence) -> None:
        status = self._round_status(member)
        is_out_of_step = False
        if self._is_round_open and self._round is not None and status is not None and not status.is_abandoned:
            is_out_of_step = status.purpose != self._round.purpose
        has_ended = presence.state is NodeState.FINISHING and (is_out_of_step or presence.step < self.step)
        has_lost_state = presence.state is NodeState.WAITING and presence.state_id != self.latest.state_id
        if has_ended and self.latest.end_step is None:
            self._remove(member, "left", "its training loop has ended")
        elif is_out_of_step and self.latest.end_step is None:
            self._remove(member, "repaired", "it was at another point of the training")
        elif is_out_of_step or has_lost_state or presence.state is NodeState.STANDBY:
            self._cancel_round(after_removal(self.latest.without(member.id)))

    def _remove(self, node: Member, kind: EventKind, detail: str = "") -> None:
        record = self.latest.without(node.id).with_event(kind, node, self._clock(), detail)
        if self.latest.member(node.id) is None:
            self._publish(record)
            return
        self._failed_rounds = 0
        record = recall_all(record)
        self._cancel_round(record if record.is_finished else after_removal(record))

    def _end_standby(self) -> None:
        standby = {}
        for node_id, reason in self.latest.standby.items():
            if not self._is_standby_over(node_id):
                standby[node_id] = reason
        if standby != self.latest.standby:
            self._publish(self.latest.replace(standby=standby))

    def _mention_errors(self) -> None:
        """Add an event for each node outside the job that has left with an error."""
        for node_id, presence in self._presences.items():
            if presence.error is None or node_id in self._mentioned or node_id in self.latest.evicted:
                continue
            self._mentioned.add(node_id)
            kind: EventKind = "left" if presence.main_id == self.node.id else "refused"
            record = self.latest.with_event(kind, presence.node, self._clock(), presence.error)
            if presence.node.finding == FAILS_ON_PARTS:
                record = record.replace(spec=record.spec.replace(fails_on_parts=True))
            elif presence.node.finding == FAILS_ON_ODD_PARTS:
                record = record.replace(spec=record.spec.replace(fails_on_odd_parts=True))
            self._publish(record)

    def _mention_other_version(self, address: str, name: str, version: str) -> None:
        if address not in self._mentioned:
            self._mentioned.add(address)
            detail = f"it has {version}, but the main node has {own_header('').version}"
            self._publish(self.latest.with_event("refused", Member(id="unknown", name=name), self._clock(), detail))

    # --- the record ---------------------------------------------------------------------------------------------------

    def note_checkpoint(self, step: int) -> None:
        """Record that the loop has saved `step`."""
        with self._lock:
            self._publish(self.latest.replace(checkpoint_step=step))

    def leave(self, error: str | None = None) -> None:
        """Let the others wait for the next main node. This one can still commit rounds, but alone."""
        with self._lock:
            record = self.latest
            if record.has_ended:
                return
            if record.phase is not JobPhase.STARTING:
                record = record.with_event("left", record.main, self._clock(), error or "")
            record = record.replace(phase=JobPhase.STOPPED, members=(record.main,), joining=(), standby={})
            self._cancel_round(after_removal(record))

    def _raise_if_failed(self) -> None:
        if self.latest.failure is not None:
            raise JobLostError(self.latest.failure)

    def _cancel_round(self, record: JobRecord) -> None:
        """Publish `record` with a new round ID. The members get a new deadline, since they must repeat their work."""
        self._wait = _Wait()
        self._publish(record.replace(round_id=self._new_id()))

    def _publish(self, record: JobRecord) -> None:
        previous = self.latest
        if record == previous:
            return
        self.latest = record.replace(revision=previous.revision + 1)
        if len(previous.members) > 1 or record.has_ended or any(map(self._is_alive, self._presences)):
            self._transport.set_heartbeat(self._heartbeat)  # otherwise nobody waits for it

    def _heartbeat(self) -> bytes | None:
        if not self.is_healthy or self._rival is not None:
            return None
        return encode_heartbeat(self.node.name, self.latest)
