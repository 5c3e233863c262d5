"""When planned events happen: by the clock or from the seed, and which machines are there meanwhile."""

import itertools
from math import inf

import pytest

from geartrain.perf.cluster import PlannedEvent, load_cluster
from geartrain.perf.cluster.fault_schedule import Change, Timetable


def timetable(*events, seed=0, scale=1.0, num_nodes=4):
    cluster = load_cluster("ethernet-1g").model_copy(update={"events": events, "event_time_scale": scale})
    return Timetable(cluster, num_nodes, seed)


def test_a_fixed_event_happens_once_to_each_machine():
    found = timetable(PlannedEvent(at=90.0, node="all", action="slows to 0.3 for 10 s"), scale=10.0)
    assert [(one.time, one.until, one.target.name) for one in found.happened(inf)] == [
        (9.0, 10.0, f"node-{node}") for node in range(4)
    ]
    assert [one.target.nodes for one in found.slowdowns(2)] == [(2,)]


def test_random_events_have_the_mean_that_was_asked_for_and_follow_the_seed():
    event = PlannedEvent(every=20.0, node="node-1", action="slows to 0.5 for 5 s")
    found = list(itertools.islice(timetable(event).slowdowns(1), 4000))
    gaps = [after.time - before.until for before, after in itertools.pairwise(found)]
    # The mean of 4000 exponential times of mean 20 lies within 20 (1 +- 4 / sqrt(4000)) with p > 0.9999.
    assert sum(gaps) / len(gaps) == pytest.approx(20.0, rel=4 / 4000**0.5)
    assert min(gaps) > 0
    assert list(itertools.islice(timetable(event).slowdowns(1), 5)) == found[:5]
    assert next(timetable(event, seed=1).slowdowns(1)) != found[0]


def test_each_machine_draws_times_of_its_own():
    found = timetable(PlannedEvent(every=20.0, node="all", action="slows to 0.5 for 1 s"))
    assert len({next(found.slowdowns(node)).time for node in range(4)}) == 4


def test_machines_go_and_come():
    found = timetable(
        PlannedEvent(at=10.0, node="node-1", action="dies for 5 s"),
        PlannedEvent(at=12.0, node="node-1", action="dies"),  # it is dead already
        PlannedEvent(at=11.0, node="node-3", action="joins"),
        PlannedEvent(at=20.0, node="node-0", action="leaves"),
        PlannedEvent(at=30.0, node="node-0", action="joins"),
        PlannedEvent(at=31.0, node="node-0", action="joins"),  # it is there already
    )
    assert found.changes_membership
    assert found.away_at_start() == {3}
    assert list(found.changes()) == [
        Change(10.0, 1, "dies", 15.0),
        Change(11.0, 3, "joins"),
        Change(15.0, 1, "joins"),
        Change(20.0, 0, "leaves"),
        Change(30.0, 0, "joins"),
    ]


def test_a_machine_that_died_for_good_draws_no_more():
    found = timetable(PlannedEvent(every=10.0, node="all", action="dies"))
    assert sorted(change.node for change in found.changes()) == [0, 1, 2, 3]


def test_without_events_nothing_happens():
    found = timetable()
    assert not found.changes_membership
    assert not found.away_at_start()
    assert list(found.changes()) == found.happened(inf) == []
