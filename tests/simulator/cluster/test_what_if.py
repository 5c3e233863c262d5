"""Tests for changing one constant of a cluster."""

import pytest

from geartrain.common.errors import ClusterError
from geartrain.simulator.cluster import LinkSpec, Matrix, load_cluster
from geartrain.simulator.cluster.what_if import (
    CLUSTER_SETTERS,
    with_cluster_value,
    with_node_bandwidth,
    with_unlimited_nodes,
)
from tests.simulator.cluster.cluster_values import get_cluster_value
from tests.simulator.prediction.toy_setup import cluster, mixed_cluster

KEYS = [key for key in CLUSTER_SETTERS if key != "server.bandwidth"]
MULTI_DEVICE = cluster(per_node=2, inner=LinkSpec(bandwidth=1e10, latency=1e-6))


@pytest.mark.parametrize("key", KEYS)
def test_each_key_changes_only_its_field(key):
    other = with_cluster_value(MULTI_DEVICE, key, 3.0)
    assert other != MULTI_DEVICE
    read = get_cluster_value(other, key)
    assert read == (1.0 if key == "device.flops" else 3.0)
    if key == "device.flops":
        assert other.nodes[0].device.flops == {"fp32": 3e12}
    elsewhere = [one for one in KEYS if one != key]
    assert [get_cluster_value(other, one) for one in elsewhere] == [
        get_cluster_value(MULTI_DEVICE, one) for one in elsewhere
    ]


def test_link_key_sets_all_matrix_entries():
    matrix = Matrix(bandwidth=((None, 1e9), (2e9, None)), latency=((None, 0.01), (0.02, None)))
    wide = cluster().model_copy(update={"topology": matrix})
    assert with_cluster_value(wide, "links.bandwidth", 5e8).topology.bandwidth == ((None, 5e8), (5e8, None))
    assert get_cluster_value(wide, "links.latency") == 0.01


def test_device_keys_change_every_node_group_and_the_first_is_read():
    mixed = mixed_cluster(cluster(flops={"fp32": 1e12, "bf16": 4e12}, memory=1000), cluster())
    faster = with_cluster_value(mixed, "device.flops", 0.5)
    assert [group.device.flops for group in faster.nodes] == [{"fp32": 5e11, "bf16": 2e12}, {"fp32": 5e11}]
    assert [group.device.memory for group in with_cluster_value(mixed, "device.memory", 7.5).nodes] == [7, 7]
    assert get_cluster_value(with_cluster_value(mixed, "device.launch_overhead", 0.5), "device.launch_overhead") == 0.5
    assert get_cluster_value(mixed, "device.memory") == 1000


def test_only_the_last_node_group_becomes_unlimited():
    mixed = mixed_cluster(cluster(), cluster(memory=1000))
    mixed = mixed.model_copy(update={"nodes": (mixed.nodes[0], mixed.nodes[1].model_copy(update={"count": 3}))})
    assert [group.count for group in mixed.nodes] == [1, 3]
    assert with_unlimited_nodes(mixed) == mixed_cluster(cluster(), cluster(memory=1000))


@pytest.mark.parametrize("key", ["intra_node.bandwidth", "server.bandwidth"])
def test_link_that_the_cluster_lacks_cannot_be_set(key):
    with pytest.raises(ClusterError, match=key):
        with_cluster_value(cluster(), key, 1e9)


def test_nics_share_the_bandwidth_of_a_node():
    topology = with_node_bandwidth(load_cluster("dgx-h100"), 8e9).topology
    assert (topology.nics, topology.link.bandwidth) == (8, 1e9)
