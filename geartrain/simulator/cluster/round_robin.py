"""Round-robin scheduling of all pairs of ranks or nodes, so that concurrent pairs are disjoint."""

from __future__ import annotations

from collections.abc import Iterator

RankPairs = tuple[tuple[int, int], ...]


def round_robin_pairs(size: int) -> Iterator[RankPairs]:
    """Yield rounds of disjoint pairs that cover every pair of `size` ranks exactly once.

    Example:
        >>> list(round_robin_pairs(4))
        [((0, 3), (1, 2)), ((0, 2), (3, 1)), ((0, 1), (2, 3))]
    """
    circle = [*range(size), *([-1] if size % 2 else [])]  # the rank paired with -1 is idle
    for _ in range(len(circle) - 1):
        half = len(circle) // 2
        yield tuple((i, j) for i, j in zip(circle[:half], reversed(circle[half:]), strict=True) if -1 not in (i, j))
        circle = [circle[0], circle[-1], *circle[1:-1]]
