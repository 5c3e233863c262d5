"""A node's connection to an elastic job: how its workers reach one decision, open an exchange, and leave.

The first worker of a node runs the protocol and tells the others each decision, so a node is present or absent as a
whole. Every worker has its own connection for tensors.
"""

from __future__ import annotations

import logging
import math
import secrets
import socket
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Literal, TypeVar

from geartrain.common.devices import device_name
from geartrain.common.errors import ConfigurationError, GeartrainError, NodeRefusedError, PreemptedError, RunError
from geartrain.common.job_record import JobRecord, JobSpec, Member, Message
from geartrain.common.progress import note_progress
from geartrain.common.terminal_text import expand_plural_markers
from geartrain.core.context import Context
from geartrain.core.elastic import ElasticNode
from geartrain.core.membership import Members
from geartrain.elastic.catch_up import StateRoute, StateTransfers
from geartrain.elastic.group import ElasticGroup
from geartrain.elastic.monitor import NodeMonitor, WatchedExchange
from geartrain.elastic.presence import BatchProposal, MeasuringPlan, Peers, worker_address
from geartrain.elastic.protocol import (
    CommitAction,
    JobLostError,
    Participant,
    RoundAction,
    StepAction,
    random_id,
)
from geartrain.elastic.rendezvous import JobRendezvous
from geartrain.elastic.transport import JobTransport
from geartrain.elastic.workers import NodeWorkers, WorkerHeartbeats
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

logger = logging.getLogger(__name__)

LEAVE_SECONDS = 3.0
"""How long a node that was told to leave still tries to complete its round."""

POLL_SECONDS = 0.05
_QUIET_SECONDS = 3.0  # shorter waits are not logged
_MAX_WRITE_SECONDS = 3.0
_Measured = TypeVar("_Measured")


class NodeDecision(Message):
    """What the first worker tells the others. `record`, `is_exact` and `is_evicted` describe the node's state."""

    action: StepAction | RoundAction | CommitAction | Literal["found", "measure", "leave", "refused"]
    record: JobRecord | None = None
    is_exact: bool = True
    is_evicted: bool = False
    failure: str | None = None
    uploads: tuple[StateRoute, ...] = ()
    download: StateRoute | None = None
    job: JobSpec | None = None
    plan: MeasuringPlan | None = None
    proposal: BatchProposal | None = None


class NodeSession(ElasticNode):
    """The part of `JobNode` that needs no training loop. All workers of the node create it at the same point.

    Args:
        connect: Returns a new transport with the given address.
        timeout: Seconds after which a node without progress falls silent, and one that cannot reach the job leaves.
        min_nodes: Training waits while the job has fewer nodes.
        server_id: See `JobRecord`.
    """

    def __init__(
        self,
        ctx: Context,
        recorder: RankLogRecorder,
        connect: Callable[[str], JobTransport],
        *,
        timeout: float,
        min_nodes: int = 1,
        server_id: str = "",
    ) -> None:
        self._ctx = ctx
        self._recorder = recorder
        self._create_transport = connect
        self._timeout = timeout
        self._min_nodes = min_nodes
        self._server_id = server_id
        self._workers = NodeWorkers(ctx)
        self.seed = self._workers.share(secrets.randbits(31))[0]
        self._is_connected = False
        self._participant: Participant | None = None  # only on the first worker
        self._shard = 0
        self._saved: Mapping[str, Any] | None = None
        self._previous_job: str | None = None
        self._leave_time = math.inf
        self._reset()

    def _reset(self) -> None:
        self.record = None
        self.has_left = False
        self.failure = None
        self.final_step = None
        self.rounds_by_num_nodes = Counter()
        self._has_joined = False
        self._is_exact = True
        self._is_evicted = False
        self._logged_members: list[str] = []
        self._logged_event = 0

    def _connect(self) -> None:
        if self._is_connected:
            return
        self.id = self._workers.share(random_id())[0]
        self._transport = self._create_transport(worker_address(self.id, self._workers.rank))
        device = device_name(self._ctx.device)
        node = Member(id=self.id, name=socket.gethostname(), device=device, shards=(0,) * self._ctx.num_workers)
        self._peers = Peers(self._transport, node, sends_heartbeats=self._workers.rank == 0)
        self._catch_up = StateTransfers(self._transport, self._peers, self._workers)
        heartbeats = WorkerHeartbeats(self._ctx, self.id)
        self._monitor = NodeMonitor(self._transport, self._peers, heartbeats, self._recorder, self._timeout)
        self._is_connected = True

    def _disconnect(self) -> None:
        if self._is_connected:
            self._is_connected = False
            self._catch_up.stop()
            self._monitor.close()
            self._transport.close()

    @property
    def _protocol(self) -> Participant:
        assert self._participant is not None, "only the first worker polls, and only after `begin`"
        return self._participant

    # --- before training ----------------------------------------------------------------------------------------------

    def agree_on_batch(self, batch: int, loader_batch: int) -> tuple[int, int]:
        rendezvous = self._create_rendezvous()
        own = BatchProposal(time=time.time(), batch=batch, loader_batch=loader_batch)

        def poll() -> NodeDecision:
            proposal = rendezvous.poll_batch(own)
            return NodeDecision(action="wait" if proposal is None else "found", proposal=proposal)

        agreed = self._decide(poll).proposal
        assert agreed is not None, "a node that has not joined raises instead of leaving"
        return agreed.batch, agreed.loader_batch

    def find_job(self) -> JobSpec | None:
        rendezvous = self._create_rendezvous()

        def poll() -> NodeDecision:
            can_read_store = self._transport.read() is not None
            rendezvous.poll_job()
            if rendezvous.job is not None:
                return NodeDecision(action="found", job=rendezvous.job.spec)
            return NodeDecision(action="found" if can_read_store else "wait")

        return self._decide(poll).job

    def announce_timing(self) -> None:
        self._connect()
        self._peers.announce(is_choosing=True, is_timing=True)

    def find_strategy_or_measure(self, measure: Callable[[Members], _Measured]) -> str | _Measured:
        rendezvous = self._create_rendezvous()
        try:
            while True:
                decision = self._decide(partial(self._poll_rendezvous, rendezvous))
                if decision.job is not None:
                    return decision.job.strategy
                plan = decision.plan
                assert plan is not None, "a node that has not joined raises instead of leaving"
                exchange, members = self._open_exchange(plan.id, plan.nodes, partial(rendezvous.reason_to_abort, plan))
                results = []
                try:
                    results.append(measure(members))
                except RuntimeError:
                    if not exchange.group.is_aborted_externally:
                        raise
                has_measured = all(self._workers.share(bool(results)))
                self._close_exchange(exchange)
                if has_measured:
                    return results[0]
        finally:
            self._disconnect()  # the training may run in other processes

    def _create_rendezvous(self) -> JobRendezvous:
        if not self._is_connected:
            self._reset()
        self._connect()
        return JobRendezvous(
            self._transport,
            self._peers,
            timeout=self._timeout,
            min_nodes=self._min_nodes,
            previous_job=self._previous_job,
        )

    def _poll_rendezvous(self, rendezvous: JobRendezvous) -> NodeDecision:
        self._peers.announce(is_choosing=True, is_timing=False)
        if not rendezvous.poll_job():
            return NodeDecision(action="wait")
        if rendezvous.job is not None:
            return NodeDecision(action="found", job=rendezvous.job.spec)
        plan = rendezvous.poll_plan()
        return NodeDecision(action="wait" if plan is None else "measure", plan=plan)

    # --- exchanges ----------------------------------------------------------------------------------------------------

    def _open_exchange(
        self, name: str, nodes: Sequence[Member], check: Callable[[], str | None]
    ) -> tuple[WatchedExchange, Members]:
        """Create the group of the workers that hold this one's shard. The first worker uses `check` to abort it."""
        addresses = []
        positions = []
        for position, node in enumerate(nodes):
            for rank, shard in enumerate(node.shards):
                if shard == self._shard:
                    addresses.append(worker_address(node.id, rank))
                    positions.append(position)

        def reason_to_abort() -> str | None:
            if len(nodes) > 1 and time.monotonic() > self._leave_time + LEAVE_SECONDS:
                return "this node is leaving"
            return check() if self._workers.rank == 0 else None

        group = ElasticGroup(self._transport.channel(name, addresses, positions), self._recorder)
        node_ids = frozenset(node.id for node in nodes)
        exchange = WatchedExchange(name=name, group=group, node_ids=node_ids, reason_to_abort=reason_to_abort)
        self._monitor.exchange = exchange
        names = tuple(node.name for node in nodes)
        return exchange, Members(group=group, nodes=tuple(positions), node_names=names, mixes_devices=True)

    def _close_exchange(self, exchange: WatchedExchange) -> None:
        if self._monitor.exchange is exchange:
            self._monitor.exchange = None
        exchange.group.close()

    # --- decisions ----------------------------------------------------------------------------------------------------

    def _decide(self, poll: Callable[[], NodeDecision], *, is_in_round: bool = True) -> NodeDecision:
        """Call `poll` on the first worker until it no longer says to wait, and return its decision on all workers.

        Args:
            is_in_round: Whether to keep waiting for a moment once the node has been told to leave.
        """
        begin = time.monotonic()
        grace_seconds = LEAVE_SECONDS if is_in_round else 0.0
        logged_waits: set[str] = set()
        with self._recorder.record_blocked_time("other nodes"):
            while True:
                note_progress()
                is_leaving = time.monotonic() >= self._leave_time + grace_seconds
                decision, is_leaving = self._share_decision(poll, is_leaving)
                if is_leaving and decision.action not in ("apply", "end"):
                    decision = decision.replace(action="leave", failure=None)
                if decision.action != "wait":
                    break
                if self._workers.rank == 0:
                    if time.monotonic() - begin > _QUIET_SECONDS:
                        self._log_wait(logged_waits)
                    self._transport.wait(POLL_SECONDS)

        self.record = decision.record or self.record
        self._is_exact = decision.is_exact
        self._is_evicted = decision.is_evicted
        if decision.action in ("train", "exchange") and self._workers.rank == 0:
            self._log_changes()
        if decision.action in ("leave", "refused"):
            self._leave_job(decision.failure)
            if not self._has_joined:
                raise _joining_error(decision)
        return decision

    def _share_decision(self, poll: Callable[[], NodeDecision], is_leaving: bool) -> tuple[NodeDecision, bool]:
        """Return the first worker's decision, and whether any worker is leaving."""
        decision = NodeDecision(action="wait")
        if self._workers.rank == 0:
            try:
                decision = poll()
            except ConfigurationError as error:
                decision = NodeDecision(action="refused", failure=str(error))
            except (JobLostError, RunError) as error:
                decision = NodeDecision(action="leave", failure=f"{error}{self._connection_error()}")
        if self._participant is not None:
            own = self._peers.own
            record = self._participant.record
            decision = decision.replace(record=record, is_exact=own.is_exact, is_evicted=own.is_evicted)
        if self._ctx.num_workers == 1:
            return decision, is_leaving
        shared = self._workers.share([decision.encode().decode(), is_leaving])
        return NodeDecision.model_validate_json(shared[0][0]), any(leaves for _, leaves in shared)

    def _connection_error(self) -> str:
        return f" ({self._transport.error})" if self._transport.error else ""

    def _log_wait(self, logged: set[str]) -> None:
        """Say what this node is waiting for, unless that is only its own round, or is already in `logged`."""
        what = "the server" if self._transport.error else self._participant and self._participant.waiting_for
        if what and what not in logged:
            logged.add(what)
            logger.warning("Waiting up to %g s for %s%s", self._timeout, what, self._connection_error())
        elif not what and self._peers.own.is_waiting and "round" not in logged:
            logged.add("round")
            logger.warning("Waiting for the job's current round to end")

    def _log_changes(self) -> None:
        """Log new events and members. As warnings, because nothing else shows that a node trains without the others."""
        record = self.record
        assert record is not None, "this node is a member"
        for event in record.events:
            is_new_rollback = event.kind == "rolled back" and event not in self._protocol.earlier_events
            concerns_node = bool(self._logged_members) or event.node_id == self.id or is_new_rollback
            if event.number > self._logged_event and event.kind != "joined" and concerns_node:
                logger.warning("Node %s", event)
        self._logged_event = max((event.number for event in record.events), default=0)
        members = [member.id for member in record.members]
        if members != self._logged_members:
            names = ", ".join(member.name for member in record.members)
            own = record.member(self.id)
            if own is not None and len(members) > 1:
                names += f" (this is {own.name})"
            count = expand_plural_markers(f"{len(members)} node(s)")  # a script may have its own log handler
            # The first step of the open round, because nodes notice the change at different steps of it.
            logger.warning("Step %d has %s: %s", record.step + 1, count, names)
        self._logged_members = members

    # --- checkpoints and leaving --------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        if self.record is None:
            return dict(self._saved or {})
        if self._participant is not None:
            self._write_briefly(self._participant.poll_checkpoint)
        return {
            "record": self.record.encode().decode(),
            "is_exact": self._is_exact,
            "is_evicted": self._is_evicted,
            "node_id": self.id,
        }

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._saved = state

    def leave(self) -> None:
        self._leave_time = min(self._leave_time, time.monotonic())

    def _leave_job(self, failure: str | None) -> None:
        if self.has_left:
            return
        self.has_left = True
        self.failure = failure
        if self._monitor.exchange is not None:
            self._monitor.exchange.group.abort("this node has left")
        self._announce_departure(failure)

    def _announce_departure(self, failure: str | None) -> None:
        if self._participant is not None and not self._peers.own.has_left:
            self._write_briefly(partial(self._participant.poll_leave, failure))
            self._peers.announce(has_left=True)

    def _write_briefly(self, poll: Callable[[], bool]) -> None:
        """Try a write that must not keep this node from saving or exiting."""
        deadline = time.monotonic() + _MAX_WRITE_SECONDS
        with suppress(GeartrainError):
            while not poll() and time.monotonic() < deadline:
                self._transport.wait(POLL_SECONDS)

    def close(self) -> None:
        self._announce_departure("its training has stopped")
        self._disconnect()
        self._participant = None
        self._shard = 0
        self._saved = None
        self._leave_time = math.inf


def _joining_error(decision: NodeDecision) -> GeartrainError:
    if decision.action == "refused":
        return NodeRefusedError("this node cannot join: {}", decision.failure)
    if decision.failure is None:
        return PreemptedError("this node was pre-empted before it joined the job")
    return RunError("this node could not join the job: {}", decision.failure)
