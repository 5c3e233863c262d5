"""Collectives on the links of a cluster."""

import pytest

from geartrain.core.services import ServicePlacement
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.network.algorithms import COLLECTIVE_COST_FNS
from geartrain.simulator.network.transfer_times import native_collective_cost

CLUSTER = load_cluster("ethernet-10g")


@pytest.mark.parametrize("kind", COLLECTIVE_COST_FNS)
@pytest.mark.parametrize("members", [(0, 1), (4, 2, 0), (0, 1, 2, 3, 4)])
def test_homogeneous_fast_path_matches_general_path(kind, members):
    alike, link_by_link = (Placement(CLUSTER, 5, [ServicePlacement("server")]) for _ in range(2))
    assert alike.homogeneous
    link_by_link.__dict__["homogeneous"] = False
    for nbytes in (0, 4, 1000, 5_000_001):
        found = [native_collective_cost(place, kind, nbytes, ranks=members) for place in (alike, link_by_link)]
        assert found[0] == found[1]
