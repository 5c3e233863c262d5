"""`ElasticNode` on the round protocol: the steps, the rounds and the end of a job, on top of a `NodeSession`."""

from __future__ import annotations

import hashlib
import json
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, TypeVar

from torch import Tensor

from geartrain.common.devices import synchronize
from geartrain.common.errors import RunError
from geartrain.common.job_record import JobPhase, JobRecord, ReplicaSummary, Report, StandbyReason
from geartrain.core.context import Context
from geartrain.core.elastic import Assignment, ElasticLoop, ElasticNode, RepeatStep, optimizer_options
from geartrain.core.gradients.finite import UpdateNorms
from geartrain.core.hooks import LooksAhead, StepHooks
from geartrain.core.membership import DelayableMembership, Members, Membership, SharedState
from geartrain.core.model.checksum import tensor_checksum
from geartrain.elastic.catch_up import Position, Uploads, plan_uploads
from geartrain.elastic.coordinator import Coordinator
from geartrain.elastic.final_state import agree_on_final_tensors, average_differing
from geartrain.elastic.monitor import WatchedExchange
from geartrain.elastic.participant import Participant
from geartrain.elastic.protocol import StepAction
from geartrain.elastic.replay import ReplayedState, ReplayError, UpdateLog, tensors_in
from geartrain.elastic.replica_summary import summarize_replica
from geartrain.elastic.session import POLL_SECONDS, NodeDecision, NodeSession
from geartrain.elastic.state_transfer import PackedState, check_state, known_tensors
from geartrain.elastic.workers import merge_reports
from geartrain.network.channel import Transfers
from geartrain.network.client import Client
from geartrain.network.group import ElasticGroup
from geartrain.network.invite import Invite
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

logger = logging.getLogger(__name__)

_Result = TypeVar("_Result")

_MAX_OWN_FAILURES = 3  # consecutive exchanges that raise on this node although nothing has aborted them
_STANDBY_WEIGHT = 1e-9  # not 0, since all other nodes may be gone


def connect_node(
    ctx: Context, recorder: RankLogRecorder, invite: str, timeout: float, *, is_main: bool, needs_final_model: bool
) -> ElasticNode:
    """Return the node for `join_job`. Raises `ConfigurationError` if the invite cannot be read."""
    loaded = Invite.load(invite)
    if is_main:
        loaded.check_can_launch()
    connect = partial(Client, loaded, timeout=timeout)
    name = loaded.machine_name
    return JobNode(
        ctx,
        recorder,
        connect,
        is_main=is_main,
        timeout=timeout,
        min_nodes=loaded.min_nodes,
        name=name,
        needs_final_model=needs_final_model,
    )


@dataclass(eq=False)
class _NodeMembership(DelayableMembership):
    """The rounds of one strategy.

    Attributes:
        purpose, weight: Those of the open round. They are kept while it is repeated.
        exchange: That of the open round, or None if it has only this node's workers.
        norms, is_void, results: See `Members`.
        taken_report: With look-ahead, the loop's report from the start of the round. Otherwise None.
        step: The `Acknowledgement.step` of that round.
    """

    node: JobNode
    shared_state: SharedState
    local: Members
    purpose: str | None = None
    weight: float = 0.0
    exchange: WatchedExchange | None = None
    norms: UpdateNorms = field(default_factory=UpdateNorms)
    is_void: bool = False
    results: dict[int, dict[str, Any]] | None = None
    taken_report: Report | None = None
    step: int = 0
    must_wait: bool = False
    is_skipped: bool = False

    @property
    def hooks(self) -> StepHooks | None:
        return self.shared_state if isinstance(self.shared_state, StepHooks) else None

    @property
    def look_ahead(self) -> LooksAhead | None:
        return None if self.hooks is None else self.hooks.look_ahead

    @property
    def is_delayed(self) -> bool:
        """Whether `delay_round` was called for a round that has yet to be completed."""
        return self.purpose is not None and self.taken_report is not None and self.taken_report.is_delayed

    def delay_round(self) -> Callable[[bool], bool]:
        return self.node.delay_round(self)

    def start_round(self) -> Members:
        members = self.node.start_round(self)
        self.results = None if self.node.update_log is None else {}
        return replace(members, results=self.results)

    def finish_round(self, succeeded: bool) -> bool:
        is_complete = self.node.finish_round(self, succeeded)
        if is_complete and self.node.update_log is not None:
            self.node.update_log.count_round(self.shared_state)
        return is_complete

    def log_update(self, update: dict[str, Any], mean: Sequence[Tensor]) -> None:
        results = self._take_results()
        if self.node.update_log is not None:
            self.node.update_log.add_round(self.shared_state, update, mean, results)

    def log_mean(self, parameters: Sequence[Tensor]) -> None:
        results = self._take_results()
        if self.node.update_log is not None:
            self.node.update_log.add_mean(parameters, results)

    def _take_results(self) -> list[dict[str, Any]]:
        results = self.results or {}
        return [results.pop(index) for index in sorted(results)]


class JobNode(NodeSession):
    """See `ElasticNode`, and `NodeSession` for the arguments."""

    _memberships: tuple[_NodeMembership, ...] = ()

    def _reset(self) -> None:
        super()._reset()
        self._assignment: Assignment | None = None
        self._is_in_step = False
        self._is_finishing = False
        self._open: _NodeMembership | None = None
        self._awaits_share = False  # since it has downloaded the state
        self._requested_standby_steps = 0
        self._own_failures = 0
        self._postponed_failure: str | None = None  # see `leave`
        self._final_tensors: dict[str, Tensor] = {}

    # --- before training ----------------------------------------------------------------------------------------------

    def membership(self, shared_state: SharedState, local: Members, shard: int = 0) -> Membership:
        if not self._memberships:
            self._reset()
            if self.is_main:  # it must listen for a while before its first step, and can do so while the loop prepares
                self._connect()
        self._shard = shard
        if local.group.size() == 1:  # PyTorch has no backend for some devices, such as Apple's
            channel = Transfers("alone", publish=lambda peer, lane, frame: None).open("alone", ["alone"])
            local = replace(local, group=ElasticGroup(channel, self._recorder), mixes_devices=True)
        self._memberships += (_NodeMembership(self, shared_state, local),)
        return self._memberships[-1]

    @property
    def has_membership(self) -> bool:
        return bool(self._memberships)

    def begin(self, loop: ElasticLoop) -> None:
        self._loop = loop
        check_state(self._state())  # now, and not in the middle of the job when a node asks for it
        self._connect()
        self._shards = tuple(self._workers.share(self._shard))
        self._replica = ReplayedState(loop, [membership.shared_state for membership in self._memberships])
        is_replayable = self._replica.is_worth_replaying(is_sharded=len(set(self._shards)) > 1)
        self._is_replayable = all(self._workers.share(is_replayable))
        if self.is_main:
            self._uploads = Uploads(
                self._transport,
                self._workers,
                self._replica,
                self._state,
                is_sender=self._shards.index(self._shard) == self._workers.rank,
                is_replayable=self._is_replayable,
            )
        shapes, origin = self._fingerprint_model()
        node = loop.introduce(self._own_member().replace(shards=self._shards))
        spec = loop.spec.replace(recipe={**loop.spec.recipe, "checksum of the model's shapes": shapes[:8]})
        if self._workers.rank > 0:
            return
        if self.is_main:
            coordinator = Coordinator(
                self._transport,
                node,
                spec,
                step=loop.step,
                origin=origin,
                saved=self._saved,
                timeout=self._timeout,
                min_nodes=self._min_nodes,
                review=None if self.adapter is None else self.adapter.review,
            )
            self._use_protocol(coordinator)
        else:
            self._participant.begin(node, spec, origin)

    def _fingerprint_model(self) -> tuple[str, str | None]:
        """Return a checksum of the shapes of all shards, and one of the initial state, unless the loop is past that."""
        loop = self._loop
        tensors = loop.tensors()
        trained = {name: parameter for name, parameter in loop.model.named_parameters() if parameter.requires_grad}
        shapes = [f"{name} {parameter.shape} {parameter.dtype}" for name, parameter in trained.items()]
        shapes += [f"{name} {tensors[name].shape}" for name in loop.model.state_dict() if name in tensors]
        values = [tensor_checksum(tensor) for tensor in tensors.values()] if loop.step == 0 else []
        options = [repr(optimizer_options(optimizer)) for optimizer in loop.optimizers]
        workers = self._workers.share([_digest([self._shard, shapes]), _digest([self._shard, values, options])])
        # Sets, because nodes may have different numbers of workers.
        all_shapes = sorted({worker_shapes for worker_shapes, _ in workers})
        all_values = sorted({worker_values for _, worker_values in workers})
        origin = (
            _digest([all_values, loop.order_checksum, loop.spec.chooser or loop.spec.strategy])
            if loop.step == 0
            else None
        )
        return _digest(all_shapes), origin

    # --- steps --------------------------------------------------------------------------------------------------------

    def begin_step(self) -> Assignment | None:
        if self._is_in_step:
            return self._assignment
        if self._has_all_steps():
            return None
        if self._has_delayed_round:
            self._continue_during_round()
        elif not self._synchronize() or self._has_all_steps():
            return None
        assert self.record is not None, "this node is a member"
        step = self._loop.step
        if self._assignment is None or step >= self.record.step:
            self._assignment = _assignment_in(self.record, self.id, step)
        else:  # it has completed a delayed round early, and the others still use the earlier shares
            self._assignment = replace(self._assignment, step=step)
        if self._assignment.fraction > 0:
            self._awaits_share = False
        if self.adapter is not None:
            self.adapter.follow(self.record, step)
        self._is_in_step = True
        return self._assignment

    @property
    def _has_delayed_round(self) -> bool:
        return any(membership.is_delayed for membership in self._memberships)

    def _continue_during_round(self) -> None:
        """Keep the record of the open round, whose commit changes nothing before the step after this one."""
        assert self.record is not None, "this node is a member"
        self.record = self.record.at_step(self._loop.step)
        if self.is_main:
            decision, _, _ = self._share_decision(lambda: self._with_uploads("train"), is_leaving=False)
            self._serve_state(decision)

    def planned_share(self, step: int) -> range:
        return range(0) if self.record is None else self.record.share(self.id, step)

    def _has_all_steps(self) -> bool:
        if self.record is None:
            last_step = self._loop.spec.steps if self.is_main else None
        else:
            last_step = self.record.spec.steps if self.record.end_step is None else self.record.end_step
        return last_step is not None and self._loop.step >= last_step

    def end_step(self) -> None:
        self._is_in_step = False
        if self.final_step is not None:
            return
        self._loop.step += 1
        self._note_step()
        if self.has_left:
            return
        requests = self._workers.share([self._leave_time < math.inf, self._leave_failure or self._postponed_failure])
        if any(is_leaving for is_leaving, _ in requests):
            self._complete_updates()
            # Before the loop saves, which the others need not wait for.
            self._leave_job(next((failure for _, failure in requests if failure is not None), None))

    def leave(self, failure: str | None = None) -> None:
        if failure is not None and self._has_delayed_round:  # That round is from before the error, and so is sound.
            self._postponed_failure = self._postponed_failure or failure
            failure = None
        super().leave(failure)

    def _note_step(self) -> None:
        if self._protocol is not None:
            self._protocol.step = self._loop.step

    def _decide(self, poll: Callable[[], NodeDecision], *, is_in_round: bool = True) -> NodeDecision:
        decision = super()._decide(poll, is_in_round=is_in_round)
        if self.record is not None:
            self.record = self.record.at_step(self._loop.step)
        return decision

    def _synchronize(self) -> bool:
        """Wait until this node and all joining ones are members. Return False if it is out of the job."""
        self._note_step()
        is_joining = not self._has_joined
        try:
            while not self.has_left and self.final_step is None:
                poll = self._poll_main_step if self.is_main else self._poll_other_step
                decision = self._decide(poll, is_in_round=self._open is not None)
                if decision.action == "train":
                    self._has_joined = True
                    self._serve_state(decision)
                    if is_joining:
                        self._load_local_position()
                    return True
                # The state is neither sent nor replaced in the middle of a round, nor before its mean is applied.
                has_open_round = self._open is not None
                self._complete_updates()
                if has_open_round:
                    continue
                if decision.action == "end":
                    self._end_job()
                elif decision.action == "quit":
                    self._leave_job(None)
                elif decision.standby_reason is not None:
                    self._stand_by(decision.standby_reason)
                elif decision.action in ("pause", "download"):
                    is_joining = is_joining or decision.action == "download"
                    self._transfer_state(decision)
            return False
        finally:
            self._download.close()
            if self._uploads is not None:
                self._uploads.resume()
            if isinstance(self._protocol, Participant):
                self._protocol.request_download(None)

    def _poll_main_step(self) -> NodeDecision:
        coordinator = self._protocol
        assert isinstance(coordinator, Coordinator), "this is the first worker of the main node"
        action = coordinator.poll_step(is_finishing=self._is_finishing)
        if action not in ("train", "pause") or (action == "pause" and self._open is not None):
            return NodeDecision(action=action)
        return self._with_uploads(action)

    def _with_uploads(self, action: StepAction) -> NodeDecision:
        coordinator = self._protocol
        assert isinstance(coordinator, Coordinator), "this is the first worker of the main node"
        routes = plan_uploads(coordinator.latest, coordinator.waiting_nodes(), coordinator.awaited_downloads())
        return NodeDecision(action=action, uploads=routes)

    def _poll_other_step(self) -> NodeDecision:
        participant = self._participant
        if participant.latest is None or participant.latest.member(self.id) is None:
            participant.node = self._loop.introduce(participant.node)
        participant.can_catch_up = self._is_replayable and not self._download.has_failed
        action = participant.poll_step(is_finishing=self._is_finishing)
        record = participant.latest
        if record is None:
            return NodeDecision(action="wait")
        if action == "stand by":
            return NodeDecision(action=action, standby_reason=record.standby.get(self.id, "requested"))
        is_outsider = not record.member(self.id) and not record.joiner(self.id)
        can_follow = self._is_replayable and record.phase is JobPhase.TRAINING and record.end_step is None
        if action == "wait" and is_outsider and can_follow:
            action = "download"
        if action != "download" or self._open is not None:
            return NodeDecision(action=action)
        route = self._download.plan(record, participant.node)
        participant.request_download(None if route is None else route.request)
        return NodeDecision(action=action, download=route)

    def _load_local_position(self) -> None:
        assert self.record is not None, "this node is a member"
        member = self.record.member(self.id)
        if not self.is_main and member is not None and member.data_id in self.record.local_positions:
            self._loop.load_local_position(self.record.local_positions[member.data_id])

    def request_standby(self, steps: int) -> None:
        self._requested_standby_steps = steps

    def _stand_by(self, reason: StandbyReason) -> None:
        """Wait outside the job, so that no exchange depends on this node."""
        self._requested_standby_steps = 0
        self._download.close()
        if self._workers.rank == 0:
            self._participant.request_download(None)
            _log_standby(reason, self._loop.spec.microbatch)

        def poll() -> NodeDecision:
            is_over = self._participant.poll_standby()
            record = self._participant.latest
            assert record is not None, "a main node has put this one on standby"
            self._loop.on_standby(record)
            return NodeDecision(action="found" if is_over else "wait", job_step=record.step)

        decision = self._decide(poll, is_in_round=False)
        # One skipped step hardly changes the speed, but lets the next measurement replace the earlier ones.
        skipped_steps = max(1, decision.job_step - self._loop.step) if reason == "slow" else 1
        speed = self._loop.speed_after_standby(skipped_steps)
        if self._workers.rank == 0:
            self._participant.node = self._participant.node.replace(speed=speed)

    # --- the state of a joining node ----------------------------------------------------------------------------------

    @property
    def update_log(self) -> UpdateLog | None:
        """Collects this worker's updates while other nodes catch up with it."""
        return None if self._uploads is None else self._uploads.log

    def _serve_state(self, decision: NodeDecision) -> None:
        """On the main node, run the uploads of `decision`, and ask for the pauses that they need."""
        if self._uploads is None:
            return
        assert self.record is not None, "the main node is always a member"
        is_paused = decision.action == "pause"
        look_aheads = [membership.look_ahead for membership in self._memberships]
        is_in_round = self._open is not None or any(each.has_pending_mean for each in look_aheads if each is not None)
        position = Position(
            state_id=self.record.state_id,
            step=self._loop.step,
            is_paused=is_paused,
            # A follower can continue from here unless it would miss the start of a round, or the step of a pause.
            can_continue=not is_in_round and (is_paused or not self.record.joining),
            is_round_logged=self._open is None or self._open.results is not None or self.update_log is None,
        )
        requests = self._uploads.serve(decision.uploads, position)
        if isinstance(self._protocol, Coordinator):
            hooks = self._memberships[0].shared_state
            steps_per_round = hooks.steps_per_round if isinstance(hooks, StepHooks) else 1
            for request in requests:
                self._protocol.request_pause(request.node_id, request.seconds, request.round_seconds / steps_per_round)

    def _transfer_state(self, decision: NodeDecision) -> None:
        synchronize(self._ctx.device)  # the transfers' threads do not use the loop's stream
        self._serve_state(decision)
        state = self._download.poll(decision.download, self._known_tensors)
        if state is not None:
            with self.busy():
                self._load_state(state)
            return
        with self._recorder.record_blocked_time("state of a node"):
            if self._workers.rank == 0:
                self._transport.wait(POLL_SECONDS)
            self._workers.share(None)  # a node counts as waiting only if all its workers wait here

    def _known_tensors(self) -> PackedState:
        with self.busy():
            tensors = [*self._loop.tensors().values(), *tensors_in(self._state())]
            return known_tensors(tensors, self._replica.frozen_parameters)

    def _state(self) -> dict[str, Any]:
        """Return what a joining node needs."""
        record = self.record
        state: dict[str, Any] = {"record": record and record.encode().decode(), "loop": self._loop.state_dict()}
        if record is not None and record.is_finished:
            state["final"] = self._loop.tensors()
        else:
            state["strategies"] = [membership.shared_state.shared_state_dict() for membership in self._memberships]
        return state

    def _load_state(self, state: dict[str, Any]) -> None:
        record = JobRecord.model_validate_json(state["record"])
        if "updates" in state:
            replayed = self._replay(state, record)
            if replayed is None:
                return
            state = replayed
        if record.is_finished:
            self._final_tensors = state["final"]
            self._loop.load_tensors(self._final_tensors)
        else:
            for membership, shared in zip(self._memberships, state["strategies"], strict=True):
                membership.shared_state.load_shared_state_dict(shared)
                membership.purpose = None
        self._loop.load_state_dict(state["loop"])
        self._awaits_share = True
        self._assignment = None
        self._note_step()
        if self._workers.rank == 0:
            self._participant.adopt(record, can_continue=state["can_continue"])

    def _replay(self, received: dict[str, Any], record: JobRecord) -> dict[str, Any] | None:
        """Return the state that the updates lead to, or None if that is not the main node's on any worker."""
        state = None
        with suppress(ReplayError):
            state = self._replica.replay(received)
        if all(self._workers.share(state is not None)):
            return state
        reason = "repeating the main node's updates gave another result, as with an optimizer that draws random numbers"
        self._download.fail(reason)
        if self._workers.rank == 0:
            logger.warning("This node downloads the state again while the others wait, because %s", reason)
            self._participant.adopt(record, can_continue=False)
        return None

    # --- rounds -------------------------------------------------------------------------------------------------------

    def start_round(self, membership: _NodeMembership) -> Members:
        """See `Membership.start_round`."""
        self._complete_open_round()
        membership.norms = UpdateNorms()
        if membership.purpose is None:
            membership.is_void = False
            prefix = "finish" if self._is_finishing else "update"
            membership.purpose = f"{prefix} {self._memberships.index(membership)} in step {self._loop.step}"
            membership.weight = 0.0
            if self._assignment is not None and not self._awaits_share:
                membership.weight = self._loop.round_weight(self._assignment)
            membership.taken_report = None
            if membership.look_ahead is not None:
                report = self._loop.take_report()
                membership.taken_report = report.replace(standby_steps=self._requested_standby_steps)
                membership.step = self._step_of_commit
                membership.is_skipped = report.has_overflow

        share = None
        repeats_steps = self.record is not None and self.record.spec.repeats_steps and membership.look_ahead is None
        if self._is_in_step and self._assignment is not None and repeats_steps:
            share = range(self._assignment.start, self._assignment.stop)
        record = self._open_round(membership.purpose, share)
        if record is None and share is not None:
            membership.purpose = None
            self._is_in_step = False
            raise RepeatStep
        self._open = membership
        membership.must_wait = True
        if record is None:
            is_void = membership.is_void
            return replace(membership.local, rejoined=is_void, is_void=is_void, norms=membership.norms)

        membership.exchange, members = self._open_round_exchange(record, membership.purpose)
        member = record.member(self.id)
        assert member is not None, "only members open rounds"
        # Only what the last commit has decided is the same for all members, whenever they open the round.
        precedes_pause = record.is_delayed and record.pause_step is not None
        membership.must_wait = precedes_pause or members.group.size() == 1
        return replace(members, rejoined=member.is_muted, node_share=membership.weight, norms=membership.norms)

    def finish_round(self, membership: _NodeMembership, succeeded: bool) -> bool:
        """See `Membership.finish_round`."""
        exchange = membership.exchange
        membership.exchange = None
        is_abandoned = self._open is not membership
        if not is_abandoned:
            self._open = None
        if exchange is None:
            if not succeeded:
                raise RunError(f"an exchange among this node's own workers has failed in step {self._loop.step + 1}")
            if not membership.is_void and not all(self._workers.share(membership.norms.are_finite())):
                membership.is_void = True
                membership.is_skipped = True
                if membership.taken_report is None:
                    self._loop.skip_update()
                return False
            if membership.taken_report is not None:
                contribution, _ = membership.norms.read()
                is_empty = all(self._workers.share(contribution is None))
                membership.is_skipped = membership.is_skipped or is_empty
        elif is_abandoned:
            self._close_exchange(exchange)
            return False
        elif not self._commit_round(membership, exchange, succeeded):
            return False
        membership.purpose = None
        if self._postponed_failure is not None:
            self.leave(self._postponed_failure)
        return True

    def _commit_round(self, membership: _NodeMembership, exchange: WatchedExchange, succeeded: bool) -> bool:
        report = None
        if succeeded:
            report = membership.taken_report or self._loop.report()
            membership.norms.start_reading()
            if not report.is_delayed:
                report = report.replace(replica=self._summarize_replica(membership, exchange))
            report = _with_norms(report, membership.norms)
        step = None if membership.taken_report is None else membership.step
        if not self._finish_exchange(exchange, report, step=step):
            return False
        assert self.record is not None, "the round was committed"
        self.rounds_by_num_nodes[exchange.num_nodes] += 1
        membership.is_skipped = _is_skipped(self.record)
        if membership.taken_report is None:
            self._loop.on_commit(self.record)
        else:
            self._loop.on_taken_commit(self.record)
        return True

    def _summarize_replica(self, membership: _NodeMembership, exchange: WatchedExchange) -> ReplicaSummary | None:
        hooks = membership.hooks
        if exchange.num_nodes == 1 or hooks is None or not (tensors := hooks.replica_tensors()):
            return None
        assert membership.purpose is not None, "the round is open"
        summary = summarize_replica(tensors, membership.purpose, hooks.steps_per_round)
        return summary.replace(has_omitted_update=self._loop.has_omitted_update)

    def delay_round(self, membership: _NodeMembership) -> Callable[[bool], bool]:
        """See `DelayableMembership.delay_round`."""
        exchange = membership.exchange
        assert exchange is not None and membership.taken_report is not None, "otherwise the round must wait"
        replica = self._summarize_replica(membership, exchange)
        membership.taken_report = membership.taken_report.replace(is_delayed=True, replica=replica)
        return partial(self._acknowledge, exchange, membership.taken_report, membership.norms, membership.step)

    def _acknowledge(
        self, exchange: WatchedExchange, report: Report, norms: UpdateNorms, step: int, succeeded: bool
    ) -> bool:
        """Get a round committed from a background task. This changes nothing here, since `finish_round` follows."""
        if not succeeded:
            self._monitor.abort(exchange, "it has raised an error on this node")
        text = _with_norms(report, norms).encode().decode() if succeeded else None
        try:
            is_accepted = self._send_acknowledgement(self._background_workers.share(text), step)
            return self.is_main and self._background_workers.share(is_accepted)[0]
        except RuntimeError:  # another worker has ended, which the training thread reports
            return False

    def _send_acknowledgement(self, texts: Sequence[Any], step: int) -> bool:
        """Return whether this worker has committed the round with the workers' reports, and has a result to apply."""
        protocol = self._protocol
        if protocol is None or None in texts:
            return False
        merged = merge_reports([Report.model_validate_json(text) for text in texts], self._shards)
        while not protocol.acknowledge(merged, step) and self._leave_time == math.inf:
            self._transport.wait(POLL_SECONDS)
        if not isinstance(protocol, Coordinator):
            return False
        return protocol.poll_commit(merged, step) == "apply" and not _is_skipped(protocol.latest)

    def all_gather(self, value: Any) -> list[Any] | None:
        self._complete_open_round()
        return self._gather(f"gather in step {self._loop.step}", Report(value=value))

    def average(self, tensors: Mapping[str, Tensor]) -> dict[str, Tensor] | None:
        if not any(self._workers.share(bool(tensors))):
            return {}
        return self._run_round(
            "average", lambda members: average_differing(tensors, self._replica_weight(), members.group)
        )

    def _run_round(self, purpose: str, run: Callable[[Members], _Result]) -> _Result | None:
        """Call `run` on all members, and again if one is lost. So it must change no state."""
        self._complete_open_round()
        purpose = f"{purpose} in step {self._loop.step}"
        while (record := self._open_round(purpose)) is not None:
            exchange, members = self._open_round_exchange(record, purpose)
            result = None
            report = None
            with suppress(RuntimeError):
                result = run(members)
                report = Report()
            if self._finish_exchange(exchange, report):
                return result
        return None

    def _replica_weight(self) -> float:
        """Return this worker's weight in a mean of replicas. On standby, its batch-norm statistics are outdated."""
        fraction = 0.0 if self._assignment is None else self._assignment.fraction
        return max(fraction, _STANDBY_WEIGHT) / self._ctx.num_workers

    def _gather(self, purpose: str, own: Report) -> list[Any] | None:
        capacity = self._loop.report()
        while self._open_round(purpose) is not None:
            if self._commit(own.replace(speed=capacity.speed, max_share=capacity.max_share)):
                assert self.record is not None, "the round was committed"
                return [report.value for report in self.record.reports.values()]
        return None

    def _complete_open_round(self) -> None:
        """Commit a delayed round now. Abandon a round that a forward pass has opened, so that it is repeated."""
        if self._open is not None and isinstance(self._open.shared_state, StepHooks):
            self._open.shared_state.wait_for_transfers()
        if self._open is not None and self._open.exchange is not None:
            self._open.exchange.group.abort("another round has begun")
            self._abandon_round()
        self._open = None

    def _complete_updates(self) -> None:
        """Complete the open round, and with look-ahead apply its mean."""
        self._complete_open_round()
        for membership in self._memberships:
            if membership.look_ahead is not None:
                membership.look_ahead.apply_last_mean()

    def _abandon_round(self) -> None:
        if self._protocol is not None:
            self._protocol.abandon_round()

    def _open_round(self, purpose: str, share: range | None = None) -> JobRecord | None:
        """Return the record of the next round, or None if this node cannot take part. See `poll_round`."""
        if self.has_left or self.final_step is not None:
            return None
        decision = self._decide(lambda: NodeDecision(action=self._rounds.poll_round(purpose, share)))
        return self.record if decision.action == "exchange" else None

    def _open_round_exchange(self, record: JobRecord, purpose: str) -> tuple[WatchedExchange, Members]:
        return self._open_exchange(_digest([record.round_id, purpose]), record)

    def _finish_exchange(
        self, exchange: WatchedExchange, report: Report | None, *, step: int | None = None, ends_job: bool = False
    ) -> bool:
        """Return whether the round was committed. `report` is None if the exchange has failed on this worker."""
        is_own_failure = report is None and not exchange.group.is_aborted_externally
        if self._leave_failure is not None:
            report = None
        if report is None:
            self._monitor.abort(exchange, "it has raised an error on this node")
        outcomes = self._workers.share([report and report.encode().decode(), is_own_failure])
        is_committed = False
        if all(text is not None for text, _ in outcomes):
            reports = [Report.model_validate_json(text) for text, _ in outcomes]
            is_committed = self._commit(merge_reports(reports, self._shards), step=step, ends_job=ends_job)
        else:
            self._abandon_round()

        if is_committed:
            self._own_failures = 0
        else:
            exchange.group.abort("the round was not committed")
            latest = None if self._protocol is None else self._protocol.latest
            if latest is None or latest.end_step is None:  # otherwise the main node has only stopped early
                logger.info("The exchange of step %d has failed: %s", self._loop.step + 1, exchange.group.error)
            self._own_failures += any(is_own for _, is_own in outcomes)
        self._close_exchange(exchange)
        if self._own_failures >= _MAX_OWN_FAILURES:
            cause = f" ({exchange.group.error})" if exchange.group.channel.is_error_local else ""
            self._leave_job(f"{self._own_failures} exchanges in a row have raised an error on this node{cause}")
        return is_committed

    @property
    def _step_of_commit(self) -> int:
        return self._loop.step + 1 if self._is_in_step else self._loop.step

    def _commit(self, report: Report, *, step: int | None = None, ends_job: bool = False) -> bool:
        """Acknowledge the open round, and return whether it was committed. A taken report comes with its `step`."""
        if self.has_left:
            return False
        if step is None:
            step = self._step_of_commit
            report = report.replace(standby_steps=self._requested_standby_steps)
        decision = self._decide(lambda: NodeDecision(action=self._rounds.poll_commit(report, step, ends_job=ends_job)))
        return decision.action == "apply"

    # --- finishing ----------------------------------------------------------------------------------------------------

    def finish(self, finish_strategy: Callable[[], None]) -> None:
        self._is_in_step = False
        self._complete_open_round()
        self._is_finishing = True
        has_finished_strategy = False
        while self._synchronize():
            assert self.record is not None, "this node is a member"
            self._assignment = self._assignment or _assignment_in(self.record, self.id, self._loop.step)
            # Members that are still training drop out of this round, and later download the final model.
            if self._gather(f"finish after step {self._loop.step}", Report()) is not None:
                finish_strategy()
                has_finished_strategy = True
                self._commit_final_model()
        if self.has_left and self.record is not None and self.record.is_finished:  # it was only serving other nodes
            self.has_left = False
            self.failure = None
            self._end_job()
        if self.final_step is not None and not has_finished_strategy:
            finish_strategy()
            self._loop.load_tensors(self._final_tensors)

    def _commit_final_model(self) -> None:
        purpose = "final model"
        while (record := self._open_round(purpose)) is not None:
            exchange, members = self._open_round_exchange(record, purpose)
            receivers = [rank for rank, node in enumerate(members.nodes) if record.members[node].needs_final_model]
            tensors = {}
            report = None
            with suppress(RuntimeError):
                tensors = agree_on_final_tensors(self._loop, self._replica_weight(), members.group, receivers)
                report = Report()
            if self._finish_exchange(exchange, report, ends_job=True):
                self._loop.load_tensors(tensors)
                return

    def _end_job(self) -> None:
        assert self.record is not None, "this node has the final state"
        self.final_step = self.record.step
        self._loop.step = self.record.step
        if self._protocol is not None:
            self._protocol.leave()

    def close(self, error: str | None = None) -> None:
        if self._protocol is not None:  # first, so that the others do not repeat the round with this node
            self._protocol.leave(error or self._leave_failure or self._postponed_failure)
        for membership in self._memberships:
            if membership.exchange is not None:
                membership.exchange.group.abort("a member has left")
                self._close_exchange(membership.exchange)
        super().close(error)
        self.adapter = None
        self._memberships = ()
        self._final_tensors = {}


def _is_skipped(record: JobRecord) -> bool:
    """Return whether no member applies the result of the last commit."""
    is_empty = all(report.update_norm is None for report in record.reports.values())
    return record.is_update_skipped or is_empty


def _with_norms(report: Report, norms: UpdateNorms) -> Report:
    contribution, result = norms.read()
    return report.replace(update_norm=contribution, is_result_finite=math.isfinite(result))


def _assignment_in(record: JobRecord, node_id: str, step: int) -> Assignment:
    member = record.member(node_id)
    assert member is not None, "only members get assignments"
    if record.spec.batch is None:
        fraction = len(member.shards) / sum(len(other.shards) for other in record.members)
    else:
        fraction = (member.stop - member.start) / record.spec.batch
    return Assignment(step=step, start=member.start, stop=member.stop, fraction=fraction)


def _log_standby(reason: StandbyReason, unit: int | None) -> None:
    if reason == "late":
        logger.warning("This node was left out of the job because it was late, and will join again soon")
        return
    if reason == "costly":  # the main node's event has the numbers
        return
    cause = "the others are faster without it"
    if reason == "slow" and unit is not None:
        cause = f"nodes get whole micro-batches of {unit} samples, and it is too slow for one or none is left"
    logger.warning("This node is on standby, because %s. It will get the final model", cause)


def _digest(value: Any) -> str:
    return hashlib.sha256(json.dumps(value).encode()).hexdigest()[:32]
