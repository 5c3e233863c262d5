"""The gTop-k exchange, which merges sparse gradients up a tree and keeps the top k at each level.

    round d = 1, 2, 4, ...   odd multiples of d send (values, indices) to rank - d, which adds values at
                             common indices and keeps the k largest of the union
    then                     rank 0 broadcasts its k pairs through the same tree

Any number of workers is supported, while the paper requires a power of two. Indices are sent as integers. The authors'
code sends floats, which are exact only below 2^24.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.collectives.background import BackgroundCollectives
from geartrain.distributed.collectives.groups import new_worker_group
from geartrain.distributed.collectives.p2p import as_subgroup
from geartrain.distributed.collectives.tree import tree_broadcast
from geartrain.distributed.compression.base import (
    BucketSpec,
    Codec,
    Payload,
    PayloadAggregation,
    pack_bytes,
    unpack_bytes,
)
from geartrain.distributed.gradient_exchange.base import Exchange, ExchangeChannel, ExchangeCost, PendingExchange
from geartrain.perf.capture.compute_accounting import cache_op_costs
from geartrain.perf.capture.op_cost import record_op_costs
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.comm import p2p_collectives
from geartrain.perf.comm.transfer_times import transfer_time
from geartrain.perf.compute.models import ComputeTimeFn
from geartrain.perf.step_cost import sum_traffic_by_rank
from geartrain.training.core.context import Context


@dataclass(frozen=True, kw_only=True)
class GTopKTree(Exchange):
    """Reduces the workers' sparse gradients to k `(value, index)` pairs, identical on all workers.

    Costs ceil(log2 W) rounds up the tree and as many down, with messages of k pairs.
    """

    name: ClassVar[str] = "gtopk_tree"
    accepts: ClassVar[frozenset[PayloadAggregation]] = frozenset({"pairs"})

    def open(self, ctx: Context, *, overlap: bool) -> ExchangeChannel:
        return _GTopKChannel(ctx, overlap)

    def cost(
        self, payload: Payload, codec: Codec, spec: BucketSpec, placement: Placement, estimate_time: ComputeTimeFn
    ) -> ExchangeCost:
        buffer = pack_bytes(payload.sent)
        nodes = placement.nodes[: placement.num_workers]
        phases: list[p2p_collectives.CollectivePhase] = []
        traffic = []
        for kind in ("reduce", "broadcast"):
            # The packed buffer has elements of one byte.
            phases.extend(p2p_collectives.p2p_phases(kind, "tree", buffer.nbytes, 1, nodes))
            traffic.append(p2p_collectives.p2p_traffic(kind, "tree", buffer.nbytes, 1, nodes))
        out = torch.empty(spec.numel, dtype=spec.dtype, device=spec.device)

        def merge() -> None:
            _merge_top_k(*payload.sent, *unpack_bytes(torch.empty_like(buffer), payload.sent))

        def decode() -> None:
            codec.decode(payload, spec, out)
            if codec.keeps_residual:
                _values_outside_global_top_k(payload, payload.sent[1])

        merge_time = estimate_time(record_op_costs(merge, "merge", payload))
        phase_times = []
        for phase in phases:
            seconds = transfer_time(placement, phase.messages)
            if phase.reduces:
                seconds += merge_time
            phase_times.append(seconds)
        return ExchangeCost(
            pack_time=estimate_time(record_op_costs(lambda: pack_bytes(payload.sent), "pack", payload)),
            comm_time=sum(phase_times),
            decode_time=estimate_time(record_op_costs(decode, "decode a tree", payload)),
            sent=sum_traffic_by_rank(traffic),
            may_drop_values=True,
            buffer_bytes=2 * buffer.nbytes,
        )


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


class _GTopKChannel(ExchangeChannel):
    def __init__(self, ctx: Context, overlap: bool) -> None:
        self._ctx = ctx
        self._background: BackgroundCollectives | None = None
        self._group = ctx.workers
        if overlap:
            self._group = new_worker_group(ctx)
            self._background = BackgroundCollectives(ctx, self._group, self._tree_reduce_and_broadcast, "gtopk_tree")

    def start(self, payload: Payload, codec: Codec, spec: BucketSpec) -> PendingExchange:
        with self._ctx.trace.span("compress"), cache_op_costs(codec, spec, "pack"):
            buffer = pack_bytes(payload.sent)
        values, indices = unpack_bytes(buffer, payload.sent)
        if self._background is not None:
            self._background.start(values, indices, buffer)
        else:
            self._tree_reduce_and_broadcast(values, indices, buffer, self._group)
        return _PendingGTopK(self._ctx, self._background, Payload((values, indices)), payload, codec, spec)

    def _tree_reduce_and_broadcast(
        self, values: Tensor, indices: Tensor, buffer: Tensor, group: dist.ProcessGroup
    ) -> None:
        """Merge all ranks' sparse gradients up a tree, keeping the top k, and broadcast the result.

        Works in place on the packed `buffer`, of which `values` and `indices` are views.
        """
        subgroup = as_subgroup(group)
        distance = 1
        incoming = torch.empty_like(buffer)
        # Merge the subtrees of this rank's children, then send the result to its parent.
        while distance < subgroup.size and subgroup.index % (2 * distance) == 0:
            if subgroup.index + distance < subgroup.size:
                subgroup.recv(incoming, subgroup.index + distance)
                with self._ctx.trace.span("merge"), cache_op_costs("merge", values.numel(), values.dtype):
                    _merge_top_k(values, indices, *unpack_bytes(incoming, (values, indices)))
            distance *= 2
        if subgroup.index != 0:
            subgroup.send(buffer, subgroup.index - distance)
        tree_broadcast(buffer, group)

    def close(self) -> None:
        if self._background is not None:
            self._background.close()


@dataclass(eq=False)
class _PendingGTopK(PendingExchange):
    ctx: Context
    background: BackgroundCollectives | None
    global_top_k: Payload
    local: Payload
    codec: Codec
    spec: BucketSpec

    def wait(self, out: Tensor) -> None:
        if self.background is not None:
            self.background.wait()
        with self.ctx.trace.span("decompress"), cache_op_costs(self.codec, self.spec, "decode"):
            self.codec.decode(self.global_top_k, self.spec, out)

    def undelivered(self) -> Payload | None:
        with self.ctx.trace.span("decompress"), cache_op_costs(self.codec, self.spec, "undelivered"):
            return _values_outside_global_top_k(self.local, self.global_top_k.sent[1])
