"""Ring collectives built from sends and receives, for any number of elements.

A flat tensor is split into W chunks for W ranks. The first `numel % W` chunks have one extra element. With all indices
taken modulo W, rank r does the following in round s = 0, ..., W - 2:

    reduce-scatter   send chunk (r + k - 1 - s) to r + 1;  receive chunk (r + k - 2 - s) from r - 1 and add it
    all-gather       send chunk (r + k - s) to r + 1;      receive chunk (r + k - 1 - s) from r - 1

Rank r ends the reduce-scatter, and begins the all-gather, with chunk r + k. The shift k is 0 if they run on their own.
It is 1 in an all-reduce, so that each rank first sends chunk r. Chunk c is summed over the ranks c - k + 1, ...,
c - k + W in this order, so results are bitwise identical on every engine.

For M bytes, each rank sends M (W - 1)/W bytes in W - 1 messages in either phase. Empty chunks are not sent.

Use it for large tensors, since no algorithm sends fewer bytes. For small ones, its 2 (W - 1) latencies dominate.

Source: a textbook algorithm. Alqahtani and Demirbas, 2019, arXiv 1909.02061, analyze its cost.
"""

from __future__ import annotations

import itertools

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.p2p import Subgroup, as_subgroup
from geartrain.core.splits import even_split_offsets


def ring_all_reduce(flat: Tensor, group: dist.ProcessGroup) -> None:
    """Sum `flat` in place over `group` with the ring algorithm."""
    all_reduce_in_place(flat, as_subgroup(group))


def reduce_scatter_in_place(flat: Tensor, subgroup: Subgroup, shift: int) -> None:
    """Reduce-scatter `flat` so that rank r has the sum in chunk `r + shift`, and partial sums elsewhere."""
    size = subgroup.size
    chunks = split_chunks(flat, size)
    owned = subgroup.index + shift
    buffer = torch.empty_like(chunks[0])  # No chunk is larger than the first.
    for step in range(size - 1):
        outgoing = chunks[(owned - 1 - step) % size]
        target = chunks[(owned - 2 - step) % size]
        incoming = buffer[: target.numel()]
        _send_next_recv_previous(outgoing, incoming, subgroup)
        target.add_(incoming)


def all_gather_in_place(flat: Tensor, subgroup: Subgroup, shift: int) -> None:
    """All-gather `flat` in place, with rank r contributing chunk `r + shift`."""
    size = subgroup.size
    chunks = split_chunks(flat, size)
    owned = subgroup.index + shift
    for step in range(size - 1):
        outgoing = chunks[(owned - step) % size]
        incoming = chunks[(owned - 1 - step) % size]
        _send_next_recv_previous(outgoing, incoming, subgroup)


def all_reduce_in_place(flat: Tensor, subgroup: Subgroup) -> None:
    """Run a ring all-reduce on `flat` within `subgroup`."""
    reduce_scatter_in_place(flat, subgroup, shift=1)
    all_gather_in_place(flat, subgroup, shift=1)


def split_chunks(flat: Tensor, count: int) -> list[Tensor]:
    """Split a 1-D tensor into `count` views of nearly equal length."""
    offsets = even_split_offsets(flat.numel(), count)
    return [flat[begin:end] for begin, end in itertools.pairwise(offsets)]


def _send_next_recv_previous(outgoing: Tensor, incoming: Tensor, subgroup: Subgroup) -> None:
    """Send `outgoing` to the next rank in the ring while receiving `incoming` from the previous one."""
    next_rank = (subgroup.index + 1) % subgroup.size
    previous_rank = (subgroup.index - 1) % subgroup.size
    subgroup.exchange(outgoing, next_rank, incoming, previous_rank)
