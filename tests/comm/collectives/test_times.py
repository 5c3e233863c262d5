"""Compares simulated times of the point-to-point collectives with their analytical models."""

import pytest
import torch

from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster, LinkSpec, NodeGroup, Star
from geartrain.simulator.compute.models import Roofline
from geartrain.simulator.network.collectives import plan_collective
from geartrain.simulator.network.p2p_collectives import p2p_phases
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.comm.collectives.programs import run_in_place
from tests.comm.collectives.test_algorithms import PLANNED

STAR = load_cluster("ethernet-10g")
ALPHA = 50e-6
RATE = 1.25e9
GAMMA = 3 / 900e9  # adding reads two numbers and writes one; from the device of the cluster


def simulated_seconds(kind, name, numel, workers, cluster=STAR, compute=None):
    """Return the seconds from the first rank's start to the last rank's end, on meta tensors."""

    def main(ctx):
        run_in_place(kind, name, torch.empty(numel, device=ctx.device), ctx, ctx.nodes)
        return ctx.clock.now()

    return max(SimulatedEngine(compute).run(main, cluster, workers=workers, meta=True).results)


# Tree senders continue once the last byte is sent, so a broadcast beats the model by one latency unless the world size
# is a power of two.
@pytest.mark.extended
@pytest.mark.parametrize(("kind", "name"), PLANNED)
@pytest.mark.parametrize(
    ("workers", "numel"), [(2, 1 << 10), (2, 1 << 24), (4, 1 << 10), (8, 1 << 20), (3, 3 << 24), (6, 3 << 24)]
)
def test_simulated_time_matches_analytical_model(kind, name, workers, numel):
    plan = plan_collective(kind, workers, 4 * numel, element_size=4, algorithm=name)
    assert simulated_seconds(kind, name, numel, workers) == pytest.approx(plan.time(ALPHA, RATE), rel=1e-3)
    charged = simulated_seconds(kind, name, numel, workers, compute=Roofline())
    assert charged == pytest.approx(plan.time(ALPHA, RATE, GAMMA), rel=1e-3)


def make_cluster(per_node):
    device = Device(name="d", flops={"fp32": 1e12}, memory=1 << 30, memory_bandwidth=1e12, source="chosen")
    return Cluster(
        name="machines",
        source="chosen",
        nodes=(NodeGroup(name="m", count=4, device=device, devices_per_node=per_node),),
        topology=Star(
            link=LinkSpec(bandwidth=RATE, latency=ALPHA), intra_node=LinkSpec(bandwidth=10 * RATE, latency=ALPHA / 10)
        ),
    )


@pytest.mark.parametrize(("per_node", "nodes"), [(2, 2), (2, 3), (4, 2), (4, 4)])
def test_hierarchical_time_matches_formula(per_node, nodes):
    numel = 1 << 12
    nbytes = 4 * numel
    width = per_node
    inside = 2 * (width - 1) * (ALPHA / 10 + nbytes / width / (10 * RATE))
    between = 2 * (nodes - 1) * (ALPHA + nbytes / nodes / RATE)
    taken = simulated_seconds("all_reduce", "hierarchical", numel, per_node * nodes, make_cluster(per_node))
    assert taken == pytest.approx(inside + between, rel=1e-3)


@pytest.mark.parametrize("workers", [5, 6, 7])
def test_time_on_uneven_nodes_is_bounded_by_sum_of_stages(workers):
    numel = 1 << 20
    cluster = make_cluster(4)
    place = Placement(cluster, workers)
    total = 0.0
    for stage in p2p_phases("all_reduce", "hierarchical", numel, 4, place.nodes):
        loads = {}
        longest = 0.0
        for source, target, nbytes in stage.messages:
            for link in place.route(source, target).links:
                loads[link] = loads.get(link, 0) + nbytes
        for source, target, _ in stage.messages:
            route = place.route(source, target)
            slowest = max(loads[link] / place.links[link].capacity for link in route.links)
            longest = max(longest, route.latency + slowest)
        total += stage.count * longest
    taken = simulated_seconds("all_reduce", "hierarchical", numel, workers, cluster)
    assert total * 0.9 < taken <= total * (1 + 1e-9)
