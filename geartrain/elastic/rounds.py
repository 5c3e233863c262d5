"""One node's rounds: those of its strategies, and its own small ones, such as a gather.

    open        the workers get the members from the record, and a group of those that hold their shard
    exchange    the strategy's part
    commit      the workers merge their reports, and the first one acknowledges the round and waits for the verdict

With look-ahead, the report is taken when the round opens, and a background task acknowledges it during the next step.
A node that has dropped out completes its step with rounds among its own workers, which are never committed.
A contribution that is not finite is rejected only after the exchange: an earlier check would wait for the device in
the backward pass, and the shards of a node would have to agree.
"""

from __future__ import annotations

import hashlib
import logging
import math
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, TypeVar

from geartrain.common.errors import RunError
from geartrain.common.job_record import JobRecord, Report
from geartrain.common.sharing import AuditReport
from geartrain.core.elastic import Loop, LoopSetup
from geartrain.core.gradients.finite import UpdateNorms
from geartrain.core.hooks import LooksAhead, StepHooks
from geartrain.core.membership import DelayableMembership, Members, RepeatStep, SharedState
from geartrain.elastic.coordinator import Coordinator
from geartrain.elastic.monitor import WatchedExchange
from geartrain.elastic.protocol import RoundProtocol
from geartrain.elastic.replica_summary import summarize_replica
from geartrain.elastic.session import POLL_SECONDS, NodeDecision, Session, StepPhase
from geartrain.elastic.work_log import WorkLog
from geartrain.elastic.workers import NodeWorkers, merge_reports
from geartrain.network.channel import Transfers
from geartrain.network.group import ElasticGroup

logger = logging.getLogger(__name__)

_Result = TypeVar("_Result")

_MAX_OWN_FAILURES = 3  # consecutive exchanges that raise on this node although nothing has aborted them


@dataclass(eq=False)
class NodeMembership(DelayableMembership):
    """The rounds of one strategy.

    Attributes:
        purpose, weight: Those of the open round. They are kept while it is repeated.
        exchange: That of the open round, or None if it has only this node's workers.
        norms, is_void: See `Members`.
        taken_report: With look-ahead, the loop's report from the start of the round. Otherwise None.
        step: The `Acknowledgement.step` of that round.
    """

    rounds: NodeRounds
    shared_state: SharedState
    local: Members
    purpose: str | None = None
    weight: float = 0.0
    exchange: WatchedExchange | None = None
    norms: UpdateNorms = field(default_factory=UpdateNorms)
    is_void: bool = False
    taken_report: Report | None = None
    step: int = 0
    must_wait: bool = False
    is_skipped: bool = False
    delivered_fraction: float = 1.0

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
        return self.rounds.delay_round(self)

    def start_round(self) -> Members:
        return self.rounds.start_round(self)

    def finish_round(self, succeeded: bool) -> bool:
        return self.rounds.finish_round(self, succeeded)


class NodeRounds:
    """The rounds of one `Session`, of which only one is open at a time.

    Args:
        background_workers: The node's workers, for the task that acknowledges a delayed round.

    Attributes:
        by_num_nodes: See `ElasticNode.rounds_by_num_nodes`.
        work: It exists after `begin`.
    """

    work: WorkLog
    _loop: Loop

    def __init__(self, session: Session, background_workers: NodeWorkers) -> None:
        self.memberships: list[NodeMembership] = []
        self.by_num_nodes = Counter[int]()
        self._session = session
        self._position = session.position
        self._background_workers = background_workers
        self._open: NodeMembership | None = None
        self._own_failures = 0

    def add_membership(self, shared_state: SharedState, local: Members) -> NodeMembership:
        """See `ElasticNode.membership`."""
        if local.group.size() == 1:  # PyTorch has no backend for some devices, such as Apple's
            channel = Transfers("alone", publish=lambda peer, lane, frame: None).open("alone", ["alone"])
            local = replace(local, group=ElasticGroup(channel, self._session.recorder), mixes_devices=True)
        self.memberships.append(NodeMembership(self, shared_state, local))
        return self.memberships[-1]

    def begin(self, loop: Loop, setup: LoopSetup) -> None:
        """Call before the first round."""
        self._loop = loop
        self.work = WorkLog(setup)

    @property
    def is_open(self) -> bool:
        """Whether a strategy has started a round, and has not finished it."""
        return self._open is not None

    @property
    def is_delayed(self) -> bool:
        """Whether a round is being completed in the background."""
        return any(membership.is_delayed for membership in self.memberships)

    # --- the rounds of strategies -------------------------------------------------------------------------------------

    def start_round(self, membership: NodeMembership) -> Members:
        """See `Membership.start_round`."""
        self.complete_open_round()
        membership.norms = UpdateNorms()
        if membership.purpose is None:
            self._describe_new_round(membership)
        assert membership.purpose is not None, "a repeated round keeps it"

        share = None if membership.look_ahead is not None else self._share_to_repeat()
        record = self._open_round(membership.purpose, share)
        if record is None and share is not None:
            membership.purpose = None
            self._position.phase = StepPhase.BETWEEN_STEPS
            self.work.clear()
            raise RepeatStep
        self._open = membership
        membership.must_wait = True
        if record is None:
            is_void = membership.is_void
            return replace(membership.local, rejoined=is_void, is_void=is_void, norms=membership.norms)

        membership.exchange, members = self._open_exchange(record, membership.purpose)
        member = record.member(self._session.id)
        assert member is not None, "only members open rounds"
        # Only what the last commit has decided is the same for all members, whenever they open the round.
        precedes_pause = record.is_delayed and record.pause_step is not None
        membership.must_wait = precedes_pause or members.group.size() == 1
        return replace(members, rejoined=member.is_muted, node_share=membership.weight, norms=membership.norms)

    def _describe_new_round(self, membership: NodeMembership) -> None:
        position = self._position
        prefix = "finish" if position.phase is StepPhase.FINISHING else "update"
        membership.purpose = f"{prefix} {self.memberships.index(membership)} in step {position.step}"
        membership.weight = self._own_weight()
        membership.is_void = False
        membership.delivered_fraction = 1.0
        membership.taken_report = None
        if membership.look_ahead is not None:
            membership.taken_report = self._report()
            self.work.clear()
            membership.step = self._step_of_commit
            membership.is_skipped = membership.taken_report.has_overflow

    def _own_weight(self) -> float:
        """Return `Members.node_share`. It is 0 for a node that has trained on nothing since it got the state."""
        position = self._position
        if position.assignment is None or position.record is None or position.awaits_share:
            return 0.0
        if position.record.spec.batch is None:
            return position.assignment.fraction
        return self._loop.step_weight  # the workers' weights are already relative to the global batch

    def _share_to_repeat(self) -> range | None:
        """Return the share of the open step, if the loop repeats that once it has another."""
        position = self._position
        if position.phase is not StepPhase.IN_STEP or position.assignment is None or position.record is None:
            return None
        return (
            range(position.assignment.start, position.assignment.stop) if position.record.spec.repeats_steps else None
        )

    def _report(self) -> Report:
        return self._loop.complete_report(self.work.report())

    def finish_round(self, membership: NodeMembership, succeeded: bool) -> bool:
        """See `Membership.finish_round`."""
        exchange = membership.exchange
        membership.exchange = None
        is_abandoned = self._open is not membership
        if not is_abandoned:
            self._open = None
        if exchange is None:
            is_complete = self._finish_own_round(membership, succeeded)
        elif is_abandoned:
            self._session.close_exchange(exchange)
            is_complete = False
        else:
            is_complete = self._commit_round(membership, exchange, succeeded)
        if is_complete:
            membership.purpose = None
            request = self._session.leave_request
            if request.postponed_failure is not None:
                request.make(request.postponed_failure)
        return is_complete

    def _finish_own_round(self, membership: NodeMembership, succeeded: bool) -> bool:
        workers = self._session.workers
        if not succeeded:
            raise RunError(f"an exchange among this node's own workers has failed in step {self._position.step + 1}")
        if not membership.is_void and not all(workers.share(membership.norms.are_finite())):
            membership.is_void = True
            membership.is_skipped = True
            if membership.taken_report is None:
                self._loop.skip_update()
            return False
        if membership.taken_report is not None:
            contribution, _ = membership.norms.read()
            is_empty = all(workers.share(contribution is None))
            membership.is_skipped = membership.is_skipped or is_empty
        return True

    def _commit_round(self, membership: NodeMembership, exchange: WatchedExchange, succeeded: bool) -> bool:
        is_taken = membership.taken_report is not None
        report = None
        if succeeded:
            report = membership.taken_report or self._report()
            membership.norms.start_reading()
            if not report.is_delayed:
                report = self._with_replica(report, membership, exchange)
            report = _with_norms(report, membership.norms)
        if not self._finish_exchange(exchange, report, membership.step if is_taken else self._step_of_commit):
            return False
        record = self._position.record
        assert record is not None, "the round was committed"
        self.by_num_nodes[exchange.num_nodes] += 1
        membership.is_skipped = _is_skipped(record)
        membership.delivered_fraction = record.delivered_fraction
        if not is_taken:
            self.work.clear()
        self._loop.on_commit(record)
        if not is_taken and record.is_update_skipped:
            self._loop.skip_update()
        return True

    def _with_replica(self, report: Report, membership: NodeMembership, exchange: WatchedExchange) -> Report:
        hooks = membership.hooks
        if exchange.num_nodes == 1 or hooks is None or not (tensors := hooks.replica_tensors()):
            return report
        assert membership.purpose is not None, "the round is open"
        replica = summarize_replica(tensors, membership.purpose, hooks.steps_per_round)
        return report.replace(replica=replica, has_omitted_update=self._loop.has_omitted_update)

    def complete_open_round(self) -> None:
        """Commit a delayed round now. Abandon a round that a forward pass has opened, so that it is repeated."""
        if self._open is not None and self._open.hooks is not None:
            self._open.hooks.wait_for_transfers()
        if self._open is not None and self._open.exchange is not None:
            self._open.exchange.group.abort("another round has begun")
            self._abandon_round()
        self._open = None

    def complete_updates(self) -> None:
        """Complete the open round, and with look-ahead apply its mean."""
        self.complete_open_round()
        for membership in self.memberships:
            if membership.look_ahead is not None:
                membership.look_ahead.apply_last_mean()

    def close(self) -> None:
        """Give up any open exchange, and release the strategies."""
        for membership in self.memberships:
            if membership.exchange is not None:
                membership.exchange.group.abort("a member has left")
                self._session.close_exchange(membership.exchange)
        self.memberships = []

    # --- delayed rounds -----------------------------------------------------------------------------------------------

    def delay_round(self, membership: NodeMembership) -> Callable[[bool], bool]:
        """See `DelayableMembership.delay_round`."""
        exchange = membership.exchange
        assert exchange is not None and membership.taken_report is not None, "otherwise the round must wait"
        membership.taken_report = self._with_replica(
            membership.taken_report.replace(is_delayed=True), membership, exchange
        )
        return partial(self._acknowledge, exchange, membership.taken_report, membership.norms, membership.step)

    def _acknowledge(
        self, exchange: WatchedExchange, report: Report, norms: UpdateNorms, step: int, succeeded: bool
    ) -> bool:
        """Get a round committed from a background task. This changes nothing here, since `finish_round` follows."""
        if not succeeded:
            self._session.monitor.abort(exchange, "it has raised an error on this node")
        text = _with_norms(report, norms).encode().decode() if succeeded else None
        try:
            is_accepted = self._send_acknowledgement(self._background_workers.share(text), step)
            return self._session.options.is_main and self._background_workers.share(is_accepted)[0]
        except RuntimeError:  # another worker has ended, which the training thread reports
            return False

    def _send_acknowledgement(self, texts: Sequence[Any], step: int) -> bool:
        """Return whether this worker has committed the round with the workers' reports, and has a result to apply."""
        session = self._session
        protocol = session.protocol
        if protocol is None or None in texts:
            return False
        merged = self._merge(texts)
        while not protocol.acknowledge(merged, step) and not session.leave_request.is_made:
            session.transport.wait(POLL_SECONDS)
        if not isinstance(protocol, Coordinator):
            return False
        return protocol.poll_commit(merged, step) == "apply" and not _is_skipped(protocol.latest)

    # --- the node's own rounds ----------------------------------------------------------------------------------------

    def run(
        self,
        purpose: str,
        exchange: Callable[[Members], _Result],
        *,
        value: Any = None,
        audit: AuditReport | None = None,
        precedes_step: bool = False,
        ends_job: bool = False,
    ) -> _Result | None:
        """Call `exchange` on all members until a round is committed. Return None if this node has dropped out.

        Args:
            exchange: It must change no state, since it is called again if a member is lost.
            value, audit: See `Report`.
            precedes_step: Whether the open step has yet to be computed, so that the commit must not count it.
        """
        self.complete_open_round()
        purpose = f"{purpose} in step {self._position.step}"
        while (record := self._open_round(purpose)) is not None:
            watched, members = self._open_exchange(record, purpose)
            result = None
            report = None
            with suppress(RuntimeError):
                result = exchange(members)
                report = Report(value=value, audit=audit, speed=self.work.meter.speed)
            step = self._position.step if precedes_step else self._step_of_commit
            if self._finish_exchange(watched, report, step, ends_job=ends_job):
                return result
        return None

    def commit_solo_steps(self) -> JobRecord | None:
        """Report the work of steps without rounds, and return the record of that commit; see `solo.py`."""
        step = self._position.step
        if self._open_round(f"update alone in step {step}") is None or not self._commit(self._report(), step, False):
            return None
        record = self._position.record
        assert record is not None, "the round was committed"
        self.work.clear()
        self._loop.on_commit(record)
        return record

    def gather(self, purpose: str, value: Any) -> list[Any] | None:
        """See `ElasticNode.all_gather`. The values travel with the reports."""
        if self.run(purpose, lambda members: True, value=value) is None:
            return None
        assert self._position.record is not None, "the round was committed"
        return [report.value for report in self._position.record.reports.values()]

    # --- opening and committing ---------------------------------------------------------------------------------------

    def _open_round(self, purpose: str, share: range | None = None) -> JobRecord | None:
        """Return the record of the next round, or None if this node cannot take part. See `poll_round`."""
        if self._position.is_out:
            return None
        decision = self._session.decide(lambda protocol: NodeDecision(action=protocol.poll_round(purpose, share)))
        return self._position.record if decision.action == "exchange" else None

    def _open_exchange(self, record: JobRecord, purpose: str) -> tuple[WatchedExchange, Members]:
        name = hashlib.sha256(f"{record.round_id} {purpose}".encode()).hexdigest()[:32]
        return self._session.open_exchange(name, record)

    def _abandon_round(self) -> None:
        if self._session.protocol is not None:
            self._session.protocol.abandon_round()

    @property
    def _step_of_commit(self) -> int:
        position = self._position
        return position.step + 1 if position.phase is StepPhase.IN_STEP else position.step

    def _merge(self, texts: Sequence[str]) -> Report:
        return merge_reports([Report.model_validate_json(text) for text in texts], self._session.shards)

    def _finish_exchange(
        self, exchange: WatchedExchange, report: Report | None, step: int, *, ends_job: bool = False
    ) -> bool:
        """Return whether the round was committed. `report` is None if the exchange has failed on this worker."""
        session = self._session
        is_own_failure = report is None and not exchange.group.is_aborted_externally
        if session.leave_request.failure is not None:
            report = None
        if report is None:
            session.monitor.abort(exchange, "it has raised an error on this node")
        outcomes = session.workers.share([report and report.encode().decode(), is_own_failure])
        texts = [text for text, _ in outcomes]
        is_committed = False
        if None in texts:
            self._abandon_round()
        elif not self._position.has_left:
            is_committed = self._commit(self._merge(texts), step, ends_job)

        if is_committed:
            self._own_failures = 0
        else:
            exchange.group.abort("the round was not committed")
            latest = None if session.protocol is None else session.protocol.latest
            if latest is None or latest.end_step is None:  # otherwise the main node has only stopped early
                logger.info("The exchange of step %d has failed: %s", self._position.step + 1, exchange.group.error)
            self._own_failures += any(is_own for _, is_own in outcomes)
        session.close_exchange(exchange)
        if self._own_failures >= _MAX_OWN_FAILURES:
            cause = f" ({exchange.group.error})" if exchange.group.channel.is_error_local else ""
            session.leave_job(f"{self._own_failures} exchanges in a row have raised an error on this node{cause}")
        return is_committed

    def _commit(self, report: Report, step: int, ends_job: bool) -> bool:
        def poll(protocol: RoundProtocol) -> NodeDecision:
            return NodeDecision(action=protocol.poll_commit(report, step, ends_job=ends_job))

        return self._session.decide(poll).action == "apply"


def _is_skipped(record: JobRecord) -> bool:
    """Return whether no member applies the result of the last commit."""
    is_empty = all(report.update_norm is None for report in record.reports.values())
    return record.is_update_skipped or is_empty


def _with_norms(report: Report, norms: UpdateNorms) -> Report:
    contribution, result = norms.read()
    return report.replace(update_norm=contribution, is_result_finite=math.isfinite(result))
