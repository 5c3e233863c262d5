"""When members are audited, and what follows."""

import pytest

from geartrain.common.job_record import JobRecord, JobSpec, Member, Report
from geartrain.common.sharing import FAILS_AUDITS, AuditReport, Division, Sharing, StepSummary
from geartrain.elastic.admission import objection_to_audit
from geartrain.elastic.audits import EXTRA_STEPS, Audits, cannot_help
from geartrain.elastic.record_shares import assign_shares

MAIN = Member(id="main", name="desktop", needs_share=True, speed=64.0)
OTHER = Member(id="other", name="laptop", speed=64.0)
RIGHT = StepSummary(projections=((1.0, 2.0),), loss=1.0)
WRONG = StepSummary(projections=((1.0, 2.1),), loss=1.0)


def make_record(members=(MAIN, OTHER), sharing=None, **options):
    spec = JobSpec(**{"strategy": "ddp", "batch": 64, "loader_batch": 64, "is_audited": True, **options})
    record = JobRecord(main_id="main", spec=spec, round_id="a", state_id="b", members=members)
    return assign_shares(record.replace(sharing=sharing or Sharing()))


def audited(audits, record, summary, main=RIGHT):
    reports = {"main": Report(audit=AuditReport(summary=main)), "other": Report(audit=AuditReport(summary=summary))}
    return assign_shares(audits.review(record.replace(step=record.step + 1), reports, 0.0))


def test_a_share_needs_a_passed_audit_and_only_two_failures_in_a_row_remove_a_node():
    audits = Audits()
    record = assign_shares(audits.admit(make_record(), "other"))
    assert record.audit_step == 0 and not record.members[1].share
    for summary, has_share in [(WRONG, False), (RIGHT, True), (WRONG, False), (None, False)]:
        record = audited(audits, record, summary)
        assert bool(record.members[1].share) == has_share
        assert (record.audit_step is None) == has_share
    record = audited(audits, record, WRONG)
    assert len(record.members) == 1 and record.evicted["other"].startswith(FAILS_AUDITS)
    assert "last passed in step 2" in record.evicted["other"]


def test_a_node_that_returns_from_standby_needs_no_new_audit():
    audits = Audits()
    audited(audits, audits.admit(make_record(), "other"), RIGHT)
    assert audits.admit(make_record(), "other").members[1].is_verified


@pytest.mark.parametrize("steps_per_epoch", [None, 5, 100])
@pytest.mark.parametrize("steps", [500, 20_000])
@pytest.mark.parametrize("speed", [64.0, 32.0])
def test_repetitions_stay_within_their_budget(steps, steps_per_epoch, speed):
    audits = Audits()
    members = (MAIN, OTHER.replace(speed=speed))
    record = audited(
        audits, audits.admit(make_record(members, steps=steps, steps_per_epoch=steps_per_epoch), "other"), RIGHT
    )
    audit_steps = []
    while record.step < steps:
        record = audits.plan(record.replace(step=record.step + 1))
        if record.audit_step == record.step:
            audit_steps.append(record.step)
            record = audited(audits, record, RIGHT)
    cost = EXTRA_STEPS * len(record.main.share) / len(record.members[1].share)
    assert audit_steps and audit_steps[0] < 30
    assert len(audit_steps) * cost <= 0.02 * steps
    assert steps == 500 or audit_steps[-1] > steps / 5


@pytest.mark.parametrize(
    ("sharing", "options", "can_help"),
    [
        (Sharing(), {}, True),
        (Sharing(division=Division.NOTHING, reason="state"), {"loader_batch": 8}, False),
        (Sharing(division=Division.WHOLE, reason="coupled"), {}, False),
        (Sharing(division=Division.WHOLE, reason="coupled"), {"loader_batch": 32}, True),
        (Sharing(min_part=32, reason="batch norm"), {}, True),
        (Sharing(min_part=32, reason="batch norm"), {"batch": 48, "loader_batch": 48}, False),
    ],
)
def test_a_node_stays_out_only_if_nothing_is_left_for_it(sharing, options, can_help):
    assert cannot_help(make_record((MAIN,), sharing, **options), OTHER) != can_help


@pytest.mark.parametrize(
    ("speed", "steps", "pays"), [(32.0, 100, True), (4.0, 100, False), (4.0, 10_000, True), (0.5, 10**6, False)]
)
def test_a_slow_node_is_audited_only_if_the_remaining_steps_repay_that(speed, steps, pays):
    objection = objection_to_audit(make_record((MAIN,), steps=steps), OTHER.replace(tested_speed=speed))
    assert (objection is None) == pays
