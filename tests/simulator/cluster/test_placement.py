"""Tests of the placement of workers and services, and of its errors."""

import pytest

from geartrain.common.errors import PlacementError
from geartrain.simulator.cluster import (
    SWITCH_NODE_INDEX,
    Cluster,
    DeviceSpeed,
    Overrides,
    Placement,
    ServicePlacement,
    Straggler,
    load_cluster,
)

DEVICE = {"name": "d", "flops": {"fp32": 1e12}, "memory": 2**30, "memory_bandwidth": 1e11, "source": "chosen"}
LINK = {"bandwidth": "8 Gbit/s", "latency": "50 us"}
STAR = {"kind": "star", "link": LINK, "intra_node": {"bandwidth": "100 GB/s", "latency": "4 us"}}


def make_cluster(count=3, per_node=2, topology=STAR, overrides=None):
    nodes = [{"count": count, "device": DEVICE, "devices_per_node": per_node}]
    return Cluster.model_validate(
        {"name": "lab", "source": "chosen", "nodes": nodes, "topology": topology, "overrides": overrides or Overrides()}
    )


def test_workers_take_devices_node_by_node():
    place = Placement(make_cluster(), 5)
    assert (place.num_workers, place.num_ranks, place.num_nodes) == (5, 5, 3)
    assert [(place.node(rank), place.device_index(rank)) for rank in range(5)] == [
        (0, 0),
        (0, 1),
        (1, 0),
        (1, 1),
        (2, 0),
    ]
    assert place.node_name(4) == "node-2"
    assert place.device(4).name == "d"
    assert place.role(4) == "worker"
    assert [place.links[link].name for link in place.route(0, 1).links] == ["node-0.0.out", "node-0.1.in"]
    assert [place.links[link].name for link in place.route(1, 2).links] == ["node-0.up", "node-1.down"]
    assert place.bandwidth(1, 2) == 1e9


def test_services_are_dedicated_colocated_or_in_switch():
    services = [
        ServicePlacement("server"),
        ServicePlacement("log", "colocated", colocated_with=1),
        ServicePlacement("sum", "switch"),
    ]
    place = Placement(make_cluster(), 3, services)
    assert [place.node(rank) for rank in range(6)] == [0, 0, 1, 2, 0, SWITCH_NODE_INDEX]
    assert [place.role(rank) for rank in range(3, 6)] == ["server", "log", "sum"]
    assert place.node_name(5) == "switch"
    assert place.route(1, 4).links == ()
    assert [place.links[link].name for link in place.route(2, 3).links] == ["node-1.up", "node-2.down"]
    assert [place.links[link].name for link in place.route(2, 5).links] == ["node-1.up"]
    with pytest.raises(PlacementError, match=r"rank 5 \(sum\) .*switch"):
        place.device(5)


def test_services_of_a_rack_share_a_machine_under_its_leaf():
    racks = [ServicePlacement("server", rack=rack) for rack in (0, 0, 1, 1)]
    leaves = {**STAR, "kind": "two_level", "nodes_per_switch": 4}
    place = Placement(make_cluster(count=8, topology=leaves), 7, racks)
    assert [place.node(rank) for rank in range(11)] == [0, 0, 1, 1, 4, 4, 5, 2, 2, 6, 6]
    assert [place.device_index(rank) for rank in range(7, 11)] == [0, 1, 0, 1]
    assert [place.links[link].name for link in place.route(4, 9).links] == ["node-4.up", "node-6.down"]
    assert "switch/leaf-0.up" in [place.links[link].name for link in place.route(7, 9).links]
    place = Placement(make_cluster(count=8), 7, racks)  # without leaves they follow the workers
    assert [place.node(rank) for rank in range(11)] == [0, 0, 1, 1, 2, 2, 3, 4, 4, 5, 5]


def test_invalid_rack_placement_raises():
    with pytest.raises(PlacementError, match=r"index 3.*'lab' has 3 "):
        Placement(make_cluster(), 6, [ServicePlacement("server", rack=0)])
    with pytest.raises(PlacementError, match=r"number them from 0"):
        Placement(make_cluster(), 2, [ServicePlacement("server", rack=1)])


def test_unbounded_cluster_fits_all_ranks():
    place = Placement(load_cluster("ethernet-25g"), 4, [ServicePlacement("a"), ServicePlacement("b")])
    assert [place.node(rank) for rank in range(6)] == [0, 1, 2, 3, 4, 5]
    assert place.route(0, 5).latency == 50e-6


def test_too_few_devices_raises():
    with pytest.raises(PlacementError) as caught:
        Placement(make_cluster(), 7)
    assert str(caught.value) == (
        "7 workers need 7 devices, but cluster 'lab' has 6.\n  use at most 6 workers, or a larger cluster"
    )


def test_too_few_nodes_for_services_raises():
    with pytest.raises(PlacementError) as caught:
        Placement(make_cluster(), 4, [ServicePlacement("a"), ServicePlacement("b")])
    assert str(caught.value) == (
        "2 service(s) need dedicated nodes, but cluster 'lab' has 3 node(s) and 4 worker(s) use 2 of them: "
        "4 are needed.\n  use fewer workers, colocate the services with workers (placement=colocated), "
        "or use a larger cluster"
    )


@pytest.mark.parametrize(
    ("service", "message"),
    [
        (ServicePlacement("s", "colocated"), "'colocated' and needs"),
        (
            ServicePlacement("s", "dedicated", colocated_with=0),
            "'dedicated' and must not",
        ),
        (ServicePlacement("s", "switch", rack=0), "'switch' and must not"),
        (
            ServicePlacement("s", "colocated", colocated_with=2),
            "colocated with worker 2",
        ),
    ],
)
def test_invalid_service_placement_raises(service, message):
    with pytest.raises(PlacementError) as caught:
        Placement(make_cluster(), 2, [service])
    assert message in str(caught.value)


def test_in_switch_service_on_matrix_topology_raises():
    table = [["-", "1 GB/s"], ["1 GB/s", "-"]]
    times = [["-", "1 ms"], ["1 ms", "-"]]
    cluster = make_cluster(2, 1, {"kind": "matrix", "bandwidth": table, "latency": times})
    with pytest.raises(PlacementError, match=r"matrix.*dedicated.*colocated"):
        Placement(cluster, 2, [ServicePlacement("s", "switch")])


def test_zero_workers_raises():
    with pytest.raises(PlacementError, match=r"workers .*got 0"):
        Placement(make_cluster(), 0)


def test_overrides_set_device_speed():
    nodes = [
        {"node": "all", "jitter": 0.1},
        {"node": "node-1", "speed": 0.5, "straggler": {"probability": 0.01, "factor": 4}},
        {"node": 1, "device": 1, "speed": 0.25},
        {"node": 2, "jitter": 0.0},
    ]
    place = Placement(make_cluster(overrides={"nodes": nodes}), 6)
    slow = Straggler(probability=0.01, factor=4)
    assert place.device_speed(0) == place.device_speed(1) == DeviceSpeed(1.0, 0.1)
    assert place.device_speed(2) == DeviceSpeed(0.5, 0.1, slow)
    assert place.device_speed(3) == DeviceSpeed(0.25, 0.1, slow)
    assert place.device_speed(4) == DeviceSpeed()
    assert [place.speed(rank) for rank in range(6)] == [1, 1, 0.5, 0.25, 1, 1]
    assert Placement(make_cluster(), 1).device_speed(0) == DeviceSpeed()
