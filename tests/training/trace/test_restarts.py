"""Tests of merged elastic runs: steps count once, repeated work is lost work, ranks are stable."""

from math import inf

from geartrain.training.trace.restarts import (
    LOST_WORK,
    NODE_ABSENT,
    RESTART,
    RestartGeneration,
    merge_elastic_run_records,
)
from geartrain.training.trace.step_times import mean_step_statistics
from geartrain.training.trace.time_breakdown import compute_run_time_breakdown
from tests.training.trace.logs import op, rank, record


def log(number, first, *steps, ops=()):
    """Return a log of one-second steps, numbered from `first`, that start at the given times."""
    made = rank(number, steps=[(begin, begin + 1.0) for begin in steps], ops=ops, end=steps[-1] + 1.0)
    for mark in made.steps:
        mark.step += first
    return made


def merged_record():
    """Return a run in which worker 1 of 3 dies at 4.5 s, steps 2-3 are lost, and two resume at 6 s."""
    before = record(*(log(r, 0, 0.0, 1.0, 2.0, 3.0, ops=[op(("g", 0), 0.5, 0.75)]) for r in range(3)))
    after = record(*(log(r, 2, 6.0, 7.0, ops=[op(("g", 0), 6.5, 6.75)]) for r in range(2)), results=["a", "b"])
    return merge_elastic_run_records(
        [
            RestartGeneration(
                record=before, workers=(0, 1, 2), start_time=0.0, work_lost_after=2.0, interrupted_at=4.5, steps=(0, 2)
            ),
            RestartGeneration(record=after, workers=(0, 2), start_time=6.0, steps=(2, inf)),
        ],
        3,
    )


def test_steps_count_once_and_workers_keep_their_ranks():
    whole = merged_record()
    assert [[mark.step for mark in one.steps] for one in whole.logs] == [[0, 1, 2, 3], [0, 1], [0, 1, 2, 3]]
    assert whole.results == ["a", None, "b"]
    assert whole.missed == {1: [(2, inf)]}
    assert whole.logs[2].ops[-1].peers == (0, 2)  # rank 1 of the second generation is worker 2
    assert len({one.key for one in whole.logs[0].ops}) == 2


def test_gap_between_generations_is_lost_work_and_restart():
    whole = merged_record()
    gaps = [(one.begin, one.end, one.reason) for one in whole.logs[0].blocked]
    assert gaps == [(2.0, 4.5, LOST_WORK), (4.5, 6.0, RESTART)]
    assert whole.logs[1].blocked[-1].reason == NODE_ABSENT and whole.logs[1].end == 8.0
    total = compute_run_time_breakdown(whole).ranks[0].total
    assert (total.time, total.wait) == (8.0, 4.0)


def test_step_finishes_when_present_workers_finish():
    parts = compute_run_time_breakdown(merged_record())
    assert {step: len(shares) for step, shares in parts.finished_steps().items()} == {0: 3, 1: 3, 2: 2, 3: 2}
    assert mean_step_statistics(parts).step_time == 1.0


def test_lost_worker_is_excluded_after_its_last_step():
    lost = record(log(0, 0, 0.0, 1.0, 2.0), log(1, 0, 0.0))
    lost.lost = {1: "was killed"}
    assert {step: len(shares) for step, shares in compute_run_time_breakdown(lost).finished_steps().items()} == {
        0: 2,
        1: 1,
        2: 1,
    }
