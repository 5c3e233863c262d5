"""Broadcast, reduce and all-reduce through a binomial tree, for any number of ranks.

    reduce      for d = 1, 2, 4, ...: each rank that is an odd multiple of d sends its sum to rank - d
    broadcast   the same rounds in reverse order
    all-reduce  reduce to rank 0, then broadcast

Rank p adds the sums of p + 1, p + 2, p + 4, ... in this order, on every engine.

For M bytes on W ranks, a reduce or a broadcast takes ceil(log2 W) rounds, and W - 1 messages of M bytes in total.

Use it for small tensors and for collectives with a root. Its all-reduce has twice the latency of recursive doubling,
but sends 2 (W - 1) messages in total instead of W log2 W.
"""

from __future__ import annotations

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.p2p import as_subgroup


def tree_reduce(flat: Tensor, group: dist.ProcessGroup) -> None:
    """Sum `flat` in place onto group rank 0. Other ranks are left with partial sums."""
    subgroup = as_subgroup(group)
    incoming: Tensor | None = None
    for distance in _rank_distances_per_round(subgroup.size):
        if subgroup.index % (2 * distance):
            subgroup.send(flat, subgroup.index - distance)
            return
        if subgroup.index + distance < subgroup.size:
            if incoming is None:  # Leaves never receive, so they allocate nothing.
                incoming = torch.empty_like(flat)
            subgroup.recv(incoming, subgroup.index + distance)
            flat.add_(incoming)


def tree_broadcast(flat: Tensor, group: dist.ProcessGroup) -> None:
    """Broadcast `flat` in place from group rank 0 through a binomial tree."""
    subgroup = as_subgroup(group)
    for distance in reversed(_rank_distances_per_round(subgroup.size)):
        if subgroup.index % (2 * distance) == distance:
            subgroup.recv(flat, subgroup.index - distance)
        elif subgroup.index % (2 * distance) == 0 and subgroup.index + distance < subgroup.size:
            subgroup.send(flat, subgroup.index + distance)


def tree_all_reduce(flat: Tensor, group: dist.ProcessGroup) -> None:
    """Sum `flat` in place over `group` with a tree reduce followed by a broadcast."""
    tree_reduce(flat, group)
    tree_broadcast(flat, group)


def _rank_distances_per_round(size: int) -> list[int]:
    """Return the powers of two below `size`."""
    return [1 << k for k in range((size - 1).bit_length())]
