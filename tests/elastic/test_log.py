"""What the main node says about other nodes."""

from unittest.mock import MagicMock

import pytest

from geartrain.common.job_record import JobPhase, JobRecord, JobSpec, Member
from geartrain.elastic.log import JobLog

MAIN = Member(id="a", name="desktop")
RECORD = JobRecord(main_id="a", round_id="r", state_id="s", spec=JobSpec(strategy="ddp"), members=(MAIN,), step=9)
AFTER_LOSS = RECORD.with_event("failed", Member(id="b", name="laptop"), 0.0)


@pytest.mark.parametrize(
    ("last_commit", "expected"),
    [({"step": 11, "dropped_samples": 8}, "8 samples"), ({"phase": JobPhase.FINISHED}, "4 samples")],
)
def test_the_warning_counts_both_steps_that_look_ahead_leaves_open(last_commit, expected, caplog):
    protocol = MagicMock(node=MAIN, notice=None)
    log = JobLog(protocol)
    first_commit = AFTER_LOSS.replace(step=10, dropped_samples=4)
    for record in (AFTER_LOSS, first_commit, first_commit.replace(**last_commit)):
        protocol.latest = record
        log.update()
    assert [record.args for record in caplog.records if "dropped" in record.msg] == [(expected,)]


def test_each_join_and_failure_gets_one_line_and_a_return_from_standby_none(caplog):
    protocol = MagicMock(node=MAIN, notice=None)
    log = JobLog(protocol)
    laptop = Member(id="b", name="laptop", device="RTX 3060", start=13, stop=20)
    alone = RECORD.replace(spec=JobSpec(strategy="ddp", batch=20))
    failed = alone.with_event("failed", laptop, 0.0)
    both = {"members": (MAIN, laptop)}
    for record in (alone, alone.replace(**both), alone, alone.replace(**both), failed, failed.replace(**both)):
        protocol.latest = record
        log.show_members(record)
    joined = "laptop (RTX 3060) has joined at step 10, and starts with 35 % of each step"
    warnings = [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]
    assert warnings == [joined, "laptop failed after step 9", joined]
