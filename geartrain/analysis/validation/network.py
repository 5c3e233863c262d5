"""The network model alone: random flows on random topologies, against closed forms and the definition of fairness.

Where nothing contends          a flow ends after size / (capacity of its narrowest link)
Where one link decides          n equal flows on a link of capacity C, each capped at w, sizes s_1 <= ... <= s_n:
                                end_i = end_(i-1) + (s_i - s_(i-1)) / min(w, C / (n - i + 1))
Otherwise                       a certificate, looked at whenever a rate changes:

    sum_f weight[f, l] * rate[f] <= capacity[l]                        for every link l
    rate[f] = max over flows of l, on some full link l of f            for every flow f
    integral of rate[f] over time = bytes of f                         for every flow f, at its end, as far as the
                                                                       clock's last bit can tell

The second line is the definition of max-min fairness (a rate with such a bottleneck cannot grow without taking from one
that is no larger), so no second solver is needed here; one written apart stands in the tests.
Limits: latency is not part of it: the network carries bytes, and whoever starts a flow waits for latency first.
"""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from geartrain.analysis.validation.section import Section, Value
from geartrain.engines.simulated.core.network import Flow, Network
from geartrain.perf.cluster.overrides import Overrides, WireOverride
from geartrain.perf.cluster.spec import Cluster, Device, Matrix, NodeGroup, Star, TwoLevel, Wire
from geartrain.perf.cluster.topology import Topology, build
from geartrain.perf.comm.collectives import plan_collective

BAR = 1e-9
"""Largest relative error that passes: what is left of a link after hundreds of flows has lost some digits."""

LOADS, QUICK_LOADS = 60, 8
"""Random loads for each topology and check."""

_DEVICE = Device(name="none", flops={"fp32": 1.0}, memory=1, memory_bandwidth=1.0, source="no device computes here")


@dataclass(frozen=True)
class Transfer:
    """A flow to come: seconds, and bytes on each link."""

    start: float
    loads: Mapping[int, float]


@dataclass(frozen=True)
class Place:
    """A random topology with nodes of one device each.

    Attributes:
        bottleneck: pairs of nodes whose routes share one link that decides for all of them.
        shared: that link's capacity, bytes per second.
        cap: what one of these flows can take at most, bytes per second.
    """

    topology: Topology
    bottleneck: Sequence[tuple[int, int]]
    shared: float
    cap: float

    @property
    def capacities(self) -> list[float]:
        return [link.capacity for link in self.topology.links]

    def route(self, source: int, target: int) -> tuple[int, ...]:
        """The links from one node to another."""
        return self.topology.route(source, 0, target, 0).links

    def narrowest(self, links: Sequence[int]) -> float:
        return min(self.topology.links[link].capacity for link in links)


def check_network(quick: bool) -> Section:
    """Every check on every kind of topology; the same loads each time.

    Args:
        quick: an eighth of the loads.

    Returns a section with a row for each topology and check: how many loads and flows, the largest relative error.
    """
    rows: list[list[Value]] = []
    for kind, make in _KINDS.items():
        for name, check in _CHECKS.items():
            rng = random.Random(f"{kind} {name}")
            found = [check(make(rng), rng) for _ in range(QUICK_LOADS if quick else LOADS)]
            rows.append(_row(kind, name, found))
    rng = random.Random("many")
    found = [_certified(_large(rng), rng, flows) for flows in ((150,) if quick else (150, 300, 600))]
    rows.append(_row("two levels, 128 nodes", "fair at every change", found))
    missed = [row for row in rows if not row[-1]]
    return Section(
        title="The network model alone: random flows on random topologies",
        columns=("topology", "check", "loads", "flows", "largest relative error", "bar", "holds"),
        rows=rows,
        notes=[f"{row[0]}: {row[1]}: {row[4]:.3g}, allowed are {BAR:g}   MISSED" for row in missed],
        missed=len(missed),
    )


def _row(kind: str, name: str, found: Sequence[tuple[int, float]]) -> list[Value]:
    error = max(error for _, error in found)
    return [kind, name, len(found), sum(flows for flows, _ in found), error, BAR, error <= BAR]


# Topologies


def _cluster(topology: Star | TwoLevel | Matrix, overrides: Sequence[WireOverride] = ()) -> Cluster:
    count = len(topology.bandwidth) if isinstance(topology, Matrix) else "any"
    return Cluster(
        name="random",
        source="drawn at random",
        nodes=(NodeGroup(count=count, device=_DEVICE),),
        topology=topology,
        overrides=Overrides(links=tuple(overrides)),
    )


def _rate(rng: random.Random) -> float:
    """10 Mbit/s to 100 Gbit/s, evenly over the powers of ten."""
    return float(1.25e6 * 10 ** rng.uniform(0, 4))


def _star(rng: random.Random) -> Place:
    num_nodes, rate = rng.randint(3, 12), _rate(rng)
    topology = build(_cluster(Star(link=Wire(bandwidth=rate, latency=0.0))), num_nodes)
    return Place(topology, [(source, 0) for source in range(1, num_nodes)], rate, rate)


def _unequal(rng: random.Random) -> Place:
    """Every wire has a rate of its own each way; the slowest is the one down to node 0."""
    num_nodes, rate = rng.randint(3, 12), _rate(rng)
    wires = [
        WireOverride(node=node, direction=way, bandwidth=rate * rng.uniform(1.0, 30.0))
        for node in range(num_nodes)
        for way in ("up", "down")
    ]
    wires.append(WireOverride(node=0, direction="down", bandwidth=rate))
    topology = build(_cluster(Star(link=Wire(bandwidth=rate, latency=0.0)), wires), num_nodes)
    return Place(topology, [(source, 0) for source in range(1, num_nodes)], rate, rate)


def _two_level(rng: random.Random) -> Place:
    """Nodes of one leaf to those of the next: they share the uplink of their leaf."""
    per_leaf, leaves, rate = rng.randint(2, 5), rng.randint(2, 4), _rate(rng)
    return _tree(per_leaf, leaves, rate, rng.uniform(1.0, 6.0))


def _large(rng: random.Random) -> Place:
    """More pairs of flows and links than are solved one by one: this is for the arrays."""
    return _tree(8, 16, _rate(rng), 4.0)


def _tree(per_leaf: int, leaves: int, rate: float, oversubscription: float) -> Place:
    wire = Wire(bandwidth=rate, latency=0.0)
    two_level = TwoLevel(link=wire, nodes_per_switch=per_leaf, oversubscription=oversubscription)
    topology = build(_cluster(two_level), per_leaf * leaves)
    pairs = [(node, per_leaf + node) for node in range(per_leaf)]
    return Place(topology, pairs, per_leaf * rate / oversubscription, rate)


def _matrix(rng: random.Random) -> Place:
    """A wire for every pair; of one pair, several flows at once."""
    num_nodes = rng.randint(2, 6)
    rates = [[None if i == j else _rate(rng) for j in range(num_nodes)] for i in range(num_nodes)]
    latencies = [[None if i == j else 0.0 for j in range(num_nodes)] for i in range(num_nodes)]
    topology = build(_cluster(Matrix(bandwidth=rates, latency=latencies)), num_nodes)
    shared = rates[0][1]
    assert shared is not None, "nodes 0 and 1 are two"
    return Place(topology, [(0, 1)] * rng.randint(2, 8), shared, math.inf)


_KINDS: Mapping[str, Callable[[random.Random], Place]] = {
    "star": _star,
    "star, unequal links": _unequal,
    "two levels, oversubscribed": _two_level,
    "matrix": _matrix,
}


# Checks: how many flows, and the largest relative error


def _apart(place: Place, rng: random.Random) -> tuple[int, float]:
    """Flows at any time that share no link."""
    taken: set[int] = set()
    transfers, expected = [], []
    for source, target in _pairs(place, rng, 30):
        links = place.route(source, target)
        if not taken & set(links):
            taken.update(links)
            start, size = rng.uniform(0.0, 1.0), _size(rng)
            transfers.append(Transfer(start, dict.fromkeys(links, size)))
            expected.append(size / place.narrowest(links))
    return len(transfers), _duration_error(place, transfers, expected)


def _one_link(place: Place, rng: random.Random) -> tuple[int, float]:
    """Flows that begin together and are held back by the same link until the last one ends."""
    sizes = sorted(_size(rng) for _ in place.bottleneck)
    transfers = [
        Transfer(0.0, dict.fromkeys(place.route(*pair), size))
        for pair, size in zip(place.bottleneck, sizes, strict=True)
    ]
    expected, end, before = [], 0.0, 0.0
    for done, size in enumerate(sizes):
        end += (size - before) / min(place.cap, place.shared / (len(sizes) - done))
        before = size
        expected.append(end)
    return len(transfers), _duration_error(place, transfers, expected)


def _fair(place: Place, rng: random.Random) -> tuple[int, float]:
    return _certified(place, rng, rng.randint(5, 40))


def _certified(place: Place, rng: random.Random, num_flows: int) -> tuple[int, float]:
    """Messages between random nodes, and now and then a ring over some of them as one activity; most overlap."""
    transfers = []
    for source, target in _pairs(place, rng, num_flows):
        size = _size(rng)
        loads: Mapping[int, float] = dict.fromkeys(place.route(source, target), size)
        if rng.random() < 0.2:
            loads = _ring(place, rng, int(size))
        transfers.append(Transfer(rng.uniform(0.0, 1.0), loads))
    # As much time as everything would take on its narrowest link, one after another, spread over few starts.
    longest = max(_alone(place, transfer) for transfer in transfers)
    transfers = [Transfer(transfer.start * longest, transfer.loads) for transfer in transfers]
    certificate = Certificate(place.capacities)
    drive(place.capacities, transfers, certificate)
    return num_flows, certificate.error


_CHECKS: Mapping[str, Callable[[Place, random.Random], tuple[int, float]]] = {
    "no link shared: analytical model": _apart,
    "one link decides: analytical model": _one_link,
    "fair at every change": _fair,
}


def _size(rng: random.Random) -> float:
    """1 kB to 100 MB."""
    return float(10 ** rng.uniform(3, 8))


def _pairs(place: Place, rng: random.Random, count: int) -> Iterator[tuple[int, int]]:
    for _ in range(count):
        source, target = rng.sample(range(place.topology.num_nodes), 2)
        yield source, target


def _ring(place: Place, rng: random.Random, nbytes: int) -> Mapping[int, float]:
    nodes = rng.sample(range(place.topology.num_nodes), rng.randint(2, place.topology.num_nodes))
    plan = plan_collective("all_reduce", len(nodes), nbytes, algorithm="ring")
    return plan.link_bytes(lambda source, target: place.route(nodes[source], nodes[target]))


def _alone(place: Place, transfer: Transfer) -> float:
    return max(load / place.topology.links[link].capacity for link, load in transfer.loads.items())


def _duration_error(place: Place, transfers: Sequence[Transfer], expected: Sequence[float]) -> float:
    ends = drive(place.capacities, transfers)
    return max(
        abs(end - transfer.start - seconds) / (transfer.start + seconds)
        for end, transfer, seconds in zip(ends, transfers, expected, strict=True)
    )


# A network at work


@dataclass
class Certificate:
    """Watches a network, and keeps the largest relative error against the definition.

    Args:
        capacities: bytes per second of each link.
    """

    capacities: Sequence[float]
    error: float = 0.0

    def look(self, rates: Mapping[int, float], transfers: Sequence[Transfer]) -> None:
        """At rates that hold from now on: transfer's index -> bytes per second on its busiest link."""
        used = [0.0] * len(self.capacities)
        fastest = [0.0] * len(self.capacities)
        for index, rate in rates.items():
            loads = transfers[index].loads
            volume = max(loads.values())
            for link, load in loads.items():
                used[link] += rate * load / volume
                fastest[link] = max(fastest[link], rate)
        filled = [spent / capacity for spent, capacity in zip(used, self.capacities, strict=True)]
        self.error = max([self.error, *(share - 1 for share in filled)])
        for index, rate in rates.items():
            # How far the best of its links is from being its bottleneck: not full, or with a faster flow on it.
            slack = min(max(1 - filled[link], fastest[link] / rate - 1) for link in transfers[index].loads)
            self.error = max(self.error, slack)

    def ended(self, volume: float, carried: float, blur: float) -> None:
        """At the end of a flow: its bytes, those it has carried at its rates, and those that the clock cannot tell."""
        self.error = max(self.error, (abs(carried - volume) - blur) / volume)


def drive(
    capacities: Sequence[float], transfers: Sequence[Transfer], certificate: Certificate | None = None
) -> list[float]:
    """When each transfer ends."""
    network = Network(capacities)
    ends = [math.nan] * len(transfers)
    flows: dict[int, Flow] = {}
    carried, blur = [0.0] * len(transfers), [0.0] * len(transfers)
    coming = sorted(range(len(transfers)), key=lambda index: transfers[index].start, reverse=True)
    now = 0.0
    while True:
        due = network.next_event()
        then = min(due, transfers[coming[-1]].start) if coming else due
        if then == math.inf:
            return ends
        rates = {index: flow.rate for index, flow in flows.items()}
        if certificate and then > now:
            certificate.look(rates, transfers)
        for index, rate in rates.items():
            carried[index] += rate * (then - now)
            # A time is known to the last bit of a float: of a fast flow that starts late, bytes pass within it.
            blur[index] += rate * math.ulp(then)
        now = then
        while coming and transfers[coming[-1]].start == now:
            index = coming.pop()
            flows[index] = network.start(now, 1.0, transfers[index].loads, _note(ends, index))
        network.advance(now)
        for index in [index for index, flow in flows.items() if flow.ended]:
            del flows[index]
            if certificate:
                certificate.ended(max(transfers[index].loads.values()), carried[index], blur[index])


def _note(ends: list[float], index: int) -> Callable[[float], None]:
    def done(now: float) -> None:
        ends[index] = now

    return done
