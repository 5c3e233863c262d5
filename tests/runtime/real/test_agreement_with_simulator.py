"""The real engine places ranks and counts traffic without the simulator. The two must agree."""

from itertools import product

import pytest

from geartrain.core.services import ServicePlacement, default_nodes
from geartrain.runtime.real.gloo_traffic import estimate_gloo_traffic
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.network.collectives import plan_collective

GLOO_PHASES = {
    "all_reduce": [("all_reduce", "ring")],
    "reduce_scatter": [("all_reduce", "ring")],
    "all_gather": [("all_gather", "ring")],
    "broadcast": [("broadcast", "tree")],
    "reduce": [("reduce_scatter", "ring"), ("gather", "linear")],
    "gather": [("gather", "linear")],
    "scatter": [("scatter", "linear")],
    "all_to_all": [("all_to_all", "pairwise")],
    "barrier": [("barrier", "dissemination")],
}


@pytest.mark.parametrize("kind", GLOO_PHASES)
def test_gloo_traffic_equals_that_of_the_modeled_algorithms(kind):
    for size, nbytes in product(range(1, 10), (0, 8, 404)):
        for rank, root in product(range(size), repeat=2):
            plans = [
                plan_collective(phase, size, nbytes, element_size=4, root=root, algorithm=algorithm)
                for phase, algorithm in GLOO_PHASES[kind]
            ]
            expected = (sum(plan.sent[rank] for plan in plans), sum(plan.messages[rank] for plan in plans))
            assert estimate_gloo_traffic(kind, size, rank, nbytes, 4, root) == expected


def test_default_nodes_are_those_of_the_local_cluster():
    services = [
        ServicePlacement("server"),
        ServicePlacement("server", rack=0),
        ServicePlacement("server", "colocated", colocated_with=1),
        ServicePlacement("switch", "switch"),
        ServicePlacement("server", rack=1),
        ServicePlacement("server", may_colocate=True),
    ]
    assert default_nodes(3, services) == Placement(load_cluster("local"), 3, services).nodes
