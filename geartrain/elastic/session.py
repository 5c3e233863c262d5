"""A node's connection to an elastic job: how its workers reach one decision, open an exchange, and leave.

The first worker of a node runs the protocol and tells the others each decision, so a node is present or absent as a
whole. Every worker has its own connection for tensors.
"""

from __future__ import annotations

import math
import secrets
import socket
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, closing, nullcontext
from typing import Any, Literal

import psutil

from geartrain.common.devices import device_name
from geartrain.common.errors import ConfigurationError, GeartrainError, NodeRefusedError, PreemptedError, RunError
from geartrain.common.job_record import JobRecord, JobSpec, Member, Message, StandbyReason
from geartrain.common.progress import note_progress
from geartrain.core.context import Context
from geartrain.core.elastic import ElasticNode
from geartrain.core.membership import Members
from geartrain.elastic.catch_up import Download, StateRoute, Uploads
from geartrain.elastic.coordinator import Coordinator
from geartrain.elastic.log import JobLog
from geartrain.elastic.monitor import NodeMonitor, WatchedExchange
from geartrain.elastic.participant import Participant
from geartrain.elastic.presence import Activity, worker_address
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
from geartrain.network.channel import MAIN_PREFIX
from geartrain.network.group import ElasticGroup
from geartrain.network.transport import JobTransport, Role
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

LEAVE_SECONDS = 3.0
"""How long a node that was told to leave still tries to complete its round."""

POLL_SECONDS = 0.05

_SAVED_FIELDS = ("samples", "dropped_samples", "local_positions")


class NodeDecision(Message):
    """What the first worker tells the others.

    Attributes:
        record: See `RoundProtocol.record`.
        failure: Why the node leaves, or is refused.
        job_step: The job's step at the end of a standby.
    """

    action: StepAction | RoundAction | CommitAction | Literal["found", "leave", "refused"]
    record: JobRecord | None = None
    failure: str | None = None
    uploads: tuple[StateRoute, ...] = ()
    download: StateRoute | None = None
    job: JobSpec | None = None
    standby_reason: StandbyReason | None = None
    job_step: int = 0


class NodeSession(ElasticNode):
    """The part of `JobNode` that needs no training loop. All workers of the node create it at the same point.

    After `close`, it can take part in another job, with a new ID.

    Args:
        connect: Returns a new transport with the given address and role.
        timeout: Seconds after which a node without progress falls silent, and one without a main node leaves.
        min_nodes: The main node waits while the job has fewer nodes.
        name: The node's label. By default, the host name.
    """

    def __init__(
        self,
        ctx: Context,
        recorder: RankLogRecorder,
        connect: Callable[[str, Role], JobTransport],
        *,
        is_main: bool,
        timeout: float,
        min_nodes: int = 1,
        name: str | None = None,
        needs_final_model: bool = True,
    ) -> None:
        self.is_main = is_main
        self._needs_final_model = is_main or needs_final_model
        self._ctx = ctx
        self._recorder = recorder
        self._create_transport = connect
        self._timeout = timeout
        self._min_nodes = min_nodes
        self._name = name or socket.gethostname()
        self._workers = NodeWorkers(ctx)
        self._background_workers = NodeWorkers(ctx)  # for the task that acknowledges a delayed round
        shared = self._workers.share([secrets.randbits(31), (MAIN_PREFIX if is_main else "") + random_id(), is_main])
        self.seed, self._launch_id, _ = shared[0]
        if any(worker_is_main != is_main for _, _, worker_is_main in shared):
            raise ConfigurationError("only some workers of this launch are the main node; give all the same setting")
        self.id = self._launch_id
        self._num_connections = 0
        self._is_connected = False
        self._protocol: RoundProtocol | None = None  # only on the first worker, like the log
        self._log: JobLog | None = None
        self._uploads: Uploads | None = None  # only on the main node, once it has begun
        self._shard = 0
        self._saved: Mapping[str, Any] = {}
        self._leave_time = math.inf
        self._leave_failure: str | None = None
        self._reset()

    def _reset(self) -> None:
        self.record = None
        self.has_left = False
        self.failure = None
        self.final_step = None
        self.rounds_by_num_nodes = Counter()
        self._has_joined = False
        self._has_dismissed_others = False

    def _connect(self) -> None:
        if self._is_connected:
            return
        self.id = self._launch_id if self._num_connections == 0 else f"{self._launch_id}x{self._num_connections}"
        self._num_connections += 1
        role: Role = "main" if self.is_main else "node"
        rank = self._workers.rank
        self._transport = self._create_transport(worker_address(self.id, rank), role if rank == 0 else "worker")
        self._download = Download(self._transport, self._workers)
        if rank == 0 and not self.is_main:
            self._use_protocol(Participant(self._transport, self._own_member(), timeout=self._timeout))
        heartbeats = WorkerHeartbeats(self._ctx, self.id)
        self._monitor = NodeMonitor(self._transport, heartbeats, self._recorder, self._timeout, self._on_check)
        self._is_connected = True

    def _own_member(self) -> Member:
        return Member(
            id=self.id,
            name=self._name,
            device=device_name(self._ctx.device),
            shards=(0,) * self._ctx.num_workers,
            free_memory=psutil.virtual_memory().available // self._ctx.num_workers,
            needs_final_model=self._needs_final_model,
        )

    def _use_protocol(self, protocol: RoundProtocol) -> None:
        self._log = JobLog(protocol)
        self._protocol = protocol

    def _on_check(self, activity: Activity, is_healthy: bool) -> None:
        if self._protocol is not None and self._log is not None:
            self._protocol.is_healthy = is_healthy
            self._protocol.tick(activity)
            self._log.update()

    @property
    def _rounds(self) -> RoundProtocol:
        assert self._protocol is not None, "only the first worker polls"
        return self._protocol

    @property
    def _participant(self) -> Participant:
        assert isinstance(self._protocol, Participant), "this is the first worker of another node than the main one"
        return self._protocol

    def waiting_nodes(self) -> list[str]:
        """Return the IDs of the nodes that ask to join. Only the first worker of the main node knows them."""
        if not isinstance(self._protocol, Coordinator):
            return []
        return [presence.node.id for presence in self._protocol.waiting_nodes()]

    def wait_for_job(self) -> JobSpec:
        assert not self.is_main, "the main node defines the job"
        if not self._is_connected:
            self._reset()
        self._connect()

        def poll() -> NodeDecision:
            job = self._participant.poll_job()
            return NodeDecision(action="wait" if job is None else "found", job=job)

        job = self._decide(poll, is_in_round=False).job
        assert job is not None, "a node that has not joined raises instead of leaving"
        return job

    def busy(self) -> AbstractContextManager[None]:
        return self._monitor.busy() if self._is_connected else nullcontext()

    # --- exchanges ----------------------------------------------------------------------------------------------------

    def _open_exchange(self, name: str, record: JobRecord) -> tuple[WatchedExchange, Members]:
        """Create the group of the members' workers that hold this one's shard."""
        addresses = []
        positions = []
        for position, node in enumerate(record.members):
            for rank, shard in enumerate(node.shards):
                if shard == self._shard:
                    addresses.append(worker_address(node.id, rank))
                    positions.append(position)
        num_nodes = len(record.members)
        protocol = self._protocol

        def reason_to_abort() -> str | None:
            is_overdue = num_nodes > 1 and time.monotonic() > self._leave_time + LEAVE_SECONDS
            if is_overdue or self._leave_failure is not None:
                return "a member is leaving"
            return None if protocol is None else protocol.reason_to_abort(record)

        group = ElasticGroup(self._transport.channel(name, addresses, positions), self._recorder)
        exchange = WatchedExchange(name=name, group=group, num_nodes=num_nodes, reason_to_abort=reason_to_abort)
        self._monitor.exchange = exchange
        return exchange, Members(group=group, second_group=group.second, nodes=tuple(positions), mixes_devices=True)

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
        grace_seconds = LEAVE_SECONDS if is_in_round else 0.0
        with self._recorder.record_blocked_time("other nodes"):
            while True:
                note_progress()
                is_leaving = time.monotonic() >= self._leave_time + grace_seconds
                decision, is_leaving, failure = self._share_decision(poll, is_leaving)
                if is_leaving and decision.action not in ("apply", "end"):
                    if self.is_main and is_in_round and failure is None:
                        decision = self._dismiss_others(decision)
                    else:
                        decision = decision.replace(action="leave", failure=failure)
                if decision.action != "wait":
                    break
                if self._workers.rank == 0:
                    self._transport.wait(POLL_SECONDS)

        self.record = decision.record or self.record
        if decision.action in ("train", "exchange") and self._log is not None and self.record is not None:
            self._log.show_members(self.record)
        if decision.action in ("leave", "refused"):
            self._leave_job(decision.failure)
            if not self._has_joined:
                raise _joining_error(decision)
        return decision

    def _dismiss_others(self, decision: NodeDecision) -> NodeDecision:
        """The main node must end with a committed state, so it completes its round alone instead of dropping out."""
        if self._has_dismissed_others:
            return decision
        self._has_dismissed_others = True
        if self._protocol is not None:
            self._protocol.leave()
        return decision.replace(action="wait")

    def _share_decision(
        self, poll: Callable[[], NodeDecision], is_leaving: bool
    ) -> tuple[NodeDecision, bool, str | None]:
        """Return the first worker's decision, whether any worker is leaving, and the failure of any."""
        decision = NodeDecision(action="wait")
        if self._workers.rank == 0:
            try:
                decision = poll()
            except ConfigurationError as error:
                decision = NodeDecision(action="refused", failure=str(error))
            except (JobLostError, RunError) as error:
                decision = NodeDecision(action="leave", failure=str(error))
            if decision.action != "wait" or is_leaving:
                decision = decision.replace(record=self._rounds.record)
        failure = self._leave_failure
        if self._ctx.num_workers > 1:
            shared = self._workers.share([decision.encode().decode(), is_leaving, failure])
            decision = NodeDecision.model_validate_json(shared[0][0])
            is_leaving = any(leaves for _, leaves, _ in shared)
            failure = next((text for _, _, text in shared if text is not None), None)
        return decision, is_leaving or failure is not None, failure

    # --- checkpoints and leaving --------------------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        if self.record is None:
            return dict(self._saved)
        if isinstance(self._protocol, Coordinator):
            self._protocol.note_checkpoint()
        return self.record.model_dump(include=set(_SAVED_FIELDS))

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._saved = {name: state[name] for name in _SAVED_FIELDS if name in state}

    def leave(self, failure: str | None = None) -> None:
        self._leave_failure = self._leave_failure or failure
        self._leave_time = min(self._leave_time, time.monotonic())

    def _leave_job(self, failure: str | None) -> None:
        if self.has_left:
            return
        self.has_left = True
        self.failure = failure
        if self._protocol is not None:
            self._protocol.leave(failure)
        if self._monitor.exchange is not None:
            self._monitor.exchange.group.abort("a member has left")

    def close(self, error: str | None = None) -> None:
        error = error or self._leave_failure
        if self._protocol is not None and self._log is not None:
            self._protocol.leave(error)
            self._log.update()
        elif error is not None and not self.is_main and not self.has_left and self.final_step is None:
            self._report_error(error)
        if self._is_connected:
            self._is_connected = False
            self._download.close()
            if self._uploads is not None:
                self._uploads.close()
            self._uploads = None
            self._monitor.close()
            self._transport.close()
        self._protocol = None
        self._log = None
        self._shard = 0
        self._saved = {}
        self._leave_time = math.inf
        self._leave_failure = None

    def _report_error(self, error: str) -> None:
        """Tell the main node from a worker that sends no heartbeats, or from one that has not connected yet."""
        if self._num_connections > 0 and not self._is_connected:
            return
        with closing(self._create_transport(f"{self.id}-{random_id()}", "worker")) as transport:
            Participant(transport, self._own_member(), timeout=self._timeout).leave(error)
            deadline = time.monotonic() + QUIET_SECONDS
            while transport.error is not None and time.monotonic() < deadline:
                transport.wait(POLL_SECONDS)


def _joining_error(decision: NodeDecision) -> GeartrainError:
    if decision.action == "refused":
        return NodeRefusedError("this node cannot join: {}", decision.failure)
    if decision.failure is None:
        return PreemptedError("this node was pre-empted before it joined the job")
    return RunError("this node could not join the job: {}", decision.failure)
