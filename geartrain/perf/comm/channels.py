"""Collectives over all network cards of a node, as NCCL does them: who sends how much to whom, given the node of each.

A channel is a way of its own through all ranks, for a share of the data. There are as many as the smallest node of a
group has ranks, and channel i leaves a node at its i-th rank, which sends over the card beside it.

    double_tree    within a node every rank sends share i to the i-th, which adds it up. Two binary trees over the nodes
                   add up half of the share each and hand down the result, which goes to all ranks of the node.
                   Leaves of one tree are inner nodes of the other, so that all send alike
    rings          a ring through all ranks for each channel, node by node; within a node each takes another order, so
                   that every rank sends to every other one. Broadcasts and reductions take it as a chain

Messages are counted between ranks, however many pieces they are cut into.

Sources: Sanders, Speck and Träff, 2009, Two-tree algorithms for full bandwidth broadcast, reduction and scan. NCCL uses
both (Jeaugey, 2019, Massively Scale Your Deep Learning Training with NCCL 2.4).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache, partial
from itertools import pairwise

import numpy as np
from numpy.typing import NDArray

from geartrain.common.errors import UnknownName

SEGMENT = 4 << 20
"""Bytes of a piece at most, where a cluster does not say: the default of NCCL's buffers (NCCL_BUFFSIZE)."""

Numbers = NDArray[np.int64]
Nodes = tuple[tuple[int, ...], ...]
"""The ranks of each node."""


@dataclass(frozen=True, eq=False)
class Channels:
    """What a collective over channels sends, whatever its size.

    Attributes:
        sources, targets: sender and receiver of each message.
        numels: elements of the collective -> those of each message.
        outer, inner: messages between and within nodes that wait for each other on the longest path.
        busiest: how many times the largest message a channel carries past its busiest rank.
        fills: whether the path is empty at first, so that the last rank has nothing to do until the first piece comes.
        repeats: how many messages each of them stands for.
    """

    sources: Numbers
    targets: Numbers
    numels: Callable[[int], Numbers]
    outer: int
    inner: int
    busiest: float = 1.0
    fills: bool = True
    repeats: int = 1


@lru_cache(maxsize=256)
def channels(kind: str, algorithm: str, nodes: tuple[int, ...], root: int = 0) -> Channels:
    """What a collective over channels sends.

    Args:
        kind, algorithm: of `CHANNELS`.
        nodes: the node of each rank; at least two ranks.
        root: the rank that gives or gets everything, where there is one.

    Example:
        >>> two_nodes = channels("all_reduce", "double_tree", (0, 0, 1, 1))
        >>> two_nodes.outer, two_nodes.inner, int(two_nodes.numels(20).sum())  # 2 x 20 in each node and between them
        (2, 2, 120)
    """
    if algorithm not in CHANNELS.get(kind, {}):
        raise UnknownName(f"algorithm of {kind} over channels", algorithm, CHANNELS.get(kind, ()))
    found: dict[int, list[int]] = {}
    for rank, node in enumerate(nodes):
        found.setdefault(node, []).append(rank)
    return CHANNELS[kind][algorithm](tuple(map(tuple, found.values())), root)


def _width(nodes: Nodes) -> int:
    return min(map(len, nodes))


def _dealt(numels: int | Numbers, count: int) -> Numbers:
    """Shares of numbers of elements, the first ones one larger where they do not divide; one more axis, the last."""
    least, more = np.divmod(np.asarray(numels, dtype=np.int64)[..., None], count)
    shares: Numbers = least + (np.arange(count) < more)
    return shares


# Trees


def _double_tree(nodes: Nodes, root: int) -> Channels:
    width, trees = _width(nodes), _two_trees(len(nodes))
    edges: list[tuple[int, int, int]] = []  # one end, the other, which part: a share, or after the shares a half of one
    for i in range(width):
        edges += [(rank, node[i], i) for node in nodes for rank in node if rank != node[i]]
        for half, tree in enumerate(trees):
            ways = [(nodes[child][i], nodes[parent][i]) for child, parent in tree.items()]
            edges += [(*way, width + 2 * i + half) for way in ways]
    one, other, part = np.array(edges, dtype=np.int64).T

    def numels(numel: int) -> Numbers:
        shares = _dealt(numel, width)
        parts = np.concatenate((shares, _dealt(shares, 2).ravel()))
        return np.tile(parts[part], 2)

    within = max(map(len, nodes)) > 1
    return Channels(
        np.concatenate((one, other)),
        np.concatenate((other, one)),
        numels,
        outer=2 * max(map(_depth, trees)),
        inner=2 * within,
        busiest=max(_most_sent(trees), 1) / (1 + within) if len(nodes) > 1 else 1.0,
    )


def _two_trees(size: int) -> tuple[dict[int, int], dict[int, int]]:
    """Node -> its parent, of two binary trees in which no node has children in both, but for a root."""
    first = {at: _parent(at, size) for at in range(1, size)}
    if size % 2:  # all numbers move on by one, else they are mirrored: either way odd ones become even
        second = {(at + 1) % size: (parent + 1) % size for at, parent in first.items()}
    else:
        second = {size - 1 - at: size - 1 - parent for at, parent in first.items()}
    return first, second


def _parent(at: int, size: int) -> int:
    """In a binary tree in which a node's height is that of its lowest bit: odd ones are leaves, and 0 is the root."""
    bit = at & -at
    parent = (at ^ bit) | (bit << 1)
    return parent if parent < size else at ^ bit


def _depth(tree: Mapping[int, int]) -> int:
    def depth(node: int) -> int:
        steps = 0
        while node in tree:
            node, steps = tree[node], steps + 1
        return steps

    return max(map(depth, tree), default=0)


def _most_sent(trees: Sequence[Mapping[int, int]]) -> int:
    """The most halves of a share that a node sends: one to its parent in each tree, one to each child."""
    sent = Counter(node for tree in trees for edge in tree.items() for node in edge)
    return max(sent.values(), default=0)


# Rings


def _rings(nodes: Nodes) -> list[list[int]]:
    """The order of ranks in the ring of each channel."""
    return [[node[at] for node in nodes for at in _zigzag(len(node), first)] for first in range(_width(nodes))]


def _zigzag(size: int, first: int) -> Iterator[int]:
    """first, first + 1, first - 1, first + 2, ...: over all `first`, each goes to each other once (even sizes)."""
    for step in range(size):
        yield (first + (step // 2 + 1 if step % 2 else -(step // 2))) % size


def _ring(nodes: Nodes, root: int, *, kept: tuple[int, ...], rounds: int = 1) -> Channels:
    """Every rank sends the shares of all ranks once in a round, but for some.

    Args:
        kept: how far along the ring the ranks are whose shares it does not send.
    """
    rings = np.array(_rings(nodes), dtype=np.int64)
    width, size = rings.shape
    missing = [np.roll(rings, -by, axis=1) for by in kept]
    outer, inner = _hops(nodes)

    def of_channels(numel: int) -> Numbers:
        parts = _dealt(_dealt(numel, size), width).T  # channel, rank
        sent: Numbers = rounds * parts.sum(axis=1, keepdims=True)
        return sent - sum(np.take_along_axis(parts, one, 1) for one in missing)

    if len(nodes) > 1:
        ends = rings.ravel(), np.roll(rings, -1, axis=1).ravel()
        steps = rounds * (size - 1)
        return Channels(
            *ends, lambda numel: of_channels(numel).ravel(), rounds * outer, rounds * inner, fills=False, repeats=steps
        )

    def spread(numel: int) -> Numbers:
        """On all ways of a node alike: there are such rings, but for 4 and 6 ranks (Tillson, 1980)."""
        sent = np.zeros(size, dtype=np.int64)
        np.add.at(sent, rings, of_channels(numel))
        return _dealt(sent, size - 1).ravel()

    sources = np.repeat(np.arange(size), size - 1)
    targets = (sources + np.tile(np.arange(1, size), size)) % size
    return Channels(sources, targets, spread, 0, rounds * inner, fills=False, repeats=rounds * size)


def _hops(nodes: Nodes) -> tuple[int, int]:
    """Between and within nodes, on the way from a rank to the one before it: it leaves out the quickest hop."""
    hops = sum(map(len, nodes)) - 1
    outer = min(len(nodes), hops) if len(nodes) > 1 else 0
    return outer, hops - outer


def _chain(nodes: Nodes, root: int, *, to_root: bool) -> Channels:
    """From the root along each ring, or the other way to it."""
    edges = []
    for channel, ring in enumerate(_rings(nodes)):
        first = ring.index(root)
        order = ring[first:] + ring[:first]
        edges += [(*ends, channel) for ends in pairwise(order[::-1] if to_root else order)]
    sources, targets, part = np.array(edges, dtype=np.int64).T
    return Channels(sources, targets, lambda numel: _dealt(numel, _width(nodes))[part], *_hops(nodes))


CHANNELS: dict[str, dict[str, Callable[[Nodes, int], Channels]]] = {
    "all_reduce": {"double_tree": _double_tree, "rings": partial(_ring, kept=(1, 2), rounds=2)},
    "reduce_scatter": {"rings": partial(_ring, kept=(0,))},
    "all_gather": {"rings": partial(_ring, kept=(1,))},
    "broadcast": {"rings": partial(_chain, to_root=False)},
    "reduce": {"rings": partial(_chain, to_root=True)},
}
"""Kind -> name -> algorithm; the first is the choice for nodes with several cards."""
