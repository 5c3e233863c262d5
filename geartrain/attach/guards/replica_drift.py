"""Detects loops that change one worker's replica although the strategy synchronizes only gradients."""

from __future__ import annotations

import warnings

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from geartrain.common.compute_accounting import untimed
from geartrain.core.context import Context
from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.model.local_shards import local_tensor

_TOLERANCE = 1e-5  # relative, for devices that round differently; chosen, not measured


def warn_if_replicas_differ(optimizer: Optimizer, ctx: Context) -> None:
    """Compare the workers' weight norms and learning rates with an 8-byte all-gather. Call on all workers."""
    if ctx.num_workers == 1 or ctx.uses_meta_tensors:
        return
    local = torch.zeros(2, dtype=torch.float32, device=ctx.device)
    with untimed(), torch.no_grad():
        for parameter in optimizer_parameters(optimizer):
            if parameter.requires_grad:
                dtype = torch.promote_types(parameter.dtype, torch.float32)
                local[0] += torch.linalg.vector_norm(local_tensor(parameter), dtype=dtype).to(ctx.device)
        local[1] = sum(float(group.get("lr") or 0) for group in optimizer.param_groups)
    gathered = [torch.empty_like(local) for _ in range(ctx.num_workers)]
    dist.all_gather(gathered, local, group=ctx.workers)
    values = torch.stack(gathered).cpu()
    if ((values - values[0]).abs() > _TOLERANCE * values[0].abs()).any():
        warnings.warn(
            "the workers have different weights or learning rates, and this strategy synchronizes only gradients; "
            "load weights on all workers, and give schedulers the same metric on all",
            RuntimeWarning,
            stacklevel=1,
        )
