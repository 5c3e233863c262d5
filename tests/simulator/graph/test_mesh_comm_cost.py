"""Checks the shortcuts that make large clusters cheap against routing every message."""

import itertools
import random
from collections import Counter

import numpy as np
import pytest

from geartrain.core.layout import ParallelLayout
from geartrain.simulator.cluster import Placement, load_cluster
from geartrain.simulator.graph.mesh_comm_cost import MeshCommCostModel
from geartrain.simulator.graph.nodes import MeshCollective, StageSend
from geartrain.simulator.network.transfer_times import native_collective_cost, transfer_time
from tests.simulator.network.concurrent import concurrent_collectives_time


def small_racks(oversubscription):
    cluster = load_cluster("dgx-h100")
    changes = {"nodes_per_switch": 2, "oversubscription": oversubscription, "nics": 4}
    return cluster.model_copy(update={"topology": cluster.topology.model_copy(update=changes)})


CLUSTERS = [small_racks(1.0), small_racks(4.0), *map(load_cluster, ("p3", "ethernet-10g", "v100x8-25g"))]


@pytest.mark.parametrize("cluster", CLUSTERS, ids=lambda cluster: cluster.name)
def test_bulk_routes_equal_single_routes(cluster):
    placement, pairs = Placement(cluster, 36), list(itertools.permutations(range(36), 2))
    for pair, links in zip(pairs, placement.route_links(*np.array(pairs).T), strict=True):
        assert tuple(links[links >= 0]) == placement.route(*pair).links


@pytest.mark.parametrize("cluster", CLUSTERS, ids=lambda cluster: cluster.name)
@pytest.mark.parametrize("sizes", [(2, 6, 4), (2, 8, 3), (3, 2, 8)])
@pytest.mark.parametrize("order", [None, tuple(random.Random(0).sample(range(48), 48))], ids=["plain", "shuffled"])
def test_symmetry_does_not_change_times_or_traffic(cluster, sizes, order):
    layout = ParallelLayout(mesh=tuple(zip(("pp", "dp", "tp"), sizes, strict=True)), rank_order=order)
    network, placement, nbytes = MeshCommCostModel(layout, Placement(cluster, 48)), Placement(cluster, 48), 3 << 22
    for stage, axis, kind in itertools.product((0, 1), ("dp", "tp"), ("all_reduce", "all_gather")):
        node, groups = MeshCollective(kind, (axis,), nbytes, 4), layout.groups((axis,), stage)
        expected = concurrent_collectives_time(placement, kind, nbytes, groups, 4)
        assert network.seconds(node, stage) == pytest.approx(expected, rel=1e-3)
        sent = native_collective_cost(placement, kind, nbytes, 4, groups[-1])[1]
        assert network.traffic(Counter([node]), stage)[list(groups[-1]), 0].tolist() == [item.nbytes for item in sent]
    flows = [(ranks[1], ranks[0], nbytes) for ranks in layout.groups(("pp",))]
    assert network.seconds(StageSend(0, nbytes, 0), 1) == pytest.approx(transfer_time(placement, flows))
