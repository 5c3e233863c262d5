"""Placement of a run's workers and non-training ranks, such as parameter servers, on the devices of a cluster."""

import copy
from collections import Counter
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from geartrain.common.errors import PlacementError
from geartrain.common.resource_limits import MAX_RANKS
from geartrain.core.services import SWITCH_NODE_INDEX, ServicePlacement
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.overrides import Straggler
from geartrain.simulator.cluster.spec import (
    Cluster,
    ClusterSubset,
    Host,
    Matrix,
    NodeGroup,
    Star,
    TwoLevelTopology,
    select_workers,
)
from geartrain.simulator.cluster.topology import Link, Route, build_topology, switched_routes


@dataclass(frozen=True, slots=True)
class DeviceSpeed:
    """A device's speed multiplier, relative step-time jitter and straggler behavior."""

    speed: float = 1.0
    jitter: float = 0.0
    straggler: Straggler | None = None


_NOMINAL_SPEED = DeviceSpeed(1.0)


class Placement:
    """The assignment of ranks to devices. Workers come first, followed by non-training ranks such as servers.

    Workers fill the devices node by node. Each service on a dedicated node takes device 0 of the next node after the
    workers.

    If services specify racks, workers are spread evenly over those racks. In a two-level cluster each rack starts at a
    new leaf switch, with worker nodes before service nodes. In other clusters the service nodes follow all worker
    nodes, rack by rack.

    Args:
        cluster: Cluster to place the ranks on.
        num_workers: Number of workers.
        services: Services to place.

    Raises:
        PlacementError: If there are too few devices or nodes.

    Attributes:
        num_workers, num_ranks: Number of workers, and of workers and services together.
        services: The services, whose ranks start at `num_workers`.
        num_nodes: Number of nodes in use.
        nodes: Node index of each rank; see `node`.
        links: All links between those nodes. Routes refer to them by index.
        num_network_links: How many of the links connect nodes. They come first, and those inside nodes follow.
        num_private_links: How many of those belong to a single pair of workers. They come first among them.
        speeds: Speed of each node, to which local batch sizes are proportional; None for an even split.
        cache: Results that other modules have computed for this placement, under their own keys.

    Example:
        placement = Placement(load_cluster("ethernet-25g"), 4, [ServicePlacement("server")])
        placement.route(0, 4).latency    # from worker 0 to the server: 50 us
    """

    def __init__(
        self,
        cluster: Cluster,
        num_workers: int,
        services: Sequence[ServicePlacement] = (),
    ) -> None:
        if num_workers < 1:
            raise PlacementError(f"the number of workers must be at least 1, got {num_workers}")
        if num_workers + len(services) > MAX_RANKS:
            raise PlacementError(
                f"{num_workers + len(services):,} workers and services exceed the limit of {MAX_RANKS:,} ranks"
            )
        slots, in_racks = _assign_devices_by_rack(cluster, num_workers, services)
        used = max(node for node, _ in slots + in_racks) + 1
        self.cluster = cluster
        self.num_workers = len(slots)
        if cluster.num_nodes is not None and used >= cluster.num_nodes:
            services = [_colocate_if_allowed(service) for service in services]
        self.services = tuple(services)
        self.num_ranks = self.num_workers + len(self.services)
        num_dedicated = sum(service.where == "dedicated" and service.rack is None for service in self.services)
        self.num_nodes = used + num_dedicated
        self._check_services(used)
        dedicated_nodes = iter(range(used, self.num_nodes))
        racks = iter(in_racks)
        for service in self.services:
            match service.where:
                case "dedicated":
                    slots.append((next(dedicated_nodes), 0) if service.rack is None else next(racks))
                case "colocated":
                    slots.append(slots[service.colocated_with or 0])
                case "switch":
                    slots.append((SWITCH_NODE_INDEX, 0))
        self._slots = tuple(slots)
        self.nodes = tuple(node for node, _ in slots)
        self._groups = tuple(cluster.node(node)[0] for node in range(self.num_nodes))
        self._speed_overrides = _resolve_speed_overrides(cluster, self._groups)
        self._topology = build_topology(cluster, self.num_nodes)
        self.links: tuple[Link, ...] = self._topology.links
        self.num_network_links = self._topology.num_network_links
        self.num_private_links = 0
        if isinstance(cluster.topology, Matrix) and self.num_nodes == self.num_workers:
            self.num_private_links = self.num_nodes * (self.num_nodes - 1)
        self.speeds: tuple[float, ...] | None = None
        self.cache: dict[Hashable, Any] = {}
        self._routes: dict[tuple[int, int], Route] = {}

    def node(self, rank: int) -> int:
        """Return the index of the node that `rank` runs on, or `SWITCH_NODE_INDEX` (-1) if it runs in a switch."""
        return self.nodes[rank]

    def node_name(self, rank: int) -> str:
        """Return the name of the node that `rank` runs on, such as "node-3" or "switch"."""
        node = self.node(rank)
        return "switch" if node == SWITCH_NODE_INDEX else self.cluster.node_name(node)

    @property
    def worker_devices(self) -> set[tuple[int, int]]:
        """The node, and the index within it, of each device that a worker uses."""
        return set(self._slots[: self.num_workers])

    def colocated_worker(self, rank: int) -> int | None:
        """Return the worker whose device the service `rank` shares, or None if it shares none."""
        return self.services[rank - self.num_workers].colocated_with

    def device_index(self, rank: int) -> int:
        """Return the index of the rank's device within its node."""
        return self._slots[rank][1]

    def device(self, rank: int) -> Device:
        """Return the rank's device. Raises `PlacementError` if the rank runs inside a network switch."""
        node = self.node(rank)
        if node == SWITCH_NODE_INDEX:
            raise PlacementError(f"rank {rank} ({self.role(rank)}) is at the switch, which has no compute device")
        return self._groups[node].device

    def host(self, rank: int) -> Host | None:
        """Return the host CPU and memory of the rank's node, or None if unspecified."""
        return self._groups[self.node(rank)].host

    def role(self, rank: int) -> str:
        """Return "worker" for a training rank, or the role of a non-training rank, such as "server"."""
        return "worker" if rank < self.num_workers else self.services[rank - self.num_workers].name

    def device_speed(self, rank: int) -> DeviceSpeed:
        """Return the speed, jitter and straggling of the rank's device, after overrides."""
        return self._speed_overrides.get(self._slots[rank], _NOMINAL_SPEED)

    def speed(self, rank: int) -> float:
        """Return the compute speed multiplier of the rank's device, 1 by default."""
        return self.device_speed(rank).speed

    @cached_property
    def representative_ranks(self) -> tuple[int, ...]:
        """One worker rank per combination of device type and speed. Timing these suffices to find the slowest."""
        first: dict[tuple[int, float], int] = {}
        for rank in range(self.num_workers):
            first.setdefault((id(self.device(rank)), self.speed(rank)), rank)
        return tuple(first.values())

    @cached_property
    def has_unequal_memory(self) -> bool:
        """Whether the workers' devices differ in their memory capacity."""
        return len({self.device(rank).memory for rank in self.representative_ranks}) > 1

    @cached_property
    def workers_per_node(self) -> Counter[int]:
        """The number of workers on each node."""
        return Counter(self.nodes[: self.num_workers])

    @cached_property
    def workers_on_alike_nodes(self) -> tuple[tuple[int, ...], tuple[int, ...]]:
        """Workers grouped by their node's hardware and number of workers: each group's first, and each one's group."""
        groups: dict[tuple[int, int], int] = {}
        first_ranks = []
        indices = []
        for rank, node in enumerate(self.nodes[: self.num_workers]):
            key = (id(self._groups[node]), self.workers_per_node[node])
            if key not in groups:
                groups[key] = len(groups)
                first_ranks.append(rank)
            indices.append(groups[key])
        return tuple(first_ranks), tuple(indices)

    @cached_property
    def homogeneous(self) -> bool:
        """Whether all routes between workers are equivalent: one worker per node, on identical links."""
        if self.cluster.server_link is not None:  # the routes compete for it
            return False
        one_per_node = len(set(self.nodes[: self.num_workers])) == self.num_workers
        return one_per_node and isinstance(self.cluster.topology, Star) and not self.cluster.overrides.links

    def route(self, src: int, dst: int) -> Route:
        """Return the route between two ranks. It is empty, with zero latency, within one device."""
        route = self._routes.get((src, dst))
        if route is None:
            route = self._routes[src, dst] = self._topology.route(*self._slots[src], *self._slots[dst])
        return route

    def route_links(self, sources: NDArray[np.int64], targets: NDArray[np.int64]) -> NDArray[np.int64]:
        """Return the indices of the network links from each source rank to its target, shaped `(routes, 4)`.

        A route with fewer than four links is padded with -1 after its first link.
        """
        topology = self.cluster.topology
        has_servers = bool(self.services) or self.cluster.server_link is not None
        if not (isinstance(topology, Matrix) or topology.intra_node_pair_bandwidth or has_servers):
            devices = np.array([group.devices_per_node for group in self._groups])
            return switched_routes(topology, devices, self._slot_array[sources], self._slot_array[targets])
        routes = (self.route(*pair).links for pair in zip(sources.tolist(), targets.tolist(), strict=True))
        return np.array([(*links[:1], *[-1] * (4 - len(links)), *links[1:]) for links in routes], dtype=np.int64)

    @cached_property
    def _slot_array(self) -> NDArray[np.int64]:
        return np.array(self._slots, dtype=np.int64)

    @cached_property
    def link_table(self) -> NDArray[np.float64]:
        """Link capacities, latencies and message overheads, shaped `(3, links + 1)`. The last column is zero
        padding.
        """
        columns = [link.capacity for link in self.links], [link.latency for link in self.links]
        return np.pad([*columns, [link.message_overhead for link in self.links]], ((0, 0), (0, 1)))

    def bandwidth(self, src: int, dst: int) -> float:
        """Return the uncontended payload bytes per second between two ranks; infinite within a device."""
        return self._topology.bandwidth(self.route(src, dst))

    def select_workers(self, ranks: Sequence[int]) -> "Placement":
        """Return the placement of a run in which only the workers `ranks` train, renumbered from 0."""
        selected = Placement(select_workers(self.cluster, ranks), len(ranks))
        selected.speeds = self.speeds
        return selected

    def subgroup(self, ranks: Sequence[int], concurrent: Sequence[Sequence[int]]) -> "Placement":
        """Return the placement of the workers `ranks` alone, renumbered from 0.

        Args:
            concurrent: All groups, including this one, that communicate at the same time. Each link's capacity is
                divided by the number of groups that use it.
        """
        users = Counter[int]()
        for group in concurrent:
            # Behind a switch, a ring already touches every link that the group can use.
            offsets = range(1, len(group)) if isinstance(self.cluster.topology, Matrix) else (1,)
            routes = (self.route(rank, group[index - offset]) for index, rank in enumerate(group) for offset in offsets)
            users.update({link for route in routes for link in route.links})
        part = copy.copy(self)
        for cached in ("representative_ranks", "homogeneous", "link_table", "_slot_array"):
            vars(part).pop(cached, None)
        part.num_workers = part.num_ranks = len(ranks)
        part.services = ()
        part.cache = {}
        part._routes = {}
        part._slots = tuple(self._slots[rank] for rank in ranks)
        part.nodes = tuple(map(self.node, ranks))
        # The workers of the other groups still use their share of each host.
        part.workers_per_node = Counter({node: self.workers_per_node[node] for node in part.nodes})
        part.links = tuple(
            link._replace(capacity=link.capacity / users[index]) if users[index] > 1 else link
            for index, link in enumerate(self.links)
        )
        part._topology = replace(self._topology, links=part.links)
        return part

    def _check_services(self, used: int) -> None:
        for service in self.services:
            if (service.colocated_with is None) == (service.where == "colocated"):
                need = "needs" if service.where == "colocated" else "must not have"
                raise PlacementError(
                    f"service {service.name!r} is {service.where!r} and {need} a worker in `colocated_with`"
                )
            if service.rack is not None and service.where != "dedicated":
                raise PlacementError(f"service {service.name!r} is {service.where!r} and must not name a `rack`")
            if service.colocated_with is not None and not 0 <= service.colocated_with < self.num_workers:
                raise PlacementError(
                    f"service {service.name!r} is colocated with worker {service.colocated_with}, "
                    f"but the workers are 0 to {self.num_workers - 1}"
                )
            if service.where == "switch" and isinstance(self.cluster.topology, Matrix):
                raise PlacementError(
                    f"service {service.name!r} is placed at the switch, but cluster {self.cluster.name!r} is a matrix "
                    'of links and has none; place it "dedicated" or "colocated", or choose a star or two_level cluster'
                )
        available = self.cluster.num_nodes
        if available is not None and self.num_nodes > available:
            raise PlacementError(
                f"{self.num_nodes - used} service(s) need dedicated nodes, but cluster {self.cluster.name!r} has "
                f"{available} node(s) and {self.num_workers} worker(s) use {used} of them: "
                f"{self.num_nodes} are needed.\n"
                "  use fewer workers, colocate the services with workers (placement=colocated), "
                "or use a larger cluster"
            )


def _colocate_if_allowed(service: ServicePlacement) -> ServicePlacement:
    if service.may_colocate:
        return ServicePlacement(service.name, "colocated", colocated_with=0)
    return service


_DeviceSlot = tuple[int, int]
"""A device as `(node index, device index)`."""


def _assign_devices_by_rack(
    cluster: Cluster, num_workers: int, services: Sequence[ServicePlacement]
) -> tuple[list[_DeviceSlot], list[_DeviceSlot]]:
    """Return `(node, device)` for each worker, and for each non-training rank that requests a specific rack."""
    if isinstance(cluster, ClusterSubset):
        devices = _allocate_devices(cluster, 0, cluster.worker_ranks[-1] + 1)
        return [devices[rank] for rank in cluster.worker_ranks[:num_workers]], []
    service_racks = [service.rack for service in services if service.rack is not None]
    if service_racks != sorted(service_racks) or {*service_racks} != {*range(len({*service_racks}))}:
        raise PlacementError(f"services name the racks {service_racks}; number them from 0 and give them in that order")
    racks = len({*service_racks})
    topology = cluster.topology
    leaf = topology.nodes_per_switch if isinstance(topology, TwoLevelTopology) else None
    if racks < 2 or leaf is None:
        workers = _allocate_devices(cluster, 0, num_workers)
        node = workers[-1][0] + 1
        service_slots = list[_DeviceSlot]()
        for rack in range(racks):
            service_slots += _allocate_devices(cluster, node, service_racks.count(rack))
            node = service_slots[-1][0] + 1
        return workers, service_slots
    workers = []
    service_slots = []
    node = 0
    for rack in range(racks):
        workers += _allocate_devices(cluster, node, num_workers // racks + (rack < num_workers % racks))
        service_slots += _allocate_devices(cluster, workers[-1][0] + 1, service_racks.count(rack))
        node = -(-(service_slots[-1][0] + 1) // leaf) * leaf
    return workers, service_slots


def _allocate_devices(cluster: Cluster, first: int, count: int) -> list[_DeviceSlot]:
    """Return `(node index, device index)` for `count` consecutive devices, starting at node `first`."""
    slots: list[_DeviceSlot] = []
    for group, span in cluster.node_group_ranges():
        for node in range(max(first, span.start), span.stop):
            slots.extend((node, device) for device in range(group.devices_per_node))
            if len(slots) >= count:
                return slots[:count]
    if first:
        raise PlacementError(
            f"{count} worker(s) or service(s) of a rack need nodes starting at index {first}, "
            f"but cluster {cluster.name!r} has {cluster.num_nodes} node(s).\n"
            "  use fewer workers or racks, or a larger cluster"
        )
    raise PlacementError(
        f"{count} workers need {count} devices, but cluster {cluster.name!r} has {len(slots)}.\n"
        f"  use at most {len(slots)} workers, or a larger cluster"
    )


def _resolve_speed_overrides(cluster: Cluster, groups: Sequence[NodeGroup]) -> dict[tuple[int, int], DeviceSpeed]:
    """Return the speed of each overridden `(node, device)`. The last override to set a key wins."""
    speeds: dict[tuple[int, int], DeviceSpeed] = {}
    for override in cluster.overrides.nodes:
        matched = cluster.find(override.node)
        for node in range(matched.start, min(matched.stop, len(groups))):
            devices: Iterable[int] = range(groups[node].devices_per_node)
            for device in devices if override.device is None else (override.device,):
                old = speeds.get((node, device), _NOMINAL_SPEED)
                speeds[node, device] = DeviceSpeed(
                    old.speed if override.speed is None else override.speed,
                    old.jitter if override.jitter is None else override.jitter,
                    old.straggler if override.straggler is None else override.straggler,
                )
    return speeds
