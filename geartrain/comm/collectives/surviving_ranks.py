"""Barrier and averaging among the surviving ranks of a process group.

Sending to or receiving from a dead rank raises, so the lowest live rank can be found without a coordinator:

    other ranks: for root = 0, 1, ...: send one element and wait for the live ranks; on error try the next
    root:        receive from every higher rank, treating an error as a death; send out the live ranks

This costs 2 messages and n + 1 bytes per rank. It is an error for a rank to die between this exchange and the end of
`average_over_survivors`.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.p2p import post_recv, post_send, wait_all
from geartrain.common.compute_accounting import untimed

CONNECTION_ERRORS = (RuntimeError,)
"""Exceptions that PyTorch raises when the connection to a peer breaks."""

_TAG = 1  # keeps the messages away from NCCL, which would wait for a dead peer forever


def find_survivors(group: dist.ProcessGroup, device: torch.device) -> tuple[int, ...]:
    """Block until all live ranks call this, and return their group ranks. Adds no simulated compute time."""
    with untimed():
        return _find_survivors(group, device)


def _find_survivors(group: dist.ProcessGroup, device: torch.device) -> tuple[int, ...]:
    token = torch.ones(1, dtype=torch.uint8, device=device)
    alive = torch.zeros(group.size(), dtype=torch.uint8, device=device)
    for root in range(group.rank()):
        try:
            wait_all(post_send(token, root, group, _TAG))
            wait_all(post_recv(alive, root, group, _TAG))
        except CONNECTION_ERRORS:
            continue
        return _ranks_from_mask(alive, group.size())
    # All lower ranks are dead, so this one is the root.
    return _collect_live_ranks_at_root(group, token, alive)


def _collect_live_ranks_at_root(group: dist.ProcessGroup, token: Tensor, alive: Tensor) -> tuple[int, ...]:
    """Find the live ranks by receiving a message from each, then send all of them the result."""
    rank = group.rank()
    alive_ranks = [rank]
    for peer in range(rank + 1, group.size()):
        try:
            wait_all(post_recv(token, peer, group, _TAG))
        except CONNECTION_ERRORS:
            continue
        alive_ranks.append(peer)
    alive[alive_ranks] = 1
    for peer in alive_ranks[1:]:
        try:
            wait_all(post_send(alive, peer, group, _TAG))
        except CONNECTION_ERRORS:
            continue
    return tuple(alive_ranks)


def _ranks_from_mask(alive: Tensor, size: int) -> tuple[int, ...]:
    # Ranks never die in a run on meta tensors.
    if alive.is_meta:
        return tuple(range(size))
    return tuple(torch.nonzero(alive).flatten().tolist())


@torch.no_grad()
def average_over_survivors(tensors: Iterable[Tensor], group: dist.ProcessGroup, alive: Sequence[int]) -> None:
    """Average each tensor in place over the live ranks, by all-reduce if no rank has died.

    Args:
        tensors: Contiguous tensors that match across ranks.
        group: Process group.
        alive: Group ranks returned by `find_survivors`.
    """
    for tensor in tensors:
        # A sum in 16 bits would round, and so change even weights that are equal on all ranks.
        total = tensor.to(torch.promote_types(tensor.dtype, torch.float32))
        if len(alive) == group.size():
            dist.all_reduce(total, group=group)
        else:
            _all_reduce_via_root(total, group, alive)
        total.div_(len(alive))
        if total is not tensor:
            tensor.copy_(total)


def _all_reduce_via_root(tensor: Tensor, group: dist.ProcessGroup, alive: Sequence[int]) -> None:
    """Sum with sends and receives, which still work when the group contains a dead rank."""
    root = alive[0]
    rest = alive[1:]
    if group.rank() != root:
        wait_all(post_send(tensor, root, group, _TAG))
        wait_all(post_recv(tensor, root, group, _TAG))
        return
    incoming = torch.empty_like(tensor)
    for peer in rest:
        wait_all(post_recv(incoming, peer, group, _TAG))
        tensor.add_(incoming)
    for peer in rest:
        wait_all(post_send(tensor, peer, group, _TAG))
