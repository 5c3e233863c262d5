"""Tests of the parsing, serialization and validation of injected faults."""

import math

import pytest

from geartrain.common.errors import ClusterError
from geartrain.simulator.cluster import FaultAction, InjectedFault, dump_cluster, load_cluster, parse_cluster
from geartrain.simulator.cluster.fault_targets import resolve_fault_targets
from geartrain.simulator.cluster.injected_faults import parse_fault_action

FILE = dump_cluster(load_cluster("ethernet-1g"))
MATRIX = load_cluster("examples/clusters/two-sites.toml")


def with_event(*lines):
    return parse_cluster(FILE + "\n[[events]]\n" + "\n".join(lines) + "\n")


@pytest.mark.parametrize(
    ("text", "action"),
    [
        ("dies", FaultAction("dies")),
        ("dies for 1 h", FaultAction("dies", duration=3600.0)),
        ("leaves for 90 s", FaultAction("leaves", duration=90.0)),
        ("joins", FaultAction("joins")),
        ("slows to 0.3 for 10 s", FaultAction("slows", 0.3, 10.0)),
        ('slows  to .5 for "10 s"', FaultAction("slows", 0.5, 10.0)),
        ("down for 5 s", FaultAction("down", duration=5.0)),
        ("loses 1 %", FaultAction("loses", 0.01)),
        ("loses 0.5% for 1 min", FaultAction("loses", 0.005, 60.0)),
        ("bandwidth 200 Mbit/s", FaultAction("bandwidth", 25e6)),
    ],
)
def test_action_string_round_trips(text, action):
    assert parse_fault_action(text) == action
    assert parse_fault_action(str(action)) == action


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("explodes", "'explodes' is not an event"),
        ("slows to 3", "speed factor"),
        ("slows to 0", "speed factor"),
        ("down", "add a duration"),
        ("joins for 5 s", "takes no duration"),
        ("loses 100 %", "below 100 %"),
        ("bandwidth 0 Mbit/s", "the bandwidth must be positive"),
        ("bandwidth 200", "has no unit"),
        ("dies for 5", "has no unit"),
        ("dies for 0 s", "has a duration of zero"),
        (7, "7 is not an event"),
    ],
)
def test_invalid_action_raises(text, message):
    with pytest.raises(ValueError) as error:
        parse_fault_action(text)
    assert message in str(error.value)


def test_duration_may_be_a_separate_key():
    (event,) = with_event('at = "90 s"', 'node = "node-3"', 'action = "slows to 0.3"', 'for = "10 s"').events
    assert event == InjectedFault(at=90.0, node="node-3", action="slows to 0.3 for 10 s")


def test_cluster_with_faults_round_trips():
    text = FILE + (
        '\n[[events]]\nevery = "20 min"\nnode = "all"\naction = "dies for 1 h"\n'
        '\n[[events]]\nat = "1 s"\nlink = "node-2.up"\naction = "loses 1.5 %"\n[recovery]\ndetect = "1 s"\n'
    )
    cluster = parse_cluster("event_time_scale = 3600.0\n" + text)
    assert (cluster.recovery.detect, cluster.event_time_scale) == (1.0, 3600.0)
    assert parse_cluster(dump_cluster(cluster)) == cluster
    assert "events" not in dump_cluster(load_cluster("ethernet-1g"))


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        (['node = "node-3"', 'action = "dies"'], "expected either `at`"),
        (['at = "1 s"', 'every = "1 s"', 'node = "node-3"', 'action = "dies"'], "expected either `at`"),
        (['every = "0 s"', 'node = "node-3"', 'action = "dies"'], "`every` must be above zero"),
        (['at = "1 s"', 'action = "dies"'], "expected either `node`"),
        (['at = "1 s"', 'link = "node-3"', 'action = "dies"'], "'dies' applies to a `node`, but a `link` is given"),
        (['at = "1 s"', 'node = "node-3"', 'action = "loses 1 %"'], "applies to a `link`, but a `node` is given"),
        (['every = "1 s"', 'node = "node-3"', 'action = "joins"'], "only once"),
        (
            ['at = "1 s"', 'node = "noode-3"', 'action = "dies"'],
            "events[0].node: unknown node 'noode-3'",
        ),
        (['at = "1 s"', 'link = "node-3.left"', 'action = "loses 1 %"'], "events[0].link: unknown node"),
        (['at = "1 s"', "node = 1", 'action = "dies for 1 s"', 'for = "2 s"'], "has two durations"),
        (['att = "1 s"', "node = 1", 'action = "dies"'], "unknown key (did you mean 'at'?)"),
    ],
)
def test_invalid_fault_error_names_its_key(lines, message):
    with pytest.raises(ClusterError) as error:
        with_event(*lines)
    assert message in str(error.value)
    assert "events[0]" in str(error.value)


def matched_links(cluster, link, links, num_nodes=4):
    """Return the names in `links` that match each target of the reference `link`."""
    event = InjectedFault(at=0.0, link=link, action="loses 1 %")
    return [
        [name for name in links if target.links.fullmatch(name)]
        for target in resolve_fault_targets(cluster, event, num_nodes)
    ]


def test_link_reference_selects_one_or_both_directions():
    star = load_cluster("ethernet-1g")
    links = ["node-1.up", "node-1.down", "node-11.up", "node-2.0.up", "node-2.1.up"]
    assert matched_links(star, "node-1", links) == [["node-1.up", "node-1.down"]]
    assert matched_links(star, "node-1.down", links) == [["node-1.down"]]
    assert matched_links(star, 2, links) == [["node-2.0.up", "node-2.1.up"]]
    assert len(matched_links(star, "all", links)) == 4
    ways = ["here-0>here-1", "here-1>here-0", "here-0>there-0", "there-1>here-1"]
    assert matched_links(MATRIX, "here-0>there-0", ways) == [["here-0>there-0"]]
    assert matched_links(MATRIX, "here-0", ways) == [["here-0>here-1", "here-1>here-0", "here-0>there-0"]]
    racks = load_cluster("examples/clusters/racks.toml")
    assert matched_links(racks, "switch/leaf-0", ["switch/leaf-0.up", "switch/leaf-0.down", "switch/leaf-1.up"]) == [
        ["switch/leaf-0.up", "switch/leaf-0.down"]
    ]


def test_faults_skip_unused_nodes():
    event = InjectedFault(at=0.0, node="node-7", action="dies")
    assert [t.name for t in resolve_fault_targets(load_cluster("ethernet-1g"), event, 8)] == ["node-7"]
    assert not [*resolve_fault_targets(load_cluster("ethernet-1g"), event, 4)]
    assert math.isinf(event.action.duration)
