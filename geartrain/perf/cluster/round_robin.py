"""All pairs of ranks or machines, in rounds in which each is in one pair at most, so that no pair disturbs another."""

from __future__ import annotations

from collections.abc import Iterator

Pairs = tuple[tuple[int, int], ...]


def rounds(size: int) -> Iterator[Pairs]:
    """All pairs, each in one round; in a round every worker is in one pair, or has a break.

    Example:
        >>> list(rounds(4))
        [((0, 3), (1, 2)), ((0, 2), (3, 1)), ((0, 1), (2, 3))]
    """
    circle = [*range(size), *([-1] if size % 2 else [])]  # who meets -1 has a break
    for _ in range(len(circle) - 1):
        half = len(circle) // 2
        yield tuple((i, j) for i, j in zip(circle[:half], reversed(circle[half:]), strict=True) if -1 not in (i, j))
        circle = [circle[0], circle[-1], *circle[1:-1]]
