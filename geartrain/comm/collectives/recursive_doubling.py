"""All-reduce by exchanges with partners whose distances are powers of two, for any number of ranks.

    recursive doubling   in round k, exchange the whole tensor with the partner at distance 2^k, and add
    halving-doubling     reduce-scatter by exchanging halves at distances P/2, ..., 2, 1;
                         then all-gather at distances 1, 2, ..., P/2

P is the largest power of two that does not exceed the number of ranks W. Among the first 2 (W - P) ranks, each even
rank sends its tensor to the next rank beforehand, and receives the result from it afterward. This is called folding.

Both partners add the same two numbers, and floating-point addition is commutative. The result is therefore bitwise
identical on all ranks and engines.

For M bytes, each of the P ranks sends log2 P messages of M bytes in recursive doubling, and 2 M (P - 1)/P bytes in
2 log2 P messages in halving-doubling. Folding adds two rounds of M bytes, so a ring is faster for large tensors.

Use recursive doubling for a few kilobytes, where latency dominates, and halving-doubling for medium sizes.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.p2p import Subgroup, as_subgroup
from geartrain.comm.collectives.topology import power_of_two_ranks
from geartrain.core.splits import even_split_offsets


def recursive_doubling_all_reduce(flat: Tensor, group: dist.ProcessGroup) -> None:
    """Sum `flat` in place over `group` by recursive doubling, which takes the fewest rounds."""
    _all_reduce_on_power_of_two_ranks(flat, group, _recursive_doubling)


def halving_doubling_all_reduce(flat: Tensor, group: dist.ProcessGroup) -> None:
    """Sum `flat` in place over `group` by halving-doubling, which takes few rounds and few bytes."""
    _all_reduce_on_power_of_two_ranks(flat, group, _halve_and_double)


def _all_reduce_on_power_of_two_ranks(
    flat: Tensor, group: dist.ProcessGroup, recursion: Callable[[Tensor, Subgroup], None]
) -> None:
    all_ranks = as_subgroup(group)
    rank = all_ranks.index
    active_ranks, folded_ranks = power_of_two_ranks(all_ranks.size)
    if rank in folded_ranks:
        all_ranks.send(flat, rank + 1)
        all_ranks.recv(flat, rank + 1)
        return
    has_folded_peer = rank - 1 in folded_ranks
    if has_folded_peer:
        incoming = torch.empty_like(flat)
        all_ranks.recv(incoming, rank - 1)
        flat.add_(incoming)
    recursion(flat, Subgroup(group, active_ranks, active_ranks.index(rank)))
    if has_folded_peer:
        all_ranks.send(flat, rank - 1)


def _recursive_doubling(flat: Tensor, subgroup: Subgroup) -> None:
    incoming = torch.empty_like(flat)
    distance = 1
    while distance < subgroup.size:
        partner = subgroup.index ^ distance
        subgroup.exchange(flat, partner, incoming, partner)
        flat.add_(incoming)
        distance *= 2


def _halve_and_double(flat: Tensor, subgroup: Subgroup) -> None:
    offsets = even_split_offsets(flat.numel(), subgroup.size)
    # The largest message is the first half of the chunks, since those get the leftover elements.
    half = (subgroup.size + 1) // 2
    incoming = torch.empty_like(flat[: offsets[half]])

    def owned_slice(index: int, distance: int) -> Tensor:
        """Return the tensor slice that rank `index` owns after the recursive-halving exchange at rank `distance`."""
        first = index - index % distance
        return flat[offsets[first] : offsets[first + distance]]

    distances = [1 << k for k in range(subgroup.size.bit_length() - 1)]
    # Reduce-scatter: in each round, keep one half of the current slice and send the other half to the partner.
    for distance in reversed(distances):
        partner = subgroup.index ^ distance
        local = owned_slice(subgroup.index, distance)
        received = incoming[: local.numel()]
        subgroup.exchange(owned_slice(partner, distance), partner, received, partner)
        local.add_(received)
    # All-gather: the same rounds in reverse order.
    for distance in distances:
        partner = subgroup.index ^ distance
        subgroup.exchange(owned_slice(subgroup.index, distance), partner, owned_slice(partner, distance), partner)
