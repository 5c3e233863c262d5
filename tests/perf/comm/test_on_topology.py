"""Collectives on the links of a cluster."""

import pytest

from geartrain.perf.cluster.load import load_cluster
from geartrain.perf.cluster.placement import Placement, ServicePlace
from geartrain.perf.comm.algorithms import ALGORITHMS
from geartrain.perf.comm.on_topology import native_collective

CLUSTER = load_cluster("ethernet-10g")


@pytest.mark.parametrize("kind", ALGORITHMS)
@pytest.mark.parametrize("members", [(0, 1), (4, 2, 0), (0, 1, 2, 3, 4)])
def test_where_all_ways_are_alike_one_of_them_tells_the_same_as_all(kind, members):
    alike, link_by_link = (Placement(CLUSTER, 5, [ServicePlace("server")]) for _ in range(2))
    assert alike.alike
    link_by_link.__dict__["alike"] = False
    for nbytes in (0, 4, 1000, 5_000_001):
        found = [native_collective(place, kind, nbytes, ranks=members) for place in (alike, link_by_link)]
        assert found[0] == found[1]
