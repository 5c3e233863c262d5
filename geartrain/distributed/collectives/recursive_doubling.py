"""All-reduce by recursive exchange with partners at distances that are powers of two, for any number of ranks.

    recursive doubling   round k: exchange everything with the partner at distance 2^k, and add
    halving-doubling     exchange halves of what is held, at distances P/2, ..., 2, 1, and add, until each rank holds
                         one of P chunks; then back, distances 1, 2, ..., P/2, passing on what has been summed

P is the largest power of two in the W ranks. Of the first 2 (W - P) ranks those with an even number hand their data to
the next rank before, and get the result after ("folding").

Sums are those of a balanced tree whose two branches are added by both partners: addition of two numbers does not depend
on their order, so all ranks, and all engines, have the same bits.

Cost per rank that takes part, of M bytes: doubling log2 P messages of M; halving-doubling 2 log2 P messages and
2 M (P - 1)/P bytes. Folding adds two rounds of M, which for large tensors is more than a ring needs.
Exactly: `geartrain.perf.comm.p2p_collectives.p2p_traffic`.

Use doubling for a few kilobytes, where only latencies count, halving-doubling for what lies between that and a ring.
"""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.collectives.p2p import Subgroup, as_subgroup
from geartrain.perf.comm.algorithms import power_of_two_ranks
from geartrain.training.core.buckets import even_split_offsets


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
    (active_ranks, extras) = power_of_two_ranks(all_ranks.size)
    if rank in extras:
        all_ranks.send(flat, rank + 1)
        all_ranks.recv(flat, rank + 1)
        return
    has_folded_peer = rank - 1 in extras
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
    incoming = torch.empty_like(flat[: offsets[-(-subgroup.size // 2)]])  # the first half is the larger one

    def owned_slice(index: int, distance: int) -> Tensor:
        """Return the tensor slice that rank `index` owns after the recursive-halving exchange at rank `distance`."""
        first = index - index % distance
        return flat[offsets[first] : offsets[first + distance]]

    distances = [1 << k for k in range(subgroup.size.bit_length() - 1)]
    for distance in reversed(distances):
        partner = subgroup.index ^ distance
        local = owned_slice(subgroup.index, distance)
        received = incoming[: local.numel()]
        subgroup.exchange(owned_slice(partner, distance), partner, received, partner)
        local.add_(received)
    for distance in distances:
        partner = subgroup.index ^ distance
        subgroup.exchange(owned_slice(subgroup.index, distance), partner, owned_slice(partner, distance), partner)
