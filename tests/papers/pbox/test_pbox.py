"""Tests of PBox (arXiv 1801.09805, 1805.07891). The conformance suite also checks its traffic."""

import itertools
from collections import Counter

import pytest
import torch

import geartrain as gt
from geartrain.papers.shared.setups import changed_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.strategies.servers.partition import ServerPartition
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import train
from tests.conformance.tasks import CurveFitTask
from tests.papers.ps_p2p_ring.test_ps_p2p_ring import SingleTensorTask, step_time

MEGABYTE = 250_000  # elements
CLUSTER = changed_cluster("ethernet-10g")
EXCHANGED = "chunk_size=none,overlap=false"


class Nesterov(CurveFitTask):
    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9, nesterov=True)


def test_weights_do_not_depend_on_chunks_or_nics():
    """Bit for bit, with sums of four that are rounded."""
    servers = ["parameter_server", "pbox", "pbox:chunk_size=16B", "pbox:chunk_size=40B,nics=3,overlap=false"]
    first, *others = (train(SIMULATED, parse(text), Nesterov(), 4)[0]["weights"] for text in servers)
    assert all(all(map(torch.equal, first, other)) for other in others)


@pytest.mark.parametrize("racks", [1, 2])
@pytest.mark.parametrize("numels", [(1000,), (7, 500, 2, 91), (3,)])
def test_partition_is_complete_and_balanced(numels, racks):
    parts = ServerPartition.from_numels(numels, 4, 3 * racks, "even", 64, True, racks)
    owned = [parts.owned_chunks(server) for server in range(3 * racks)]
    assert sorted(itertools.chain(*owned)) == [part for part, size in enumerate(parts.sizes) if size]
    load = [sum(parts.sizes[part] for part in chunks) for chunks in owned]
    assert sum(load) == sum(numels) and 4 * (max(load) - min(load)) <= 64
    for rack in range(racks):  # each part goes through one server of each rack
        rack_servers = range(3 * rack, 3 * rack + 3)
        routed = [
            part for server in rack_servers for part in (*owned[server], *parts.chunks_relayed_between_racks(server))
        ]
        assert sorted(routed) == sorted(itertools.chain(*owned))


def test_traffic_of_four_placements_matches_formulas():
    """The busiest machine's traffic, in model sizes, is 2 (N - 1), 4 (N - 1)/N, 2 N and 2."""
    placed = [
        "pbox:placement=colocated",
        "parameter_server:servers=8,placement=colocated",
        "pbox",
        "parameter_server:servers=8",
    ]
    found = [busiest_node_bytes(text) / (4 * MEGABYTE) for text in placed]
    assert found == pytest.approx([14, 3.5, 16, 2], rel=1e-3)


def busiest_node_bytes(text):
    """Return the bytes per step into and out of the busiest of eight workers' and their servers' machines."""
    nodes = Placement(CLUSTER, 8, parse(text).roles(8).services).nodes
    carried = Counter()
    for rank, log in enumerate(exchange(text, CLUSTER, workers=8).logs):
        for op in log.ops:
            for node in {nodes[peer] for peer in op.peers} - {nodes[rank]}:
                carried.update({nodes[rank]: op.nbytes, node: op.nbytes})
    return max(carried.values()) / 2


def test_replies_overlap_with_the_pushes_of_a_large_tensor():
    """AlexNet's largest weight gets its gradient before its bias, whose chunk the server handles first."""
    setup = {"workload": "alexnet", "cluster": "ethernet-10g", "workers": 2, "batch": 64}
    overlapped, after_backward = (
        gt.Run(strategy=f"pbox:chunk_size=16MiB,overlap={overlap}", **setup).predict(simulate=True).step_time
        for overlap in ("true", "false")
    )
    assert overlapped < after_backward


def exchange(text, cluster, workers=4, numel=MEGABYTE):
    strategy = parse(text)
    main = Trainer(strategy=strategy, task=SingleTensorTask(numel), steps=2, batch=workers)
    services = strategy.roles(workers).services
    return SimulatedEngine().run(main, cluster, workers=workers, services=services, meta=True)


def test_intermediate_chunk_size_is_fastest():
    """At 5 us per message, a few chunks overlap pushes with pulls, while many add too much overhead."""
    transport = {"name": "RDMA", "message_overhead": "5 us", "source": "chosen"}
    cluster = changed_cluster("ethernet-10g", topology={"link": {"transport": transport}})
    large, middle, small = (
        step_time(exchange(f"pbox:chunk_size={size},overlap=false", cluster, workers=2))
        for size in ("1MB", "64kB", "4kB")
    )
    assert middle < 0.7 * large and middle < 0.9 * small


def test_central_server_needs_combined_worker_bandwidth():
    """With it, the server is as fast as one server per worker. With one link, it is W times slower."""
    fast_server = changed_cluster("ethernet-10g", overrides={"links": [{"node": 4, "bandwidth": "40 Gbit/s"}]})
    central, single_link = (step_time(exchange(f"pbox:{EXCHANGED}", cluster)) for cluster in (fast_server, CLUSTER))
    sharded = step_time(exchange("parameter_server:servers=4", CLUSTER))
    assert central == pytest.approx(sharded, rel=0.01)
    assert single_link == pytest.approx(4 * sharded, rel=0.1)  # less the latency, which does not grow


@pytest.mark.parametrize("workers", [2, 4, 8])
def test_inter_rack_traffic_is_independent_of_worker_count(workers):
    """2 (R - 1)/R M leave a rack, however many workers it has; and it is faster for it on a slow core."""
    link = {"bandwidth": "10 Gbit/s", "latency": "10 us"}
    topology = {"kind": "two_level", "link": link, "nodes_per_switch": 5, "oversubscription": 10.0}
    cluster = changed_cluster("ethernet-10g", topology=topology)
    record = exchange(f"pbox:racks=2,{EXCHANGED}", cluster, workers)
    place = Placement(cluster, workers, parse("pbox:racks=2").roles(workers).services)
    inter_rack_bytes = [0, 0]
    for rank, log in enumerate(record.logs):
        rack = place.node(rank) // 5
        sent = [op for op in log.ops if op.kind == "send" and op.nbytes > 4]
        inter_rack_bytes[rack] += sum(
            op.nbytes for op in sent if any(place.node(peer) // 5 != rack for peer in op.peers)
        )
    assert inter_rack_bytes == [2 * 4 * MEGABYTE] * 2  # in two steps
