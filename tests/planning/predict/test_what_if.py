"""Tests for changing one constant of a cluster."""

import pytest

from geartrain.common.errors import ClusterError
from geartrain.planning.predict.what_if import (
    CLUSTER_SETTERS,
    get_cluster_value,
    with_cluster_value,
    with_unlimited_nodes,
)
from geartrain.simulator.cluster import LinkSpec, Matrix, TwoLevelTopology, load_cluster
from tests.simulator.prediction.toy_setup import cluster, mixed_cluster

MULTI_DEVICE = cluster(per_node=2, inner=LinkSpec(bandwidth=1e10, latency=1e-6))
TWO_LEVEL = MULTI_DEVICE.model_copy(
    update={
        "topology": TwoLevelTopology(
            link=LinkSpec(bandwidth=1e9, latency=0.0), intra_node=MULTI_DEVICE.topology.intra_node, nodes_per_switch=2
        )
    }
)


@pytest.mark.parametrize("key", CLUSTER_SETTERS)
def test_each_key_changes_only_its_field(key):
    other = with_cluster_value(TWO_LEVEL, key, 3.0)
    assert other != TWO_LEVEL
    read = get_cluster_value(other, key)
    assert read == (1.0 if key == "device.flops" else 3.0)
    if key == "device.flops":
        assert other.nodes[0].device.flops == {"fp32": 3e12}
    elsewhere = [one for one in CLUSTER_SETTERS if one != key]
    assert [get_cluster_value(other, one) for one in elsewhere] == [
        get_cluster_value(TWO_LEVEL, one) for one in elsewhere
    ]


def test_link_key_sets_all_matrix_entries():
    matrix = Matrix(bandwidth=((None, 1e9), (2e9, None)), latency=((None, 0.01), (0.02, None)))
    wide = cluster().model_copy(update={"topology": matrix})
    assert with_cluster_value(wide, "links.bandwidth", 5e8).topology.bandwidth == ((None, 5e8), (5e8, None))
    assert get_cluster_value(wide, "links.latency") == 0.01


def test_any_cluster_file_path_can_be_set():
    found = load_cluster("ethernet-10g")
    assert with_cluster_value(found, "topology.link.bandwidth", 5.0).topology.link.bandwidth == 5.0
    assert with_cluster_value(found, "topology.link.latency", "2 us").topology.link.latency == 2e-6
    assert with_cluster_value(found, "nodes[0].device.memory", 12345).nodes[0].device.memory == 12345
    assert with_cluster_value(found, "nodes[0].count", 4).num_nodes == 4


@pytest.mark.parametrize(
    ("key", "value", "text"),
    [
        ("topology.link.bandwith", 1.0, "'topology.link.bandwidth'"),
        ("nodes[3].device.memory", 1, "no key"),
        ("links.bandwidth", 0.0, "above zero"),
        ("links.bandwidth", "fast", "must be a number"),
        ("intra_node.bandwidth", 1e9, "have no intra-node links"),
        ("core.oversubscription", 2.0, "has no core"),
        ("topology.link.bandwidth", 0.0, "unreachable"),
        ("nodes", 1.0, "nodes = 1.0"),
    ],
)
def test_invalid_key_or_value_raises(key, value, text):
    with pytest.raises(ClusterError, match=text.replace("[", r"\[")):
        with_cluster_value(cluster(), key, value)


def test_oversubscription_below_one_raises():
    with pytest.raises(ClusterError, match="below 1"):
        with_cluster_value(TWO_LEVEL, "core.oversubscription", 0.5)


@pytest.mark.parametrize("key", CLUSTER_SETTERS)
def test_only_delays_may_be_zero_and_nothing_negative(key):
    with pytest.raises(ClusterError, match="above zero"):
        with_cluster_value(TWO_LEVEL, key, -0.5)
    if key.endswith(("latency", "overhead")):
        assert get_cluster_value(with_cluster_value(TWO_LEVEL, key, 0.0), key) == 0
    else:
        with pytest.raises(ClusterError, match="above zero"):
            with_cluster_value(TWO_LEVEL, key, 0.0)
    assert get_cluster_value(with_cluster_value(TWO_LEVEL, key, 1.0), key) == 1


def test_device_keys_change_every_node_group_and_the_first_is_read():
    mixed = mixed_cluster(cluster(flops={"fp32": 1e12, "bf16": 4e12}, memory=1000), cluster())
    faster = with_cluster_value(mixed, "device.flops", 0.5)
    assert [group.device.flops for group in faster.nodes] == [{"fp32": 5e11, "bf16": 2e12}, {"fp32": 5e11}]
    assert [group.device.memory for group in with_cluster_value(mixed, "device.memory", 7.5).nodes] == [7, 7]
    assert get_cluster_value(with_cluster_value(mixed, "device.launch_overhead", 0.5), "device.launch_overhead") == 0.5
    assert get_cluster_value(mixed, "device.memory") == 1000


def test_missing_parts_of_a_cluster_have_no_value():
    one_leaf = cluster().model_copy(update={"topology": TwoLevelTopology(link=cluster().topology.link)})
    one_site = cluster().model_copy(update={"topology": Matrix(bandwidth=((None,),), latency=((None,),))})
    assert get_cluster_value(cluster(), "intra_node.bandwidth") is None
    assert get_cluster_value(cluster(), "core.oversubscription") is None
    assert get_cluster_value(one_leaf, "core.oversubscription") is None
    assert get_cluster_value(one_site, "links.latency") is None
    with pytest.raises(ClusterError, match="has no core"):
        with_cluster_value(one_leaf, "core.oversubscription", 2.0)


def test_only_the_last_node_group_becomes_unlimited():
    mixed = with_cluster_value(mixed_cluster(cluster(), cluster(memory=1000)), "nodes[1].count", 3)
    assert [group.count for group in mixed.nodes] == [1, 3]
    assert with_unlimited_nodes(mixed) == mixed_cluster(cluster(), cluster(memory=1000))


@pytest.mark.parametrize(
    ("key", "text"),
    [("topology.latency[0][1]", "list of numbers"), ("name.first", "no key"), ("zzz", "known are links.bandwidth")],
)
def test_path_must_lead_to_a_field(key, text):
    matrix = Matrix(bandwidth=((None, 1e9), (2e9, None)), latency=((None, 0.01), (0.02, None)))
    with pytest.raises(ClusterError, match=text):
        with_cluster_value(cluster().model_copy(update={"topology": matrix}), key, 1.0)
