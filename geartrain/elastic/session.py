"""A node's connection to one elastic job: how its workers reach one decision, open an exchange, and leave.

The first worker of a node runs the protocol and tells the others each decision, so a node is present or absent as a
whole. Every worker has its own connection for tensors.
"""

from __future__ import annotations

import enum
import math
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass
from typing import Literal

import psutil

from geartrain.common.devices import device_name
from geartrain.common.errors import ConfigurationError, GeartrainError, NodeRefusedError, PreemptedError, RunError
from geartrain.common.job_record import JobRecord, JobSpec, Member, Message, StandbyReason
from geartrain.common.progress import note_progress
from geartrain.common.sharing import Sharing
from geartrain.core.context import Context
from geartrain.core.elastic import Assignment
from geartrain.core.membership import Members
from geartrain.elastic.coordinator import Coordinator
from geartrain.elastic.log import JobLog
from geartrain.elastic.monitor import NodeMonitor, WatchedExchange
from geartrain.elastic.participant import Participant
from geartrain.elastic.presence import Activity, DownloadRequest, worker_address
from geartrain.elastic.protocol import (
    QUIET_SECONDS,
    CommitAction,
    JobLostError,
    RoundAction,
    RoundProtocol,
    StepAction,
    random_id,
)
from geartrain.elastic.workers import NodeWorkers, WorkerHeartbeats
from geartrain.network.channel import owned_address
from geartrain.network.group import ElasticGroup
from geartrain.network.transport import JobTransport, Role
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

LEAVE_SECONDS = 3.0
"""How long a node that was told to leave still tries to complete its round."""

POLL_SECONDS = 0.05


@dataclass(frozen=True, kw_only=True)
class NodeOptions:
    """How a launch takes part in jobs.

    Attributes:
        connect: Returns a new transport with the given address and role.
        timeout: Seconds after which a node without progress falls silent, and one without a main node leaves.
        min_nodes: The main node waits while the job has fewer nodes.
        name, needs_final_model: See `Member`.
    """

    connect: Callable[[str, Role], JobTransport]
    is_main: bool
    name: str
    timeout: float
    min_nodes: int = 1
    needs_final_model: bool = True


class StepPhase(enum.Enum):
    """Where a node's loop is."""

    BETWEEN_STEPS = enum.auto()
    IN_STEP = enum.auto()
    FINISHING = enum.auto()


@dataclass
class Position:
    """Where a node is in its job. It is equal on the node's workers.

    Attributes:
        step, record, has_left, failure, final_step: See `ElasticNode`.
        assignment: That of the current or the last step. None if the node has had none since it got the job's state.
        awaits_share: Whether it has trained on nothing since then.
        has_joined: Whether it has ever been a member.
    """

    step: int = 0
    phase: StepPhase = StepPhase.BETWEEN_STEPS
    assignment: Assignment | None = None
    awaits_share: bool = False
    record: JobRecord | None = None
    has_joined: bool = False
    has_left: bool = False
    failure: str | None = None
    final_step: int | None = None

    @property
    def is_out(self) -> bool:
        """Whether the node takes part in no further round."""
        return self.has_left or self.final_step is not None


@dataclass
class LeaveRequest:
    """One worker's wish to leave. Any thread or signal handler may set it.

    Attributes:
        time: When it was first made.
        failure: An error, which gives up the open round at once.
        postponed_failure: An error that becomes `failure` once the delayed round from before it is complete.
    """

    time: float = math.inf
    failure: str | None = None
    postponed_failure: str | None = None

    @property
    def is_made(self) -> bool:
        return self.time < math.inf

    def make(self, failure: str | None = None) -> None:
        self.failure = self.failure or failure
        self.time = min(self.time, time.monotonic())


class StateRoute(Message):
    """One transfer of the job's state. Its channel has the workers of the donor, and then those of the receiver."""

    request: DownloadRequest
    donor: Member
    receiver: Member


class NodeDecision(Message):
    """What the first worker tells the others.

    Attributes:
        record: See `RoundProtocol.record`.
        failure: Why the node leaves, or is refused.
        routes: The transfers of the state in which it takes part.
        job_step: The job's step at the end of a standby.
    """

    action: StepAction | RoundAction | CommitAction | Literal["found", "leave", "refused"]
    record: JobRecord | None = None
    failure: str | None = None
    routes: tuple[StateRoute, ...] = ()
    job: JobSpec | None = None
    standby_reason: StandbyReason | None = None
    job_step: int = 0


class Session:
    """One worker's part of that connection. All workers of the node call the methods at the same points.

    Attributes:
        shards, finding, tested_speed: See `Member`.
        protocol: Only the first worker has one, and on the main node only once its loop has begun.
        transport, monitor: They exist after `connect`.
        has_waiting_nodes: Whether `waiting_nodes` has found any in its last call, which the monitor repeats.
    """

    transport: JobTransport
    monitor: NodeMonitor

    def __init__(
        self, ctx: Context, recorder: RankLogRecorder, workers: NodeWorkers, options: NodeOptions, node_id: str
    ) -> None:
        self.ctx = ctx
        self.recorder = recorder
        self.workers = workers
        self.options = options
        self.id = owned_address(node_id, options.name)
        self.position = Position()
        self.leave_request = LeaveRequest()
        self.shards = (0,) * ctx.num_workers
        self.finding: Sharing | None = None
        self.tested_speed: float | None = None
        self.protocol: RoundProtocol | None = None
        self.is_closed = False
        self.has_waiting_nodes = False
        self._is_connected = False
        self._log: JobLog | None = None
        self._has_dismissed_others = False

    def connect(self) -> None:
        """Start to send heartbeats, unless that has happened."""
        if self._is_connected:
            return
        options = self.options
        role: Role = "main" if options.is_main else "node"
        rank = self.workers.rank
        self.transport = options.connect(worker_address(self.id, rank), role if rank == 0 else "worker")
        if rank == 0 and not options.is_main:
            self.use_protocol(Participant(self.transport, self.own_member(), timeout=options.timeout))
        heartbeats = WorkerHeartbeats(self.ctx, self.id)
        self.monitor = NodeMonitor(self.transport, heartbeats, self.recorder, options.timeout, self._on_check)
        self._is_connected = True

    def own_member(self) -> Member:
        """Return what this node says about itself, apart from its loop."""
        return Member(
            id=self.id,
            name=self.options.name,
            device=device_name(self.ctx.device),
            shards=self.shards,
            finding=self.finding,
            tested_speed=self.tested_speed,
            free_memory=psutil.virtual_memory().available // self.ctx.num_workers,
            needs_final_model=self.options.needs_final_model and not self.options.is_main,
        )

    def use_protocol(self, protocol: RoundProtocol) -> None:
        """Let the monitor drive `protocol`, and log its events."""
        self._log = JobLog(protocol)
        self.protocol = protocol

    def _on_check(self, activity: Activity, is_healthy: bool) -> None:
        if self.protocol is not None and self._log is not None:
            self.protocol.is_healthy = is_healthy
            self.protocol.tick(activity)
            self._log.update()
            self.waiting_nodes()

    def waiting_nodes(self) -> list[str]:
        """Return the IDs of the nodes that ask to join. Only the first worker of the main node knows them."""
        waiting = self.protocol.waiting_nodes() if isinstance(self.protocol, Coordinator) else []
        self.has_waiting_nodes = bool(waiting)
        return [presence.node.id for presence in waiting]

    @property
    def coordinator(self) -> Coordinator:
        assert isinstance(self.protocol, Coordinator), "this is the first worker of the main node"
        return self.protocol

    @property
    def participant(self) -> Participant:
        assert isinstance(self.protocol, Participant), "this is the first worker of another node than the main one"
        return self.protocol

    def set_step(self, step: int) -> None:
        """Note the number of steps that the loop has completed."""
        self.position.step = step
        if self.protocol is not None:
            self.protocol.step = step

    def busy(self) -> AbstractContextManager[None]:
        """See `ElasticNode.busy`."""
        return self.monitor.busy() if self._is_connected else nullcontext()

    # --- exchanges ----------------------------------------------------------------------------------------------------

    def open_exchange(self, name: str, record: JobRecord) -> tuple[WatchedExchange, Members]:
        """Create the group of the members' workers that hold this one's shard."""
        addresses = []
        positions = []
        for position, node in enumerate(record.members):
            for rank, shard in enumerate(node.shards):
                if shard == self.shards[self.workers.rank]:
                    addresses.append(worker_address(node.id, rank))
                    positions.append(position)
        num_nodes = len(record.members)
        protocol = self.protocol

        def reason_to_abort() -> str | None:
            is_overdue = num_nodes > 1 and time.monotonic() > self.leave_request.time + LEAVE_SECONDS
            if is_overdue or self.leave_request.failure is not None:
                return "a member is leaving"
            return None if protocol is None else protocol.reason_to_abort(record)

        group = ElasticGroup(self.transport.channel(name, addresses, positions), self.recorder)
        exchange = WatchedExchange(name=name, group=group, num_nodes=num_nodes, reason_to_abort=reason_to_abort)
        self.monitor.exchange = exchange
        return exchange, Members(group=group, second_group=group.second, nodes=tuple(positions), mixes_devices=True)

    def close_exchange(self, exchange: WatchedExchange) -> None:
        """Release the result of `open_exchange`."""
        if self.monitor.exchange is exchange:
            self.monitor.exchange = None
        exchange.group.close()

    # --- decisions ----------------------------------------------------------------------------------------------------

    def decide(self, poll: Callable[[RoundProtocol], NodeDecision], *, is_in_round: bool = True) -> NodeDecision:
        """Call `poll` on the first worker until it no longer says to wait, and return its decision on all workers.

        Args:
            is_in_round: Whether to keep waiting for a moment once the node has been told to leave.
        """
        grace_seconds = LEAVE_SECONDS if is_in_round else 0.0
        with self.recorder.record_blocked_time("other nodes"):
            while True:
                note_progress()
                is_leaving = time.monotonic() >= self.leave_request.time + grace_seconds
                decision, is_leaving, failure = self._share_decision(poll, is_leaving)
                if is_leaving and decision.action not in ("apply", "end"):
                    if self.options.is_main and is_in_round and failure is None:
                        decision = self._dismiss_others(decision)
                    else:
                        decision = decision.replace(action="leave", failure=failure)
                if decision.action != "wait":
                    break
                if self.workers.rank == 0:
                    self.transport.wait(POLL_SECONDS)

        position = self.position
        record = decision.record or position.record
        if record is not None:
            position.record = record.at_step(position.step)
            if decision.action in ("train", "exchange") and self._log is not None:
                self._log.show_members(record)
        if decision.action in ("leave", "refused"):
            self.leave_job(decision.failure)
            if not position.has_joined:
                raise _joining_error(decision)
        return decision

    def _dismiss_others(self, decision: NodeDecision) -> NodeDecision:
        """The main node must end with a committed state, so it completes its round alone instead of dropping out."""
        if self._has_dismissed_others:
            return decision
        self._has_dismissed_others = True
        if self.protocol is not None:
            self.protocol.leave()
        return decision.replace(action="wait")

    def _share_decision(
        self, poll: Callable[[RoundProtocol], NodeDecision], is_leaving: bool
    ) -> tuple[NodeDecision, bool, str | None]:
        """Return the first worker's decision, whether any worker is leaving, and the failure of any."""
        decision = NodeDecision(action="wait")
        if self.protocol is not None:
            try:
                decision = poll(self.protocol)
            except ConfigurationError as error:
                decision = NodeDecision(action="refused", failure=str(error))
            except (JobLostError, RunError) as error:
                decision = NodeDecision(action="leave", failure=str(error))
            if decision.action != "wait" or is_leaving:
                decision = decision.replace(record=self.protocol.record)
        failure = self.leave_request.failure
        if self.ctx.num_workers > 1:
            shared = self.workers.share([decision.encode().decode(), is_leaving, failure])
            decision = NodeDecision.model_validate_json(shared[0][0])
            is_leaving = any(leaves for _, leaves, _ in shared)
            failure = next((text for _, _, text in shared if text is not None), None)
        return decision, is_leaving or failure is not None, failure

    # --- leaving ------------------------------------------------------------------------------------------------------

    def leave_job(self, failure: str | None) -> None:
        """Leave for good, now."""
        if self.position.has_left:
            return
        self.position.has_left = True
        self.position.failure = failure
        if self.protocol is not None:
            self.protocol.leave(failure)
        if self.monitor.exchange is not None:
            self.monitor.exchange.group.abort("a member has left")

    def say_goodbye(self, error: str | None) -> None:
        """Tell the other nodes that this one is gone. Unlike the other methods, one worker may call this alone."""
        error = error or self.leave_request.failure or self.leave_request.postponed_failure
        if self.protocol is not None and self._log is not None:
            self.protocol.leave(error)
            self._log.update()
        elif error is not None and not self.options.is_main and not self.position.is_out:
            self._report_error(error)

    def _report_error(self, error: str) -> None:
        """Tell the main node from a worker that sends no heartbeats, or from one that has not connected yet."""
        with closing(self.options.connect(f"{self.id}-{random_id()}", "worker")) as transport:
            Participant(transport, self.own_member(), timeout=self.options.timeout).leave(error)
            deadline = time.monotonic() + QUIET_SECONDS
            while transport.error is not None and time.monotonic() < deadline:
                transport.wait(POLL_SECONDS)

    def close(self) -> None:
        """Disconnect. The `position` stays valid."""
        self.is_closed = True
        if self._is_connected:
            self._is_connected = False
            self.monitor.close()
            self.transport.close()
        self.protocol = None


def _joining_error(decision: NodeDecision) -> GeartrainError:
    if decision.action == "refused":
        return NodeRefusedError("this node cannot join: {}", decision.failure)
    if decision.failure is None:
        return PreemptedError("this node was pre-empted before it joined the job")
    return RunError("this node could not join the job: {}", decision.failure)
