"""Batch normalization with statistics over all data-parallel ranks, on any device.

`torch.nn.SyncBatchNorm` runs only on accelerators, and converting a model drops the behavior of batch norm subclasses.
Intercepting `F.batch_norm` instead leaves the model and its state dict as they are.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.nn import functional as F
from torch.overrides import TorchFunctionMode

from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.strategy import Strategy


def check_sync_batch_norm(strategy: Strategy) -> None:
    """Raise `StrategyError` unless all replicas run the same forward passes together, on the same weights."""
    requirements = strategy.requirements
    has_equal_replicas = strategy.effect in ("exact", "lossy") or requirements.uneven_replicas
    if not has_equal_replicas or requirements.modules or requirements.closure:
        raise StrategyError(
            f"sync_batch_norm needs replicas that run every forward pass together, and those of {strategy.name} do "
            "not.\n  leave out sync_batch_norm, or use ddp or fsdp"
        )


def list_data_parallel_groups(strategy: Strategy, num_workers: int) -> list[tuple[int, ...]]:
    """Return the groups of ranks that run the same layers on different shards of the global batch."""
    replicas = defaultdict[int, list[int]](list)
    for rank in range(num_workers):
        replicas[strategy.data_shard(rank, num_workers)[0]].append(rank)
    # The k-th ranks of all replicas hold the same layers.
    return list(zip(*replicas.values(), strict=False))


def join_own_group(ctx: Context, rank_groups: Iterable[Sequence[int]]) -> dist.ProcessGroup | None:
    """Create disjoint process groups, and return this rank's, or None if it is alone. Call on all workers."""
    own_group = None
    for peers in rank_groups:
        if len(peers) <= 1:
            continue
        if len(peers) == ctx.num_workers:
            return ctx.workers
        group = ctx.group(sorted(peers))  # every rank takes part in creating every group
        if ctx.rank in peers:
            own_group = group
    return own_group


class SyncBatchNormMode(TorchFunctionMode):
    """Context in which batch norm in training mode all-reduces its statistics over `group`, if there is one."""

    def __init__(self, group: dist.ProcessGroup | None) -> None:
        super().__init__()
        self._group = group

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if func is F.batch_norm and kwargs["training"] and self._group is not None:
            return self._batch_norm(*args, **kwargs)
        return func(*args, **(kwargs or {}))

    def _batch_norm(
        self,
        inputs: Tensor,
        running_mean: Tensor | None,
        running_var: Tensor | None,
        *,
        weight: Tensor | None,
        bias: Tensor | None,
        training: bool,
        momentum: float,
        eps: float,
    ) -> Tensor:
        values = inputs.movedim(1, -1).to(torch.promote_types(inputs.dtype, torch.float32))
        mean, variance, count = self._all_reduce_batch_statistics(values.flatten(0, -2))
        mean = mean.to(values.dtype)
        variance = variance.to(values.dtype)
        count = count.to(values.dtype)
        if running_mean is not None and running_var is not None:
            with torch.no_grad():
                running_mean.lerp_(mean.to(running_mean.dtype), momentum)
                # As in PyTorch, the running variance is unbiased, and the one that normalizes the batch is not.
                running_var.lerp_((variance * count / (count - 1)).to(running_var.dtype), momentum)
        outputs = (values - mean) * (variance + eps).rsqrt()
        if weight is not None:
            outputs = outputs * weight
        if bias is not None:
            outputs = outputs + bias
        return torch.empty_like(inputs).copy_(outputs.movedim(-1, 1))  # not a view, which FSDP hooks cannot handle

    def _all_reduce_batch_statistics(self, rows: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        """Return each channel's mean, biased variance and count over all ranks' `(values, channels)` tensors."""
        variance, mean = torch.var_mean(rows, dim=0, correction=0)
        # In float64, because E[x^2] - E[x]^2 cancels.
        variance = variance.double()
        mean = mean.double()
        local_sums = len(rows) * torch.stack([mean, variance + mean.square(), torch.ones_like(mean)])
        total, squares, count = _DifferentiableAllReduce.apply(local_sums, self._group)  # type: ignore[no-untyped-call]
        return total / count, squares / count - (total / count).square(), count


class _DifferentiableAllReduce(torch.autograd.Function):
    """An all-reduce whose result affects every rank's loss, so that its gradient is all-reduced too."""

    @staticmethod
    def forward(ctx: Any, tensor: Tensor, group: dist.ProcessGroup) -> Tensor:
        ctx.group = group
        total = tensor.clone(memory_format=torch.contiguous_format)
        dist.all_reduce(total, group=group)
        return total

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None]:
        return _DifferentiableAllReduce.forward(ctx, grads[0], ctx.group), None
