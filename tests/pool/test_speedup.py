"""The closing line of `geartrain run`."""

import pytest

from geartrain.common.job_record import JobRecord, JobSpec, Member
from geartrain.pool.speedup import SpeedupMeter

MAIN = Member(id="a", name="desktop", speed=16)
OTHER = Member(id="b", name="laptop")
START_SECONDS = 20


def describe(*phases):
    """Each phase has a number of steps, their duration, and whether the other node takes part."""
    meter = SpeedupMeter()
    record = JobRecord(main_id="a", spec=JobSpec(strategy="ddp", batch=8), round_id="r", state_id="s", members=(MAIN,))
    meter.update(record)
    for steps, seconds, is_shared in [(1, START_SECONDS, False), *phases]:
        for _ in range(steps):
            members = (MAIN, OTHER) if is_shared else (MAIN,)
            step = record.step + 1
            record = record.replace(step=step, num_commits=step, time=record.time + seconds, members=members)
            meter.update(record)
            meter.update(record)
    return meter.describe(record.time)


@pytest.mark.parametrize(
    ("phases", "verdict"),
    [
        ([(10, 1, False), (100, 0.5, True)], "1.6 times as fast as desktop alone"),  # 130 s against 80 s
        ([(2, 9, False), (8, 1, False), (100, 1, True)], "not clearly"),  # warming up is not the speed alone
        ([(10, 1, False), (1, 90, True), (100, 0.5, True)], "slower"),  # the pause for joining counts
        ([(4, 1, False), (6, 2, False), (100, 1, True)], "not clearly"),  # the steps alone are too uneven
        ([(10, 1, False), (100, 2, True)], "slower"),
        ([(100, 0.1, True)], "at most 2.3 times"),
        ([(100, 1, True)], "slower"),
        ([(10, 1, False)], "alone; no other"),
    ],
)
def test_verdict_follows_the_times(phases, verdict):
    assert verdict in describe(*phases)


def test_node_that_left_between_two_records_is_counted():
    record = JobRecord(main_id="a", spec=JobSpec(strategy="ddp"), round_id="r", state_id="s", members=(MAIN,))
    meter = SpeedupMeter()
    meter.update(record.with_event("joined", MAIN, 0).with_event("joined", OTHER, 0).replace(step=9, num_commits=9))
    assert meter.describe(1.0) == "desktop took nearly all steps alone"


def test_script_without_training_has_no_verdict():
    assert SpeedupMeter().describe(1.0) is None
