"""Transfers on the links of a cluster: messages that travel at once, and a backend's own collectives.

time of messages that start together = max over messages of (delay of the route + max over its links of (bytes on the
link / its rate)), which is exact where the busiest link is the same for all or nothing contends.

A collective is `fixed` seconds and then one flow over all of its links: the simulator takes the same `PlacedCollective`
as the closed forms. Over channels (`geartrain.perf.comm.channels`), with n messages that wait for each other on the longest
path, k pieces, `busy` seconds of the busiest link, and o for what sending a message costs:

    fixed = launch + delays of the path + (n - 1) busy / k + (k - 1) o      a path that fills; the best k allowed
    fixed = launch + delays of the path + max(0, k - n) o                   a ring; each step with its software cost
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace

import numpy as np
from numpy.typing import NDArray

from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.spec import Switched
from geartrain.perf.comm.channels import CHANNELS, SEGMENT, Channels, channels
from geartrain.perf.comm.collectives import plan_collective
from geartrain.perf.step_cost import Traffic

Flow = tuple[int, int, int]
"""Sender, receiver, bytes."""


def transfer_time(place: Placement, flows: Iterable[Flow]) -> float:
    """Seconds until messages that start together have all arrived; empty ones are not sent."""
    load: dict[int, int] = defaultdict(int)
    routes = []
    for source, target, nbytes in flows:
        if nbytes:
            route = place.route(source, target)
            routes.append(route)
            for link in route.links:
                load[link] += nbytes
    busy = {link: nbytes / place.links[link].capacity for link, nbytes in load.items()}.__getitem__
    return max((route.delay + max(map(busy, route.links), default=0.0) for route in routes), default=0.0)


def arrivals(place: Placement, leaving: Iterable[tuple[float, Sequence[Flow]]]) -> list[float]:
    """When messages have arrived that leave at different moments, in seconds.

    Each link carries them in the order given; those that leave together share it.

    Args:
        leaving: (moment, messages that leave then), in the order in which they are sent.

    Returns:
        For each entry, when all of its messages are there.
    """
    free: dict[int, float] = defaultdict(float)
    times = []
    for moment, flows in leaving:
        load: dict[int, int] = defaultdict(int)
        delay = 0.0
        for source, target, nbytes in flows:
            if nbytes:
                route = place.route(source, target)
                delay = max(delay, route.delay)
                for link in route.links:
                    load[link] += nbytes
        for link, nbytes in load.items():
            free[link] = max(free[link], moment) + nbytes / place.links[link].capacity
        times.append(max((free[link] for link in load), default=moment) + delay)
    return times


@dataclass(frozen=True, slots=True)
class PlacedCollective:
    """A collective of the backend on the links of a cluster.

    Attributes:
        algorithm: its name, e.g. "ring".
        fixed: seconds in which the busiest link does not work.
        busy: seconds of the busiest link when nothing else is sent.
        loads: link -> bytes on it.
        sent: bytes and messages that each rank sends.
    """

    algorithm: str
    fixed: float
    busy: float
    loads: dict[int, int]
    sent: tuple[tuple[int, int], ...]


def place_collective(
    place: Placement,
    kind: str,
    ranks: Sequence[int],
    nbytes: int,
    *,
    element: int = 1,
    root: int = 0,
    algorithm: str | None = None,
) -> PlacedCollective:
    """A collective of the backend among these ranks.

    Args:
        place: where the ranks are, and which algorithms the cluster's backend uses.
        kind, nbytes, element, root: see `geartrain.perf.comm.collectives`.
        algorithm: instead of the cluster's own; then measured curves, which are of that one, do not count.
    """
    library = place.cluster.collectives
    chosen = algorithm or library.algorithm(kind) or _choice(place, kind)
    if chosen is None or chosen not in CHANNELS.get(kind, {}):
        found = _planned(place, kind, chosen, ranks, nbytes, element, root)
    elif len(ranks) == 1:
        found = PlacedCollective(chosen, 0.0, 0.0, {}, ((0, 0),))
    else:
        found = _over_channels(place, kind, chosen, ranks, nbytes, element, root)
    if algorithm is not None:
        return found
    return replace(found, fixed=fixed_seconds(place, kind, len(ranks), nbytes, found.fixed, found.busy))


def _choice(place: Placement, kind: str) -> str | None:
    """Over all cards of a node where it has several; None for the choice by size."""
    topology = place.cluster.topology
    several = isinstance(topology, Switched) and (topology.nics or 1) > 1
    return next(iter(CHANNELS[kind])) if several and kind in CHANNELS else None


def _planned(
    place: Placement, kind: str, algorithm: str | None, ranks: Sequence[int], nbytes: int, element: int, root: int
) -> PlacedCollective:
    plan = plan_collective(kind, len(ranks), nbytes, element=element, root=root, algorithm=algorithm)
    pairs = [(ranks[source], ranks[target]) for source, target, _ in plan.traffic()]
    alpha = max((place.route(*pair).delay for pair in pairs), default=0.0)
    rate = min((place.rate(*pair) for pair in pairs), default=math.inf)
    loads = plan.link_bytes(lambda source, target: place.route(ranks[source], ranks[target]).links)
    fixed = max(0.0, plan.fixed_time(alpha, rate)) + _launch(place, ranks)
    return PlacedCollective(
        plan.algorithm, fixed, _busy(place, loads), loads, tuple(zip(plan.sent, plan.messages, strict=True))
    )


def _over_channels(
    place: Placement, kind: str, algorithm: str, ranks: Sequence[int], nbytes: int, element: int, root: int
) -> PlacedCollective:
    asked = ("channels", kind, algorithm, tuple(ranks), root)
    if asked not in place.known:
        form = channels(kind, algorithm, tuple([place.node(rank) for rank in ranks]), root)
        place.known[asked] = _Laid.along(place, ranks, form)
    laid: _Laid = place.known[asked]
    form, library = laid.form, place.cluster.collectives
    sizes = form.numels(nbytes // element) * element
    carried = np.bincount(laid.links, sizes[laid.messages], minlength=len(place.links))
    loads = {int(link): int(carried[link]) for link in np.flatnonzero(carried)}
    sent = np.bincount(form.sources, sizes, minlength=len(ranks)).astype(np.int64).tolist()
    busy = _busy(place, loads)
    steps = (form.inner + form.outer) * (library.step_overhead or 0.0) if algorithm == "rings" and form.outer else 0.0
    stream = form.busiest * int(sizes.max())
    lost = _pieces(form, busy, laid.sending, max(1.0, stream / (library.segment_size or SEGMENT)))
    fixed = _launch(place, ranks) + laid.path + steps + lost
    return PlacedCollective(algorithm, fixed, busy, loads, tuple(zip(sent, laid.counts, strict=True)))


@dataclass(frozen=True, eq=False, slots=True)
class _Laid:
    """A collective over channels on the links of a cluster, whatever its size.

    Attributes:
        links, messages: each link that each message takes, and the message's number.
        counts: messages that each rank sends.
        path: delays of the messages that wait for each other on the longest path.
        sending: what sending a message costs, between nodes where there are several.
    """

    form: Channels
    links: NDArray[np.int64]
    messages: NDArray[np.int64]
    counts: tuple[int, ...]
    path: float
    sending: float

    @classmethod
    def along(cls, place: Placement, ranks: Sequence[int], form: Channels) -> _Laid:
        routes = [
            place.route(ranks[source], ranks[target])
            for source, target in zip(form.sources.tolist(), form.targets.tolist(), strict=True)
        ]
        nodes = np.array([place.node(rank) for rank in ranks])
        outer = (nodes[form.sources] != nodes[form.targets]).tolist()
        delay, sending = [0.0, 0.0], [0.0, 0.0]
        for route, leaves in zip(routes, outer, strict=True):
            delay[leaves], sending[leaves] = max(delay[leaves], route.delay), max(sending[leaves], route.sending)
        return cls(
            form,
            np.array([link for route in routes for link in route.links], dtype=np.int64),
            np.repeat(np.arange(len(routes)), [len(route.links) for route in routes]),
            tuple((np.bincount(form.sources, minlength=len(ranks)) * form.repeats).tolist()),
            form.inner * delay[False] + form.outer * delay[True],
            sending[form.outer > 0],
        )


def _pieces(form: Channels, busy: float, sending: float, least: float) -> float:
    """Seconds that a channel loses by cutting what it carries into `least` pieces or more; see the module."""
    path = form.outer + form.inner
    if not form.fills:
        return max(0.0, least - path) * sending
    if not sending:
        return 0.0  # pieces may be as small as one likes
    pieces = max(least, math.sqrt((path - 1) * busy / sending))
    return (path - 1) * busy / pieces + (pieces - 1) * sending


def _launch(place: Placement, ranks: Sequence[int]) -> float:
    return (place.cluster.collectives.launch_overhead or 0.0) if len(ranks) > 1 else 0.0


def _busy(place: Placement, loads: dict[int, int]) -> float:
    return max((nbytes / place.links[link].capacity for link, nbytes in loads.items()), default=0.0)


def native_collective(
    place: Placement, kind: str, nbytes: int, element: int = 1, ranks: Sequence[int] | None = None
) -> tuple[float, tuple[Traffic, ...]]:
    """Seconds of a collective by the backend's algorithm, and what each of its ranks sends in it.

    Args:
        place: where the ranks are, and which algorithms the cluster's backend uses.
        kind, nbytes, element: see `geartrain.perf.comm.collectives`.
        ranks: who makes it; all workers unless given.
    """
    members = tuple(range(place.num_workers) if ranks is None else ranks)
    if len(members) == 1:
        return 0.0, (Traffic(),)
    asked = ("native collective", kind, nbytes, element, members)
    if asked not in place.known:
        seconds, sent = _by_one_way(place, kind, members, nbytes, element) or _by_all_ways(
            place, kind, members, nbytes, element
        )
        kinds = {one: Traffic(nbytes=one[0], messages=one[1]) for one in set(sent)}  # few, however many ranks there are
        place.known[asked] = (seconds, tuple(kinds[one] for one in sent))
    found: tuple[float, tuple[Traffic, ...]] = place.known[asked]
    return found


_Timed = tuple[float, Sequence[tuple[int, int]]]
"""Seconds, and the bytes and messages that each rank sends."""


def _by_all_ways(place: Placement, kind: str, ranks: Sequence[int], nbytes: int, element: int) -> _Timed:
    one = place_collective(place, kind, ranks, nbytes, element=element)
    return one.fixed + one.busy, one.sent


def _by_one_way(place: Placement, kind: str, ranks: Sequence[int], nbytes: int, element: int) -> _Timed | None:
    """The same where the way between any two workers is like all others: for 100,000 ranks in seconds."""
    algorithm = place.cluster.collectives.algorithm(kind)
    if not place.alike or max(ranks) >= place.num_workers or algorithm in CHANNELS.get(kind, {}):
        return None
    plan = plan_collective(kind, len(ranks), nbytes, element=element, algorithm=algorithm)
    way = place.route(ranks[0], ranks[1])
    up, down = (place.links[link].capacity for link in way.links)
    busy = max(max(plan.sent) / up, max(plan.received) / down)
    planned = max(0.0, plan.fixed_time(way.delay, min(up, down))) + _launch(place, ranks)
    sent = list(zip(plan.sent, plan.messages, strict=True))
    return fixed_seconds(place, kind, len(ranks), nbytes, planned, busy) + busy, sent


def together(place: Placement, kind: str, nbytes: int, groups: Iterable[Sequence[int]], element: int = 1) -> float:
    """Seconds until groups that each make the same collective at the same time are done, sharing the links.

    Exact where groups load their busiest links alike; otherwise those that meet others on fewer links are done before.

    Args:
        groups: the ranks of each.
        kind, nbytes, element: of each group's collective; see `geartrain.perf.comm.collectives`.
    """
    each = [place_collective(place, kind, tuple(ranks), nbytes, element=element) for ranks in groups]
    loads: dict[int, int] = defaultdict(int)
    for one in each:
        for link, load in one.loads.items():
            loads[link] += load
    return max((one.fixed for one in each), default=0.0) + _busy(place, loads)


def native_groups(
    place: Placement, kind: str, nbytes: Sequence[int], groups: Sequence[Sequence[int]], element: int = 1
) -> tuple[float, Sequence[Traffic]]:
    """Seconds of a collective that several groups make at a time, and what each rank sends in it.

    Args:
        nbytes: of each group's; see `geartrain.perf.comm.collectives`.
        groups: their ranks, all of one size.
    """
    asked = ("native groups", kind, tuple(nbytes), element, len(groups[0]), groups[0][0], groups[0][-1])
    if asked not in place.known:
        sent, seconds = [Traffic()] * place.num_ranks, 0.0
        for each, group in zip(nbytes, groups, strict=True):
            alone, traffic = native_collective(place, kind, each, element, tuple(group))
            seconds = max(seconds, alone)
            for rank, one in zip(group, traffic, strict=True):
                sent[rank] = one
        if len(groups) > 1:
            seconds = together(place, kind, max(nbytes), groups, element)
        place.known[asked] = seconds, tuple(sent)
    found: tuple[float, Sequence[Traffic]] = place.known[asked]
    return found


def fixed_seconds(place: Placement, kind: str, num_ranks: int, nbytes: int, planned: float, busy: float) -> float:
    """The part of a collective in which its busiest link does not work.

    Where the cluster has a curve for it, the curve says how long it takes; the busiest link works as long as before, so
    that what contends with it is still slowed down.

    Args:
        planned: that part by the algorithm's own account.
        busy: seconds of the busiest link.
    """
    curve = place.curve(kind, num_ranks)
    return max(0.0, planned if curve is None else curve.seconds(nbytes) - busy)
