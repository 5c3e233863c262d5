"""A picklable `main(ctx)` that all-reduces tensors through a switch, for use on any engine."""

from dataclasses import dataclass

import torch
import torch.distributed as dist

from geartrain.core.services import ServicePlacement
from geartrain.papers.switchml.protocol.config import ProtocolConfig
from geartrain.papers.switchml.protocol.transport import LossyDatagramSocket, SwitchAllReduce, run_switch

SWITCH = (ServicePlacement("switch", "switch"),)


@dataclass(frozen=True)
class SwitchSumProgram:
    """All-reduces tensors in sequence. Workers return the sums and the seconds that each took.

    Args:
        settings: The protocol parameters.
        numels: Sizes of the tensors.
        dtype: Their dtype; floating-point values are normally distributed.
        absent: A worker that sends nothing.
        pause: Seconds to wait before each all-reduce, plus a tenth of it per rank.
    """

    settings: ProtocolConfig
    numels: tuple[int, ...]
    dtype: torch.dtype = torch.float32
    absent: int | None = None
    pause: float = 0.0

    def given(self, rank):
        stream = torch.Generator().manual_seed(rank)
        if self.dtype.is_floating_point:
            return [torch.randn(numel, generator=stream).to(self.dtype) for numel in self.numels]
        return [torch.randint(-(2**20), 2**20, (numel,), generator=stream, dtype=self.dtype) for numel in self.numels]

    def exact(self, workers):
        return [sum(given) for given in zip(*map(self.given, range(workers)), strict=True)]

    def __call__(self, ctx):
        control = ctx.group(range(ctx.world_size))
        if ctx.role != "worker":
            socket = LossyDatagramSocket(ctx, self.settings)
            ctx.spawn(lambda: run_switch(ctx, self.settings, socket), "serve", daemon=True)
            for worker in range(ctx.num_workers):
                dist.recv(torch.zeros(1), group=control, group_src=worker)
            return None
        summed = SwitchAllReduce(ctx, self.settings, ctx.num_workers)
        tensors, took = self.given(ctx.rank), []
        for tensor in tensors:
            dist.barrier(ctx.workers)
            if ctx.rank == self.absent:
                break
            ctx.clock.sleep(self.pause * (1 + ctx.rank / 10))
            begun = ctx.clock.now()
            summed(tensor, ctx.workers)
            took.append(ctx.clock.now() - begun)
        dist.send(torch.zeros(1), group=control, group_dst=ctx.num_workers)
        summed.close()
        return tensors, took


def packets_sent(record, rank):
    """Return the (bytes, packets) that a rank sent as datagrams."""
    ops = [op for op in record.logs[rank].ops if str(op.key[0]).startswith("datagrams")]
    return sum(op.nbytes for op in ops), sum(op.messages for op in ops)
