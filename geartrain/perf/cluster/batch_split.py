"""How a global batch is dealt: in equal shares, or in proportion to speed, so that unequal devices end together."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence

Shard = Callable[[int, int], tuple[int, int]]
"""(worker, number of workers) -> (number of its share, how many there are); see `Strategy.data_shard`."""


def own(rank: int, num_workers: int) -> tuple[int, int]:
    """Every worker has a share of its own."""
    return rank, num_workers


def equal(batch: int, parts: int, index: int) -> int:
    """Samples of one of so many shares; the first `batch % parts` have one more."""
    return batch // parts + (index < batch % parts)


def passes(shares: Sequence[int], count: int) -> list[tuple[int, list[int]]]:
    """The samples of each share in each of so many passes: (how many passes are alike, samples); the last pass is last.

    Example:
        >>> passes([10, 9], 4)
        [(1, [3, 3]), (1, [3, 2]), (2, [2, 2])]
    """
    alike = Counter(tuple(equal(share, count, index) for share in shares) for index in range(count))
    return [(times, list(samples)) for samples, times in alike.items()]


def proportional(batch: int, speeds: Sequence[float]) -> list[int]:
    """A batch dealt in proportion to speeds by largest remainder; nobody is left without a sample.

    Example:
        >>> proportional(10, [1.0, 2.0, 1.0])
        [3, 5, 2]
    """
    exact = [batch * speed / sum(speeds) for speed in speeds]
    dealt = [int(part) for part in exact]
    by_remainder = sorted(range(len(speeds)), key=lambda worker: (dealt[worker] - exact[worker], worker))
    for worker in by_remainder[: batch - sum(dealt)]:
        dealt[worker] += 1
    while 0 in dealt:
        dealt[dealt.index(max(dealt))] -= 1
        dealt[dealt.index(0)] += 1
    return dealt


def shares(batch: int, nodes: Sequence[int], speeds: Sequence[float] | None = None, shard: Shard = own) -> list[int]:
    """Samples of each share of a batch; one that several workers have in common is as slow as the slowest of them.

    Args:
        nodes: of each worker.
        speeds: of each node; None deals equal shares.
        shard: which share a worker has.
    """
    places = [shard(rank, len(nodes)) for rank in range(len(nodes))]
    parts = places[0][1]
    if speeds is None:
        return [equal(batch, parts, index) for index in range(parts)]
    slowest = [math.inf] * parts
    for node, (index, _) in zip(nodes, places, strict=True):
        slowest[index] = min(slowest[index], speeds[node])
    return proportional(batch, slowest)
