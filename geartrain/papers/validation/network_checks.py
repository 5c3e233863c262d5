"""Validate the network model with random flows, against exact formulas and max-min fairness.

No contention                   a flow ends after size / (capacity of its narrowest link)
One bottleneck                  n equal flows on a link of capacity C, each capped at w, sizes s_1 <= ... <= s_n:
                                end_i = end_(i-1) + (s_i - s_(i-1)) / min(w, C / (n - i + 1))
Otherwise                       these conditions, checked whenever a rate changes:

    sum_f weight[f, l] * rate[f] <= capacity[l]                        for every link l
    rate[f] = max over flows of l, on some full link l of f            for every flow f
    integral of rate[f] over time = bytes of f                         for every flow f, up to clock rounding

The second condition defines max-min fairness: such a flow cannot speed up without slowing one that is no faster. No
reference solver is therefore needed here; the tests have an independent one.

Limits: latency is not covered, because callers wait for it before they start a flow.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from geartrain.engines.simulated.discrete_event.network import Flow, FluidNetwork
from geartrain.papers.validation.report_section import TableValue, ValidationSection
from geartrain.perf.cluster.device import Device
from geartrain.perf.cluster.overrides import LinkOverride, Overrides
from geartrain.perf.cluster.spec import Cluster, LinkSpec, Matrix, NodeGroup, Star, TwoLevelTopology
from geartrain.perf.cluster.topology import Topology, build_topology
from geartrain.perf.comm.collectives import plan_collective

MAX_RELATIVE_ERROR = 1e-9
"""Largest relative error allowed in the network model's checks; rounding accumulates over hundreds of flows."""

NUM_TRAFFIC_PATTERNS = 60
NUM_QUICK_TRAFFIC_PATTERNS = 8
"""Number of random traffic patterns per topology and check."""

_DUMMY_DEVICE = Device(
    name="none", flops={"fp32": 1.0}, memory=1, memory_bandwidth=1.0, source="no device computes here"
)


@dataclass(frozen=True)
class ScheduledFlow:
    """A flow's start time in seconds and the bytes that it sends over each link."""

    start: float
    bytes_by_link: Mapping[int, float]


@dataclass(frozen=True)
class RandomTopology:
    """A random topology with one device per node.

    Attributes:
        bottleneck_pairs: Node pairs whose routes share one bottleneck link.
        bottleneck_capacity: Capacity of that link in bytes per second.
        max_flow_rate: Maximum bytes per second of one such flow.
    """

    topology: Topology
    bottleneck_pairs: Sequence[tuple[int, int]]
    bottleneck_capacity: float
    max_flow_rate: float

    @property
    def capacities(self) -> list[float]:
        return [link.capacity for link in self.topology.links]

    def route(self, source: int, target: int) -> tuple[int, ...]:
        """Return the indices of the network links on the path from node `source` to node `target`."""
        return self.topology.route(source, 0, target, 0).links

    def min_capacity(self, links: Sequence[int]) -> float:
        return min(self.topology.links[link].capacity for link in links)


def check_network(quick: bool) -> ValidationSection:
    """Check the simulator's transfer times and fair bandwidth sharing on seeded random topologies and traffic.

    Args:
        quick: Use about an eighth of the traffic patterns.

    Returns:
        A section with one row per topology and check: the numbers of patterns and flows, and the largest relative
        error.
    """
    rows: list[list[TableValue]] = []
    for kind, make in _TOPOLOGIES.items():
        for name, check in _CHECKS.items():
            rng = random.Random(f"{kind} {name}")
            results = [
                check(make(rng), rng) for _ in range(NUM_QUICK_TRAFFIC_PATTERNS if quick else NUM_TRAFFIC_PATTERNS)
            ]
            rows.append(_result_row(kind, name, results))
    rng = random.Random("many")
    results = [
        _check_random_flows(_large_tree_topology(rng), rng, flows) for flows in ((150,) if quick else (150, 300, 600))
    ]
    rows.append(_result_row("two levels, 128 nodes", "max-min fair after every change", results))
    missed = [row for row in rows if not row[-1]]
    return ValidationSection(
        title="The network model alone: random flows on random topologies",
        columns=("topology", "check", "loads", "flows", "largest relative error", "bar", "holds"),
        rows=rows,
        notes=[f"{row[0]}: {row[1]}: {row[4]:.3g}, allowed are {MAX_RELATIVE_ERROR:g}   MISSED" for row in missed],
        summary=[f"{sum(bool(row[-1]) for row in rows)} of {len(rows)} checks hold."],
        missed=len(missed),
    )


def _result_row(kind: str, name: str, results: Sequence[tuple[int, float]]) -> list[TableValue]:
    error = max(error for _, error in results)
    return [
        kind,
        name,
        len(results),
        sum(flows for flows, _ in results),
        error,
        MAX_RELATIVE_ERROR,
        error <= MAX_RELATIVE_ERROR,
    ]


# Topologies


def _cluster_with_topology(
    topology: Star | TwoLevelTopology | Matrix, overrides: Sequence[LinkOverride] = ()
) -> Cluster:
    count = len(topology.bandwidth) if isinstance(topology, Matrix) else "any"
    return Cluster(
        name="random",
        source="drawn at random",
        nodes=(NodeGroup(count=count, device=_DUMMY_DEVICE),),
        topology=topology,
        overrides=Overrides(links=tuple(overrides)),
    )


def _random_bandwidth(rng: random.Random) -> float:
    """Draw a log-uniform bandwidth between 10 Mbit/s and 100 Gbit/s, in bytes per second."""
    return float(1.25e6 * 10 ** rng.uniform(0, 4))


def _random_star_topology(rng: random.Random) -> RandomTopology:
    num_nodes = rng.randint(3, 12)
    rate = _random_bandwidth(rng)
    topology = build_topology(_cluster_with_topology(Star(link=LinkSpec(bandwidth=rate, latency=0.0))), num_nodes)
    return RandomTopology(topology, [(source, 0) for source in range(1, num_nodes)], rate, rate)


def _star_topology_with_unequal_links(rng: random.Random) -> RandomTopology:
    """Build a single-switch network with random bandwidths per link and direction, slowest into node 0."""
    num_nodes = rng.randint(3, 12)
    rate = _random_bandwidth(rng)
    overrides = [
        LinkOverride(node=node, direction=direction, bandwidth=rate * rng.uniform(1.0, 30.0))
        for node in range(num_nodes)
        for direction in ("up", "down")
    ]
    overrides.append(LinkOverride(node=0, direction="down", bandwidth=rate))
    topology = build_topology(
        _cluster_with_topology(Star(link=LinkSpec(bandwidth=rate, latency=0.0)), overrides), num_nodes
    )
    return RandomTopology(topology, [(source, 0) for source in range(1, num_nodes)], rate, rate)


def _random_two_level_topology(rng: random.Random) -> RandomTopology:
    """Build a two-level tree whose bottleneck is the uplink from one leaf switch towards the next."""
    per_leaf = rng.randint(2, 5)
    leaves = rng.randint(2, 4)
    rate = _random_bandwidth(rng)
    return _tree_topology(per_leaf, leaves, rate, rng.uniform(1.0, 6.0))


def _large_tree_topology(rng: random.Random) -> RandomTopology:
    """Build a two-level switch network large enough to exercise the vectorized bandwidth-sharing solver."""
    return _tree_topology(8, 16, _random_bandwidth(rng), 4.0)


def _tree_topology(per_leaf: int, leaves: int, rate: float, oversubscription: float) -> RandomTopology:
    link = LinkSpec(bandwidth=rate, latency=0.0)
    two_level = TwoLevelTopology(link=link, nodes_per_switch=per_leaf, oversubscription=oversubscription)
    topology = build_topology(_cluster_with_topology(two_level), per_leaf * leaves)
    pairs = [(node, per_leaf + node) for node in range(per_leaf)]
    return RandomTopology(topology, pairs, per_leaf * rate / oversubscription, rate)


def _random_mesh_topology(rng: random.Random) -> RandomTopology:
    """Build a random network with a link between every two nodes, one of which is the contended bottleneck."""
    num_nodes = rng.randint(2, 6)
    rates = [[None if i == j else _random_bandwidth(rng) for j in range(num_nodes)] for i in range(num_nodes)]
    latencies = [[None if i == j else 0.0 for j in range(num_nodes)] for i in range(num_nodes)]
    topology = build_topology(_cluster_with_topology(Matrix(bandwidth=rates, latency=latencies)), num_nodes)
    shared = rates[0][1]
    assert shared is not None, "only diagonal entries are None"
    return RandomTopology(topology, [(0, 1)] * rng.randint(2, 8), shared, math.inf)


_TOPOLOGIES: Mapping[str, Callable[[random.Random], RandomTopology]] = {
    "star": _random_star_topology,
    "star, unequal links": _star_topology_with_unequal_links,
    "two levels, oversubscribed": _random_two_level_topology,
    "matrix": _random_mesh_topology,
}


# Checks; each returns (number of flows, largest relative error)


def _check_disjoint_flows(scenario: RandomTopology, rng: random.Random) -> tuple[int, float]:
    """Check simulated against exact durations for network transfers that start at random and share no link."""
    used_links: set[int] = set()
    transfers = []
    expected = []
    for source, target in _random_node_pairs(scenario, rng, 30):
        links = scenario.route(source, target)
        if not used_links & set(links):
            used_links.update(links)
            start = rng.uniform(0.0, 1.0)
            size = _random_message_bytes(rng)
            transfers.append(ScheduledFlow(start, dict.fromkeys(links, size)))
            expected.append(size / scenario.min_capacity(links))
    return len(transfers), _max_flow_duration_error(scenario, transfers, expected)


def _check_shared_bottleneck(scenario: RandomTopology, rng: random.Random) -> tuple[int, float]:
    """Check simulated against exact durations for network transfers that start together and share one link."""
    sizes = sorted(_random_message_bytes(rng) for _ in scenario.bottleneck_pairs)
    transfers = [
        ScheduledFlow(0.0, dict.fromkeys(scenario.route(*pair), size))
        for pair, size in zip(scenario.bottleneck_pairs, sizes, strict=True)
    ]
    expected = []
    end = 0.0
    before = 0.0
    for done, size in enumerate(sizes):
        end += (size - before) / min(scenario.max_flow_rate, scenario.bottleneck_capacity / (len(sizes) - done))
        before = size
        expected.append(end)
    return len(transfers), _max_flow_duration_error(scenario, transfers, expected)


def _check_max_min_fairness(scenario: RandomTopology, rng: random.Random) -> tuple[int, float]:
    return _check_random_flows(scenario, rng, rng.randint(5, 40))


def _check_random_flows(scenario: RandomTopology, rng: random.Random, num_flows: int) -> tuple[int, float]:
    """Check that bandwidth is shared max-min fairly among random concurrent messages and ring all-reduces."""
    transfers = []
    for source, target in _random_node_pairs(scenario, rng, num_flows):
        size = _random_message_bytes(rng)
        loads: Mapping[int, float] = dict.fromkeys(scenario.route(source, target), size)
        if rng.random() < 0.2:
            loads = _random_ring_bytes_by_link(scenario, rng, int(size))
        transfers.append(ScheduledFlow(rng.uniform(0.0, 1.0), loads))
    # Spread the starts over the longest uncontended transfer time, so that flows overlap.
    longest = max(_uncontended_time(scenario, transfer) for transfer in transfers)
    transfers = [ScheduledFlow(transfer.start * longest, transfer.bytes_by_link) for transfer in transfers]
    checker = FairnessChecker(scenario.capacities)
    simulate_flows(scenario.capacities, transfers, checker)
    return num_flows, checker.max_violation


_CHECKS: Mapping[str, Callable[[RandomTopology, random.Random], tuple[int, float]]] = {
    "no link shared: analytical model": _check_disjoint_flows,
    "one bottleneck: analytical model": _check_shared_bottleneck,
    "max-min fair after every change": _check_max_min_fairness,
}


def _random_message_bytes(rng: random.Random) -> float:
    """Draw a log-uniform size between 1 kB and 100 MB."""
    return float(10 ** rng.uniform(3, 8))


def _random_node_pairs(scenario: RandomTopology, rng: random.Random, count: int) -> Iterator[tuple[int, int]]:
    for _ in range(count):
        source, target = rng.sample(range(scenario.topology.num_nodes), 2)
        yield source, target


def _random_ring_bytes_by_link(scenario: RandomTopology, rng: random.Random, nbytes: int) -> Mapping[int, float]:
    nodes = rng.sample(range(scenario.topology.num_nodes), rng.randint(2, scenario.topology.num_nodes))
    plan = plan_collective("all_reduce", len(nodes), nbytes, algorithm="ring")
    return plan.link_bytes(lambda source, target: scenario.route(nodes[source], nodes[target]))


def _uncontended_time(scenario: RandomTopology, transfer: ScheduledFlow) -> float:
    return max(load / scenario.topology.links[link].capacity for link, load in transfer.bytes_by_link.items())


def _max_flow_duration_error(
    scenario: RandomTopology, transfers: Sequence[ScheduledFlow], expected: Sequence[float]
) -> float:
    ends = simulate_flows(scenario.capacities, transfers)
    return max(
        abs(end - transfer.start - seconds) / (transfer.start + seconds)
        for end, transfer, seconds in zip(ends, transfers, expected, strict=True)
    )


# Running the network model


@dataclass
class FairnessChecker:
    """Tracks the largest relative violation of link capacity, max-min fairness or byte conservation.

    Args:
        capacities: bytes per second of each link.
    """

    capacities: Sequence[float]
    max_violation: float = 0.0

    def check_flow_rates(self, rates: Mapping[int, float], transfers: Sequence[ScheduledFlow]) -> None:
        """Record how far the current transfer rates exceed link capacities or violate max-min fairness.

        `rates` maps a transfer's index to bytes per second on its busiest link.
        """
        used = [0.0] * len(self.capacities)
        fastest = [0.0] * len(self.capacities)
        for index, rate in rates.items():
            loads = transfers[index].bytes_by_link
            volume = max(loads.values())
            for link, load in loads.items():
                used[link] += rate * load / volume
                fastest[link] = max(fastest[link], rate)
        utilization = [spent / capacity for spent, capacity in zip(used, self.capacities, strict=True)]
        self.max_violation = max([self.max_violation, *(share - 1 for share in utilization)])
        for index, rate in rates.items():
            # Slack is zero if some link of this flow is full and carries no faster flow.
            slack = min(max(1 - utilization[link], fastest[link] / rate - 1) for link in transfers[index].bytes_by_link)
            self.max_violation = max(self.max_violation, slack)

    def check_byte_conservation(self, volume: float, carried: float, rounding_bytes: float) -> None:
        """Check that a finished flow carried `volume` bytes, within `rounding_bytes`."""
        self.max_violation = max(self.max_violation, (abs(carried - volume) - rounding_bytes) / volume)


def simulate_flows(
    capacities: Sequence[float], transfers: Sequence[ScheduledFlow], checker: FairnessChecker | None = None
) -> list[float]:
    """Run `transfers` through the network model and return their end times in seconds."""
    network = FluidNetwork(capacities)
    ends = [math.nan] * len(transfers)
    flows: dict[int, Flow] = {}
    carried = [0.0] * len(transfers)
    rounding_bytes = [0.0] * len(transfers)
    pending = sorted(range(len(transfers)), key=lambda index: transfers[index].start, reverse=True)
    now = 0.0
    while True:
        due = network.next_event()
        next_time = min(due, transfers[pending[-1]].start) if pending else due
        if next_time == math.inf:
            return ends
        rates = {index: flow.rate for index, flow in flows.items()}
        if checker and next_time > now:
            checker.check_flow_rates(rates, transfers)
        for index, rate in rates.items():
            carried[index] += rate * (next_time - now)
            # Times are exact only to one ulp, during which a fast flow that starts late still moves bytes.
            rounding_bytes[index] += rate * math.ulp(next_time)
        now = next_time
        while pending and transfers[pending[-1]].start == now:
            index = pending.pop()
            flows[index] = network.start(now, 1.0, transfers[index].bytes_by_link, _end_time_recorder(ends, index))
        network.advance(now)
        for index in [index for index, flow in flows.items() if flow.ended]:
            del flows[index]
            if checker:
                checker.check_byte_conservation(
                    max(transfers[index].bytes_by_link.values()), carried[index], rounding_bytes[index]
                )


def _end_time_recorder(ends: list[float], index: int) -> Callable[[float], None]:
    def done(now: float) -> None:
        ends[index] = now

    return done
