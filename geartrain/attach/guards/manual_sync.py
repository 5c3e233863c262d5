"""Detects training loops that all-reduce gradients manually between backward and the optimizer step.

Such a loop (`for p in model.parameters(): dist.all_reduce(p.grad)`) would turn a strategy that lets replicas diverge
back into synchronous training. It is detected in the first step: gradients differ across workers after backward, are
equal at the optimizer step, and a collective ran in between.

If the strategy synchronizes gradients itself, an extra average only wastes time and cannot be distinguished from a
collective used for logging.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.torch_compat import num_collectives_started
from geartrain.core.context import Context
from geartrain.core.model.local_shards import local_tensor


class ManualGradSyncDetector:
    """Checks the first step for a manual gradient all-reduce.

    The one-time cost is two reductions over the local gradients and a 40-byte all-gather.

    Args:
        parameters: Parameters whose gradients are compared.
        ctx: This rank's context.
    """

    def __init__(self, parameters: Sequence[nn.Parameter], ctx: Context) -> None:
        self._parameters = parameters
        self._ctx = ctx
        self._checksum_after_backward: Tensor | None = None
        self._collectives_after_backward = 0
        self._is_done = False

    def on_backward_end(self) -> None:
        """Record a checksum of the gradients, to detect later whether the user's loop all-reduces them itself."""
        if not self._is_done:
            self._checksum_after_backward = self._gradient_checksum()
            self._collectives_after_backward = num_collectives_started()

    def detect_manual_sync(self) -> bool:
        """Return whether the loop has synchronized the gradients since backward ended.

        All workers must call this at the same point, and all get the same result.
        """
        if self._is_done or self._checksum_after_backward is None:
            return False
        self._is_done = True
        ran_collective = num_collectives_started() > self._collectives_after_backward
        parts = [self._checksum_after_backward, self._gradient_checksum(), torch.tensor([float(ran_collective)])]
        local = torch.cat(parts).to(self._ctx.device)
        gathered = [torch.empty_like(local) for _ in range(self._ctx.num_workers)]
        dist.all_gather(gathered, local, group=self._ctx.workers)

        before, after, ran_collectives = torch.stack(gathered).cpu().split([2, 2, 1], dim=1)
        differed_after_backward = before.ne(before[0]).any()
        are_equal_now = after.eq(after[0]).all()
        return bool(ran_collectives.all() and differed_after_backward and are_equal_now)

    def _gradient_checksum(self) -> Tensor:
        """Return the sum of all gradients and the sum of their norms, as a tensor of shape `(2,)`."""
        total = torch.zeros(2, dtype=torch.float64)
        with untimed(), torch.no_grad():
            for parameter in self._parameters:
                if parameter.grad is None:
                    continue
                gradient = local_tensor(parameter.grad)
                if gradient.is_floating_point() and gradient.layout is torch.strided:
                    norm = torch.linalg.vector_norm(gradient, dtype=torch.float64)
                    total += torch.stack([gradient.sum(dtype=torch.float64), norm]).cpu()
        return total
