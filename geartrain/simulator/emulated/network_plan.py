"""Describes an emulated network as plain data, without changing the system.

    star        each node has its own namespace and a link to one bridge in the switch's namespace
    two_level   one bridge per leaf, each linked to the core bridge; with one leaf it is a star
    matrix      like a star, but traffic first passes a link with a bandwidth and a delay for each destination
    intra-node  each used device has its own namespace, an uplink that is shared or not according to `link_per`,
                and a second link to the node's bridge for traffic within the node

A shaper counts a packet with its Ethernet header (14 bytes) but without preamble, checksum and gap. To achieve the
cluster's goodput, whichever overheads its file counts:

    rate of the shaper = goodput * (mtu + 14) / (mtu - 52)

Here 52 bytes are the IPv4 and TCP headers, with timestamps, that Linux sends. Links without an MTU use `DEFAULT_MTU`.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass

from geartrain.common.errors import ConfigurationError
from geartrain.common.units import format_bandwidth, format_size
from geartrain.core.services import SWITCH_NODE_INDEX
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster, LinkSpec, Matrix, Star, SwitchedTopology, TwoLevelTopology
from geartrain.simulator.cluster.topology import Link

DEFAULT_MTU = 9000  # if the cluster gives none; large packets minimize host overhead
ETHERNET_HEADER_BYTES = 14
TCP_IP_HEADER_BYTES = 52
MAX_BANDWIDTH = 10e9 / 8
"""Maximum link bandwidth in bytes/s (heuristic). Above it, the host becomes the bottleneck."""
MIN_BANDWIDTH = 1e6 / 8
"""Minimum link bandwidth in bytes/s (heuristic). Below it, one packet can outlast a step."""
MAX_NODES = 250
MIN_MTU = 576
MAX_MTU = 65_000
CORE_SWITCH = "switch"
SWITCH_ADDRESS = "10.77.255.254"


@dataclass(frozen=True)
class RateLimitedLinkDirection:
    """One direction of an emulated link.

    Attributes:
        link: Name of the corresponding cluster link, or "" for an unshaped connection.
        bandwidth: Bytes per second as the shaper counts them; infinite for no limit.
        latency: Delay in seconds.
        destination_nodes: Destination nodes that it applies to; empty for all traffic.
    """

    link: str = ""
    bandwidth: float = math.inf
    latency: float = 0.0
    destination_nodes: tuple[int, ...] = ()


@dataclass(frozen=True)
class EmulatedHost:
    """The network namespace of a device, a node or the switch.

    Attributes:
        name: For example "node-0", "node-0.1" or "switch".
        hostname: Hostname that programs see, shared by all devices of a node.
        node: Node index in the cluster, or `SWITCH_NODE_INDEX`.
        address: IP address in the isolated network.
    """

    name: str
    hostname: str
    node: int
    device: int
    address: str


@dataclass(frozen=True)
class EmulatedLink:
    """A link from a host or bridge to a bridge.

    Attributes:
        endpoint, bridge: Names of the host or bridge, and of the bridge that it connects to.
        uplink_paths, downlink_paths: Paths out of and into `endpoint`. Multiple paths are selected by destination node.
        mtu: MTU of both ends, in bytes.
        local_peers: The only addresses routed over this link; empty if it reaches all.
    """

    endpoint: str
    bridge: str
    uplink_paths: tuple[RateLimitedLinkDirection, ...] = (RateLimitedLinkDirection(),)
    downlink_paths: tuple[RateLimitedLinkDirection, ...] = (RateLimitedLinkDirection(),)
    mtu: int = DEFAULT_MTU
    local_peers: tuple[str, ...] = ()

    @property
    def latency(self) -> float:
        """The largest latency of this emulated link to any destination, in seconds."""
        return max(path.latency for path in (*self.uplink_paths, *self.downlink_paths))


@dataclass(frozen=True)
class NetworkPlan:
    """Description of an emulated network. Runs with equal plans can share one network.

    Attributes:
        hosts: All hosts, with the switch first if a service runs there.
        host_by_rank: Host index of each rank.
        latencies: (host, host, target latency in seconds) for the first pair with each distinct delay.
    """

    hosts: tuple[EmulatedHost, ...]
    bridges: tuple[str, ...]
    edges: tuple[EmulatedLink, ...]
    host_by_rank: tuple[int, ...]
    latencies: tuple[tuple[int, int, float], ...]

    @property
    def links(self) -> tuple[str, ...]:
        """Names of the cluster links whose bandwidth the emulated network limits."""
        paths = (path for edge in self.edges for path in (*edge.uplink_paths, *edge.downlink_paths))
        return tuple(path.link for path in paths if path.link)

    @property
    def max_latency(self) -> float:
        """The largest latency between any two emulated hosts, in seconds."""
        return max((seconds for *_, seconds in self.latencies), default=0.0)

    def ingress_bandwidth(self, end: str) -> float:
        """Return the bottleneck bandwidth from the core switch to a host or bridge, in bytes/s."""
        inter_node = [edge for edge in self.edges if edge.endpoint == end and not edge.local_peers]
        return min(
            (min(edge.downlink_paths[0].bandwidth, self.ingress_bandwidth(edge.bridge)) for edge in inter_node),
            default=math.inf,
        )


def make_network_plan(placement: Placement) -> NetworkPlan:
    """Return the hosts, bridges and links that emulate the part of a cluster on which ranks are placed.

    Raises `ConfigurationError` if the cluster cannot be emulated.
    """
    topology = placement.cluster.topology
    if placement.num_nodes > MAX_NODES:
        raise ConfigurationError(
            f"{placement.num_nodes} nodes are too many for one machine; emulate at most {MAX_NODES}"
        )
    if isinstance(topology, SwitchedTopology):
        _check_topology_supported(topology)
    devices_by_node = _used_devices(placement)
    hosts = list(_make_emulated_hosts(placement, devices_by_node))
    inter_node = LinkSpec(bandwidth=1.0, latency=0.0) if isinstance(topology, Matrix) else topology.link
    builder = _EmulatedLinkBuilder(placement, devices_by_node, hosts, _validated_mtu(inter_node, "topology.link"))
    edges = builder.per_destination_links() if isinstance(topology, Matrix) else builder.switch_links(topology)
    if topology.intra_node is not None:
        edges += builder.intra_node_links(topology.intra_node)
    bridges = dict.fromkeys([CORE_SWITCH, *(edge.bridge for edge in edges)])
    host_by_device = {(host.node, host.device): index for index, host in enumerate(hosts)}
    host_by_rank = tuple(
        host_by_device[placement.node(rank), placement.device_index(rank)] for rank in range(placement.num_ranks)
    )
    return NetworkPlan(
        tuple(hosts),
        tuple(bridges),
        tuple(edges),
        host_by_rank,
        tuple(_distinct_route_latencies(placement, host_by_rank)),
    )


def _check_topology_supported(topology: SwitchedTopology) -> None:
    if isinstance(topology, Star) and topology.server is not None:
        raise ConfigurationError(
            "the `server` of an elastic job cannot be emulated.\n  leave it out, or use the simulated engine"
        )
    if (topology.nics or 1) > 1:
        raise ConfigurationError(
            f"{topology.nics} NICs per machine cannot be emulated, only one link per machine or device.\n"
            '  leave out `nics`, or give `link_per = "device"` instead; the simulated engine supports several NICs'
        )
    if topology.intra_node_pair_bandwidth is not None:
        raise ConfigurationError(
            "`intra_node_pair_bandwidth` cannot be emulated: "
            "the devices of a machine are connected through a switch.\n"
            "  remove it, or set the bandwidth of `intra_node` to that of a pair; the simulated engine supports it"
        )


def _used_devices(placement: Placement) -> dict[int, list[int]]:
    """Return the sorted indices of the devices in use, by node. Nodes without ranks are omitted."""
    devices_by_node: dict[int, set[int]] = {}
    for rank in range(placement.num_ranks):
        if placement.node(rank) != SWITCH_NODE_INDEX:
            devices_by_node.setdefault(placement.node(rank), set()).add(placement.device_index(rank))
    return {node: sorted(devices) for node, devices in sorted(devices_by_node.items())}


def _make_emulated_hosts(placement: Placement, devices_by_node: dict[int, list[int]]) -> Iterator[EmulatedHost]:
    if SWITCH_NODE_INDEX in placement.nodes:
        yield EmulatedHost(CORE_SWITCH, CORE_SWITCH, SWITCH_NODE_INDEX, 0, SWITCH_ADDRESS)
    for node, devices in devices_by_node.items():
        name = placement.cluster.node_name(node)
        for device in devices:
            full = name if len(devices) == 1 else f"{name}.{device}"
            yield EmulatedHost(full, name, node, device, f"10.77.{node}.{device + 1}")


def _distinct_route_latencies(placement: Placement, host_by_rank: tuple[int, ...]) -> Iterator[tuple[int, int, float]]:
    seen: set[float] = set()
    for a in range(placement.num_ranks):
        for b in range(placement.num_ranks):
            latency = placement.route(a, b).latency
            if host_by_rank[a] != host_by_rank[b] and latency not in seen:
                seen.add(latency)
                # Average both directions, which may differ in a matrix.
                yield host_by_rank[a], host_by_rank[b], (latency + placement.route(b, a).latency) / 2


class _EmulatedLinkBuilder:
    def __init__(
        self, placement: Placement, devices_by_node: dict[int, list[int]], hosts: list[EmulatedHost], mtu: int
    ) -> None:
        self._cluster: Cluster = placement.cluster
        self._devices_by_node = devices_by_node
        self._hosts = hosts
        self._mtu = mtu
        self._links = {link.name: link for link in placement.links}

    def _make_link_direction(self, link: str, mtu: int, nodes: tuple[int, ...] = ()) -> RateLimitedLinkDirection:
        return _make_rate_limited_direction(self._links[link], mtu, nodes)

    def _make_both_directions(
        self, name: str, mtu: int, suffixes: tuple[str, str] = ("up", "down")
    ) -> tuple[tuple[RateLimitedLinkDirection], tuple[RateLimitedLinkDirection]]:
        up, down = (self._make_link_direction(f"{name}.{suffix}", mtu) for suffix in suffixes)
        return (up,), (down,)

    def _hosts_of_node(self, node: int) -> list[EmulatedHost]:
        return [host for host in self._hosts if host.node == node]

    def switch_links(self, topology: Star | TwoLevelTopology) -> list[EmulatedLink]:
        """Return the links from nodes (or devices) to leaf switches, and from leaves to the core."""
        per_leaf = topology.nodes_per_switch if isinstance(topology, TwoLevelTopology) else None
        has_leaves = "switch/leaf-0.up" in self._links
        edges: list[EmulatedLink] = []
        for node in self._devices_by_node:
            leaf = f"leaf-{node // (per_leaf or 1)}" if has_leaves else CORE_SWITCH
            name = self._cluster.node_name(node)
            hosts = self._hosts_of_node(node)
            if topology.link_per == "device":
                ports = [(host, f"{name}.{host.device}") for host in hosts]
                edges += [
                    EmulatedLink(host.name, leaf, *self._make_both_directions(port, self._mtu), self._mtu)
                    for host, port in ports
                ]
            else:
                edges += self._node_uplink(node, leaf, *self._make_both_directions(name, self._mtu))
        leaves = dict.fromkeys(edge.bridge for edge in edges if edge.bridge.startswith("leaf-"))
        for leaf in leaves:
            edges.append(
                EmulatedLink(leaf, CORE_SWITCH, *self._make_both_directions(f"switch/{leaf}", self._mtu), self._mtu)
            )
        return edges

    def _node_uplink(
        self,
        node: int,
        bridge: str,
        up: tuple[RateLimitedLinkDirection, ...],
        down: tuple[RateLimitedLinkDirection, ...],
    ) -> list[EmulatedLink]:
        """Return the links that connect a node to its switch through one uplink, which its devices share."""
        hosts = self._hosts_of_node(node)
        if len(hosts) == 1:
            return [EmulatedLink(hosts[0].name, bridge, up, down, self._mtu)]
        port = f"{self._cluster.node_name(node)}/out"
        return [
            *(EmulatedLink(host.name, port, mtu=self._mtu) for host in hosts),
            EmulatedLink(port, bridge, up, down, self._mtu),
        ]

    def per_destination_links(self) -> list[EmulatedLink]:
        """Return two links in series for each node: one shaped by destination, and one that all its traffic shares."""
        edges: list[EmulatedLink] = []
        for node in self._devices_by_node:
            others = [other for other in self._devices_by_node if other != node]
            unshaped = (RateLimitedLinkDirection(),)
            if not others:
                return self._node_uplink(node, CORE_SWITCH, unshaped, unshaped)
            node_name = self._cluster.node_name(node)
            names = {other: f"{node_name}>{self._cluster.node_name(other)}" for other in others}
            up = tuple(self._make_link_direction(name, self._mtu, (other,)) for other, name in names.items())
            bridge = f"{node_name}/shared"
            edges += self._node_uplink(node, bridge, up, unshaped)
            shared_up, shared_down = self._make_both_directions(node_name, self._mtu)
            edges.append(EmulatedLink(bridge, CORE_SWITCH, shared_up, shared_down, self._mtu))
        return edges

    def intra_node_links(self, link_spec: LinkSpec) -> list[EmulatedLink]:
        """Return the links between the devices within each node."""
        mtu = _validated_mtu(link_spec, "topology.intra_node")
        edges = []
        for node in self._devices_by_node:
            hosts = self._hosts_of_node(node)
            name = self._cluster.node_name(node)
            for host in hosts if len(hosts) > 1 else ():
                local_peers = tuple(other.address for other in hosts if other is not host)
                paths = self._make_both_directions(f"{name}.{host.device}", mtu, ("out", "in"))
                edges.append(EmulatedLink(host.name, f"{name}/in", *paths, mtu, local_peers))
        return edges


def _make_rate_limited_direction(link: Link, mtu: int, nodes: tuple[int, ...]) -> RateLimitedLinkDirection:
    if not MIN_BANDWIDTH <= link.capacity <= MAX_BANDWIDTH:
        raise ConfigurationError(
            f"link {link.name} has a payload bandwidth of {format_bandwidth(link.capacity)}, "
            f"but the emulated engine supports only {format_bandwidth(MIN_BANDWIDTH)} to "
            f"{format_bandwidth(MAX_BANDWIDTH)}.\n"
            "  use a slower cluster, or scale bandwidths and compute together; the simulated engine has no such limit"
        )
    return RateLimitedLinkDirection(
        link.name, link.capacity * (mtu + ETHERNET_HEADER_BYTES) / (mtu - TCP_IP_HEADER_BYTES), link.latency, nodes
    )


def _validated_mtu(link_spec: LinkSpec, field_name: str) -> int:
    if link_spec.mtu is None:
        return DEFAULT_MTU
    if not MIN_MTU <= link_spec.mtu <= MAX_MTU:
        raise ConfigurationError(
            f"{field_name} has an mtu of {format_size(link_spec.mtu)}, "
            f"but the emulated engine sends real packets and supports only {MIN_MTU} to {MAX_MTU} B"
        )
    return link_spec.mtu
