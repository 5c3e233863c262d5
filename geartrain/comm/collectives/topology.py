"""How all-reduce algorithms group their ranks. Predictions use this too, so it must not import PyTorch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Hierarchy:
    """Ranks grouped by node, for hierarchical collectives.

    Attributes:
        nodes: Ranks of each node, ordered by first rank.
        min_ranks_per_node: Size of the smallest node, which is how many ranks per node join the rings.
    """

    nodes: tuple[tuple[int, ...], ...]
    min_ranks_per_node: int

    def surplus_rank_pairs(self) -> list[tuple[int, int]]:
        """Pair each rank beyond the smallest node's size with the rank on its node that all-reduces on its behalf."""
        return [
            (rank, node[index % self.min_ranks_per_node])
            for node in self.nodes
            for index, rank in enumerate(node)
            if index >= self.min_ranks_per_node
        ]


def build_hierarchy(nodes: Sequence[int]) -> Hierarchy:
    """Group ranks by node, given the node index of each rank.

    Example:
        >>> build_hierarchy((0, 0, 1, 1, 1))
        Hierarchy(nodes=((0, 1), (2, 3, 4)), min_ranks_per_node=2)
    """
    ranks_by_node: dict[int, list[int]] = {}
    for rank, node in enumerate(nodes):
        ranks_by_node.setdefault(node, []).append(rank)
    return Hierarchy(tuple(map(tuple, ranks_by_node.values())), min(map(len, ranks_by_node.values())))


def power_of_two_ranks(num_ranks: int) -> tuple[list[int], list[int]]:
    """Split ranks into a power-of-two set for recursive all-reduce, and the surplus ranks.

    Each surplus rank sends its data to the next rank.
    """
    size = 1 << (num_ranks.bit_length() - 1)
    num_extra = num_ranks - size
    return [2 * index + 1 if index < num_extra else index + num_extra for index in range(size)], list(
        range(0, 2 * num_extra, 2)
    )
