"""Records of runs whose workers changed: steps count once, what was done again is lost work, numbers stay."""

from math import inf

from geartrain.perf.trace.generations import AWAY, LOST_WORK, RESTART, Generation, joined_generations
from geartrain.perf.trace.means import mean_step
from geartrain.perf.trace.split import split
from tests.perf.trace.logs import op, rank, record


def log(number, first, *steps, ops=()):
    """Steps of a second each, numbered from `first` on, that begin at the given times."""
    made = rank(number, steps=[(begin, begin + 1.0) for begin in steps], ops=ops, end=steps[-1] + 1.0)
    for mark in made.steps:
        mark.step += first
    return made


def joined():
    """Three workers take steps 0 to 3 and lose the last two, as the second one dies at 4.5 s; two go on at 6 s."""
    before = record(*(log(r, 0, 0.0, 1.0, 2.0, 3.0, ops=[op(("g", 0), 0.5, 0.75)]) for r in range(3)))
    after = record(*(log(r, 2, 6.0, 7.0, ops=[op(("g", 0), 6.5, 6.75)]) for r in range(2)), results=["a", "b"])
    return joined_generations(
        [
            Generation(record=before, workers=(0, 1, 2), since=0.0, until=2.0, ended=4.5, steps=(0, 2)),
            Generation(record=after, workers=(0, 2), since=6.0, steps=(2, inf)),
        ],
        3,
    )


def test_every_step_counts_once_and_workers_keep_their_numbers():
    whole = joined()
    assert [[mark.step for mark in one.steps] for one in whole.logs] == [[0, 1, 2, 3], [0, 1], [0, 1, 2, 3]]
    assert whole.results == ["a", None, "b"]
    assert whole.missed == {1: [(2, inf)]}
    assert whole.logs[2].ops[-1].peers == (0, 2)  # rank 1 of the second generation is worker 2
    assert len({one.key for one in whole.logs[0].ops}) == 2


def test_the_time_between_is_lost_work_and_restart():
    whole = joined()
    gaps = [(one.begin, one.end, one.what) for one in whole.logs[0].blocked]
    assert gaps == [(2.0, 4.5, LOST_WORK), (4.5, 6.0, RESTART)]
    assert whole.logs[1].blocked[-1].what == AWAY and whole.logs[1].end == 8.0
    total = split(whole).ranks[0].total
    assert (total.time, total.wait) == (8.0, 4.0)


def test_a_step_is_finished_when_those_who_are_there_have_finished_it():
    parts = split(joined())
    assert {step: len(shares) for step, shares in parts.finished().items()} == {0: 3, 1: 3, 2: 2, 3: 2}
    assert mean_step(parts).step_time == 1.0


def test_a_worker_that_was_lost_is_not_waited_for_from_its_last_step_on():
    lost = record(log(0, 0, 0.0, 1.0, 2.0), log(1, 0, 0.0))
    lost.lost = {1: "was killed"}
    assert {step: len(shares) for step, shares in split(lost).finished().items()} == {0: 2, 1: 1, 2: 1}
