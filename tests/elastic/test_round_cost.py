"""The predicted time and traffic of a round, against the real collectives and against measured rounds."""

import pytest
import torch
import torch.distributed as dist

from benchmarks.common.tasks import CORE
from geartrain.network.chunks import MAX_BYTES_IN_FLIGHT
from geartrain.simulator.cluster import Cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.elastic import collective_cost
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.workload.spec import Layer, ParameterSpec, Workload
from geartrain.strategies import parse
from tests.network.test_group import make_round  # noqa: F401


def elastic_cluster(workers_per_node, round_trip=0.0, bandwidth="100 Mbit/s"):
    topology = {
        "kind": "star",
        "link": {"bandwidth": bandwidth, "latency": round_trip / 2},
        "intra_node": {"bandwidth": "100 Gbit/s", "latency": 0.0},
        "server": {"bandwidth": "1000 Gbit/s", "latency": 0.0},
    }
    nodes = [
        {"name": f"n{index}", "device": CORE, "devices_per_node": count, "count": 1}
        for index, count in enumerate(workers_per_node)
    ]
    return Cluster(name="homes", source="a test", nodes=nodes, topology=topology)


def step_cost(strategy, num_nodes, round_trip, *, rows, forward_flop=0.0):
    layers = []
    for index in range(8):
        weight = ParameterSpec(f"{index}.weight", (rows, 256), index)
        layers.append(Layer(name=str(index), parameters=(weight,), forward_flop=forward_flop, backward_flop=0.0))
    workload = Workload(name="matrices", source="a test", layers=tuple(layers))
    placement = Placement(elastic_cluster([1] * num_nodes, round_trip), num_nodes)
    return CostModel.of(parse(strategy)).step_cost(workload, placement, num_nodes)


@pytest.mark.parametrize("workers_per_node", [(1, 1), (1, 1, 1), (2, 1, 3)])
@pytest.mark.parametrize("kind", ["all_reduce", "all_gather", "all_to_all"])
@pytest.mark.parametrize("nbytes", [24, 240_000])
def test_the_traffic_is_that_of_the_real_collectives(make_round, workers_per_node, kind, nbytes):  # noqa: F811
    placement = Placement(elastic_cluster(workers_per_node), sum(workers_per_node))
    groups = make_round(placement.nodes).groups
    works = []
    for group in groups:
        tensor = torch.zeros(nbytes // 4)
        if kind == "all_reduce":
            works.append(dist.all_reduce(tensor, group=group, async_op=True))
        elif kind == "all_gather":
            works.append(dist.all_gather([tensor.clone() for _ in groups], tensor, group=group, async_op=True))
        else:
            works.append(dist.all_to_all_single(tensor.clone(), tensor, group=group, async_op=True))
    for work in works:
        work.wait()
    predicted = [(traffic.nbytes, traffic.messages) for traffic in collective_cost(placement, kind, nbytes).sent]
    assert predicted == [(work.op.nbytes, work.op.messages) for work in works]


@pytest.mark.parametrize("num_nodes", [2, 12])
@pytest.mark.parametrize(
    ("strategy", "rows", "round_trips"),
    [
        ("ddp:bucket_size=1kB", 1, 2),
        ("ddp:codec=int8,bucket_size=16KiB", 16, 2.5),
        ("ddp:codec=int4", 2200, 2.5),
        ("local_sgd:period=5,codec=int4", 2200, 2.5 / 5),
    ],
)
def test_a_round_pays_its_latency_once(strategy, rows, round_trips, num_nodes):
    if strategy == "ddp:codec=int4" and num_nodes == 2:
        round_trips -= 0.5  # They swap their payloads, and so need no second phase.
    near, far = (step_cost(strategy, num_nodes, round_trip, rows=rows).step_time for round_trip in (0.1, 0.3))
    assert (far - near) / 0.2 == pytest.approx(round_trips, rel=0.01)


def test_looking_ahead_hides_the_latency_and_the_commit():
    near, far = (step_cost("ddp:delay=1", 4, round_trip, rows=16, forward_flop=1e10) for round_trip in (0.0, 0.3))
    assert far.compute > 1
    assert far.step_time == near.step_time


@pytest.mark.parametrize(
    ("strategy", "millions", "num_nodes", "round_trip", "measured"),
    [
        ("ddp", 0.1, 2, 0.08, 0.21),
        ("ddp", 0.1, 6, 0.08, 0.30),
        ("ddp", 4.4, 2, 0.3, 2.31),
        ("ddp:codec=int4", 4.4, 6, 0.3, 1.26),
        ("local_sgd:period=1,codec=int4", 4.4, 2, 0.3, 0.95),
    ],
)
def test_it_predicts_the_steps_that_a_benchmark_has_measured(strategy, millions, num_nodes, round_trip, measured):
    cost = step_cost(strategy, num_nodes, round_trip, rows=round(millions * 1e6 / 8 / 256))
    assert cost.step_time == pytest.approx(measured, rel=0.2)


def test_the_cpu_and_the_window_limit_a_fast_link():
    near, far = (Placement(elastic_cluster((1, 1), trip, "100 Gbit/s"), 2) for trip in (0.0, 0.5))
    assert collective_cost(near, "all_reduce", 10**9).seconds > 1
    assert collective_cost(far, "all_reduce", 4 * MAX_BYTES_IN_FLIGHT).seconds == pytest.approx(4 * 0.5)
