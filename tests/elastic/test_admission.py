"""Who may join a job, and for how long the others stand by."""

import pytest

from geartrain.common.job_record import Advice, JobRecord, JobSpec, Member
from geartrain.elastic.admission import Admission, DownloadEstimate, objection_to_pause

BATCH = 8
MAIN = Member(id="main", name="main", speed=3.0, stop=BATCH)
OTHER = Member(id="other", name="other")
SPEC = JobSpec(strategy="ddp", batch=BATCH, steps=150)
ALONE = JobRecord(main_id="main", spec=SPEC, round_id="a", state_id="b", members=(MAIN,), step=50, step_seconds=2)


@pytest.mark.parametrize(
    ("seconds", "exchange_seconds", "node", "pays"),
    [
        (99, 0, {}, True),  # a second node saves half of 100 steps of 2 s
        (101, 0, {}, False),
        (49, 0, {"speed": 1.0}, True),  # a third as fast, it saves a quarter
        (51, 0, {"speed": 1.0}, False),
        (49, 1.5, {}, True),
        (51, 1.5, {}, False),
        (10, 2.5, {}, False),
        (1, 2.5, {}, True),
        (1000, 2.5, {"local_samples": 10}, True),
    ],
)
def test_a_pause_must_be_repaid_by_the_remaining_steps(seconds, exchange_seconds, node, pays):
    download = DownloadEstimate(node_id=OTHER.id, seconds=seconds, exchange_seconds=exchange_seconds)
    assert (objection_to_pause(ALONE, OTHER.replace(**node), download) is None) == pays


@pytest.mark.parametrize(("min_nodes", "standby"), [(1, {"other": "costly"}), (2, {})])
def test_a_job_that_lacks_nodes_waits_for_any_download(min_nodes, standby):
    download = DownloadEstimate(node_id=OTHER.id, seconds=1000)
    record = Admission(min_nodes).review_download(ALONE.replace(joining=(OTHER,)), download, now=0, time=0)
    assert (record.standby, bool(record.joining)) == (standby, not standby)


def seconds_of_standby(admission, now):
    return next(seconds for seconds in range(10_000) if admission.is_standby_over(OTHER.id, now + seconds))


def test_a_node_without_a_share_waits_for_fifty_steps_and_then_twice_as_long():
    admission = Admission(min_nodes=1)
    record = ALONE.replace(members=(MAIN, OTHER))
    for now, wait in [(0, 100), (200, 200), (500, 400)]:
        assert admission.review_shares(record, now).standby == {}
        assert admission.review_shares(record, now + 5).standby == {"other": "slow"}
        assert seconds_of_standby(admission, now + 5) == wait


@pytest.mark.parametrize(("steps_between", "second_wait"), [(10, 100), (110, 30)])
def test_a_node_that_has_helped_returns_soon_unless_it_stalls_often(steps_between, second_wait):
    admission = Admission(min_nodes=1)
    record = ALONE.replace(members=(MAIN, OTHER.replace(start=4, stop=BATCH)))
    now = 0
    for steps, wait in [(10, 30), (steps_between, second_wait)]:
        for _ in range(steps):
            now += 2
            record = admission.review_shares(record.replace(step=record.step + 1), now)
        admission.follow_advice(record, Advice(standby=("other",), trial_seconds=2), now)
        assert seconds_of_standby(admission, now) == wait


def test_the_trial_of_an_unhelpful_node_includes_its_pause_and_a_recall_ends_its_wait():
    admission = Admission(min_nodes=1)
    admission.note_pause(OTHER.id, 3)
    record = admission.follow_advice(
        ALONE.replace(members=(MAIN, OTHER)), Advice(standby=("other",), trial_seconds=1), 0
    )
    assert (record.standby, record.main.share) == ({"other": "unhelpful"}, range(BATCH))
    assert seconds_of_standby(admission, 0) == 200
    admission.follow_advice(record, Advice(recalled=("other",)), 10)
    assert seconds_of_standby(admission, 10) == 0
