"""`ElasticNode` on the round protocol: how a node gets from one step to the next, and how a job ends.

Between two steps, `Node._synchronize` follows the main node's record until this node can train:

    pause       the members wait, and the main node sends its state to the joining nodes; see `state.py`
    download    this node is one of those
    stand by    it waits outside the job; see `admission.py`
    end, quit   the job is over, or this node's loop is

The rounds within a step are in `rounds.py`, and `session.py` makes each decision that of all workers of the node.
A main node that is alone needs none of this in most steps; see `solo.py`.
"""

from __future__ import annotations

import hashlib
import logging
import os
import secrets
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, suppress
from dataclasses import asdict, replace
from functools import partial
from typing import Any

from torch import Tensor

from geartrain.common.errors import ConfigurationError
from geartrain.common.job_record import Advice, JobRecord, JobSpec, StandbyReason
from geartrain.common.progress import note_progress
from geartrain.common.sharing import AuditReport, Sharing
from geartrain.core.context import Context
from geartrain.core.elastic import Assignment, ElasticNode, Loop, LoopSetup, Work
from geartrain.core.membership import Members, Membership, SharedState
from geartrain.elastic.audits import PLAN_ROUND, REPORT_ROUND
from geartrain.elastic.averaging import average_differing
from geartrain.elastic.broadcast import broadcast_from_main, gather_bytes
from geartrain.elastic.coordinator import Coordinator
from geartrain.elastic.heartbeat import EMPTY_POOL_VARIABLE
from geartrain.elastic.protocol import RoundProtocol, random_id
from geartrain.elastic.record_shares import may_divide_microbatches
from geartrain.elastic.rounds import NodeRounds
from geartrain.elastic.session import POLL_SECONDS, NodeDecision, NodeOptions, Session, StepPhase
from geartrain.elastic.solo import SoloSteps
from geartrain.elastic.state import Download, SharedTensors, Uploads
from geartrain.elastic.workers import NodeWorkers
from geartrain.network.channel import MAIN_PREFIX
from geartrain.network.client import Client
from geartrain.network.invite import Invite
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

logger = logging.getLogger(__name__)

_STANDBY_WEIGHT = 1e-9  # not 0, since all other nodes may be gone
_SAVED_FIELDS = {"samples", "dropped_samples", "local_positions"}

_STEPS_TO_MEASURE = 3
_LONG_ROUND_STEPS = 10
"""With rounds of this many steps, a new node's speed is reported early. A slow one would delay a whole round."""


def connect_node(
    ctx: Context, recorder: RankLogRecorder, invite: str, timeout: float, *, is_main: bool, needs_final_model: bool
) -> ElasticNode:
    """Return the node for `join_job`. Raises `ConfigurationError` if the invite cannot be read."""
    loaded = Invite.load(invite)
    if is_main:
        loaded.check_can_launch()
    options = NodeOptions(
        connect=partial(Client, loaded, timeout=timeout),
        is_main=is_main,
        name=loaded.machine_name,
        timeout=timeout,
        min_nodes=loaded.min_nodes,
        needs_final_model=needs_final_model,
    )
    return Node(ctx, recorder, options)


class Node(ElasticNode):
    """See `ElasticNode`. All workers create it at the same point. After `close`, it can take part in another job."""

    _loop: Loop
    _setup: LoopSetup
    _shared: SharedTensors

    def __init__(self, ctx: Context, recorder: RankLogRecorder, options: NodeOptions) -> None:
        self.is_main = options.is_main
        self._workers = NodeWorkers(ctx)
        self._background_workers = NodeWorkers(ctx)
        own = [secrets.randbits(31), (MAIN_PREFIX if self.is_main else "") + random_id(), self.is_main]
        shared = self._workers.share(own)
        self.seed, self._launch_id, _ = shared[0]
        if any(is_main != self.is_main for _, _, is_main in shared):
            raise ConfigurationError("only some workers of this launch are the main node; give all the same setting")
        self._create_session = partial(Session, ctx, recorder, self._workers, options)
        self._num_sessions = 0
        self._open_session()

    def _open_session(self) -> None:
        node_id = f"{self._launch_id}x{self._num_sessions}" if self._num_sessions else self._launch_id
        self._num_sessions += 1
        self._session = self._create_session(node_id)
        self._position = self._session.position
        self._rounds = NodeRounds(self._session, self._background_workers)
        self._solo = SoloSteps()
        self._shard = 0
        self._transfers: Uploads | Download | None = None  # once the loop has begun
        self._speed_report_step: int | None = None
        self._final_tensors: dict[str, Tensor] = {}
        self.has_stood_by = False

    @property
    def id(self) -> str:
        return self._session.id

    @property
    def step(self) -> int:
        return self._position.step

    @property
    def record(self) -> JobRecord | None:
        return self._position.record

    @property
    def has_left(self) -> bool:
        return self._position.has_left

    @property
    def failure(self) -> str | None:
        return self._position.failure

    @property
    def final_step(self) -> int | None:
        return self._position.final_step

    @property
    def is_solo(self) -> bool:
        return self._solo.is_active

    @property
    def is_step_timed(self) -> bool:
        return self._solo.is_reported

    @property
    def rounds_by_num_nodes(self) -> Counter[int]:
        return self._rounds.by_num_nodes

    def waiting_nodes(self) -> list[str]:
        """See `Session.waiting_nodes`."""
        return self._session.waiting_nodes()

    # --- before training ----------------------------------------------------------------------------------------------

    def wait_for_job(self) -> JobSpec:
        assert not self.is_main, "the main node defines the job"
        if self._session.is_closed:
            self._open_session()
        self._session.connect()

        def poll(protocol: RoundProtocol) -> NodeDecision:
            job = self._session.participant.poll_job()
            return NodeDecision(action="wait" if job is None else "found", job=job)

        job = self._session.decide(poll, is_in_round=False).job
        assert job is not None, "a node that has not joined raises instead of leaving"
        return job

    def membership(self, shared_state: SharedState, local: Members, shard: int = 0) -> Membership:
        if self._session.is_closed:
            self._open_session()
        if self.is_main:  # it must listen for a while before its first step, and can do so while the loop prepares
            self._session.connect()
        self._shard = shard
        return self._rounds.add_membership(shared_state, local)

    @property
    def has_membership(self) -> bool:
        return bool(self._rounds.memberships)

    def begin(self, loop: Loop, setup: LoopSetup) -> None:
        session = self._session
        self._loop = loop
        self._setup = setup
        self._shared = SharedTensors(loop, setup, lambda: [each.shared_state for each in self._rounds.memberships])
        self._rounds.begin(loop, setup)
        session.connect()
        session.shards = tuple(self._workers.share(self._shard))
        session.set_step(setup.step)
        self._transfers = Uploads(session, self._shared) if self.is_main else Download(session, self._shared)
        node = session.own_member().replace(**asdict(setup.capacity))
        spec = setup.spec.replace(recipe={**setup.spec.recipe, "checksum of the model's shapes": self._hash_shapes()})
        spec = spec.replace(exchanges_every_step=setup.steps_per_round == 1)
        if self._workers.rank > 0:
            return
        if not self.is_main:
            session.participant.begin(node, spec)
            return
        coordinator = Coordinator(
            session.transport,
            node,
            spec,
            step=setup.step,
            saved={name: value for name, value in setup.saved.items() if name in _SAVED_FIELDS},
            timeout=session.options.timeout,
            min_nodes=session.options.min_nodes,
            is_pool_empty=os.path.exists(os.environ.get(EMPTY_POOL_VARIABLE, "")),
            review=None if self.adapter is None else self._review,
        )
        session.use_protocol(coordinator)

    def _review(self, record: JobRecord) -> Advice:
        return Advice() if self.adapter is None else self.adapter.review(record)  # a new strategy brings its own

    def _hash_shapes(self) -> str:
        model = self._setup.model
        tensors = self._shared.tensors()
        trained = {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
        shapes = [f"{name} {parameter.shape} {parameter.dtype}" for name, parameter in trained.items()]
        shapes += [f"{name} {tensors[name].shape}" for name in model.state_dict() if name in tensors]
        workers = self._workers.share(_digest([self._shard, shapes]))
        return _digest(sorted(set(workers)))  # a set, because nodes may have different numbers of workers

    # --- steps --------------------------------------------------------------------------------------------------------

    def begin_step(self) -> Assignment | None:
        position = self._position
        if position.phase is StepPhase.IN_STEP:
            return position.assignment
        if self._has_all_steps():
            return None
        if self._solo.begin_silent_step() and not position.is_out:
            note_progress()
            position.phase = StepPhase.IN_STEP
            return position.assignment
        if self._rounds.is_delayed:  # its commit changes nothing before the step after this one
            position.record = self._own_record.at_step(position.step)
        elif not self._synchronize() or self._has_all_steps():
            return None

        assignment = self._next_assignment()
        position.assignment = assignment
        position.phase = StepPhase.IN_STEP
        if assignment.fraction > 0:
            position.awaits_share = False
        if self.adapter is not None:
            self.adapter.follow(self._own_record, position.step)
        self._plan_speed_report()
        self._solo.begin_step(self._own_record, is_allowed=self._loop.may_skip_rounds())
        return assignment

    def repeat_step(self) -> Assignment:
        position = self._position
        assert position.assignment is not None, "a step is open"
        self._rounds.work.clear()
        if self._own_record.member(self.id) is not None:  # otherwise it drops out of the next round
            position.assignment = self._next_assignment()
            position.awaits_share = position.awaits_share and position.assignment.fraction == 0
        return position.assignment

    def release_strategies(self) -> None:
        self._rounds.complete_updates()
        self._rounds.close()
        self._solo.end_silence()
        if self._position.phase is StepPhase.IN_STEP:
            self._position.phase = StepPhase.BETWEEN_STEPS
            self._rounds.work.clear()
        if isinstance(self._session.protocol, Coordinator):
            self._session.protocol.dismiss_members()

    def drop_out(self) -> None:
        if self._workers.rank == 0:
            self._session.participant.drop_out()

    def limit_passes(self, max_microbatch: int) -> None:
        participant = self._session.participant
        participant.node = participant.node.replace(max_microbatch=max_microbatch)
        participant.drop_out()

    def count_earlier_errors(self, error: str) -> int:
        record = None if self._session.protocol is None else self._session.protocol.latest
        events = () if record is None else record.events
        name = self._session.options.name
        count: int = self._workers.share(sum(event.name == name and event.detail == error for event in events))[0]
        return count

    def count(self, work: Work) -> None:
        self._rounds.work.add(work, self.step)

    def end_step(self) -> None:
        self._position.phase = StepPhase.BETWEEN_STEPS
        if self.final_step is not None:
            return
        self._session.set_step(self.step + 1)
        if self.has_left:
            return
        request = self._session.leave_request
        if self._solo.is_active:
            self._solo.has_unreported_steps = True
            if not (self._solo.is_reported or self._session.has_waiting_nodes or request.is_made):
                return
            self._commit_solo_steps()
        requests = self._workers.share([request.is_made, request.failure or request.postponed_failure])
        if any(is_leaving for is_leaving, _ in requests):
            self._rounds.complete_updates()
            # Before the loop saves, which the others need not wait for.
            self._session.leave_job(next((failure for _, failure in requests if failure is not None), None))
        if self.step == self._speed_report_step:
            self.all_gather(None)  # every round carries the speeds, and its commit divides the batch again

    def _commit_solo_steps(self) -> None:
        if self._solo.has_unreported_steps:
            self._solo.note_commit(self._rounds.commit_solo_steps())

    @property
    def _own_record(self) -> JobRecord:
        assert self.record is not None, "this node has been a member"
        return self.record

    def _has_all_steps(self) -> bool:
        if self.record is None:
            last_step = self._setup.spec.steps if self.is_main else None
        else:
            last_step = self.record.spec.steps if self.record.end_step is None else self.record.end_step
        return last_step is not None and self.step >= last_step

    def _next_assignment(self) -> Assignment:
        record = self._own_record
        previous = self._position.assignment
        if previous is not None and self.step < record.step:
            # It has completed a delayed round early, and the others still use the earlier shares.
            return replace(previous, step=self.step, local_position=None)
        member = record.member(self.id)
        assert member is not None, "only members get assignments"
        if record.spec.batch is None:
            fraction = len(member.shards) / sum(len(other.shards) for other in record.members)
        else:
            fraction = len(member.share) / record.spec.batch
        local_position = None
        # A node that has read some of its own data has only been away, and knows better.
        if (
            previous is None
            and member.data_id is not None
            and not self.is_main
            and not self._rounds.work.local_position
        ):
            local_position = record.local_positions.get(member.data_id)
        return Assignment(
            step=self.step,
            start=member.start,
            stop=member.stop,
            fraction=fraction,
            is_whole=record.are_shares_whole,
            local_position=local_position,
        )

    def _plan_speed_report(self) -> None:
        record = self._own_record
        if self._setup.steps_per_round >= _LONG_ROUND_STEPS and self.step == record.step:
            # All members are at the same record, so they agree on the step.
            has_new_member = any(member.speed is None and member.share for member in record.members)
            self._speed_report_step = self.step + _STEPS_TO_MEASURE if has_new_member else None

    # --- between two steps --------------------------------------------------------------------------------------------

    def _synchronize(self) -> bool:
        """Wait until this node and all joining ones are members. Return False if it is out of the job."""
        assert self._transfers is not None, "the loop has begun"
        try:
            while not self._position.is_out:
                has_open_round = self._rounds.is_open
                decision = self._session.decide(self._poll_step, is_in_round=has_open_round)
                if decision.action == "train":
                    self._position.has_joined = True
                    return True
                # The state is neither sent nor replaced in the middle of a round, nor before its mean is applied.
                self._rounds.complete_updates()
                if has_open_round:
                    continue
                if decision.action == "end":
                    self._end_job()
                elif decision.action == "quit":
                    self._session.leave_job(None)
                elif decision.standby_reason is not None:
                    self._stand_by(decision.standby_reason)
                elif decision.action in ("pause", "download"):
                    self._transfer_state(decision)
            return False
        finally:
            self._transfers.close()

    def _poll_step(self, protocol: RoundProtocol) -> NodeDecision:
        if protocol.latest is not None and protocol.latest.member(self.id) is None:  # reading it may wait for a GPU
            protocol.node = protocol.node.replace(speed=self._rounds.work.meter.speed)
        action = protocol.poll_step(is_finishing=self._position.phase is StepPhase.FINISHING)
        record = protocol.latest
        if record is None or self._rounds.is_open:
            return NodeDecision(action=action)
        if action == "stand by":
            return NodeDecision(action=action, standby_reason=record.standby.get(self.id, "unhelpful"))
        if action == "pause" and isinstance(self._transfers, Uploads):
            return NodeDecision(action=action, routes=self._transfers.plan())
        if action == "download" and isinstance(self._transfers, Download):
            return NodeDecision(action=action, routes=(self._transfers.plan(record),))
        return NodeDecision(action=action)

    def _transfer_state(self, decision: NodeDecision) -> None:
        session = self._session
        if isinstance(self._transfers, Uploads):
            self._transfers.serve(decision.routes, {"step": self.step, "speed_report_step": self._speed_report_step})
        elif self._transfers is not None and decision.routes:
            state = self._transfers.poll(decision.routes[0])
            if state is not None:
                with self.busy():
                    self._load_state(state)
                return
        with session.recorder.record_blocked_time("state of a node"):
            if self._workers.rank == 0:
                session.transport.wait(POLL_SECONDS)
            self._workers.share(None)  # a node counts as waiting only if all its workers wait here

    def _load_state(self, state: dict[str, Any]) -> None:
        position = self._position
        record = JobRecord.model_validate_json(state["record"])
        if record.is_finished and position.record is not None and position.record.is_finished:
            self._loop.load_tensors(state["tensors"])  # it has been a member to the end, so its loop is up to date
        else:
            self._shared.load(state)
            self._final_tensors = state["tensors"] if record.is_finished else {}
        for membership in self._rounds.memberships:
            membership.purpose = None
        self._rounds.work.clear()
        self._speed_report_step = state["node"]["speed_report_step"]
        self._session.set_step(state["node"]["step"])
        position.assignment = None
        position.awaits_share = True
        if self._workers.rank == 0:
            self._session.participant.adopt(record)

    def _stand_by(self, reason: StandbyReason) -> None:
        """Wait outside the job, so that no exchange depends on this node."""
        assert self._transfers is not None, "the loop has begun"
        self._transfers.close()
        if self._workers.rank == 0:
            _log_standby(reason, self.record)

        def poll(protocol: RoundProtocol) -> NodeDecision:
            is_over = self._session.participant.poll_standby()
            assert protocol.latest is not None, "a main node has put this one on standby"
            self._loop.on_standby(protocol.latest)
            return NodeDecision(action="found" if is_over else "wait", job_step=protocol.latest.step)

        decision = self._session.decide(poll, is_in_round=False)
        self.has_stood_by = True
        # One skipped step hardly changes the speed, but lets the next measurement replace the earlier ones.
        self._rounds.work.meter.skip(max(1, decision.job_step - self.step) if reason == "slow" else 1)

    # --- what else a loop asks for ------------------------------------------------------------------------------------

    def busy(self) -> AbstractContextManager[None]:
        return self._session.busy()

    def all_gather(self, value: Any) -> list[Any] | None:
        return [value] if self.is_solo else self._rounds.gather("gather", value)

    def gather_bytes(self, own: Tensor) -> list[Tensor] | None:
        return self._rounds.run("bytes", lambda members: gather_bytes(own, members.group))

    def average(self, tensors: Mapping[str, Tensor], *, only_main: bool = False) -> dict[str, Tensor] | None:
        if not any(self._workers.share(bool(tensors))):
            return {}
        return self._rounds.run("average", partial(self._average, tensors, only_main))

    def _average(self, tensors: Mapping[str, Tensor], only_main: bool, members: Members) -> dict[str, Tensor]:
        if only_main:
            return average_differing(tensors, float(members.group.rank() == 0), members.group)
        assignment = self._position.assignment
        fraction = 0.0 if assignment is None else assignment.fraction  # without a share, its statistics are outdated
        return average_differing(tensors, max(fraction, _STANDBY_WEIGHT) / len(self._session.shards), members.group)

    def set_finding(self, finding: Sharing, speed: float | None = None) -> None:
        self._session.finding = finding
        self._session.tested_speed = speed
        if (protocol := self._session.protocol) is not None:
            protocol.node = protocol.node.replace(finding=finding, tested_speed=speed)

    def request_audit(self) -> None:
        if isinstance(self._session.protocol, Coordinator):
            self._session.protocol.request_audit()

    @property
    def is_audit_due(self) -> bool:
        record = self.record
        return record is not None and record.audit_step == self.step and len(record.members) > 1

    def begin_audit(self, plan: Any, tensors: Mapping[str, Tensor]) -> tuple[Any, dict[str, Tensor]] | None:
        return self._rounds.run(
            PLAN_ROUND, lambda members: broadcast_from_main(plan, tensors, members.group), precedes_step=True
        )

    def end_audit(self, report: AuditReport) -> None:
        self._rounds.run(REPORT_ROUND, lambda members: True, audit=report)

    def state_dict(self) -> dict[str, Any]:
        if self.record is None:
            return {} if self._transfers is None else dict(self._setup.saved)
        if self._position.phase is StepPhase.BETWEEN_STEPS:
            self._commit_solo_steps()
        return self.record.model_dump(include=_SAVED_FIELDS)

    def note_checkpoint(self, step: int) -> None:
        if isinstance(self._session.protocol, Coordinator):
            self._session.protocol.note_checkpoint(step)

    def leave(self, failure: str | None = None) -> None:
        request = self._session.leave_request
        if failure is not None and self._rounds.is_delayed:  # That round is from before the error, and so is sound.
            request.postponed_failure = request.postponed_failure or failure
            failure = None
        request.make(failure)

    def interrupt_workers(self, reason: str, *, aborts_round: bool) -> None:
        self._workers.interrupt(reason)
        if aborts_round and not self._rounds.is_delayed:
            self._session.leave_request.make(reason)

    def meet_workers(self, value: Any) -> list[Any] | None:
        with self.busy():
            return self._workers.meet(value, self._session.monitor.are_workers_alive)

    # --- the end ------------------------------------------------------------------------------------------------------

    def finish(self, finish_strategy: Callable[[], None], *, averages_buffers: bool = True) -> None:
        position = self._position
        position.phase = StepPhase.BETWEEN_STEPS
        self._commit_solo_steps()
        self._rounds.complete_open_round()
        position.phase = StepPhase.FINISHING
        has_finished_strategy = False
        while self._synchronize():
            position.assignment = position.assignment or self._next_assignment()
            # Members that are still training drop out of this round, and later download the final model.
            choices = self._rounds.gather("finish", averages_buffers)
            if choices is not None:
                finish_strategy()
                has_finished_strategy = True
                agree = partial(self._average, self._buffers(), not choices[0])
                self._loop.load_tensors(self._rounds.run("end", agree, ends_job=True) or {})
        if self.is_main and position.has_left and self._own_record.is_finished:  # it was only serving other nodes
            position.has_left = False
            position.failure = None
            self._end_job()
        if self.final_step is not None and not has_finished_strategy:
            finish_strategy()
            self._loop.load_tensors(self._final_tensors)

    def _buffers(self) -> dict[str, Tensor]:
        """Return the tensors that belong to each replica, such as batch-norm statistics."""
        parameters = dict(self._setup.model.named_parameters(remove_duplicate=False))
        tensors = self._shared.tensors()
        return {
            name: tensor for name, tensor in tensors.items() if name not in parameters and tensor.is_floating_point()
        }

    def _end_job(self) -> None:
        self._position.final_step = self._own_record.step
        self._position.step = self._own_record.step
        if self._session.protocol is not None:
            self._session.protocol.leave()

    def close(self, error: str | None = None) -> None:
        if self._session.is_closed:
            return
        with suppress(RuntimeError):  # reading a loss fails if the device has
            self._commit_solo_steps()
        self._session.say_goodbye(error)  # first, so that the others do not repeat the round with this node
        self._rounds.close()
        if self._transfers is not None:
            self._transfers.close()
        self._session.close()
        self.adapter = None
        self._final_tensors = {}


def _log_standby(reason: StandbyReason, record: JobRecord | None) -> None:
    if reason == "late":
        logger.warning("This node was left out of the job because it was late, and will join again soon")
        return
    if reason in ("costly", "unshareable"):  # the main node's event explains it
        return
    cause = "the others are faster without it"
    if reason == "slow" and record is not None and not may_divide_microbatches(record):
        cause = "nodes get only whole micro-batches, and it is too slow for one or none is left"
    logger.warning("This node is on standby, because %s. It will get the final model", cause)


def _digest(value: Any) -> str:
    return hashlib.sha256(repr(value).encode()).hexdigest()[:8]
