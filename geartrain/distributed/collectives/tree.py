"""Broadcast, reduce and all-reduce through a binomial tree, for any number of ranks.

    reduce      distances d = 1, 2, 4, ...: positions that are odd multiples of d send all they have to position - d,
                which adds it to its own
    broadcast   the same rounds backwards
    all-reduce  reduce to rank 0, then broadcast

Positions count from the root. Position p adds p + 1, p + 2, p + 4, ... in this order, on every engine.

Cost, of M bytes on W ranks: ceil(log2 W) rounds of M; each rank but the root sends M once in a reduce, and each rank
but the root receives it once in a broadcast. Exactly: `geartrain.perf.comm.p2p_collectives.p2p_traffic`.

Use it for small tensors and where there is a root; its all-reduce takes twice the latencies of recursive doubling, but
W - 1 messages each way in all, where that takes W log2 W.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.collectives.p2p import Subgroup


def tree_reduce(flat: Tensor, group: dist.ProcessGroup, root: int = 0) -> None:
    """Sum `flat` in place onto group rank `root`. Other ranks are left with partial sums."""
    subgroup = _rooted_subgroup(group, root)
    incoming: Tensor | None = None
    for distance in _rank_distances_per_round(subgroup.size):
        if subgroup.index % (2 * distance):
            subgroup.send(flat, subgroup.index - distance)
            return
        if subgroup.index + distance < subgroup.size:
            incoming = torch.empty_like(flat) if incoming is None else incoming
            subgroup.recv(incoming, subgroup.index + distance)
            flat.add_(incoming)


def tree_broadcast(flat: Tensor, group: dist.ProcessGroup, root: int = 0) -> None:
    """Broadcast `flat` in place from group rank `root` through a binomial tree."""
    subgroup = _rooted_subgroup(group, root)
    for distance in reversed(_rank_distances_per_round(subgroup.size)):
        if subgroup.index % (2 * distance) == distance:
            subgroup.recv(flat, subgroup.index - distance)
        elif subgroup.index % (2 * distance) == 0 and subgroup.index + distance < subgroup.size:
            subgroup.send(flat, subgroup.index + distance)


def tree_all_reduce(flat: Tensor, group: dist.ProcessGroup) -> None:
    """Sum `flat` in place over `group` with a tree reduce followed by a broadcast."""
    tree_reduce(flat, group)
    tree_broadcast(flat, group)


def _rooted_subgroup(group: dist.ProcessGroup, root: int) -> Subgroup:
    size = group.size()
    return Subgroup(group, [(root + position) % size for position in range(size)], (group.rank() - root) % size)


def _rank_distances_per_round(size: int) -> list[int]:
    return [1 << k for k in range((size - 1).bit_length())]
