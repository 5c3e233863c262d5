"""Sums compressed gradients locally after an all-gather. Suits any compressor, but traffic grows with world size."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.torch_compat import all_gather_single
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
from geartrain.perf.comm.transfer_times import native_collective_cost
from geartrain.perf.compute.models import ComputeTimeFn
from geartrain.training.core.context import Context


@dataclass(frozen=True, kw_only=True)
class GatherSum(Exchange):
    """All-gathers each bucket's packed payload, then decodes and sums the payloads in rank order.

    With a ring, each of the W workers sends W - 1 messages of the payload's size. Each then decodes W payloads.
    """

    name: ClassVar[str] = "gather_sum"
    accepts: ClassVar[frozenset[PayloadAggregation]] = frozenset({"sum", "gather", "pairs"})

    def open(self, ctx: Context, *, overlap: bool) -> ExchangeChannel:
        return _AllGatherChannel(ctx)

    def cost(
        self, payload: Payload, codec: Codec, spec: BucketSpec, placement: Placement, estimate_time: ComputeTimeFn
    ) -> ExchangeCost:
        workers = placement.num_workers
        buffer = pack_bytes(payload.sent)
        seconds, sent = native_collective_cost(placement, "all_gather", workers * buffer.nbytes)
        row = torch.empty_like(buffer)
        out = torch.empty(spec.numel, dtype=spec.dtype, device=spec.device)

        def decode_first() -> None:
            codec.decode(Payload(unpack_bytes(row, payload.sent), payload.shared), spec, out)

        def add_next() -> None:
            codec.add(Payload(unpack_bytes(row, payload.sent), payload.shared), spec, out)

        pack_time = estimate_time(record_op_costs(lambda: pack_bytes(payload.sent), "pack", payload))
        first_time = estimate_time(record_op_costs(decode_first, "unpack and decode", payload))
        add_time = estimate_time(record_op_costs(add_next, "unpack and add", payload))
        buffer_bytes = workers * buffer.nbytes
        if len(payload.sent) > 1:  # A single tensor is packed without a copy.
            buffer_bytes += buffer.nbytes
        return ExchangeCost(
            pack_time=pack_time,
            comm_time=seconds,
            decode_time=first_time + (workers - 1) * add_time,
            sent=sent,
            buffer_bytes=buffer_bytes,
        )


class _AllGatherChannel(ExchangeChannel):
    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx

    def start(self, payload: Payload, codec: Codec, spec: BucketSpec) -> PendingExchange:
        ctx = self._ctx
        with ctx.trace.span("compress"), cache_op_costs(codec, spec, "pack"):
            local = pack_bytes(payload.sent)
        gathered = torch.empty(ctx.num_workers * local.numel(), dtype=torch.uint8, device=local.device)
        work = all_gather_single(gathered, local, group=ctx.workers, async_op=True)
        assert work is not None, "every worker is in the group"
        return _PendingAllGather(ctx, work, gathered, payload, codec, spec)


@dataclass(eq=False)
class _PendingAllGather(PendingExchange):
    ctx: Context
    work: dist.Work
    gathered: Tensor
    payload: Payload
    codec: Codec
    spec: BucketSpec

    def wait(self, out: Tensor) -> None:
        self.work.wait()
        like = self.payload.sent
        shared = self.payload.shared
        with self.ctx.trace.span("decompress"), cache_op_costs(self.codec, self.spec, "decode"):
            # Every worker sums in rank order, so that all get a bitwise identical result.
            for rank, row in enumerate(self.gathered.chunk(self.ctx.num_workers)):
                received = Payload(unpack_bytes(row, like), shared)
                if rank == 0:
                    self.codec.decode(received, self.spec, out)
                else:
                    self.codec.add(received, self.spec, out)
