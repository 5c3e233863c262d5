"""Tests for typical clusters of a GPU model, and for their collectives against nccl-tests."""

import pytest

from geartrain.common.errors import ClusterError, UnknownNameError
from geartrain.simulator.cluster import Placement, list_devices, load_device, resolve_gpu_name, typical_cluster
from geartrain.simulator.cluster.nccl_efficiency import bus_bandwidth_factor
from geartrain.simulator.network.transfer_times import native_collective_cost
from tests.simulator.network.concurrent import concurrent_collectives_time


@pytest.mark.parametrize("gpu", [device.name for device in list_devices()])
def test_every_gpu_has_a_cluster_in_which_two_nodes_are_no_faster_than_one(gpu):
    assert resolve_gpu_name(load_device(gpu).name) == gpu
    placement = Placement(typical_cluster(gpu, 16), 16)
    assert placement.device(0) == load_device(gpu)
    one, two = (native_collective_cost(placement, "all_gather", 1 << 28, ranks=range(n))[0] for n in (8, 16))
    assert 0 < one <= two * 1.001


@pytest.mark.parametrize(
    ("driver_name", "nvlink"), [("NVIDIA A800-SXM4-80GB", 200e9), ("NVIDIA H800", 200e9), ("NVIDIA H20", 450e9)]
)
def test_export_gpus_have_their_own_nvlink(driver_name, nvlink):
    assert typical_cluster(driver_name, 8).topology.intra_node.bandwidth == nvlink


def test_all_reduce_of_eight_h800_matches_a_measurement():
    """A user reports a bus bandwidth of 215 GB/s in NVIDIA/nccl, issue 1374."""
    placement = Placement(typical_cluster("h800", 8), 8)
    seconds = native_collective_cost(placement, "all_reduce", 1 << 32, ranks=range(8))[0]
    assert 2 * 7 / 8 * (1 << 32) / seconds == pytest.approx(215e9, rel=0.1)


@pytest.mark.parametrize("gpus_per_node", [1, 3, 4, 8])
def test_node_size_and_bandwidth_can_be_set(gpus_per_node):
    cluster = typical_cluster("A100", 24, gpus_per_node=gpus_per_node, node_bandwidth=50e9)
    assert cluster.nodes[0].devices_per_node == gpus_per_node
    assert cluster.topology.nics * cluster.topology.link.bandwidth == pytest.approx(50e9)


@pytest.mark.parametrize(("num_gpus", "domain"), [(8, 72), (144, 72), (256, 64)])
def test_nvl72_trays_share_one_nvlink_domain(num_gpus, domain):
    cluster = typical_cluster("gb200", num_gpus, gpus_per_node=4, node_bandwidth=100e9)
    assert cluster.nodes[0].devices_per_node == cluster.topology.nics == domain
    assert cluster.topology.link.bandwidth == 25e9


def test_invalid_arguments_raise():
    with pytest.raises(UnknownNameError, match="h100-sxm5"):
        typical_cluster("h1000", 8)
    with pytest.raises(ClusterError, match="gpus_per_node"):
        typical_cluster("h100", 8, gpus_per_node=0)


@pytest.mark.parametrize(
    ("gpu", "kind", "ranks", "nbytes", "microseconds"),
    [
        ("h100", "all_reduce", 8, 1 << 9, 15.5),
        ("h100", "all_reduce", 8, 1 << 16, 18.6),
        ("h100", "all_reduce", 8, 1 << 20, 25.4),
        ("h100", "all_reduce", 8, 1 << 23, 79.1),
        ("h100", "all_reduce", 8, 1 << 25, 199.9),
        ("h100", "all_reduce", 8, 1 << 28, 1092),  # faster than a ring can be
        ("a100", "all_gather", 2, 1 << 27, 496),
        ("b200", "all_to_all", 8, 1 << 27, 237),
        ("rtx-pro-6000", "reduce_scatter", 4, 1 << 25, 1082),
    ],
)
def test_collectives_in_a_node_match_nccl_tests(gpu, kind, ranks, nbytes, microseconds):
    """The times are from ai-dynamo/aiconfigurator; see NOTICE."""
    placement = Placement(typical_cluster(gpu, ranks), ranks)
    seconds = native_collective_cost(placement, kind, nbytes)[0]
    assert seconds == pytest.approx(microseconds * 1e-6, rel=0.1)
    assert concurrent_collectives_time(placement, kind, nbytes, [range(ranks)]) == pytest.approx(seconds)


@pytest.mark.parametrize(
    ("kind", "ranks", "factor"),
    [
        ("all_reduce", 2, 1.0),
        ("all_reduce", 8, 1.75),
        ("broadcast", 8, 1.0),
        ("reduce", 8, 1.0),
        ("all_gather", 8, 0.875),
        ("reduce_scatter", 4, 0.75),
        ("all_to_all", 4, 0.75),
    ],
)
def test_bus_bandwidth_uses_bus_factor(kind, ranks, factor):
    assert bus_bandwidth_factor(kind, ranks) == factor
