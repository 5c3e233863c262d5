"""What the main node says about the samples of a lost node."""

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
