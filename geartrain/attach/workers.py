"""Small collectives among the workers of one launch, beside the strategy's own."""

from __future__ import annotations

from collections.abc import Sequence
from functools import cached_property

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.core.context import Context


class Workers:
    """The workers of this launch. All must call the methods at the same points.

    Attributes:
        ctx: The context of all of them, even if the strategy runs between sharded replicas.
        replica_size: How many together hold one model.
    """

    def __init__(self, ctx: Context, replica_size: int) -> None:
        self.ctx = ctx
        self.replica_size = replica_size

    @property
    def is_alone(self) -> bool:
        """Whether this worker is the job's only one, for good."""
        return self.ctx.num_workers == 1 and not self.ctx.node_role.is_elastic

    @cached_property
    def _group(self) -> dist.ProcessGroup | None:
        # A separate group, so that nothing queues behind the strategy's collectives in flight.
        return self.ctx.group(range(self.ctx.num_workers))

    def all_gather(self, value: float) -> list[float]:
        """Return the value of each worker."""
        return [values[0] for values in self.all_gather_each([value])]

    def all_gather_each(self, values: Sequence[float]) -> list[list[float]]:
        """Return the values of each worker. All must have equally many."""
        if self.ctx.num_workers == 1:
            return [list(values)]
        # As bytes, because some devices have no float64.
        sent = torch.tensor(values, dtype=torch.float64, device="cpu").view(torch.uint8).to(self.ctx.device)
        gathered = [torch.empty_like(sent) for _ in range(self.ctx.num_workers)]
        dist.all_gather(gathered, sent, group=self._group)
        rows: list[list[float]] = torch.stack(gathered).cpu().view(torch.float64).tolist()
        return rows

    def means(self, values: Sequence[float]) -> list[float]:
        """Return the mean of each value over the workers."""
        return [sum(self.all_gather(value)) / self.ctx.num_workers for value in values]

    def broadcast(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Return the first worker's CPU tensors."""
        if self.ctx.num_workers == 1:
            return list(tensors)
        copies = [tensor.to(self.ctx.device, copy=True) for tensor in tensors]
        for copy in copies:
            dist.broadcast(copy, group=self._group, group_src=0)
        return [copy.cpu() for copy in copies]

    def average(self, tensor: Tensor) -> None:
        """Replace `tensor` by its mean over the workers."""
        total = tensor.to(self.ctx.device, torch.promote_types(tensor.dtype, torch.float32), copy=True)
        dist.all_reduce(total, group=self._group)
        tensor.copy_(total / self.ctx.num_workers)
