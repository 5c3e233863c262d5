"""Times of concurrent messages and of backend collectives on the links of a cluster.

Messages that start together take the maximum, over messages, of the route's delay plus `bytes / bandwidth` of its
busiest link. This is exact if all share the same busiest link or none contend.

A collective takes `fixed` seconds followed by one flow over all its links. The simulator and the analytical models use
the same `RoutedCollective`. For channels (`geartrain.simulator.network.nccl_channels`) with n messages on the critical
path, k segments, `busy` seconds on the busiest link and a send overhead o:

    fixed = launch + path delays + (n - 1) busy / k + (k - 1) o      with a fill phase, for the best allowed k
    fixed = launch + path delays + max(0, k - n) o                   for a ring, plus the overhead of each step
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from geartrain.simulator.cluster.nccl_efficiency import intra_node_collective_seconds
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import SwitchedTopology
from geartrain.simulator.network.collectives import plan_collective
from geartrain.simulator.network.nccl_channels import (
    CHANNEL_ALGORITHMS,
    CHANNEL_SEGMENT_SIZE,
    ChannelTrafficPattern,
    build_channel_pattern,
)
from geartrain.simulator.step_cost import Traffic

TransferSpec = tuple[int, int, int]
"""A transfer as `(sender, receiver, bytes)`."""


class CommTime(NamedTuple):
    """The time of a collective or message, and how much of it is not available to other transfers.

    Attributes:
        seconds: Time without competing traffic.
        intra_node, network: Seconds of transmission on its busiest link inside a node, and between nodes.
    """

    seconds: float
    intra_node: float = 0.0
    network: float = 0.0


def comm_time(placement: Placement, seconds: float, bytes_per_link: Mapping[int, int]) -> CommTime:
    """Return the `CommTime` of a transfer that takes `seconds` and puts these bytes on the placement's links."""
    intra_node = 0.0
    network = 0.0
    links = placement.links
    num_network_links = placement.num_network_links
    for link, nbytes in bytes_per_link.items():
        if link < placement.num_private_links:  # process groups along different axes share no pair of ranks
            continue
        busy = nbytes / links[link].capacity
        if link < num_network_links:
            if busy > network:
                network = busy
        elif busy > intra_node:
            intra_node = busy
    return CommTime(seconds, intra_node, network)


def transfer_time(placement: Placement, flows: Iterable[TransferSpec]) -> float:
    """Return the seconds until concurrent messages have all arrived. Empty messages are skipped."""
    load: dict[int, int] = defaultdict(int)
    routes = []
    for source, target, nbytes in flows:
        if nbytes:
            route = placement.route(source, target)
            routes.append(route)
            for link in route.links:
                load[link] += nbytes
    busy = {link: nbytes / placement.links[link].capacity for link, nbytes in load.items()}.__getitem__
    return max((route.delay + max(map(busy, route.links), default=0.0) for route in routes), default=0.0)


def arrival_times(placement: Placement, departures: Iterable[tuple[float, Sequence[TransferSpec]]]) -> list[float]:
    """Return the arrival times, in seconds, of groups of messages sent at different times.

    Each link serves the groups in order. Messages of one group share the link.

    Args:
        departures: `(start time, messages)` of each group, in sending order.

    Returns:
        For each group, the arrival time of its last message.
    """
    free_at: dict[int, float] = defaultdict(float)
    times = []
    for start, flows in departures:
        load: dict[int, int] = defaultdict(int)
        delay = 0.0
        for source, target, nbytes in flows:
            if nbytes:
                route = placement.route(source, target)
                delay = max(delay, route.delay)
                for link in route.links:
                    load[link] += nbytes
        for link, nbytes in load.items():
            free_at[link] = max(free_at[link], start) + nbytes / placement.links[link].capacity
        times.append(max((free_at[link] for link in load), default=start) + delay)
    return times


@dataclass(frozen=True, slots=True)
class RoutedCollective:
    """A backend collective mapped onto the links of a cluster.

    Attributes:
        algorithm: Algorithm name, e.g. "ring".
        overhead_seconds: Seconds during which the busiest link is idle.
        transmission_seconds: Seconds of transmission on the busiest link without competing traffic.
        bytes_per_link: Bytes per link index.
        traffic_per_rank: `(bytes, messages)` sent by each rank.
    """

    algorithm: str
    overhead_seconds: float
    transmission_seconds: float
    bytes_per_link: dict[int, int]
    traffic_per_rank: tuple[tuple[int, int], ...]


def route_collective(
    placement: Placement,
    kind: str,
    ranks: Sequence[int],
    nbytes: int,
    *,
    element_size: int = 1,
    root: int = 0,
) -> RoutedCollective:
    """Map a backend collective among `ranks` onto the cluster's links.

    Args:
        placement: Placement of the ranks. Its cluster determines the backend's algorithms.
        kind, nbytes, element_size, root: See `geartrain.simulator.network.collectives`.
    """
    library = placement.cluster.collectives
    chosen = library.algorithm(kind) or _default_collective_algorithm(placement, kind)
    if chosen is None or chosen not in CHANNEL_ALGORITHMS.get(kind, {}):
        cost = _route_single_channel_collective(placement, kind, chosen, ranks, nbytes, element_size, root)
    elif len(ranks) == 1:
        cost = RoutedCollective(chosen, 0.0, 0.0, {}, ((0, 0),))
    else:
        cost = _route_multi_channel_collective(placement, kind, chosen, ranks, nbytes, element_size, root)
    cost = _apply_nccl_intra_node_timing(placement, cost, kind, ranks, nbytes)
    return replace(cost, overhead_seconds=max(0.0, cost.overhead_seconds))


def route_uneven_all_to_all(
    placement: Placement, ranks: Sequence[int], split_bytes: Sequence[Sequence[int]]
) -> RoutedCollective:
    """Map an all-to-all in which `ranks[i]` sends `split_bytes[i][j]` to `ranks[j]` onto the cluster's links."""
    kind = "all_to_all"
    library = placement.cluster.collectives
    even = plan_collective(kind, len(ranks), max(map(sum, split_bytes)), algorithm=library.algorithm(kind))
    loads: dict[int, int] = {}
    sent = []
    alpha = 0.0
    for i, row in enumerate(split_bytes):
        sends = [(j, nbytes) for j, nbytes in enumerate(row) if nbytes and j != i]
        sent.append((sum(nbytes for _, nbytes in sends), len(sends)))
        for j, nbytes in sends:
            route = placement.route(ranks[i], ranks[j])
            alpha = max(alpha, route.delay)
            for link in route.links:
                loads[link] = loads.get(link, 0) + nbytes
    seconds = max((nbytes / placement.links[link].capacity for link, nbytes in loads.items()), default=0.0)
    overhead = (library.launch_overhead or 0.0) + even.latency_terms * alpha
    return RoutedCollective(even.algorithm, overhead, seconds, loads, tuple(sent))


def _apply_nccl_intra_node_timing(
    placement: Placement, cost: RoutedCollective, kind: str, ranks: Sequence[int], nbytes: int
) -> RoutedCollective:
    """Time a collective from fitted NCCL benchmarks, used as is within a node and as a lower bound across nodes."""
    library = placement.cluster.collectives
    link = placement.cluster.topology.intra_node
    if library.intra_node_profile is None or link is None or library.algorithm(kind):
        return cost
    nodes = placement.nodes
    local_ranks = [nodes[rank] for rank in ranks].count(nodes[ranks[0]])
    if local_ranks == 1:
        return cost
    local_bytes = nbytes * local_ranks // len(ranks) if kind == "all_to_all" else nbytes
    seconds = intra_node_collective_seconds(library.intra_node_profile, kind, local_ranks, local_bytes, link)
    if seconds is None:
        return cost
    seconds += _launch_overhead(placement, ranks)
    if local_ranks < len(ranks) and seconds <= cost.overhead_seconds + cost.transmission_seconds:
        return cost
    return _rescale_collective_duration(placement, cost, seconds)


def _rescale_collective_duration(placement: Placement, cost: RoutedCollective, seconds: float) -> RoutedCollective:
    """Adjust the network model of a collective so that it takes `seconds` without competing traffic."""
    if seconds < cost.transmission_seconds:
        # An NVSwitch that performs the reduction carries fewer bytes than the routed algorithm.
        scale = seconds / cost.transmission_seconds
        loads = {link: int(nbytes * scale) for link, nbytes in cost.bytes_per_link.items()}
        cost = replace(cost, bytes_per_link=loads, transmission_seconds=busiest_link_seconds(placement, loads))
    return replace(cost, overhead_seconds=seconds - cost.transmission_seconds)


def _default_collective_algorithm(placement: Placement, kind: str) -> str | None:
    """Return the NCCL-style collective algorithm if nodes have several NICs, or None to select by message size."""
    topology = placement.cluster.topology
    has_multiple_nics = isinstance(topology, SwitchedTopology) and (topology.nics or 1) > 1
    return next(iter(CHANNEL_ALGORITHMS[kind])) if has_multiple_nics and kind in CHANNEL_ALGORITHMS else None


def _route_single_channel_collective(
    placement: Placement,
    kind: str,
    algorithm: str | None,
    ranks: Sequence[int],
    nbytes: int,
    element_size: int,
    root: int,
) -> RoutedCollective:
    plan = plan_collective(kind, len(ranks), nbytes, element_size=element_size, root=root, algorithm=algorithm)
    pairs = [(ranks[source], ranks[target]) for source, target, _ in plan.traffic()]
    alpha = max((placement.route(*pair).delay for pair in pairs), default=0.0)
    bandwidth = min((placement.bandwidth(*pair) for pair in pairs), default=math.inf)
    loads = plan.link_bytes(lambda source, target: placement.route(ranks[source], ranks[target]).links)
    fixed = max(0.0, plan.fixed_time(alpha, bandwidth)) + _launch_overhead(placement, ranks)
    return RoutedCollective(
        plan.algorithm,
        fixed,
        busiest_link_seconds(placement, loads),
        loads,
        tuple(zip(plan.sent, plan.messages, strict=True)),
    )


def _route_multi_channel_collective(
    placement: Placement, kind: str, algorithm: str, ranks: Sequence[int], nbytes: int, element_size: int, root: int
) -> RoutedCollective:
    cache_key = ("channels", kind, algorithm, tuple(ranks), root)
    if cache_key not in placement.cache:
        pattern = build_channel_pattern(kind, algorithm, tuple([placement.nodes[rank] for rank in ranks]), root)
        placement.cache[cache_key] = _NcclChannelRoutes.from_pattern(placement, ranks, pattern)
    routed: _NcclChannelRoutes = placement.cache[cache_key]
    pattern = routed.pattern
    library = placement.cluster.collectives
    sizes, traffic_per_rank = _channel_traffic(pattern, len(ranks), nbytes, element_size)
    carried = np.bincount(routed.links, sizes[routed.messages])
    used = np.flatnonzero(carried)
    loads = dict(zip(used.tolist(), carried[used].astype(np.int64).tolist(), strict=True))
    busy = float((carried[used] / placement.link_table[0, used]).max(initial=0.0))
    steps = (
        (pattern.intra_node_hops + pattern.inter_node_hops) * (library.step_overhead or 0.0)
        if algorithm == "rings" and pattern.inter_node_hops
        else 0.0
    )
    stream = pattern.busiest_rank_factor * int(sizes.max())
    segmentation = _chunk_pipelining_overhead(
        pattern, busy, routed.send_overhead, max(1.0, stream / (library.segment_size or CHANNEL_SEGMENT_SIZE))
    )
    fixed = _launch_overhead(placement, ranks) + routed.path_delay + steps + segmentation
    return RoutedCollective(algorithm, fixed, busy, loads, traffic_per_rank)


@lru_cache(maxsize=16)  # the groups of a mesh have the same pattern, and are routed one after another
def _channel_traffic(
    pattern: ChannelTrafficPattern, num_ranks: int, nbytes: int, element_size: int
) -> tuple[NDArray[np.int64], tuple[tuple[int, int], ...]]:
    """Return the bytes of each message of a pattern, and the bytes and messages that each rank sends."""
    sizes = pattern.numels(nbytes // element_size) * element_size
    sent = np.bincount(pattern.sources, sizes, minlength=num_ranks).astype(np.int64)
    messages = np.bincount(pattern.sources, minlength=num_ranks) * pattern.repeats
    return sizes, tuple(zip(sent.tolist(), messages.tolist(), strict=True))


@dataclass(frozen=True, eq=False, slots=True)
class _NcclChannelRoutes:
    """The network links used by each message of an NCCL-style collective, reusable for any tensor size.

    Attributes:
        links, messages: Parallel arrays of link and message indices, with one entry per hop.
        path_delay: Total delay of the messages on the critical path.
        send_overhead: Seconds to send a message; the inter-node value if there are several nodes.
    """

    pattern: ChannelTrafficPattern
    links: NDArray[np.int64]
    messages: NDArray[np.int64]
    path_delay: float
    send_overhead: float

    @classmethod
    def from_pattern(
        cls, placement: Placement, ranks: Sequence[int], pattern: ChannelTrafficPattern
    ) -> _NcclChannelRoutes:
        sources = np.take(ranks, pattern.sources)
        targets = np.take(ranks, pattern.targets)
        links = placement.route_links(sources, targets)
        (_, latencies, overheads) = placement.link_table
        delays = latencies[links].sum(axis=1) + overheads[links[:, 0]] + overheads[links[:, -1]]
        nodes = np.array([placement.nodes[rank] for rank in ranks])
        inter_node = nodes[pattern.sources] != nodes[pattern.targets]
        delay = [0.0, 0.0]
        send_overhead = [0.0, 0.0]
        for crosses_nodes in (False, True):
            if (chosen := np.flatnonzero(inter_node == crosses_nodes)).size:
                slowest = chosen[delays[chosen].argmax()]
                delay[crosses_nodes] = placement.route(int(sources[slowest]), int(targets[slowest])).delay
                send_overhead[crosses_nodes] = float(overheads[links[chosen, 0]].max())
        return cls(
            pattern,
            links[links >= 0],
            np.nonzero(links >= 0)[0],
            pattern.intra_node_hops * delay[False] + pattern.inter_node_hops * delay[True],
            send_overhead[pattern.inter_node_hops > 0],
        )


def _chunk_pipelining_overhead(
    pattern: ChannelTrafficPattern, busy: float, send_overhead: float, min_segments: float
) -> float:
    """Return the pipeline-fill and send overhead, in seconds, of a collective sent in `min_segments` or more pieces."""
    path = pattern.inter_node_hops + pattern.intra_node_hops
    if not pattern.has_fill_phase:
        return max(0.0, min_segments - path) * send_overhead
    if not send_overhead:
        return 0.0  # segments can be arbitrarily small
    num_segments = max(min_segments, math.sqrt((path - 1) * busy / send_overhead))
    return (path - 1) * busy / num_segments + (num_segments - 1) * send_overhead


def _launch_overhead(placement: Placement, ranks: Sequence[int]) -> float:
    return (placement.cluster.collectives.launch_overhead or 0.0) if len(ranks) > 1 else 0.0


def busiest_link_seconds(placement: Placement, loads: dict[int, int]) -> float:
    """Return the longest time that a link takes for its bytes, which `loads` gives by link index."""
    return max((nbytes / placement.links[link].capacity for link, nbytes in loads.items()), default=0.0)


def native_collective_cost(
    placement: Placement, kind: str, nbytes: int, element_size: int = 1, ranks: Sequence[int] | None = None
) -> tuple[float, tuple[Traffic, ...]]:
    """Return the seconds and per-rank traffic of a collective under the backend's algorithm.

    Args:
        placement: Placement of the ranks. Its cluster determines the backend's algorithms.
        kind, nbytes, element_size: See `geartrain.simulator.network.collectives`.
        ranks: Participating ranks. Defaults to all workers.
    """
    time, sent = native_collective_time(placement, kind, nbytes, element_size, ranks)
    return time.seconds, sent


def native_collective_time(
    placement: Placement, kind: str, nbytes: int, element_size: int = 1, ranks: Sequence[int] | None = None
) -> tuple[CommTime, tuple[Traffic, ...]]:
    """Like `native_collective_cost`, but also return how long the collective occupies the links."""
    members = tuple(range(placement.num_workers) if ranks is None else ranks)
    if len(members) == 1:
        return CommTime(0.0), (Traffic(),)
    cache_key = ("native collective", kind, nbytes, element_size, members)
    if cache_key not in placement.cache:
        uniform = _uniform_network_cost(placement, kind, members, nbytes, element_size)
        time, sent = uniform or _routed_collective_cost(placement, kind, members, nbytes, element_size)
        kinds = {entry: Traffic(nbytes=entry[0], messages=entry[1]) for entry in set(sent)}  # few distinct values
        placement.cache[cache_key] = (time, tuple(kinds[entry] for entry in sent))
    cost: tuple[CommTime, tuple[Traffic, ...]] = placement.cache[cache_key]
    return cost


_TimeAndTraffic = tuple[CommTime, Sequence[tuple[int, int]]]
"""The time, and the bytes and messages that each rank sends."""


def _routed_collective_cost(
    placement: Placement, kind: str, ranks: Sequence[int], nbytes: int, element_size: int
) -> _TimeAndTraffic:
    collective = route_collective(placement, kind, ranks, nbytes, element_size=element_size)
    seconds = collective.overhead_seconds + collective.transmission_seconds
    return comm_time(placement, seconds, collective.bytes_per_link), collective.traffic_per_rank


def _uniform_network_cost(
    placement: Placement, kind: str, ranks: Sequence[int], nbytes: int, element_size: int
) -> _TimeAndTraffic | None:
    """Return a collective's time and traffic if all ranks have identical links, else None. Scales to 100,000 ranks."""
    algorithm = placement.cluster.collectives.algorithm(kind)
    if (
        not placement.homogeneous
        or max(ranks) >= placement.num_workers
        or algorithm in CHANNEL_ALGORITHMS.get(kind, {})
    ):
        return None
    plan = plan_collective(kind, len(ranks), nbytes, element_size=element_size, algorithm=algorithm)
    route = placement.route(ranks[0], ranks[1])
    up, down = (placement.links[link].capacity for link in route.links)
    busy = max(max(plan.sent) / up, max(plan.received) / down)
    overhead = max(0.0, plan.fixed_time(route.delay, min(up, down))) + _launch_overhead(placement, ranks)
    sent = list(zip(plan.sent, plan.messages, strict=True))
    return CommTime(overhead + busy, network=busy), sent


def time_with_link_contention(placement: Placement, collectives: Sequence[RoutedCollective]) -> CommTime:
    """Return the time until collectives that start together and compete for network links have all finished."""
    loads: dict[int, int] = defaultdict(int)
    for collective in collectives:
        for link, load in collective.bytes_per_link.items():
            loads[link] += load
    overhead = max((collective.overhead_seconds for collective in collectives), default=0.0)
    return comm_time(placement, overhead + busiest_link_seconds(placement, loads), loads)
