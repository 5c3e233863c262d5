"""Tests of cluster descriptions built in Python: units, goodput and node lookup."""

import pytest
from pydantic import ValidationError

from geartrain.common.errors import ClusterError
from geartrain.simulator.cluster import Cluster, Device, LinkSpec, NodeGroup, Star, load_cluster
from tests.raising import raises_unknown_name

DEVICE = Device(name="d", flops={"fp32": 1e12}, memory=2**30, memory_bandwidth=1e11, source="chosen")


def cluster_of(*groups):
    return Cluster(name="c", source="chosen", nodes=groups, topology=Star(link=LinkSpec(bandwidth=1e9, latency=0.0)))


def test_unit_strings_equal_si_numbers():
    assert LinkSpec(bandwidth="25 Gbit/s", latency="50 us") == LinkSpec(bandwidth=3.125e9, latency=50e-6)


def test_goodput_counts_headers():
    textbook = LinkSpec(bandwidth="1 Gbit/s", latency="50 us")
    assert (textbook.efficiency, textbook.goodput) == (1, 125e6)
    ethernet = LinkSpec(bandwidth="1 Gbit/s", latency="50 us", mtu="1500 B")
    assert ethernet.goodput == pytest.approx(125e6 * 1448 / 1538, rel=1e-15)
    jumbo = LinkSpec(bandwidth="1 Gbit/s", latency="50 us", mtu="9000 B", header="40 B")
    assert jumbo.goodput == pytest.approx(125e6 * 8960 / 9038, rel=1e-15)


@pytest.mark.parametrize("rate", [0, -1.0, float("nan"), float("inf"), True, None, []])
def test_invalid_bandwidth_raises(rate):
    with pytest.raises(ValidationError, match="bandwidth"):
        LinkSpec(bandwidth=rate, latency=0.0)


def test_values_are_frozen():
    with pytest.raises(ValidationError, match="frozen"):
        DEVICE.memory = 1


def test_flops_of_returns_rate_or_raises():
    assert DEVICE.peak_flops_for_dtype("fp32") == 1e12
    with raises_unknown_name("compute rate of d", "fp16", closest="fp32"):
        DEVICE.peak_flops_for_dtype("fp16")


def test_nodes_are_numbered_over_all_groups():
    cluster = cluster_of(NodeGroup(name="big", count=2, device=DEVICE), NodeGroup(name="small", count=3, device=DEVICE))
    assert cluster.num_nodes == 5
    assert [cluster.node_name(i) for i in range(5)] == ["big-0", "big-1", "small-0", "small-1", "small-2"]
    assert cluster.find("small") == range(2, 5)
    assert cluster.find("small-1") == cluster.find(3) == range(3, 4)
    assert cluster.find("all") == range(5)
    with pytest.raises(ClusterError, match=r"'c' .*node 5.* has 5"):
        cluster.node(5)
    for ref in ("small-3", "small-01", 5, "tall"):
        with raises_unknown_name("node of cluster 'c'", str(ref)):
            cluster.find(ref)


def test_unbounded_group_resolves_any_node():
    cluster = load_cluster("ethernet-25g")
    assert cluster.num_nodes is None
    assert cluster.node_name(10**6) == "node-1000000"
    assert cluster.find("node-7") == range(7, 8)
