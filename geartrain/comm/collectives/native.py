"""The backend's reduce-scatter and all-gather, except on Gloo, where they are built from sends and receives.

Measured with PyTorch 2.13, Gloo has two faults:

- Its reduce-scatter is an all-reduce of which each rank keeps one shard, so it sends twice the necessary bytes.
- Its all-to-all and all-gather take up to twice as long as their bytes need, and so do sends that are posted before
  the receives. A send starts only once the receiver has announced its buffer, and that notice waits behind the
  receiver's own data. Here all receives come first, so both directions of a link are used at once.

The blocking calls use a ring, as the simulator assumes. A ring advances only while its caller waits, so
`start_reduce_scatter` sends each shard directly to its owner.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.p2p import as_subgroup, post_recv, post_send, wait_all
from geartrain.comm.collectives.ring import all_gather_in_place, reduce_scatter_in_place
from geartrain.common.torch_compat import all_gather_single, reduce_scatter_single

_TAG = 2**30  # apart from the messages that a strategy itself sends in the same group


def start_reduce_scatter(output: Tensor, input: Tensor, group: dist.ProcessGroup) -> dist.Work:
    """Start summing `input` over `group`, so that rank r gets shard r of the sum. Always wait for the returned work.

    For M bytes of input on W ranks, each rank sends M (W - 1)/W bytes. On Gloo, it receives them into a temporary.

    Args:
        output: Receives this rank's shard.
        input: Contiguous, and W times as long as `output` in dimension 0.
    """
    if not _runs_on_gloo(input, group):
        work: dist.Work = reduce_scatter_single(output, input, group=group, async_op=True)
        return work
    sent = input.detach().view(group.size(), *output.shape).unbind()
    received = [shard if rank == group.rank() else torch.empty_like(shard) for rank, shard in enumerate(sent)]

    @torch.no_grad()
    def add_shards() -> None:
        output.copy_(received[0])
        for shard in received[1:]:
            output.add_(shard)

    return _ShardExchange(sent, received, group, add_shards)


def reduce_scatter(output: Tensor, input: Tensor, group: dist.ProcessGroup) -> None:
    """Like `start_reduce_scatter`, but wait for the result. On Gloo, a copy of `input` holds the partial sums."""
    if not _runs_on_gloo(input, group):
        reduce_scatter_single(output, input, group=group)  # NCCL runs a blocking call on the caller's stream
        return
    sums = input.detach().clone()
    reduce_scatter_in_place(sums.view(-1), as_subgroup(group, _TAG), shift=0)
    output.detach().copy_(sums.view(group.size(), *output.shape)[group.rank()])


def all_gather(output: Tensor, input: Tensor, group: dist.ProcessGroup) -> None:
    """Concatenate the `input` of all ranks in `output`, along dimension 0. Both must be contiguous."""
    if not _runs_on_gloo(input, group):
        all_gather_single(output, input, group=group)
        return
    gathered = output.detach()
    gathered.view(group.size(), *input.shape)[group.rank()].copy_(input.detach())
    all_gather_in_place(gathered.view(-1), as_subgroup(group, _TAG), shift=0)


def _runs_on_gloo(tensor: Tensor, group: dist.ProcessGroup) -> bool:
    return tensor.is_cpu and "cpu:gloo" in dist.get_backend_config(group).split(",")


class _ShardExchange(dist.Work):
    """Sends `sent[r]` to each other rank r, and receives `received[r]` from it. The first `wait` calls `finish`."""

    def __init__(
        self, sent: Sequence[Tensor], received: Sequence[Tensor], group: dist.ProcessGroup, finish: Callable[[], object]
    ) -> None:
        super().__init__()
        self._finish: Callable[[], object] | None = finish
        self._works: list[dist.Work] = []
        peers = [(group.rank() + offset) % group.size() for offset in range(1, group.size())]
        for peer in peers:
            self._works += post_recv(received[peer], peer, group, _TAG)
        for peer in peers:
            self._works += post_send(sent[peer], peer, group, _TAG)

    def wait(self, timeout: timedelta | None = None) -> bool:
        if self._finish is not None:
            wait_all(self._works)
            self._finish()
            self._works = []  # these and `finish` keep the buffers alive
            self._finish = None
        return True
