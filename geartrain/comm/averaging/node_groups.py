"""Grouping of workers by node."""

from __future__ import annotations

from collections.abc import Sequence

import torch.distributed as dist

from geartrain.core.context import Context


def group_ranks_by_node(nodes: Sequence[int]) -> list[list[int]]:
    """Return the ranks on each node, given the node of each rank.

    Example:
        >>> group_ranks_by_node([0, 0, 0, 1])
        [[0, 1, 2], [3]]
    """
    ranks_by_node: dict[int, list[int]] = {}
    for rank, node in enumerate(nodes):
        ranks_by_node.setdefault(node, []).append(rank)
    return [ranks_by_node[node] for node in sorted(ranks_by_node)]


def create_node_groups(ctx: Context) -> dist.ProcessGroup | None:
    """Create a process group of each node's workers, and return this rank's, or None on a service rank.

    All ranks must call this at the same point, because each takes part in creating every group.
    """
    local_group = None
    for workers in group_ranks_by_node(ctx.nodes[: ctx.num_workers]):
        group = ctx.group(workers)
        if group is not None:
            local_group = group
    return local_group


def assign_replica_groups(nodes: Sequence[int], *, hierarchical: bool) -> tuple[tuple[int, ...], ...]:
    """Return the sorted ranks of each replica group: one per worker, or per node if `hierarchical`.

    Example:
        >>> assign_replica_groups([0, 0, 1], hierarchical=True)
        ((0, 1), (2,))
    """
    if hierarchical:
        return tuple(tuple(ranks) for ranks in group_ranks_by_node(nodes))
    return tuple((rank,) for rank in range(len(nodes)))
