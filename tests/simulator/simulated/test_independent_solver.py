"""Tests the fluid network on random topologies against two independent solvers.

    progressive filling   exact fractions, with its own event loop (`maxmin_reference`)
    linear programming    maximize the smallest rate, fix the flows that cannot exceed it, and repeat

The first runs the standard algorithm without rounding. The second applies the definition directly: the sorted rates are
lexicographically maximal.
"""

from __future__ import annotations

import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from scipy.optimize import linprog

import geartrain.simulator.simulated.discrete_event.network as network_module
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.overrides import LinkOverride, Overrides
from geartrain.simulator.cluster.spec import Cluster, LinkSpec, Matrix, NodeGroup, Star, TwoLevelTopology
from geartrain.simulator.cluster.topology import Topology, build_topology
from geartrain.simulator.network.collectives import plan_collective
from geartrain.simulator.simulated.discrete_event.network import FluidNetwork
from tests.simulator.simulated.maxmin_reference import (
    Arrival,
    Loads,
    assert_max_min_fair,
    completion_times,
    fair_rates,
    normalized_weights,
    run_arrivals,
)

DEVICE = Device(name="none", flops={"fp32": 1.0}, memory=1, memory_bandwidth=1.0, source="no device computes here")


def topology_of(
    kind: Star | TwoLevelTopology | Matrix, num_nodes: int, link_overrides: tuple[LinkOverride, ...] = ()
) -> Topology:
    count = num_nodes if isinstance(kind, Matrix) else "any"
    group = NodeGroup(count=count, device=DEVICE)
    cluster = Cluster(
        name="drawn", source="drawn", nodes=(group,), topology=kind, overrides=Overrides(links=link_overrides)
    )
    return build_topology(cluster, num_nodes)


rates = st.sampled_from([1.0, 2.0, 10.0]) | st.floats(0.5, 100.0)


@st.composite
def topologies(draw: st.DrawFn) -> Topology:
    """Draw a star, a star with unequal links, an oversubscribed two-level tree, or a matrix."""
    match draw(st.sampled_from(["star", "unequal", "two levels", "matrix"])):
        case "star":
            return topology_of(Star(link=LinkSpec(bandwidth=draw(rates), latency=0.0)), draw(st.integers(2, 7)))
        case "unequal":
            num_nodes = draw(st.integers(2, 6))
            link_overrides = tuple(
                LinkOverride(node=node, direction=way, bandwidth=draw(rates))
                for node in range(num_nodes)
                for way in ("up", "down")
            )
            return topology_of(Star(link=LinkSpec(bandwidth=1.0, latency=0.0)), num_nodes, link_overrides)
        case "two levels":
            per_leaf = draw(st.integers(1, 3))
            leaves = draw(st.integers(2, 3))
            over = draw(st.floats(1.0, 6.0))
            link_spec = LinkSpec(bandwidth=draw(rates), latency=0.0)
            kind = TwoLevelTopology(link=link_spec, nodes_per_switch=per_leaf, oversubscription=over)
            return topology_of(kind, per_leaf * leaves)
        case _:
            n = draw(st.integers(2, 4))
            table = [[None if i == j else draw(rates) for j in range(n)] for i in range(n)]
            nothing = [[None if i == j else 0.0 for j in range(n)] for i in range(n)]
            return topology_of(Matrix(bandwidth=table, latency=nothing), n)


@st.composite
def loads(draw: st.DrawFn) -> tuple[list[float], list[Arrival]]:
    """Capacities, and flows with sizes and start times: messages between nodes, and rings over some of the nodes."""
    topology = draw(topologies())
    nodes = st.integers(0, topology.num_nodes - 1)
    arrivals = []
    for _ in range(draw(st.integers(1, 10))):
        time = draw(st.sampled_from([0.0, 0.5, 1.0]) | st.floats(0.0, 5.0))
        size = draw(st.floats(0.1, 50.0))
        members = draw(st.lists(nodes, min_size=2, max_size=4, unique=True))
        usage = dict.fromkeys(topology.route(members[0], 0, members[1], 0).links, 1.0)
        if len(members) > 2:
            usage = ring(topology, members)
        arrivals.append(Arrival(time, size, usage))
    return [link.capacity for link in topology.links], arrivals


def ring(topology: Topology, members: list[int]) -> dict[int, float]:
    """Return the link loads of a 100-byte ring all-reduce, whose uneven chunks give unequal weights."""
    plan = plan_collective("all_reduce", len(members), 100, algorithm="ring")
    loads = plan.link_bytes(lambda source, target: topology.route(members[source], 0, members[target], 0).links)
    return {link: float(nbytes) for link, nbytes in loads.items()}


def lp_fair_rates(flows: list[Loads], capacities: list[float]) -> list[float]:
    """Max-min fair rates by linear programmes: the largest smallest rate, then the next smallest, and so on."""
    num_flows = len(flows)
    matrix = np.zeros((len(capacities), num_flows + 1))  # the last column is the smallest rate
    for index, flow in enumerate(flows):
        for link, weight in flow.items():
            matrix[link, index] = float(weight)
    fixed: dict[int, float] = {}
    while len(fixed) < num_flows:
        free = [index for index in range(num_flows) if index not in fixed]
        least = lp_maximize(matrix, capacities, fixed, free, target=num_flows, floor=0.0)
        # Find the flows that cannot go faster while all others keep at least the smallest rate.
        stuck = [
            index
            for index in free
            if lp_maximize(matrix, capacities, fixed, free, target=index, floor=least) <= least * (1 + 1e-5)
        ]
        assert stuck, "some flow is held back at the smallest rate"
        fixed.update(dict.fromkeys(stuck, least))
    return [fixed[index] for index in range(num_flows)]


def lp_maximize(
    matrix: np.ndarray, capacities: list[float], fixed: dict[int, float], free: list[int], target: int, floor: float
) -> float:
    """The largest value of one variable (a rate, or the smallest rate) when free flows have at least `floor`."""
    num = matrix.shape[1] - 1
    above = np.zeros((len(free), num + 1))  # smallest rate - rate <= 0
    for row, index in enumerate(free):
        above[row, index] = -1.0
        above[row, num] = 1.0
    goal = np.zeros(num + 1)
    goal[target] = -1.0
    # Relax by 1e-9, so that rounding cannot make the program infeasible.
    bounds = [(fixed[i] * (1 - 1e-9),) * 2 if i in fixed else (floor * (1 - 1e-9), None) for i in range(num)]
    found = linprog(
        goal,
        A_ub=np.vstack([matrix, above]),
        b_ub=np.concatenate([capacities, np.zeros(len(free))]),
        bounds=[*bounds, (0.0, None)],
        method="highs",
    )
    assert found.status == 0, found.message
    return float(-found.fun)


@settings(deadline=None, max_examples=80)
@given(loads())
@pytest.mark.parametrize("small", [0, math.inf])
def test_completions_on_random_topologies_equal_those_of_exact_filling(
    small: float, load: tuple[list[float], list[Arrival]]
) -> None:
    capacities, arrivals = load
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(network_module, "_MAX_FLOW_LINK_PAIRS_WITHOUT_NUMPY", small)
        network = FluidNetwork(capacities)
        ends = run_arrivals(network, arrivals, lambda event: assert_max_min_fair(network.flows, capacities))
    assert ends == pytest.approx(completion_times(arrivals, capacities), rel=1e-9, abs=1e-9)


@settings(deadline=None, max_examples=25)
@given(loads())
def test_rates_on_random_topologies_equal_those_of_linear_programmes(load: tuple[list[float], list[Arrival]]) -> None:
    capacities, arrivals = load
    network = FluidNetwork(capacities)
    for arrival in arrivals:
        network.start(0.0, 1.0, arrival.usage, lambda now: None)
    network.next_event()
    weights = [normalized_weights(arrival.usage) for arrival in arrivals]
    programmed = lp_fair_rates(weights, capacities)
    # A solver of linear programmes keeps its constraints to about 1e-7, absolute, and rates are a few hundredths here.
    assert [flow.rate for flow in network.flows] == pytest.approx(programmed, rel=1e-4)
    assert [float(rate) for rate in fair_rates(weights, capacities)] == pytest.approx(programmed, rel=1e-4)


def test_reference_solvers_match_hand_computed_case() -> None:
    # Links of 10 and 30: one flow on both, one on each.
    flows = [normalized_weights(usage) for usage in ({0: 1.0, 1: 1.0}, {0: 1.0}, {1: 1.0})]
    assert fair_rates(flows, [10.0, 30.0]) == [5, 5, 25]
    assert lp_fair_rates(flows, [10.0, 30.0]) == pytest.approx([5.0, 5.0, 25.0])
