"""Expansion of a topology into directed links and routes.

Links are created up front. Routes are computed on first use and cached. Links are named as follows:

    star, two_level   node-0.up, node-0.down, ...; with several NICs node-0.0.up, node-0.0.down, ...
    two_level         switch/leaf-0.up, switch/leaf-0.down, ...
    elastic job       switch/server.down, switch/server.up
    matrix            node-0>node-1, ...; and node-0.up, node-0.down, ..., which all pairs of a node share
    inside a node     node-0.0.out, node-0.0.in, ...; with a per-pair bandwidth also node-0.0>1, ...
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import cache, cached_property
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from geartrain.common.errors import ClusterError, PlacementError
from geartrain.core.services import SWITCH_NODE_INDEX
from geartrain.simulator.cluster.spec import Cluster, LinkSpec, Matrix, Star, SwitchedTopology, TwoLevelTopology


class Link(NamedTuple):
    """A directed link, with its capacity in payload bytes per second and one-way latency in seconds.

    `message_overhead` is the overhead of a message for the attached device or node, in seconds.
    """

    name: str
    capacity: float
    latency: float
    message_overhead: float = 0.0


@dataclass(frozen=True, slots=True)
class Route:
    """The links from one device to another, in order; empty within one device.

    Attributes:
        latency: Sum of the link latencies and the receive overhead, in seconds.
        send_overhead: Seconds before the first byte of a message leaves.
    """

    links: tuple[int, ...]
    latency: float
    send_overhead: float = 0.0

    @property
    def delay(self) -> float:
        """The end-to-end time of an empty message, in seconds."""
        return self.latency + self.send_overhead


@dataclass(frozen=True, eq=False)
class Topology:
    """The links and routes among the first `num_nodes` nodes of a cluster.

    An inter-node route uses only network links; the path from a device to its NIC is not modelled. An intra-node route
    uses the sender's outgoing link and the receiver's incoming link. The `num_network_links` come first in `links`.
    """

    num_nodes: int
    links: tuple[Link, ...]
    num_network_links: int
    _find_route_links: Callable[[int, int, int, int], tuple[str, ...]]
    _routes: dict[tuple[int, int, int, int], Route] = field(default_factory=dict)

    @cached_property
    def _link_index_by_name(self) -> Mapping[str, int]:
        return {link.name: index for index, link in enumerate(self.links)}

    def route(self, node_a: int, device_a: int, node_b: int, device_b: int) -> Route:
        """Return the network route between two devices. To address the switch, pass `SWITCH_NODE_INDEX` and
        device 0.
        """
        key = (node_a, device_a, node_b, device_b)
        route = self._routes.get(key)
        if route is None:
            same = node_a == node_b and device_a == device_b
            links = () if same else tuple([self._link_index_by_name[name] for name in self._find_route_links(*key)])
            hops = [self.links[link] for link in links]
            send_overhead = hops[0].message_overhead if hops and node_a != SWITCH_NODE_INDEX else 0.0
            receive_overhead = hops[-1].message_overhead if hops and node_b != SWITCH_NODE_INDEX else 0.0
            latency = math.fsum([*(link.latency for link in hops), receive_overhead])
            route = self._routes[key] = Route(links, latency, send_overhead)
        return route

    def bandwidth(self, route: Route) -> float:
        """Return a route's bottleneck bandwidth in payload bytes per second; infinite within a device."""
        return min((self.links[link].capacity for link in route.links), default=math.inf)


def build_topology(cluster: Cluster, num_nodes: int) -> Topology:
    """Build the links and routes of the first `num_nodes` nodes of a cluster."""
    if num_nodes < 1 or (cluster.num_nodes is not None and num_nodes > cluster.num_nodes):
        raise ClusterError(
            f"cannot use {num_nodes} nodes of cluster {cluster.name!r}, which has {cluster.num_nodes or 'any number'}"
        )
    names = [cluster.node_name(node) for node in range(num_nodes)]
    devices = [cluster.node(node)[0].devices_per_node for node in range(num_nodes)]
    topology = cluster.topology
    inner = _intra_node_links(topology.intra_node, names, devices)
    if (
        isinstance(topology, SwitchedTopology)
        and topology.intra_node is not None
        and topology.intra_node_pair_bandwidth is not None
    ):
        inner += _device_pair_links(topology.intra_node_pair_bandwidth * topology.intra_node.efficiency, names, devices)
    if isinstance(topology, Matrix):
        links, find = _build_matrix_topology(cluster, topology, names)
    else:
        links, find = _build_switched_topology(cluster, topology, names, devices)

    paired = isinstance(topology, SwitchedTopology) and topology.intra_node_pair_bandwidth is not None

    def find_any(node_a: int, device_a: int, node_b: int, device_b: int) -> tuple[str, ...]:
        if node_a == node_b:
            between = (f"{names[node_a]}.{device_a}>{device_b}",) if paired else ()
            return (f"{names[node_a]}.{device_a}.out", *between, f"{names[node_b]}.{device_b}.in")
        return find(node_a, device_a, node_b, device_b)

    return Topology(num_nodes, (*links, *inner), len(links), find_any)


def switched_routes(
    topology: Star | TwoLevelTopology,
    devices: NDArray[np.int64],
    sources: NDArray[np.int64],
    targets: NDArray[np.int64],
) -> NDArray[np.int64]:
    """Return the network links between many pairs of devices, numbered as `build_topology` creates them.

    Args:
        topology: Topology without per-pair links inside nodes.
        devices: Number of devices of each node.
        sources, targets: `(node, device)` of the distinct ends of each route, shaped `(routes, 2)`.

    Returns:
        Link indices of shape `(routes, 4)`. The middle two are -1 unless a route crosses the core.
    """
    ports = devices if topology.link_per == "device" else np.full_like(devices, topology.nics or 1)
    per_leaf = (topology.nodes_per_switch if isinstance(topology, TwoLevelTopology) else None) or len(devices)
    leaves = math.ceil(len(devices) / per_leaf)
    inner = np.where(devices > 1, devices, 0)
    first_port = ports.cumsum() - ports
    first_leaf = ports.sum()
    first_inner = first_leaf + (leaves if leaves > 1 else 0) + inner.cumsum() - inner
    local = sources[:, 0] == targets[:, 0]
    crosses = sources[:, 0] // per_leaf != targets[:, 0] // per_leaf
    links = np.empty((len(sources), 4), dtype=np.int64)
    for down, (node, device) in enumerate((sources.T, targets.T)):
        port = first_port[node] + device * ports[node] // devices[node]
        links[:, 3 * down] = 2 * np.where(local, first_inner[node] + device, port) + down
        links[:, 1 + down] = np.where(crosses, 2 * (first_leaf + node // per_leaf) + down, -1)
    return links


_RouteFinder = Callable[[int, int, int, int], tuple[str, ...]]


def _intra_node_links(inner: LinkSpec | None, names: list[str], devices: list[int]) -> list[Link]:
    if inner is None:
        return []
    goodput = inner.goodput
    latency = inner.latency / 2
    overhead = inner.message_overhead
    return [
        Link(f"{name}.{device}.{direction}", goodput, latency, overhead)
        for name, count in zip(names, devices, strict=True)
        if count > 1
        for device in range(count)
        for direction in ("out", "in")
    ]


def _device_pair_links(bandwidth: float, names: list[str], devices: list[int]) -> list[Link]:
    return [
        Link(f"{name}.{source}>{target}", bandwidth, 0.0)
        for name, count in zip(names, devices, strict=True)
        for source in range(count)
        for target in range(count)
        if source != target
    ]


def _build_switched_topology(
    cluster: Cluster, topology: Star | TwoLevelTopology, names: list[str], devices: list[int]
) -> tuple[list[Link], _RouteFinder]:
    """Build the links and routing function of a network with one switch, or leaf switches under a core switch."""
    per_device = topology.link_per == "device"
    num_nics = topology.nics or 1
    directions = _node_link_properties(cluster, topology.link, len(names))

    @cache
    def ports(node: int) -> list[str]:
        if not per_device and num_nics == 1:
            return [names[node]]
        return [f"{names[node]}.{port}" for port in range(devices[node] if per_device else num_nics)]

    links = [
        Link(f"{port}.{direction}", bandwidth, latency, topology.link.message_overhead)
        for node in range(len(names))
        for port in ports(node)
        for direction, (bandwidth, latency) in directions[node].items()
    ]
    per_leaf = topology.nodes_per_switch if isinstance(topology, TwoLevelTopology) else None
    per_leaf = per_leaf or len(names)
    leaves = math.ceil(len(names) / per_leaf)
    if isinstance(topology, TwoLevelTopology) and leaves > 1:
        links_per_node = max(group.devices_per_node for group in cluster.nodes) if per_device else num_nics
        capacity = per_leaf * links_per_node * topology.link.goodput / topology.oversubscription
        ends = (f"{leaf}.{direction}" for leaf in range(leaves) for direction in ("up", "down"))
        links += [Link(f"switch/leaf-{end}", capacity, topology.core_latency / 2) for end in ends]
    server = cluster.server_link
    through_server: tuple[str, ...] = ()
    if server is not None:
        through_server = ("switch/server.down", "switch/server.up")
        links += [Link(name, server.goodput, server.latency / 2) for name in through_server]

    @cache
    def half_route(node: int, device: int, direction: str, crosses: bool) -> tuple[str, ...]:
        if node == SWITCH_NODE_INDEX:
            return ()
        node_ports = ports(node)
        link = f"{node_ports[device * len(node_ports) // devices[node]]}.{direction}"
        return (link, f"switch/leaf-{node // per_leaf}.{direction}") if crosses else (link,)

    def find(node_a: int, device_a: int, node_b: int, device_b: int) -> tuple[str, ...]:
        crosses = leaves > 1 and (SWITCH_NODE_INDEX in (node_a, node_b) or node_a // per_leaf != node_b // per_leaf)
        up = half_route(node_a, device_a, "up", crosses)
        down = half_route(node_b, device_b, "down", crosses)
        return (*up, *through_server, *reversed(down))

    return links, find


def _node_link_properties(cluster: Cluster, link: LinkSpec, num_nodes: int) -> list[dict[str, tuple[float, float]]]:
    """Return the payload bandwidth and latency of each node's uplink and downlink, after per-node overrides."""
    defaults = {"up": (link.goodput, link.latency / 2), "down": (link.goodput, link.latency / 2)}
    directions = [dict(defaults) for _ in range(num_nodes)]
    for override in cluster.overrides.links:
        matched = cluster.find(override.node)
        for node in range(matched.start, min(matched.stop, num_nodes)):
            for direction in ("up", "down") if override.direction == "both" else (override.direction,):
                bandwidth, latency = directions[node][direction]
                bandwidth = bandwidth if override.bandwidth is None else override.bandwidth * link.efficiency
                latency = latency if override.latency is None else override.latency / 2
                directions[node][direction] = (bandwidth, latency)
    return directions


def _build_matrix_topology(cluster: Cluster, topology: Matrix, names: list[str]) -> tuple[list[Link], _RouteFinder]:
    """Build a matrix topology, with one link per ordered pair of nodes, followed by each node's uplink and downlink."""
    num_nodes = len(topology.bandwidth)  # also the unused ones, so that a node's bandwidth is the same in every run
    pairs = {
        (a, b): (topology.bandwidth[a][b] or 0.0, topology.latency[a][b] or 0.0)
        for a in range(num_nodes)
        for b in range(num_nodes)
        if a != b
    }
    for override in cluster.overrides.pairs:
        a, b = (cluster.find(ref).start for ref in override.pair)
        for pair in ((a, b), (b, a)) if override.bidirectional else ((a, b),):
            if pair in pairs:
                bandwidth, latency = pairs[pair]
                bandwidth = bandwidth if override.bandwidth is None else override.bandwidth
                pairs[pair] = (bandwidth, latency if override.latency is None else override.latency)
    links = [Link(f"{names[a]}>{names[b]}", *pair) for (a, b), pair in pairs.items() if max(a, b) < len(names)]
    if links:
        for node, name in enumerate(names):
            others = [other for other in range(num_nodes) if other != node]
            links.append(Link(f"{name}.up", max(pairs[node, other][0] for other in others), 0.0))
            links.append(Link(f"{name}.down", max(pairs[other, node][0] for other in others), 0.0))

    def find(node_a: int, device_a: int, node_b: int, device_b: int) -> tuple[str, ...]:
        if SWITCH_NODE_INDEX in (node_a, node_b):
            raise PlacementError(
                f"cluster {cluster.name!r} is a matrix of links and has no switch; give the service a dedicated node"
            )
        return (f"{names[node_a]}.up", f"{names[node_a]}>{names[node_b]}", f"{names[node_b]}.down")

    return links, find
