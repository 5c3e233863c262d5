"""Ring collectives on sends and receives, for any number of elements.

A flat tensor is cut into W chunks, W the ranks of the group; the first (numel mod W) chunks have one element more.

    reduce-scatter   round s = 0..W-2:  send chunk (r + k - 1 - s) to r + 1; add chunk (r + k - 2 - s) from r - 1
    all-gather       round s = 0..W-2:  send chunk (r + k - s) to r + 1; receive chunk (r + k - 1 - s) from r - 1

all numbers mod W. Rank r ends the first, and begins the second, with chunk r + k: k = 0 where the halves are used by
themselves, k = 1 in an all-reduce, where every rank can then begin with its own chunk r. Chunk c is summed in the order
c - k + 1, c - k + 2, ..., c - k + W (mod W), which no engine changes: results are the same to the bit.

Cost per rank: W - 1 messages of one chunk for either half; M (W - 1)/W bytes when W divides the elements, of M bytes. A
chunk without elements is no message. Exactly: `geartrain.perf.comm.p2p_collectives.p2p_traffic`.

Use it for large tensors: no algorithm sends fewer bytes. For small ones the 2 (W - 1) latencies decide.

Source: derived in the comparison of Alqahtani and Demirbas, 2019, arXiv 1909.02061 (ring all-reduce); the algorithm is
textbook.
"""

from __future__ import annotations

import itertools

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.collectives.p2p import Subgroup, as_subgroup
from geartrain.training.core.buckets import even_split_offsets


def ring_all_reduce(flat: Tensor, group: dist.ProcessGroup) -> None:
    """Sum `flat` in place over `group` with the ring algorithm."""
    all_reduce_in_place(flat, as_subgroup(group))


def ring_reduce_scatter(output: Tensor, flat: Tensor, group: dist.ProcessGroup) -> None:
    """Write the sum over ranks of this rank's chunk of `flat` to `output`.

    Args:
        output: 1-D tensor with the length of this rank's chunk.
        flat: 1-D tensor of any length. It is not modified.
        group: Process group.
    """
    subgroup = as_subgroup(group)
    parts = split_chunks(flat, group.size())
    size = subgroup.size
    rank = subgroup.index
    _check_chunk_shape(output, parts[rank], "output", rank, flat.numel())
    outgoing = parts[rank - 1]
    scratch = [torch.empty_like(parts[0]) for _ in range(min(2, size - 2))]
    for s in range(size - 1):
        local_chunk = parts[(rank - 2 - s) % size]
        incoming = output if s == size - 2 else scratch[s % 2][: local_chunk.numel()]
        _send_next_recv_previous(outgoing, incoming, subgroup)
        incoming.add_(local_chunk)
        outgoing = incoming
    if size == 1:
        output.copy_(flat)


def ring_all_gather(output: Tensor, shard: Tensor, group: dist.ProcessGroup) -> None:
    """Gather the `shard` of each rank r into chunk r of `output`.

    Args:
        output: 1-D, of any length.
        shard: 1-D, as long as this rank's chunk of `output`; may be that chunk itself.
        group: Process group.
    """
    subgroup = as_subgroup(group)
    local_chunk = split_chunks(output, subgroup.size)[subgroup.index]
    _check_chunk_shape(shard, local_chunk, "shard", subgroup.index, output.numel())
    if shard.data_ptr() != local_chunk.data_ptr() or shard.is_meta:
        local_chunk.copy_(shard)
    all_gather_in_place(output, subgroup, 0)


def reduce_scatter_in_place(flat: Tensor, subgroup: Subgroup, k: int) -> None:
    """Reduce-scatter `flat` so that rank r has the sum in chunk r + k and partial sums elsewhere."""
    parts = split_chunks(flat, subgroup.size)
    rank = subgroup.index
    size = subgroup.size
    incoming = torch.empty_like(parts[0])
    for s in range(size - 1):
        target = parts[(rank + k - 2 - s) % size]
        received = incoming[: target.numel()]
        _send_next_recv_previous(parts[(rank + k - 1 - s) % size], received, subgroup)
        target.add_(received)


def all_gather_in_place(flat: Tensor, subgroup: Subgroup, k: int) -> None:
    """All-gather `flat` in place, with rank r contributing chunk r + k."""
    parts = split_chunks(flat, subgroup.size)
    rank = subgroup.index
    size = subgroup.size
    for s in range(size - 1):
        _send_next_recv_previous(parts[(rank + k - s) % size], parts[(rank + k - 1 - s) % size], subgroup)


def all_reduce_in_place(flat: Tensor, subgroup: Subgroup) -> None:
    """Run a ring all-reduce on `flat` within `subgroup`."""
    reduce_scatter_in_place(flat, subgroup, 1)
    all_gather_in_place(flat, subgroup, 1)


def split_chunks(flat: Tensor, count: int) -> list[Tensor]:
    """Split a 1-D tensor into `count` views of nearly equal length."""
    return [flat[begin:end] for begin, end in itertools.pairwise(even_split_offsets(flat.numel(), count))]


def _send_next_recv_previous(outgoing: Tensor, incoming: Tensor, subgroup: Subgroup) -> None:
    """Send `outgoing` to the next rank in the ring while receiving `incoming` from the previous one."""
    subgroup.exchange(outgoing, (subgroup.index + 1) % subgroup.size, incoming, (subgroup.index - 1) % subgroup.size)


def _check_chunk_shape(tensor: Tensor, chunk: Tensor, name: str, rank: int, numel: int) -> None:
    if tensor.shape != chunk.shape:
        raise ValueError(
            f"`{name}` of rank {rank} has shape {tuple(tensor.shape)}, but its chunk of {numel} elements is "
            f"{tuple(chunk.shape)}; if the size is not divisible, the first chunks have one extra element"
        )
