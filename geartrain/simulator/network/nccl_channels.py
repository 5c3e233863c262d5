"""Traffic patterns of NCCL-style collectives that use all NICs of a node.

A channel is an independent path through all ranks that carries one shard of the data. There are as many channels as the
group's smallest node has ranks. Channel i leaves a node through the NIC nearest to its i-th rank.

    double_tree    Within a node, the i-th rank reduces shard i. Two binary trees over the nodes each reduce and
                   broadcast half of the shard, and the result is sent to all ranks of the node. Leaves of one
                   tree are interior nodes of the other, which balances the traffic.
    rings          One ring per channel visits all ranks, node by node. Each uses a different order within a node,
                   so every rank sends to every other. Broadcast and reduce use the ring as a chain.

Message counts ignore the splitting of messages into segments.

Sources: Sanders, Speck and Träff, 2009, Two-tree algorithms for full bandwidth broadcast, reduction and scan. NCCL uses
both (Jeaugey, 2019, Massively Scale Your Deep Learning Training with NCCL 2.4).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from geartrain.comm.collectives.topology import build_hierarchy
from geartrain.common.errors import UnknownNameError

CHANNEL_SEGMENT_SIZE = 4 << 20
"""Default maximum segment size in bytes: NCCL's default buffer size (NCCL_BUFFSIZE)."""

IntArray = NDArray[np.int64]
RanksByNode = tuple[tuple[int, ...], ...]
"""The ranks of each node."""


@dataclass(frozen=True, eq=False)
class ChannelTrafficPattern:
    """The size-independent traffic pattern of a multi-channel collective.

    Attributes:
        sources, targets: Sender and receiver of each message.
        numels: Function from the collective's element count to that of each message.
        inter_node_hops, intra_node_hops: Messages between and within nodes on the critical path.
        busiest_rank_factor: Traffic of a channel's busiest rank, as a multiple of the largest message.
        has_fill_phase: Whether the last rank idles until the first segment has traversed the path.
        repeats: Number of actual messages that each entry represents.
    """

    sources: IntArray
    targets: IntArray
    numels: Callable[[int], IntArray]
    inter_node_hops: int
    intra_node_hops: int
    busiest_rank_factor: float = 1.0
    has_fill_phase: bool = True
    repeats: int = 1


@lru_cache(maxsize=256)
def build_channel_pattern(kind: str, algorithm: str, nodes: tuple[int, ...], root: int = 0) -> ChannelTrafficPattern:
    """Return the traffic pattern of a multi-channel collective.

    Args:
        kind, algorithm: Keys of `CHANNEL_ALGORITHMS`.
        nodes: Node index of each rank, for at least two ranks.
        root: Root rank, for collectives that have one.

    Example:
        >>> two_nodes = build_channel_pattern("all_reduce", "double_tree", (0, 0, 1, 1))
        >>> two_nodes.inter_node_hops, two_nodes.intra_node_hops
        (2, 2)
        >>> int(two_nodes.numels(20).sum())  # 2 x 20 in each node and between them
        120
    """
    if algorithm not in CHANNEL_ALGORITHMS.get(kind, {}):
        raise UnknownNameError(f"multi-channel {kind} algorithm", algorithm, CHANNEL_ALGORITHMS.get(kind, ()))
    return CHANNEL_ALGORITHMS[kind][algorithm](build_hierarchy(nodes).nodes, root)


def _num_channels(nodes: RanksByNode) -> int:
    return min(map(len, nodes))


def _split_evenly(numels: int | IntArray, count: int) -> IntArray:
    """Return the sizes of `count` nearly equal parts of each of `numels`, along a new last axis, larger ones first."""
    base, extra = np.divmod(np.asarray(numels, dtype=np.int64)[..., None], count)
    shards: IntArray = base + (np.arange(count) < extra)
    return shards


# Trees


def _double_tree_traffic(nodes: RanksByNode, root: int) -> ChannelTrafficPattern:
    num_channels = _num_channels(nodes)
    trees = _double_tree_parents(len(nodes))
    ranks = np.concatenate(nodes)
    leaders = np.array([node[:num_channels] for node in nodes]).T
    node_sizes = list(map(len, nodes))
    tree_edges = [np.array([[*tree], [*tree.values()]], dtype=int) for tree in trees]
    edges = []  # rows: child, parent, index into the shards followed by their halves
    for i, leader in enumerate(leaders):
        within_nodes = np.stack([ranks, leader.repeat(node_sizes), np.full_like(ranks, i)])
        edges.append(within_nodes[:, within_nodes[0] != within_nodes[1]])
        for half, ends in enumerate(tree_edges):
            edges.append(np.vstack([leader[ends], np.full(ends.shape[1], num_channels + 2 * i + half)]))
    children, parents, part = np.hstack(edges).astype(np.int64)

    def numels(numel: int) -> IntArray:
        shards = _split_evenly(numel, num_channels)
        parts = np.concatenate((shards, _split_evenly(shards, 2).ravel()))
        return np.tile(parts[part], 2)

    has_intra_node = max(map(len, nodes)) > 1
    return ChannelTrafficPattern(
        np.concatenate((children, parents)),
        np.concatenate((parents, children)),
        numels,
        inter_node_hops=2 * max(map(_tree_depth, trees)),
        intra_node_hops=2 * has_intra_node,
        busiest_rank_factor=max(_max_double_tree_sends_per_node(trees), 1) / (1 + has_intra_node)
        if len(nodes) > 1
        else 1.0,
    )


def _double_tree_parents(size: int) -> tuple[dict[int, int], dict[int, int]]:
    """Return the child-to-parent maps of NCCL's double binary tree. Only a root may have children in both trees."""
    first = {index: _tree_parent(index, size) for index in range(1, size)}
    if size % 2:  # shift by one, or else mirror: both turn odd indices into even ones
        second = {(index + 1) % size: (parent + 1) % size for index, parent in first.items()}
    else:
        second = {size - 1 - index: size - 1 - parent for index, parent in first.items()}
    return first, second


def _tree_parent(index: int, size: int) -> int:
    """Return the parent of `index` in an NCCL-style binary tree rooted at 0, where the lowest set bit gives the
    level.
    """
    bit = index & -index
    parent = (index ^ bit) | (bit << 1)
    return parent if parent < size else index ^ bit


def _tree_depth(tree: Mapping[int, int]) -> int:
    def depth(node: int) -> int:
        steps = 0
        while node in tree:
            node = tree[node]
            steps = steps + 1
        return steps

    return max(map(depth, tree), default=0)


def _max_double_tree_sends_per_node(trees: Sequence[Mapping[int, int]]) -> int:
    """Return the most messages that a node sends in a double-binary-tree all-reduce: one per parent and child."""
    sent = Counter(node for tree in trees for edge in tree.items() for node in edge)
    return max(sent.values(), default=0)


# Rings


def _ring_rank_orders(nodes: RanksByNode) -> list[list[int]]:
    """Return the order in which each of NCCL's parallel rings (channels) visits the ranks."""
    return [
        [node[index] for node in nodes for index in _zigzag_rank_order(len(node), first)]
        for first in range(_num_channels(nodes))
    ]


@lru_cache(maxsize=256)
def _zigzag_rank_order(size: int, first: int) -> tuple[int, ...]:
    """Return the order in which a ring visits a node's local ranks: first, first + 1, first - 1, ... modulo `size`.

    For even sizes, the rings for all values of `first` together use each directed pair of ranks once, which balances
    the load on intra-node links.
    """
    offsets = [step // 2 + 1 if step % 2 else -(step // 2) for step in range(size)]
    return tuple((first + offset) % size for offset in offsets)


def _ring_traffic(nodes: RanksByNode, root: int, *, kept: tuple[int, ...], rounds: int = 1) -> ChannelTrafficPattern:
    """Return the messages of an all-reduce, reduce-scatter or all-gather over NCCL-style parallel rings.

    Args:
        kept: For each pass around the ring, the offset from a rank to the owner of the one shard it does not send.
        rounds: Number of passes: two for all-reduce, otherwise one.
    """
    rings = np.array(_ring_rank_orders(nodes), dtype=np.int64)
    num_channels, size = rings.shape
    missing = [np.roll(rings, -offset, axis=1) for offset in kept]
    inter_node, intra_node = _ring_hop_counts(nodes)

    def numels_per_channel(numel: int) -> IntArray:
        parts = _split_evenly(_split_evenly(numel, size), num_channels).T  # channel, rank
        sent: IntArray = rounds * parts.sum(axis=1, keepdims=True)
        return sent - sum(np.take_along_axis(parts, skipped, 1) for skipped in missing)

    if len(nodes) > 1:
        ends = rings.ravel(), np.roll(rings, -1, axis=1).ravel()
        steps = rounds * (size - 1)
        return ChannelTrafficPattern(
            *ends,
            lambda numel: numels_per_channel(numel).ravel(),
            rounds * inter_node,
            rounds * intra_node,
            has_fill_phase=False,
            repeats=steps,
        )

    def spread(numel: int) -> IntArray:
        """Spread each rank's ring traffic evenly over its peers, as is possible except for 4 or 6 ranks (Tillson,
        1980).
        """
        sent = np.zeros(size, dtype=np.int64)
        np.add.at(sent, rings, numels_per_channel(numel))
        return _split_evenly(sent, size - 1).ravel()

    sources = np.repeat(np.arange(size), size - 1)
    targets = (sources + np.tile(np.arange(1, size), size)) % size
    return ChannelTrafficPattern(
        sources, targets, spread, 0, rounds * intra_node, has_fill_phase=False, repeats=rounds * size
    )


def _ring_hop_counts(nodes: RanksByNode) -> tuple[int, int]:
    """Return the numbers of inter-node and intra-node hops on the slowest path once through a ring's ranks."""
    hops = sum(map(len, nodes)) - 1
    inter_node = min(len(nodes), hops) if len(nodes) > 1 else 0
    return inter_node, hops - inter_node


def _chain_broadcast_or_reduce_traffic(nodes: RanksByNode, root: int, *, to_root: bool) -> ChannelTrafficPattern:
    """Return the traffic of a broadcast or reduce that passes data along each channel's ring."""
    edges = []
    for channel, ring in enumerate(_ring_rank_orders(nodes)):
        first = ring.index(root)
        order = ring[first:] + ring[:first]
        edges += [(*ends, channel) for ends in pairwise(order[::-1] if to_root else order)]
    sources, targets, part = np.array(edges, dtype=np.int64).T
    return ChannelTrafficPattern(
        sources, targets, lambda numel: _split_evenly(numel, _num_channels(nodes))[part], *_ring_hop_counts(nodes)
    )


CHANNEL_ALGORITHMS: dict[str, dict[str, Callable[[RanksByNode, int], ChannelTrafficPattern]]] = {
    "all_reduce": {"double_tree": _double_tree_traffic, "rings": partial(_ring_traffic, kept=(1, 2), rounds=2)},
    "reduce_scatter": {"rings": partial(_ring_traffic, kept=(0,))},
    "all_gather": {"rings": partial(_ring_traffic, kept=(1,))},
    "broadcast": {"rings": partial(_chain_broadcast_or_reduce_traffic, to_root=False)},
    "reduce": {"rings": partial(_chain_broadcast_or_reduce_traffic, to_root=True)},
}
"""Builders of NCCL-style traffic by collective type and algorithm. The first is the default for multi-NIC nodes."""
