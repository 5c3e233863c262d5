"""The gTop-k exchange, which merges sparse gradients up a tree and keeps the top k at each level.

    round d = 1, 2, 4, ...   odd multiples of d send (values, indices) to rank - d, which adds values at
                             common indices and keeps the k largest of the union
    then                     rank 0 broadcasts its k pairs through the same tree

Any number of workers is supported, while the paper requires a power of two. Indices are sent as integers. The authors'
code sends floats, which are exact only below 2^24.
"""

from __future__ import annotations

from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.codecs.base import Codec, Payload, pack_bytes, unpack_bytes
from geartrain.comm.collectives.p2p import as_subgroup
from geartrain.comm.collectives.tree import tree_broadcast
from geartrain.comm.exchange.aggregators import Aggregator
from geartrain.comm.exchange.base import Exchange, Phases, Reduction
from geartrain.comm.exchange.transfers import Transfer
from geartrain.common.compute_accounting import cache_op_costs
from geartrain.core.context import Context
from geartrain.core.membership import Members


@dataclass(frozen=True)
class GTopKTree(Exchange):
    """Reduces the workers' sparse values to k `(value, index)` pairs, identical on all workers.

    Costs ceil(log2 W) rounds up the tree and as many down, with messages of k pairs.
    """

    blocks = True
    is_lossless = False

    def objection(self, codec: Codec, aggregator: Aggregator | None, error_feedback: bool) -> str | None:
        if codec.aggregation != "pairs":
            return "merges (value, index) pairs, which this codec does not send"
        if aggregator is not None:
            return "can only sum"
        return None

    def run(self, reduction: Reduction) -> Phases:
        payload = yield from reduction.encode()
        buffer = pack_bytes(payload.sent)
        merged = Payload(unpack_bytes(buffer, payload.sent))
        yield [MergeAndBroadcast(buffer, merged)]

        def finish() -> None:
            reduction.codec.decode(merged, reduction.spec, reduction.flat)
            if reduction.feedback is not None:
                undelivered = _values_outside_global_top_k(payload, merged.sent[1])
                reduction.codec.add(undelivered, reduction.spec, reduction.feedback.residual)

        return finish


@dataclass(frozen=True, eq=False)
class MergeAndBroadcast(Transfer):
    """Works in place on the packed `buffer`, of which the tensors of `pairs` are views."""

    buffer: Tensor
    pairs: Payload

    def launch(self, ctx: Context, members: Members) -> list[dist.Work]:
        subgroup = as_subgroup(members.group)
        distance = 1
        incoming = torch.empty_like(self.buffer)
        # Merge the subtrees of this rank's children, then send the result to its parent.
        while distance < subgroup.size and subgroup.index % (2 * distance) == 0:
            if subgroup.index + distance < subgroup.size:
                subgroup.recv(incoming, subgroup.index + distance)
                values = self.pairs.sent[0]
                with ctx.trace.span("merge"), cache_op_costs("merge", values.numel(), values.dtype):
                    self.merge(incoming)
            distance *= 2
        if subgroup.index != 0:
            subgroup.send(self.buffer, subgroup.index - distance)
        tree_broadcast(self.buffer, members.group)
        return []

    def merge(self, incoming: Tensor) -> None:
        """Add the packed pairs of another rank to this rank's, and keep the k largest."""
        _merge_top_k(*self.pairs.sent, *unpack_bytes(incoming, self.pairs.sent))


def _merge_top_k(values: Tensor, indices: Tensor, other_values: Tensor, other_indices: Tensor) -> None:
    """Overwrite `values` and `indices` with the top k of the sum of two coalesced sparse vectors."""
    all_indices, order = torch.cat([indices, other_indices]).sort(stable=True)
    sums = torch.cat([values, other_values])[order]
    is_duplicate = all_indices[1:] == all_indices[:-1]  # After sorting, common indices are adjacent.
    # The first entry of such a pair gets the sum. The second is masked rather than removed, so that no shape depends
    # on the data and this also runs on meta tensors.
    sums[:-1] += sums[1:] * is_duplicate
    magnitudes = sums.abs()
    magnitudes[1:].masked_fill_(is_duplicate, -1.0)
    best = magnitudes.topk(values.numel(), sorted=False).indices
    values.copy_(sums[best])
    indices.copy_(all_indices[best])


def _values_outside_global_top_k(local: Payload, global_indices: Tensor) -> Payload:
    """Return this worker's sparse gradient with the entries that made the global top k set to zero."""
    values, indices = local.sent
    return Payload((values * ~torch.isin(indices, global_indices), indices))
