"""Decides when the members are audited, and what follows. It has no clock and does no I/O.

    first test   Another node tests its loop before it asks to join, and brings the finding. If nothing is left that it
                 could take, it stands by for good.
    audit step   A new member has no share until it has computed the main node's share of a step, with equal results.
                 Two rounds enclose that step: the main node's plan, and everybody's `AuditReport`.
    repetitions  Losses change, so further audit steps follow, in which one node also repeats the split test.

The schedule depends only on steps and shares, so that a seeded job repeats itself.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping

from geartrain.common.job_record import JobRecord, Member, Report
from geartrain.common.sharing import FAILS_AUDITS, AuditReport, Division, StepSummary, audit_difference
from geartrain.elastic.record_shares import assign_shares

PLAN_ROUND = "audit plan"
REPORT_ROUND = "audit report"

EXTRA_STEPS = 3
"""How often a node computes the main node's share in an audit step: once itself, and for the split test twice more."""

_MAX_FAILURES = 2  # in a row. One may be chance: a value next to a ReLU's kink, or a random flip that looked repeatable
_FIRST_INTERVAL = 25
_GROWTH = 4
_MIN_INTERVAL = 10
_TIME_BUDGET = 0.02


class Audits:
    """The main node's memory of the audits of one job.

    Attributes:
        is_requested: Set this if the loss has changed, so that no member may go on without an audit.
    """

    def __init__(self) -> None:
        self.is_requested = False
        self._passed: set[str] = set()
        self._failures = Counter[str]()
        self._passed_steps: dict[str, int] = {}  # the last for each node
        self._first_step: int | None = None
        self._last_step = 0
        self._interval = _FIRST_INTERVAL
        self._num_retries = 0
        self._spent_steps = 0.0

    def has_passed(self, node_id: str) -> bool:
        """Return whether the node has passed its last audit."""
        return node_id in self._passed

    def forget_passes(self) -> None:
        """Let every node that joins from now on need an audit."""
        self._passed.clear()

    def admit(self, record: JobRecord, node_id: str) -> JobRecord:
        """Return the record with a new member, which an audit must verify first unless one has."""
        if not record.spec.is_audited or node_id in self._passed:
            return record
        return _with_verdict(record, node_id, is_verified=False).replace(audit_step=record.step)

    def review(self, record: JobRecord, reports: Mapping[str, Report], now: float) -> JobRecord:
        """Return the record of the commit that ends an audit step."""
        main = reports[record.main_id].audit
        sharing = record.sharing
        for member in record.members[1:]:
            if (report := reports[member.id].audit) is None:
                continue
            if report.finding is not None:
                sharing = sharing.narrow(report.finding)
            record = self._judge(record, member, None if main is None else main.summary, report, now)
        self._first_step = record.step if self._first_step is None else self._first_step
        self._last_step = record.step
        retry_step = None
        if main is not None and main.summary is not None and all(each.is_verified for each in record.members):
            self._num_retries = 0
        else:  # an audit may prove nothing, as after an overflow. The main node trains without dropout in each
            retry_step = record.step + 2**self._num_retries - 1
            self._num_retries += 1
        return record.replace(sharing=sharing, audit_step=retry_step)

    def _judge(
        self, record: JobRecord, member: Member, main: StepSummary | None, report: AuditReport, now: float
    ) -> JobRecord:
        fault = report.fault
        if fault is None:
            if main is None or report.summary is None or not math.isfinite(main.norm):
                return record
            if audit_difference(main, report) > 1:
                fault = _describe_difference(record, main, report.summary)
        if fault is None:
            self._passed.add(member.id)
            self._passed_steps[member.id] = record.step
            del self._failures[member.id]
            if (member.max_microbatch or math.inf) >= (record.spec.loader_batch or record.spec.batch or 0):
                record = record.replace(spec=record.spec.replace(is_split_tested=True))  # with batches of full size
            return _with_verdict(record, member.id, is_verified=True)
        self._passed.discard(member.id)
        self._failures[member.id] += 1
        if self._failures[member.id] < _MAX_FAILURES:
            return _with_verdict(record, member.id, is_verified=False)
        if (step := self._passed_steps.get(member.id)) is not None:
            fault += f".\n  it last passed in step {step}, and its shares since then may have changed the model"
        return record.without(member.id).with_event("evicted", member, now, f"{FAILS_AUDITS}: {fault}")

    def plan(self, record: JobRecord) -> JobRecord:
        """Return the record of an update's commit, after which the members have equal weights, with any due audit."""
        step = record.open_step
        if self.is_requested:
            self.is_requested = False
            self._passed.clear()
            for member in record.members[1:]:
                record = _with_verdict(record, member.id, is_verified=False)
            return assign_shares(record).replace(audit_step=step)
        if record.audit_step is not None and record.audit_step >= record.step - 1:
            return record
        if self._first_step is None or len(record.members) == 1 or step >= (record.spec.steps or math.inf):
            return record.replace(audit_step=None)
        if not all(member.is_verified for member in record.members):
            return record.replace(audit_step=step)
        shares = [len(member.share) for member in record.members[1:] if member.share]
        if not shares or step < self._last_step + _MIN_INTERVAL:
            return record.replace(audit_step=None)

        cost = EXTRA_STEPS * len(record.main.share) / min(shares)
        # Without a first repetition, a short job would never notice a loss that changes after some epochs.
        spent = self._spent_steps and self._spent_steps + cost
        is_due = step >= self._first_step + self._interval and spent <= _TIME_BUDGET * max(step, record.spec.steps or 0)
        epoch = record.spec.steps_per_epoch or math.inf
        follows_epoch = step // epoch > self._last_step // epoch and spent <= _TIME_BUDGET * step
        if not (is_due or follows_epoch):
            return record.replace(audit_step=None)
        while self._interval < 2 * (step - self._first_step):
            self._interval *= _GROWTH
        self._spent_steps += cost
        return record.replace(audit_step=step)


def with_finding(record: JobRecord, node: Member) -> JobRecord:
    """Return the record in which the sharing also respects the first test of `node`."""
    return record if node.finding is None else record.replace(sharing=record.sharing.narrow(node.finding))


def cannot_help(record: JobRecord, node: Member) -> bool:
    """Return whether the sharing leaves `node` nothing to take from the main node, however fast it is."""
    if not record.spec.is_audited or not record.sharing.reason:
        return False
    if record.sharing.division is Division.NOTHING:
        return True
    pair = tuple(each.replace(speed=None, is_verified=True, is_muted=False) for each in (record.main, node))
    # The main node may yet find that its loop does not count its micro-batches.
    spec = record.spec.replace(counts_microbatches=False)
    return not assign_shares(record.replace(spec=spec, members=pair, standby={}, is_delayed=False)).members[1].share


def _with_verdict(record: JobRecord, node_id: str, *, is_verified: bool) -> JobRecord:
    members = [each.replace(is_verified=is_verified) if each.id == node_id else each for each in record.members]
    return record.replace(members=tuple(members))


def _describe_difference(record: JobRecord, main: StepSummary, other: StepSummary) -> str:
    what = f"its loss is {other.loss:.6g} instead of {main.loss:.6g}"
    if math.isclose(main.loss, other.loss, rel_tol=1e-4):
        what = "its loss is the same, but its gradient is not"
    return (
        f"with the batch and the weights of {record.main.name}, {what}.\n"
        "  give it the same packages and files, and compute what changes from step to step from the job's step"
    )
