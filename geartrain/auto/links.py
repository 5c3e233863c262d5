"""Measures the link of each node of a fixed cluster, before it trains.

Neighbors in a ring send to each other at the same time. A link therefore counts with its slower direction, and with its
share of anything that the nodes have in common.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.p2p import as_subgroup
from geartrain.core.context import Context
from geartrain.core.membership import Members

# All of these are chosen, not measured.
_NUM_PINGS = 3
_FIRST_MESSAGE_BYTES = 2**14
_LAST_MESSAGE_BYTES = 2**25
_MESSAGE_SECONDS = 0.1
_PINGS_PER_MESSAGE = 3
_UNEXPLAINED_RATIO = 2.0

RankPair = tuple[int, int]


@dataclass(frozen=True)
class MeasuredLink:
    """A link's one-way latency in seconds, and its payload bytes per second in each direction."""

    latency: float
    bandwidth: float


def measure_node_links(ctx: Context, members: Members) -> tuple[MeasuredLink, ...]:
    """Return the link of each node in ascending order, or none for a single node. All members call this."""
    ranks = [members.nodes.index(node) for node in sorted(set(members.nodes))]
    if len(ranks) == 1:
        return ()
    paths: dict[RankPair, MeasuredLink] = {}
    for pairs in _rounds_of_ring(ranks):
        paths |= measure_pairs(ctx, members, pairs)
    return _attribute_to_nodes(ranks, paths)


def slowest_link(links: Sequence[MeasuredLink]) -> MeasuredLink:
    """Return the highest latency with the lowest bandwidth."""
    return MeasuredLink(max(link.latency for link in links), min(link.bandwidth for link in links))


def _rounds_of_ring(ranks: Sequence[int]) -> list[list[RankPair]]:
    """Return the pairs of a ring in at most three rounds, in each of which a rank has one partner at most."""
    pairs = [(rank, ranks[(index + 1) % len(ranks)]) for index, rank in enumerate(ranks)]
    if len(pairs) == 2:
        return [pairs[:1]]
    if len(pairs) % 2:
        return [pairs[:-1:2], pairs[1::2], pairs[-1:]]
    return [pairs[::2], pairs[1::2]]


def _attribute_to_nodes(ranks: Sequence[int], paths: Mapping[RankPair, MeasuredLink]) -> tuple[MeasuredLink, ...]:
    """A node's link is as good as its best path. A slow path between two good links counts against both."""
    best = {}
    for rank in ranks:
        own = [path for pair, path in paths.items() if rank in pair]
        best[rank] = MeasuredLink(min(path.latency for path in own), max(path.bandwidth for path in own))
    links = dict(best)
    for pair, path in paths.items():
        expected = slowest_link([best[rank] for rank in pair])
        is_narrower = _UNEXPLAINED_RATIO * path.bandwidth < expected.bandwidth
        is_longer = path.latency > _UNEXPLAINED_RATIO * expected.latency
        if is_narrower or is_longer:
            for rank in pair:
                links[rank] = slowest_link([links[rank], path])
    return tuple(links.values())


def measure_pairs(ctx: Context, members: Members, pairs: Sequence[RankPair]) -> dict[RankPair, MeasuredLink]:
    """Measure disjoint pairs of group ranks at the same time, in half a second or some 20 round trips.

    All members call this.
    """
    rank = members.group.rank()
    own = [0.0, 0.0]
    for first, second in pairs:
        if rank in (first, second):
            link = _PairProbe(ctx, members.group, second if rank == first else first).measure()
            own = [link.latency, link.bandwidth]
    gathered = gather_numbers(ctx, members, own)
    return {(first, second): MeasuredLink(*gathered[first]) for first, second in pairs}


def gather_numbers(ctx: Context, members: Members, values: Sequence[float]) -> list[list[float]]:
    """Return the `values` of each member."""
    # As bytes, because some devices have no float64.
    own = torch.tensor(values, dtype=torch.float64, device="cpu").view(torch.uint8).to(ctx.device)
    gathered = [torch.empty_like(own) for _ in members.nodes]
    dist.all_gather(gathered, own, group=members.group)
    return [each.cpu().view(torch.float64).tolist() for each in gathered]


class _PairProbe:
    """One end of a path. Both ends see the same times, and so choose the same message sizes."""

    def __init__(self, ctx: Context, group: dist.ProcessGroup, peer: int) -> None:
        self._ctx = ctx
        self._group = as_subgroup(group)
        self._peer = peer

    def measure(self) -> MeasuredLink:
        """A traffic shaper lets a burst through at full speed. So messages grow until one is slow, which shows that
        the burst is used up, and only those after it count.
        """
        ping = min(self._time_round_trip(1) for _ in range(_NUM_PINGS))
        # The shaper refills during each reply, and TCP takes several round trips to reach its speed.
        duration = max(_MESSAGE_SECONDS, _PINGS_PER_MESSAGE * ping)
        size = _FIRST_MESSAGE_BYTES
        while True:
            seconds = self._time_round_trip(size)
            if seconds >= duration or size == _LAST_MESSAGE_BYTES:
                size = max(_FIRST_MESSAGE_BYTES, min(size, int(size * duration / seconds)))
                seconds = min(self._time_round_trip(size), self._time_round_trip(size))
                # Otherwise the node was only busy.
                if seconds >= duration / 2 or size == _LAST_MESSAGE_BYTES:
                    break
            size = min(4 * size, _LAST_MESSAGE_BYTES)
        if seconds > ping:  # on a busy node, every ping can take longer than a large message
            seconds -= ping
        return MeasuredLink(ping / 2, size / seconds)

    def _time_round_trip(self, size: int) -> float:
        """Return the seconds for `size` bytes in each direction and their acknowledgements."""
        ctx = self._ctx
        message = torch.zeros(size, dtype=torch.uint8, device=ctx.device)
        begin = ctx.clock.now()
        self._swap(message)
        self._swap(message[:1])
        seconds = torch.tensor([ctx.clock.now() - begin], dtype=torch.float32, device=ctx.device)
        return max(float(seconds), float(self._swap(seconds)), 1e-9)

    def _swap(self, sent: Tensor) -> Tensor:
        received = torch.empty_like(sent)
        self._group.exchange(sent, self._peer, received, self._peer)
        return received
