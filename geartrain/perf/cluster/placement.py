"""Who runs where: workers and services of a run on the devices of a cluster."""

from collections.abc import Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

from geartrain.common.errors import PlacementError
from geartrain.common.resource_limits import MOST_RANKS
from geartrain.perf.cluster.measured import CollectiveCurve
from geartrain.perf.cluster.overrides import Straggler
from geartrain.perf.cluster.spec import Cluster, Device, Host, Matrix, NodeGroup, Star, TwoLevel
from geartrain.perf.cluster.topology import SWITCH, Link, Route, build


@dataclass(frozen=True)
class ServicePlace:
    """Where a service wants to live.

    Args:
        name: what the service is called, e.g. "server".
        where: "own": on a node of its own; "colocated": on the device of a worker; "switch": at the switch itself.
        beside: the rank of that worker, for "colocated" and only there.
        rack: the number of a rack, for "own" and only there. Services of one rack share a machine, with a device for
            each, as far as it has as many.
    """

    name: str
    where: Literal["dedicated", "colocated", "switch"] = "dedicated"
    beside: int | None = None
    rack: int | None = None


@dataclass(frozen=True, slots=True)
class Pace:
    """How fast a device computes: a factor on its rate, the relative spread of a step, and now and then a slow step."""

    speed: float = 1.0
    jitter: float = 0.0
    straggler: Straggler | None = None


class Placement:
    """Workers and services on a cluster: ranks 0 .. num_workers-1 are the workers, the services follow in order.

    Workers take devices node by node in order. A service on a node of its own takes device 0 of the first node after
    the last worker's, one node each. PlacementError when there are too few devices or nodes.

    Where services name racks, workers are spread evenly over these. In a two-level cluster each rack begins with a leaf
    of its own, and has its workers' nodes first, then those of its services. Other clusters have no leaves: there the
    services' nodes follow all workers', rack by rack.

    Args:
        cluster, services: see below.
        num_workers: when no machine is missing.
        missing: nodes that are not there now; their workers are left out, and the others keep their devices.

    Example:
        place = Placement(load_cluster("ethernet-25g"), 4, [ServicePlace("server")])
        place.route(0, 4).latency    # from worker 0 to the server: 50 us

    Attributes:
        cluster: the cluster.
        num_workers, num_ranks: how many workers there are; how many workers and services together.
        seats: for each worker its number among those of a run in which no machine is missing.
        services: the services, whose ranks start at num_workers.
        num_nodes: how many nodes of the cluster are used.
        nodes: the node of each rank, see `node`.
        links: all links between those nodes; routes refer to them by index.
        sharing: what the workers take from each other, where the cluster has it measured.
        speeds: of each node, to which the shares of its workers in a batch are proportional; None: they are equal.
        known: what others have worked out for this placement, under keys of their own.
    """

    def __init__(
        self,
        cluster: Cluster,
        num_workers: int,
        services: Sequence[ServicePlace] = (),
        missing: Collection[int] = (),
    ) -> None:
        if num_workers < 1:
            raise PlacementError(f"{num_workers} workers cannot train; give at least 1")
        if num_workers + len(services) > MOST_RANKS:
            raise PlacementError(
                f"{num_workers + len(services):,} workers and services are more than any supported cluster has; "
                f"give {MOST_RANKS:,} or fewer"
            )
        places, in_racks = _place_racks(cluster, num_workers, services)
        used = max(node for node, _ in places + in_racks) + 1
        self.seats = tuple(seat for seat, (node, _) in enumerate(places) if node not in missing)
        if not self.seats:
            raise PlacementError("all machines of workers are gone, so training cannot continue")
        places = [places[seat] for seat in self.seats]
        self.cluster, self.num_workers, self.services = cluster, len(places), tuple(services)
        self.num_ranks = self.num_workers + len(self.services)
        apart = sum(service.where == "dedicated" and service.rack is None for service in self.services)
        self.num_nodes = used + apart
        self._check_services(used)
        own, racks = iter(range(used, self.num_nodes)), iter(in_racks)
        for service in self.services:
            match service.where:
                case "dedicated":
                    places.append((next(own), 0) if service.rack is None else next(racks))
                case "colocated":
                    places.append(places[service.beside or 0])
                case "switch":
                    places.append((SWITCH, 0))
        self._places = tuple(places)
        self.nodes = tuple(node for node, _ in places)
        self._groups = tuple(cluster.node(node)[0] for node in range(self.num_nodes))
        self.sharing = cluster.measured.sharing_of(self.num_workers) if cluster.measured else None
        self._usual_pace = Pace(1 / self.sharing.slowdown if self.sharing else 1.0)
        self._paces = _paces(cluster, self._groups, self._usual_pace.speed)
        self._topology = build(cluster, self.num_nodes)
        self.links: tuple[Link, ...] = self._topology.links
        self.speeds: tuple[float, ...] | None = None
        self.known: dict[Hashable, Any] = {}
        self._routes: dict[tuple[int, int], Route] = {}

    def node(self, rank: int) -> int:
        """The node that a rank runs on; `SWITCH` (-1) for a service at the switch."""
        return self.nodes[rank]

    def node_name(self, rank: int) -> str:
        """The name of that node, like "node-3", or "switch"."""
        node = self.node(rank)
        return "switch" if node == SWITCH else self.cluster.node_name(node)

    def device_index(self, rank: int) -> int:
        """Which of its node's devices a rank runs on, from 0."""
        return self._places[rank][1]

    def device(self, rank: int) -> Device:
        """The device that a rank runs on; PlacementError for a service at the switch, which has none."""
        node = self.node(rank)
        if node == SWITCH:
            raise PlacementError(f"rank {rank} ({self.role(rank)}) is at the switch, which has no compute device")
        return self._groups[node].device

    def host(self, rank: int) -> Host | None:
        """What the rank's machine has beside its devices, if the cluster says so."""
        return self._groups[self.node(rank)].host

    def role(self, rank: int) -> str:
        """ "worker", or the name of the service."""
        return "worker" if rank < self.num_workers else self.services[rank - self.num_workers].name

    def pace(self, rank: int) -> Pace:
        """Speed, jitter and straggling of the rank's device: what the cluster's overrides say, and what ranks share."""
        return self._paces.get(self._places[rank], self._usual_pace)

    def speed(self, rank: int) -> float:
        """Factor on the compute rate of the rank's device; 1 unless the cluster says otherwise."""
        return self.pace(rank).speed

    @property
    def steals(self) -> float:
        """Seconds that computing loses to one of hidden communication, where the cluster has it measured; else 0."""
        return self.sharing.overlap_slowdown if self.sharing else 0.0

    def curve(self, kind: str, num_ranks: int) -> CollectiveCurve | None:
        """The measured curve of a kind of collective among so many ranks, if the cluster has one."""
        return self.cluster.measured.curve_of(kind, num_ranks) if self.cluster.measured else None

    @cached_property
    def unlike(self) -> tuple[int, ...]:
        """The workers that differ in device or speed, the first of each kind: those who decide who is slowest."""
        first: dict[tuple[int, float], int] = {}
        for rank in range(self.num_workers):
            first.setdefault((id(self.device(rank)), self.speed(rank)), rank)
        return tuple(first.values())

    @cached_property
    def alike(self) -> bool:
        """Whether the way between any two workers is like that between any other two: one to a node, on equal wires."""
        apart = len(set(self.nodes[: self.num_workers])) == self.num_workers
        return apart and isinstance(self.cluster.topology, Star) and not self.cluster.overrides.links

    def route(self, src: int, dst: int) -> Route:
        """The links from one rank to another; empty, with zero latency, for ranks on one device."""
        found = self._routes.get((src, dst))
        if found is None:
            found = self._routes[src, dst] = self._topology.route(*self._places[src], *self._places[dst])
        return found

    def rate(self, src: int, dst: int) -> float:
        """Payload bytes per second from one rank to another when nothing else is sent; infinite on one device."""
        return self._topology.rate(self.route(src, dst))

    def _check_services(self, used: int) -> None:
        for service in self.services:
            if (service.beside is None) == (service.where == "colocated"):
                need = "needs" if service.where == "colocated" else "must not have"
                raise PlacementError(f"service {service.name!r} is {service.where!r} and {need} a worker `beside` it")
            if service.rack is not None and service.where != "dedicated":
                raise PlacementError(f"service {service.name!r} is {service.where!r} and must not name a `rack`")
            if service.beside is not None and not 0 <= service.beside < self.num_workers:
                raise PlacementError(
                    f"service {service.name!r} is placed beside worker {service.beside}, but the workers are "
                    f"0 to {self.num_workers - 1}"
                )
            if service.where == "switch" and isinstance(self.cluster.topology, Matrix):
                raise PlacementError(
                    f"service {service.name!r} is placed at the switch, but cluster {self.cluster.name!r} is a matrix "
                    'of links and has none; place it "dedicated" or "colocated", or choose a star or two_level cluster'
                )
        have = self.cluster.num_nodes
        if have is not None and self.num_nodes > have:
            raise PlacementError(
                f"{self.num_nodes - used} service(s) need nodes of their own, but cluster {self.cluster.name!r} has "
                f"{have} node(s) and {self.num_workers} worker(s) use {used} of them: {self.num_nodes} are needed.\n"
                "  use fewer workers, place the services beside workers (colocated), or take a larger cluster"
            )


_Place = tuple[int, int]
"""A node, and which of its devices."""


def _place_racks(
    cluster: Cluster, num_workers: int, services: Sequence[ServicePlace]
) -> tuple[list[_Place], list[_Place]]:
    """Of every worker, and of the services that name a rack, in their order."""
    named = [service.rack for service in services if service.rack is not None]
    if named != sorted(named) or {*named} != {*range(len({*named}))}:
        raise PlacementError(f"services name the racks {named}; number them from 0 and give them in that order")
    racks, topology = len({*named}), cluster.topology
    leaf = topology.nodes_per_switch if isinstance(topology, TwoLevel) else None
    if racks < 2 or leaf is None:
        workers = _devices(cluster, 0, num_workers)
        node, served = workers[-1][0] + 1, list[_Place]()
        for rack in range(racks):
            served += _devices(cluster, node, named.count(rack))
            node = served[-1][0] + 1
        return workers, served
    workers, served, node = [], [], 0
    for rack in range(racks):
        workers += _devices(cluster, node, num_workers // racks + (rack < num_workers % racks))
        served += _devices(cluster, workers[-1][0] + 1, named.count(rack))
        node = -(-(served[-1][0] + 1) // leaf) * leaf
    return workers, served


def _devices(cluster: Cluster, first: int, count: int) -> list[_Place]:
    """So many devices, node by node from the node `first` on."""
    places: list[_Place] = []
    for group, span in cluster.spans():
        for node in range(max(first, span.start), span.stop):
            places.extend((node, device) for device in range(group.devices_per_node))
            if len(places) >= count:
                return places[:count]
    if first:
        raise PlacementError(
            f"{count} worker(s) or service(s) of a rack need nodes from number {first} on, but cluster "
            f"{cluster.name!r} has {cluster.num_nodes} node(s).\n"
            "  use fewer workers or racks, or take a larger cluster"
        )
    raise PlacementError(
        f"{count} workers need {count} devices, but cluster {cluster.name!r} has {len(places)}.\n"
        f"  use at most {len(places)} workers, or take a larger cluster"
    )


def _paces(cluster: Cluster, groups: Sequence[NodeGroup], usual: float) -> dict[tuple[int, int], Pace]:
    """The pace of every (node, device) that an override speaks of; a later override decides the keys that it gives.

    Args:
        usual: the speed that an override's is a factor on.
    """
    paces: dict[tuple[int, int], Pace] = {}
    for override in cluster.overrides.nodes:
        found = cluster.find(override.node)
        for node in range(found.start, min(found.stop, len(groups))):
            devices: Iterable[int] = range(groups[node].devices_per_node)
            for device in devices if override.device is None else (override.device,):
                old = paces.get((node, device), Pace(usual))
                paces[node, device] = Pace(
                    old.speed if override.speed is None else override.speed * usual,
                    old.jitter if override.jitter is None else override.jitter,
                    old.straggler if override.straggler is None else override.straggler,
                )
    return paces
