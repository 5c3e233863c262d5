"""The round protocol of an elastic job. It needs no PyTorch, starts no thread and never sleeps.

The job is one `JobRecord`, which any node may replace by compare-and-set. There is no coordinator.

    round       Each record names one round. Its members exchange their updates, and acknowledge the result to the most
                senior one, which then writes the record of the next state. Only then do they apply the result.
    failure     Any other change of the members draws a new round ID, so that the open round can no longer be committed.
    joining     A commit lists the waiting nodes as `joining`. The members pause before their next step, until each of
                those has downloaded the state and made itself a member, or has failed.
                A node that has caught up while they train becomes a member without a share, and nobody pauses.
    standby     A member without a share removes itself, and later joins again.
    lost store  A node whose state descends from the record's writes its own record back.
    lost state  If no live node has the record's state, the one with its newest ancestor continues from there.
                That is never an evicted node, nor one that has kept running while another saved a newer checkpoint.
                A node that stood by or slept first waits for as long as the failed members try to reconnect.

A node calls the `poll_` method for the point that it has reached until it gets a decision. Each call starts from the
record in the store, so a write whose reply was lost needs no special care.
"""

from __future__ import annotations

import secrets
import time
from collections import deque
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import lru_cache
from typing import Literal

from pydantic import NonNegativeInt, ValidationError

from geartrain.common.errors import NodeRefusedError
from geartrain.common.job_record import Event, Identifier, JobRecord, JobSpec, Member, Message, Report, State
from geartrain.elastic import rules
from geartrain.elastic.presence import SILENCE_SECONDS, Peers, Presence, worker_address
from geartrain.elastic.review import repair_drift
from geartrain.elastic.transport import JobTransport

SHORT_WAIT_SECONDS = 15.0
"""How long the job waits for its lost state before it continues from the newest checkpoint."""

LONG_WAIT_SECONDS = 60.0
"""How long it waits before it continues from anything older."""

FINISH = "finish"
"""The purposes of the rounds that end the job begin with this."""

_RESEND_SECONDS = 0.5
_MAX_POLL_GAP_SECONDS = 5.0
_REMEMBERED_ROUNDS = 1024
_REMEMBERED_JOBS = 16

StepAction = Literal["wait", "train", "pause", "download", "end"]
RoundAction = Literal["wait", "exchange", "drop out"]
CommitAction = Literal["wait", "apply", "discard"]


class JobLostError(Exception):
    """Raised if this node cannot continue in the job."""


class Acknowledgement(Message):
    """Says that a node has the result of a round. `step` is the `JobRecord.step` that it expects of the commit."""

    round_id: Identifier
    node_id: Identifier
    purpose: str
    step: NonNegativeInt
    report: Report
    ends_job: bool = False


def random_id() -> str:
    """Return a new ID for a job, a node, a round or a channel."""
    return secrets.token_hex(8)


class Participant:
    """One node's side of the protocol. The `poll_` methods raise `NodeRefusedError` and `JobLostError`.

    Args:
        peers: Holds this node's presence, whose `step` the caller keeps up to date.
        origin: A checksum of the state with which the node starts.
        is_resumed, saved: Whether it has loaded a checkpoint, and the record in that, if any.
        saved_by: The ID of the node that has written that checkpoint.
        timeout: Seconds to wait for the server, for the state, or for `min_nodes` members.
        server_id: See `JobRecord`.
        previous_job: The ID of a job that this process has finished, and whose record it may replace.

    Attributes:
        record: The newest record whose state this node has or had.
        latest: The newest record that it has read.
        earlier_events: Those from before it arrived. Empty if the job has discarded steps of its checkpoint.
        has_joined: Whether it has ever been a member.
        waiting_for: What keeps the job from running, as words for the user, or None.
    """

    def __init__(
        self,
        transport: JobTransport,
        peers: Peers,
        spec: JobSpec,
        *,
        origin: str,
        is_resumed: bool = False,
        saved: JobRecord | None = None,
        saved_by: str | None = None,
        timeout: float,
        min_nodes: int = 1,
        server_id: str = "",
        previous_job: str | None = None,
        clock: Callable[[], float] = time.monotonic,
        new_id: Callable[[], str] = random_id,
    ) -> None:
        self._transport = transport
        self.peers = peers
        self._id = peers.own.node.id
        self._spec = spec
        self._origin = origin
        self._is_resumed = is_resumed
        self._saved_by = saved_by
        self._first_step = peers.own.step
        self._timeout = timeout
        self._min_nodes = min_nodes
        self._server_id = server_id
        self._previous_job = previous_job
        self._clock = clock
        self._new_id = new_id

        self.record: JobRecord | None = None
        self.latest: JobRecord | None = None
        self.earlier_events: tuple[Event, ...] = ()
        self.has_joined = False
        self.waiting_for: str | None = None
        self._revision = 0
        self._checkpoint_step: int | None = None
        self._used_rounds = deque[str](maxlen=_REMEMBERED_ROUNDS)
        self._acknowledgements: dict[tuple[str, str], Acknowledgement] = {}
        self._next_send = 0.0
        self._waited = 0.0
        self._last_poll = clock()
        if saved is not None:
            self.adopt(saved, is_exact=peers.own.is_exact, is_evicted=peers.own.is_evicted)
            self._checkpoint_step = peers.own.step

    def adopt(self, record: JobRecord, *, is_exact: bool = True, is_evicted: bool = False) -> None:
        """Note that this node now has the state of `record`."""
        self.record = record
        self.peers.update(job_id=record.job_id, state=record.state, is_exact=is_exact, is_evicted=is_evicted)

    def _has_state(self, record: JobRecord) -> bool:
        return _has_state(self.peers.own, record)

    # --- between steps ------------------------------------------------------------------------------------------------

    def poll_step(self, *, is_finishing: bool = False) -> StepAction:
        """Return what to do before the next step.

        On "pause", send the state to the joining nodes that ask for it. On "download", get it from a paused member,
        and `adopt` that member's record. On "end", this node has the final model.
        """
        if not self.has_joined:
            self.peers.announce(is_waiting=True)
        record = self._read()
        if record is None and self.has_joined and self.record is not None and self.record.is_finished:
            return "end"
        if record is None:
            return "train" if self._can_train_offline() else "wait"
        if record.is_finished:
            return self._poll_finished_job(record)
        if not self._become_member(record):
            needs_download = record.joiner(self._id) is not None and not self._has_state(record)
            return "download" if needs_download else "wait"

        # A node that has completed a delayed round early must first reach the step in which the others did.
        if record.joining and self.peers.own.step >= record.step:
            self._stop_waiting()
            self._remove_failed(record)
            return "pause"
        if not self._has_enough_nodes(record) and not is_finishing:
            self._wait_for(f"{self._min_nodes} nodes, of which the job has {len(record.members)}")
            if waiting := self._waiting_nodes(record):
                self._write(record.replace(joining=(*record.joining, *waiting)))
            return "wait"
        self._stop_waiting()
        if record.spec.repeats_steps and self._remove_failed(record):  # or the step would be computed twice
            return "wait"
        return "train"

    def _has_enough_nodes(self, record: JobRecord) -> bool:
        missing = self._min_nodes - len(record.members) - len(record.joining)
        return missing <= 0 or missing <= sum(peer.is_standby for peer in self._outsiders(record))

    def poll_standby(self, until_step: float, until_time: float, others: Collection[str]) -> bool:
        """Stay out of the job while the members `others` do its work. Return True once this node should come back."""
        record = self._read()
        if record is None:
            return False
        self._stop_waiting()
        present = {node.id for node in (*record.members, *record.joining)}
        present.update(peer.node.id for peer in self._peers_of(record) if peer.is_standby)
        has_lost_member = not record.members or not present.issuperset(others) or self.peers.failed(record.members)
        is_due = record.step >= until_step and self._clock() >= until_time
        if record.is_finished or is_due or has_lost_member:
            return True
        own = record.member(self._id)
        if own is None:
            return False
        if own.stop > own.start or (len(record.members) <= self._min_nodes and not own.wants_standby):
            return True
        self._write(record.without(self._id))
        return False

    def _can_train_offline(self) -> bool:
        """Return whether the server is unreachable, but this node can compute up to its next round."""
        record = self.latest
        if record is None or self._transport.read() is not None:
            return False
        is_running = not record.is_finished and not record.joining and len(record.members) >= self._min_nodes
        return is_running and self._has_state(record) and record.member(self._id) is not None

    def _poll_finished_job(self, record: JobRecord) -> StepAction:
        self._stop_waiting()
        is_member = record.member(self._id) is not None
        if self._has_state(record) and not (is_member and record.joining):
            return "end"
        if self._remove_failed(record):
            return "wait"
        if self._has_state(record):
            return "pause"
        if not record.members:
            raise NodeRefusedError(
                f"the job has ended after step {record.step}, and the nodes that finished it have its model\n"
                "  to train again, start a server with a new folder"
            )
        if record.joiner(self._id) is None:
            self._rejoin(record)
            return "wait"
        return "download"

    # --- rounds -------------------------------------------------------------------------------------------------------

    def poll_round(self, purpose: str, share: tuple[int, int] | None = None) -> RoundAction:
        """Try to open a round. On "exchange", it is that of `record`. On "drop out", this node's work is outdated.

        Args:
            purpose: Says what is exchanged. A round is only committed if it is equal on all members.
            share: The range of the batch that this node has fetched, if it must still be the assigned one.
        """
        record = self._read()
        if record is None:
            return "wait"
        if record.is_finished or not self._has_state(record):
            return "drop out"
        if not self._become_member(record) or self._remove_failed(record):
            return "wait"
        member = record.member(self._id)
        if share is not None and member is not None and share != (member.start, member.stop):
            return "drop out"
        if record.round_id in self._used_rounds:
            self._write(record)
            return "wait"
        self._stop_waiting()
        self._used_rounds.append(record.round_id)
        self._next_send = self._clock()
        self.peers.update(round_id=record.round_id, purpose=purpose)
        return "exchange"

    def reason_to_abort(self, opened: JobRecord) -> str | None:
        """Return why the exchange of the round of `opened` cannot complete, if so. Any thread may call this."""
        entry = self._transport.read()
        record = None if entry is None else parse_record(entry.value)
        if failed := self.peers.failed(opened.members):
            return f"{failed[0].name} does not answer"
        if entry is not None and (record is None or opened.round_id not in (record.round_id, record.state.id)):
            return "the job's members have changed"
        if self._is_out_of_step(opened):
            return "the other nodes are at another point of the training"
        return None

    def fail_round(self) -> None:
        """Give up the open round without acknowledging it, so that it cannot be committed."""
        if self.record is not None and self._is_out_of_step(self.record):
            self.peers.update(is_exact=False)

    def _is_out_of_step(self, record: JobRecord) -> bool:
        """Return whether the round has another purpose on a member that is ending the job, or else a senior one."""
        own = self.peers.own
        presences = {**self.peers.alive(), self._id: own}
        purposes = []
        for member in record.members:
            if member.id in presences and presences[member.id].round_id == own.round_id:
                purposes.append(presences[member.id].purpose)
        finishing = [purpose for purpose in purposes if purpose.startswith(FINISH)]
        return bool(purposes) and own.purpose != (finishing or purposes)[0]

    def poll_commit(self, report: Report, step: int, *, ends_job: bool = False) -> CommitAction:
        """Acknowledge the result of the open round, and return what to do with it. See `Acknowledgement`."""
        own = self.peers.own
        assert own.round_id is not None, "a round is open"
        record = self._read()
        if record is None:
            return "wait"
        self._stop_waiting()
        if record.state.id == own.round_id:
            self.adopt(record)
            return "apply"
        if record.round_id != own.round_id:
            return "discard"
        if self._is_out_of_step(record):
            self.fail_round()
            return "discard"
        if self.peers.failed(record.members):
            self._remove_failed(record)
            return "wait"

        acknowledgement = Acknowledgement(
            round_id=own.round_id, node_id=self._id, purpose=own.purpose, step=step, report=report, ends_job=ends_job
        )
        committer = record.members[0]
        if committer.id == self._id:
            self._commit_if_acknowledged(record, acknowledgement)
        elif self._clock() >= self._next_send:
            self._transport.send(worker_address(committer.id), acknowledgement.encode())
            self._next_send = self._clock() + _RESEND_SECONDS
        return "wait"

    def _commit_if_acknowledged(self, record: JobRecord, own: Acknowledgement) -> None:
        for payload in self._transport.receive():
            with suppress(ValidationError):
                received = Acknowledgement.model_validate_json(payload)
                self._acknowledgements[received.round_id, received.node_id] = received
        self._acknowledgements[own.round_id, own.node_id] = own
        self._acknowledgements = {key: each for key, each in self._acknowledgements.items() if key[0] == own.round_id}

        reports = {}
        step = own.step
        for member in record.members:
            acknowledgement = self._acknowledgements.get((own.round_id, member.id))
            if acknowledgement is None or acknowledgement.purpose != own.purpose:
                return
            reports[member.id] = acknowledgement.report
            step = max(step, acknowledgement.step)

        now = time.time()
        with_same_data = rules.evict_for_other_data(record, reports, now)
        if len(with_same_data.members) < len(record.members):
            self._write(_after_removal(with_same_data))
            return
        reviewed, is_accepted = rules.review_round(record, reports, now)
        if not is_accepted:
            self._write(_after_removal(reviewed) if len(reviewed.members) < len(record.members) else reviewed)
            return
        reviewed = repair_drift(rules.account_round(reviewed, reports, step, now), reports, now)
        committed = reviewed.replace(
            state=record.state.child(record.round_id, starts_branch=record.starts_branch),
            starts_branch=len(reviewed.members) < len(record.members),
            reports=reports,
            joining=(*reviewed.joining, *self._nodes_to_pause_for(record, ends_job=own.ends_job)),
            is_finished=own.ends_job,
            finished_nodes=(),
        )
        self._write(_with_shares(committed))

    # --- membership ---------------------------------------------------------------------------------------------------

    def _become_member(self, record: JobRecord) -> bool:
        """Return whether this node is a member and has the state. If not, take the next step toward that."""
        has_state = self._has_state(record)
        is_member = record.member(self._id) is not None
        self.peers.announce(is_waiting=not (is_member and has_state))
        if is_member and has_state:
            self.has_joined = True
            return True
        if not record.members:
            self._restart_job(record)
            return False

        self._stop_waiting()
        if is_member:
            self._rejoin(record)
        elif has_state and record.joiner(self._id) is not None:
            self._write(self._with_this_member(record))
        elif len(self.peers.failed(record.members)) == len(record.members):  # otherwise the members decide
            self._remove_failed(record)
        return False

    def join_open_round(self) -> None:
        """Try to enter the open round, after `poll_step`. The members are using their shares, so this node gets none.

        Its loop must be at a step that the members have reached since the last commit, with no round open.
        """
        record = self._read()
        if record is None or record.is_finished or record.joining or not self._has_state(record):
            return
        if record.members and record.member(self._id) is None:
            node = self.peers.own.node.replace(name=_unused_name(self.peers.own.node.name, record))
            self._write(record.replace(members=(*record.members, node)).with_event("joined", node, time.time()))

    def _with_this_member(self, record: JobRecord) -> JobRecord:
        listed = record.joiner(self._id)
        node = self.peers.own.node if listed is None else listed.replace(needs_repair=False)
        joining = tuple(other for other in record.joining if other.id != self._id)
        node = node.replace(name=_unused_name(self.peers.own.node.name, record))
        record = record.replace(members=(*record.members, node), joining=joining)
        if listed is None or not listed.needs_repair:
            record = record.with_event("joined", node, time.time())
        return _with_shares(record)

    def _rejoin(self, record: JobRecord) -> None:
        record = _after_removal(record.without(self._id))
        self._write(record.replace(joining=(*record.joining, self.peers.own.node)))

    def _outsiders(self, record: JobRecord) -> list[Presence]:
        """Return the live nodes of this job that the record does not list."""
        listed = {node.id for node in (*record.members, *record.joining)}
        listed.update(event.node_id for event in record.events if event.kind in ("left", "evicted"))
        return [peer for peer in self._peers_of(record) if peer.node.id not in listed]

    def _peers_of(self, record: JobRecord) -> list[Presence]:
        return [peer for peer in self.peers.alive().values() if peer.job_id == record.job_id]

    def _waiting_nodes(self, record: JobRecord) -> list[Member]:
        return [peer.node for peer in self._outsiders(record) if peer.is_waiting]

    def _nodes_to_pause_for(self, record: JobRecord, *, ends_job: bool) -> list[Member]:
        return [peer.node for peer in self._outsiders(record) if ends_job or (peer.is_waiting and peer.is_ready)]

    def _remove_failed(self, record: JobRecord) -> bool:
        """Try to remove the nodes that are gone, and return whether there are any."""
        failed = self.peers.failed((*record.members, *record.joining))
        for node in failed:
            record = record.without(node.id).with_event("failed", node, time.time())
        if failed:
            self._write(_after_removal(record))
        return bool(failed)

    def poll_leave(self, failure: str | None = None) -> bool:
        """Try to remove this node from the record. Return True once that is done, or if the server is unreachable."""
        record = self._read_own_job()
        node = None if record is None else record.member(self._id) or record.joiner(self._id)
        if record is None or node is None:
            self.peers.announce(has_left=True)
            return True
        record = record.without(self._id)
        if not record.is_finished:
            record = record.with_event("left", node, time.time(), failure or "")
        elif self._has_state(record):
            node = node.replace(name=_unused_name(node.name, record))
            record = record.replace(finished_nodes=(*record.finished_nodes, node))
        self._write(_after_removal(record))
        return False

    def poll_checkpoint(self) -> bool:
        """Try to note in the record that this node saves its state. Return True as `poll_leave` does."""
        self._checkpoint_step = self.peers.own.step
        record = self._read_own_job()
        return record is None or not self._report_checkpoint(record)

    def _report_checkpoint(self, record: JobRecord) -> bool:
        if (self._checkpoint_step or 0) <= (record.checkpoint_step or 0):
            return False
        # The round ID stays, because this does not concern the open round.
        self._transport.compare_and_set(record.replace(checkpoint_step=self._checkpoint_step).encode(), self._revision)
        return True

    # --- a job without members ----------------------------------------------------------------------------------------

    def _restart_job(self, record: JobRecord) -> None:
        """Become the first member, if no live node has a better state."""
        own = self.peers.own
        if own.is_evicted:
            self._wait_for("a node that has the job's state, because this one was evicted with its saved weights")
            return
        waited = self._wait_for(f"a node that has the job's state of step {record.step}")
        if not self.peers.has_discovered_all():
            return
        is_undecided = any(peer.is_waiting and peer.job_id is None for peer in self.peers.alive().values())
        if is_undecided and waited < SILENCE_SECONDS:  # nodes that start together share the first step
            return
        if any(_claim(peer, record) > _claim(own, record) for peer in self._peers_of(record)):
            return

        if not self._has_state(record):
            if waited < self._seconds_before_rollback(record):
                return
            record = self._rolled_back(record)
        joining = (*record.joining, *self._waiting_nodes(record))
        record = record.replace(step=own.step, joining=joining, failure=None, starts_branch=True)
        self._write(self._with_this_member(record))

    def _seconds_before_rollback(self, record: JobRecord) -> float:
        own = self.peers.own
        is_blank = not self._is_resumed and own.step == self._first_step
        has_foreign_state = own.state is None and own.step != self._first_step
        if has_foreign_state or (is_blank and record.checkpoint_step is not None):
            return float("inf")
        if own.is_exact and own.step >= record.step:  # no step is lost
            return 0.0
        if self.has_joined and own.step < min(record.checkpoint_step or 0, record.step):
            return float("inf")  # it stood by or slept; only a new launch may give up the newer checkpoint
        is_stale = self.has_joined and own.state is not None and own.state.index + 1 < record.state.index
        if is_stale and any(event.kind == "failed" and event.step > own.step for event in record.events):
            # That member may only have lost its link, and a rollback would discard its work.
            return max(self._timeout - 2 * _MAX_POLL_GAP_SECONDS, self._timeout / 2)
        if not is_blank and own.step >= (record.checkpoint_step or 0):
            return min(SHORT_WAIT_SECONDS, self._timeout / 2)
        return min(LONG_WAIT_SECONDS, self._timeout / 2)

    def _rolled_back(self, record: JobRecord) -> JobRecord:
        """Return the record with this node's state in place of the one that was lost."""
        own = self.peers.own
        state = own.state or State(id=self._origin)
        if not own.is_exact:
            state = state.child(self._uncommitted_state_id(), starts_branch=True)
        if own.step < record.step:
            detail = f"no live node has that state, so steps {own.step + 1} to {record.step} are lost and repeated"
            record = record.with_event("rolled back", own.node, time.time(), detail)
            if record.checkpoint_step is not None:  # nobody should wait for a checkpoint of the abandoned steps
                record = record.replace(checkpoint_step=min(record.checkpoint_step, own.step))
        elif not own.is_exact:
            detail = "no live node has that state, so the last round has only this node's samples"
            record = record.with_event("rolled back", own.node, time.time(), detail)
        own_spec = self._spec if self.record is None else self.record.spec  # `auto` may have changed it since
        spec = record.spec.replace(strategy=own_spec.strategy, repeats_steps=own_spec.repeats_steps)
        record = record.replace(spec=spec)
        if self.record is None:
            return record.replace(state=state, samples=0, dropped_samples=0)
        return record.replace(state=state, samples=self.record.samples, dropped_samples=self.record.dropped_samples)

    def _uncommitted_state_id(self) -> str:
        """Return the ID under which this node's state enters the record if it is not exact."""
        return f"{self._id}-{self.peers.own.round_id}-{self.peers.own.step}"

    # --- the store ----------------------------------------------------------------------------------------------------

    def _write(self, record: JobRecord) -> None:
        self._transport.compare_and_set(record.replace(round_id=self._new_id()).encode(), self._revision)

    def _read_own_job(self) -> JobRecord | None:
        entry = self._transport.read()
        if entry is None or self.latest is None:
            return None
        self._revision = entry.revision
        record = parse_record(entry.value)
        return record if record is not None and record.job_id == self.latest.job_id else None

    def _read(self) -> JobRecord | None:
        """Return the record, or None if it is unavailable or has to be written first."""
        entry = self._transport.read()
        if entry is None:
            self._wait_for("the server")
            return None
        self._revision = entry.revision
        record = parse_record(entry.value)
        if record is None and entry.value and not self.has_joined:
            raise NodeRefusedError("the job's record is invalid\n  install the same version of geartrain on all nodes")
        if record is None:
            self._fill_empty_store()
            return None
        if self._saved_by in record.evicted and not self.has_joined:
            self._saved_by = None  # a download clears the mark
            self.peers.announce(is_exact=False, is_evicted=True)
        if not self.has_joined and self._reuse_idle_job(record):
            return None
        if self.record is not None and self._has_store_lost(self.record, record):
            self._restore(_replacing(self.record, record))
            return None
        if refusal := self._refusal(record):
            raise NodeRefusedError(refusal)
        if self.record is not None and self.record.job_id != record.job_id:
            self._forget_job()
        self._follow(record)
        return None if self._report_checkpoint(record) else record

    def _has_store_lost(self, own: JobRecord, stored: JobRecord) -> bool:
        """Return whether the store has lost the commit of `own`, so that this node should write it back."""
        if rules.spec_differences(self._spec, stored.spec):
            return False
        if own.job_id == stored.job_id:
            # An evicted node would undo the rollback to an older checkpoint, again and again.
            return own.state.descends_from(stored.state) and not self.peers.own.is_evicted
        if own.job_id in stored.predecessors or self.peers.own.is_evicted:
            return False
        if stored.job_id in own.predecessors:
            return True
        # A blank node may have found the store empty before this one came back, and have started the job again.
        # Neither history descends from the other, so the one with more work is kept.
        is_same_training = self.has_joined or (own.server_id == stored.server_id and own.origin == stored.origin)
        return is_same_training and not own.is_finished and own.step > stored.step

    def _follow(self, record: JobRecord) -> None:
        """Draw the consequences of a record of this node's job."""
        for event in record.events:
            if event.kind == "evicted" and event.node_id == self._id:
                self.peers.update(is_exact=False, is_evicted=True)
                raise JobLostError(f"it was evicted: {event.detail}")
        if record.failure is not None and self.has_joined:
            raise JobLostError(record.failure)

        listed = record.joiner(self._id)
        earlier = None if self.latest is None else self.latest.joiner(self._id)
        if listed is not None and listed.needs_repair and earlier is None:
            if record.state.id == self.peers.own.round_id and not self._has_state(record):
                return  # it first applies the commit, as the others do
            self.peers.update(is_exact=False)
        state = self.peers.own.state
        if self.latest is None and (state is None or state.common_index(record.state) == state.index):
            self.earlier_events = record.events
        self.latest = record
        self.peers.announce(job_id=record.job_id)
        is_unchanged = self.record is None and self.peers.own.step == self._first_step
        is_own_start = is_unchanged and record.state.id == self._origin
        if self._has_state(record) or is_own_start or record.state.id == self._uncommitted_state_id():
            self.adopt(record)

    def _refusal(self, record: JobRecord) -> str | None:
        """Return why this node does not belong in the job of `record`, if so."""
        if differences := rules.spec_differences(self._spec, record.spec):
            lines = "".join(f"\n  {line}" for line in [*differences, *rules.advice_for(differences)])
            return f"the job trains something else:{lines}"

        own = self.record
        step = self.peers.own.step
        advice = "\n  join without this checkpoint and with a new folder, or continue it on a new server"
        if own is None or own.job_id != record.job_id:
            if self.has_joined and (self._is_resumed or (own is not None and not _may_abandon(own, record))):
                return "the server now has another job\n  continue this one on a new server"
            if self._is_resumed and self._origin != record.origin:
                return f"checkpoint lineage: this node's checkpoint of step {step} is from another training{advice}"
            return None
        common = own.state.common_index(record.state)
        if common < min(own.state.index, record.state.index) and own.step > record.step:
            return (
                f"checkpoint lineage: this node has step {step}, but the job has continued without it from an older "
                f"state, and is at step {record.step}{advice}"
            )
        return None

    def _forget_job(self) -> None:
        if self.peers.own.is_evicted:
            raise NodeRefusedError(
                "it was evicted with the weights in its checkpoint, so they cannot start another job\n"
                "  resume another node, and join without this checkpoint and with a new folder"
            )
        if self.record is not None:
            self.record = None
            self._checkpoint_step = None
            self.peers.update(job_id=None, state=None, is_exact=True)

    def _reuse_idle_job(self, record: JobRecord) -> bool:
        """Replace a job that has nothing to lose, or extend one that this node resumes. Return whether that applies."""
        if record.job_id == self._previous_job:
            self._wait_for("the other nodes to finish the previous job")
            if not self._remove_failed(record) and not record.members and not record.joining:
                self._write(_replacing(self._new_job(), record))
            return True

        if self._checkpoint_step is not None and self.record is not None and self.record.job_id == record.job_id:
            is_longer = (self._spec.steps or 0) > (record.spec.steps or 0)
            has_last_step = record.is_finished and self.peers.own.step >= record.step and not self._has_state(record)
            has_last_step = has_last_step and not self.peers.own.is_evicted
            is_idle = not any(member.id in self.peers.alive() for member in record.members)
            if not (is_idle and (is_longer or has_last_step) and self._differs_only_in_length(record.spec)):
                return False
            if not self._remove_failed(record) and not record.members:
                self._write(record.replace(spec=self._spec, is_finished=False))
            return True

        is_unused = record.state.index == 0 and record.checkpoint_step is None
        if not is_unused or self._peers_of(record) or self._refusal(record) is None:
            return False
        if self._wait_for("the node that created the job") >= SILENCE_SECONDS:
            self._fill_empty_store(after_unused_job=True)
        return True

    def _differs_only_in_length(self, spec: JobSpec) -> bool:
        return not rules.spec_differences(self._spec, spec.replace(steps=self._spec.steps))

    def _fill_empty_store(self, *, after_unused_job: bool = False) -> None:
        """Restore this node's job or create one, unless another node is in a better position to."""
        if self.has_joined and self.record is not None:
            self._restore(self.record)
            return
        waited = self._waited if after_unused_job else self._wait_for("the other nodes of the job")
        if self.record is not None and not self._differs_only_in_length(self.record.spec):
            self._forget_job()  # with other options, its checkpoint is the start of a new job
        if not self.peers.has_discovered_all():
            return
        if any(_right_to_create(peer) > _right_to_create(self.peers.own) for peer in self.peers.alive().values()):
            return
        if self.record is not None:
            are_all_back = len(self._peers_of(self.record)) + 1 >= len(self.record.members)
            if are_all_back or waited >= min(SHORT_WAIT_SECONDS, self._timeout / 2):
                self._restore(self.record)
        elif self.latest is not None:  # it was waiting for the state of a job, and must not start that again
            self._restore(self.latest)
        else:
            self._write(self._new_job())

    def _new_job(self) -> JobRecord:
        return JobRecord(
            job_id=self._new_id(),
            server_id=self._server_id,
            spec=self._spec,
            round_id=self._new_id(),
            origin=self._origin,
            state=State(id=self._origin),
            step=self.peers.own.step,
            time=time.time(),
        )

    def _restore(self, record: JobRecord) -> None:
        if self.latest is None:  # it is from a checkpoint, whose members were earlier launches
            record = record.replace(
                server_id=self._server_id, spec=self._spec, members=(), joining=(), is_finished=False
            )
        self._write(record.replace(starts_branch=True).with_event("restored", self.peers.own.node, time.time()))

    def _wait_for(self, what: str) -> float:
        """Return for how many seconds this node has waited for `what`. Raises `JobLostError` after the timeout."""
        now = self._clock()
        if what != self.waiting_for:
            self.waiting_for = what
            self._waited = 0.0
        else:
            self._waited += min(now - self._last_poll, _MAX_POLL_GAP_SECONDS)  # a machine's sleep does not count
        self._last_poll = now
        if self._waited > self._timeout:
            raise JobLostError(f"it has waited {self._timeout:g} s for {what}")
        return self._waited

    def _stop_waiting(self) -> None:
        self.waiting_for = None


@lru_cache(maxsize=8)
def parse_record(value: bytes | None) -> JobRecord | None:
    """Return the record in a value of the store, or None if that is empty or invalid."""
    try:
        return JobRecord.model_validate_json(value or b"")
    except ValidationError:
        return None


def _has_state(node: Presence, record: JobRecord) -> bool:
    return node.is_exact and node.state is not None and node.state.id == record.state.id


def _replacing(record: JobRecord, stored: JobRecord) -> JobRecord:
    """Return `record` with what it must remember of the record `stored`, which it overwrites."""
    if stored.job_id == record.job_id:
        return record
    predecessors = dict.fromkeys([*record.predecessors, *stored.predecessors, stored.job_id])
    return record.replace(predecessors=tuple(predecessors)[-_REMEMBERED_JOBS:])


def _may_abandon(own: JobRecord, stored: JobRecord) -> bool:
    """Return whether a running node may join another job, whose checkpoints will then replace those of its own."""
    if own.is_finished:
        return False
    return own.job_id in stored.predecessors or own.checkpoint_step is None


def _claim(node: Presence, record: JobRecord) -> tuple[int, bool, bool, int]:
    """Order the nodes by how well the job can continue from their state: by ancestry first, and by steps last."""
    if node.is_evicted:
        return -2, False, False, 0
    if node.state is None:
        return -1, False, False, node.step
    if node.state.descends_from(record.state):  # it is about to restore its record
        return node.state.index, True, node.is_exact, node.step
    return node.state.common_index(record.state), _has_state(node, record), node.is_exact, node.step


def _right_to_create(node: Presence) -> tuple[bool, int, bool, int]:
    """Order the nodes in front of an empty store: running ones, then those with checkpoints, then blank ones."""
    is_running = node.state is not None and not node.is_waiting
    index = -1 if node.state is None else node.state.index
    return is_running, index, node.job_id is not None, node.step


def _unused_name(name: str, record: JobRecord) -> str:
    """Return `name`, with a number if a member has it already, as when several nodes run on one machine."""
    taken = {member.name for member in record.members}
    if record.is_finished:
        taken.update(node.name for node in record.finished_nodes)
    numbered = [f"{name}-{number}" for number in range(2, len(taken) + 2)]
    return next(candidate for candidate in [name, *numbered] if candidate not in taken)


def _with_shares(record: JobRecord) -> JobRecord:
    return rules.assign_shares(record) if record.members else record


def _after_removal(record: JobRecord) -> JobRecord:
    """Divide the batch again, unless the remaining members may already have computed their shares for good."""
    is_anyone_training = any(member.stop > member.start for member in record.members)
    if record.spec.repeats_steps or not is_anyone_training:
        return _with_shares(record)
    return record
