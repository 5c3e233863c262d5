"""Sums compressed gradients by all-reduce, if their format allows it.

Traffic per rank does not grow with world size.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.compression.base import BucketSpec, Codec, Payload, PayloadAggregation
from geartrain.distributed.gradient_exchange.base import Exchange, ExchangeChannel, ExchangeCost, PendingExchange
from geartrain.perf.capture.compute_accounting import cache_op_costs
from geartrain.perf.capture.op_cost import record_op_costs
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.comm.transfer_times import native_collective_cost
from geartrain.perf.compute.models import ComputeTimeFn
from geartrain.perf.step_cost import sum_traffic_by_rank
from geartrain.training.core.context import Context


@dataclass(frozen=True, kw_only=True)
class AllReduce(Exchange):
    """Sums each payload tensor with the backend's all-reduce.

    The cost depends on the backend's algorithm. For M bytes on W ranks, a ring sends 2 M (W - 1)/W in 2 (W - 1)
    messages.
    """

    name: ClassVar[str] = "all_reduce"
    accepts: ClassVar[frozenset[PayloadAggregation]] = frozenset({"sum"})

    def open(self, ctx: Context, *, overlap: bool) -> ExchangeChannel:
        return _AllReduceChannel(ctx)

    def cost(
        self, payload: Payload, codec: Codec, spec: BucketSpec, placement: Placement, estimate_time: ComputeTimeFn
    ) -> ExchangeCost:
        times = []
        traffic = []
        for tensor in payload.sent:
            seconds, sent = native_collective_cost(placement, "all_reduce", tensor.nbytes, tensor.element_size())
            times.append(seconds)
            traffic.append(sent)
        out = torch.empty(spec.numel, dtype=spec.dtype, device=spec.device)
        decode_ops = record_op_costs(lambda: codec.decode(payload, spec, out), "decode", payload)
        return ExchangeCost(
            comm_time=sum(times), decode_time=estimate_time(decode_ops), sent=sum_traffic_by_rank(traffic)
        )


def start_all_reduce(tensor: Tensor, group: dist.ProcessGroup, op: dist.ReduceOp.RedOpType) -> dist.Work:
    """Start an asynchronous backend all-reduce and return its work handle."""
    work: dist.Work | None = dist.all_reduce(tensor, op, group=group, async_op=True)
    assert work is not None, "every worker is in the group"
    return work


class _AllReduceChannel(ExchangeChannel):
    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx

    def start(self, payload: Payload, codec: Codec, spec: BucketSpec) -> PendingExchange:
        works = [start_all_reduce(tensor, self._ctx.workers, dist.ReduceOp.SUM) for tensor in payload.sent]
        return _PendingAllReduce(self._ctx, works, payload, codec, spec)


@dataclass(eq=False)
class _PendingAllReduce(PendingExchange):
    ctx: Context
    works: Sequence[dist.Work]
    payload: Payload
    codec: Codec
    spec: BucketSpec

    def wait(self, out: Tensor) -> None:
        for work in self.works:
            work.wait()
        with self.ctx.trace.span("decompress"), cache_op_costs(self.codec, self.spec, "decode"):
            self.codec.decode(self.payload, self.spec, out)
