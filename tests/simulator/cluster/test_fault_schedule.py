"""Tests of fixed and random fault times, and of the resulting membership changes."""

import itertools
from math import inf

import pytest

from geartrain.simulator.cluster import InjectedFault, load_cluster
from geartrain.simulator.cluster.fault_schedule import FaultSchedule, MembershipChange


def make_schedule(*events, seed=0, scale=1.0, num_nodes=4):
    cluster = load_cluster("ethernet-1g").model_copy(update={"events": events, "event_time_scale": scale})
    return FaultSchedule(cluster, num_nodes, seed)


def test_fixed_time_fault_occurs_once_per_node():
    found = make_schedule(InjectedFault(at=90.0, node="all", action="slows to 0.3 for 10 s"), scale=10.0)
    assert [(one.time, one.until, one.target.name) for one in found.occurrences_before(inf)] == [
        (9.0, 10.0, f"node-{node}") for node in range(4)
    ]
    assert [one.target.nodes for one in found.slowdowns(2)] == [(2,)]


def test_random_faults_have_requested_mean_and_are_seeded():
    event = InjectedFault(every=20.0, node="node-1", action="slows to 0.5 for 5 s")
    found = list(itertools.islice(make_schedule(event).slowdowns(1), 4000))
    gaps = [after.time - before.until for before, after in itertools.pairwise(found)]
    # The mean of 4000 exponential times of mean 20 lies within 20 (1 +- 4 / sqrt(4000)) with p > 0.9999.
    assert sum(gaps) / len(gaps) == pytest.approx(20.0, rel=4 / 4000**0.5)
    assert min(gaps) > 0
    assert list(itertools.islice(make_schedule(event).slowdowns(1), 5)) == found[:5]
    assert next(make_schedule(event, seed=1).slowdowns(1)) != found[0]


def test_each_node_has_independent_fault_times():
    found = make_schedule(InjectedFault(every=20.0, node="all", action="slows to 0.5 for 1 s"))
    assert len({next(found.slowdowns(node)).time for node in range(4)}) == 4


def test_membership_changes_skip_redundant_events():
    found = make_schedule(
        InjectedFault(at=10.0, node="node-1", action="dies for 5 s"),
        InjectedFault(at=12.0, node="node-1", action="dies"),  # it is dead already
        InjectedFault(at=11.0, node="node-3", action="joins"),
        InjectedFault(at=20.0, node="node-0", action="leaves"),
        InjectedFault(at=30.0, node="node-0", action="joins"),
        InjectedFault(at=31.0, node="node-0", action="joins"),  # it is there already
    )
    assert found.changes_membership
    assert found.nodes_absent_at_start() == {3}
    assert list(found.membership_changes()) == [
        MembershipChange(10.0, 1, "dies"),
        MembershipChange(11.0, 3, "joins"),
        MembershipChange(15.0, 1, "joins"),
        MembershipChange(20.0, 0, "leaves"),
        MembershipChange(30.0, 0, "joins"),
    ]


def test_permanently_dead_node_has_no_further_faults():
    found = make_schedule(InjectedFault(every=10.0, node="all", action="dies"))
    assert sorted(change.node for change in found.membership_changes()) == [0, 1, 2, 3]


def test_schedule_without_faults_is_empty():
    found = make_schedule()
    assert not found.changes_membership
    assert not found.nodes_absent_at_start()
    assert list(found.membership_changes()) == found.occurrences_before(inf) == []
