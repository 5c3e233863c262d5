"""Whether a loop makes the gradients of all workers equal by itself, between its backward and its step.

Such a loop ("for p in model.parameters(): dist.all_reduce(p.grad)") would turn methods that let workers go apart for a
while into the one that it had before. It shows in the first step: gradients that differed when backward had ended are
the same at the step, and the loop has sent something in between.

After a method that exchanges gradients they are equal anyway: an average on top changes nothing, costs time, and is not
told from a loop that sends its log.
"""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.torch_compat import num_collectives
from geartrain.perf.capture.accounting import uncharged
from geartrain.training.core.context import Context


class AveragedByLoop:
    """Looks at the first step. Costs two sums over the gradients and a gather of 40 bytes, once.

    Args:
        parameters: whose gradients.
        ctx: of the rank.
    """

    def __init__(self, parameters: Sequence[nn.Parameter], ctx: Context) -> None:
        self._parameters, self._ctx = parameters, ctx
        self._before: Tensor | None = None
        self._begun = 0
        self._seen = ctx.num_workers == 1 or ctx.meta

    def backward_ended(self) -> None:
        """The gradients are what the loop gets to see."""
        if not self._seen:
            self._before, self._begun = self._fingerprint(), num_collectives()

    def at_step(self) -> bool:
        """Whether the loop has made them equal since; all workers ask at the same point, and get the same answer."""
        if self._seen or self._before is None:
            return False
        self._seen, sent = True, torch.tensor([float(num_collectives() > self._begun)])
        mine = torch.cat([self._before, self._fingerprint(), sent]).to(self._ctx.device)
        found = [torch.empty_like(mine) for _ in range(self._ctx.num_workers)]
        dist.all_gather(found, mine, group=self._ctx.workers)
        before, after, sends = torch.stack(found).cpu().split([2, 2, 1], dim=1)
        return bool(sends.all() and before.ne(before[0]).any() and after.eq(after[0]).all())

    def _fingerprint(self) -> Tensor:
        """Two numbers that are the same where the gradients are."""
        total = torch.zeros(2, dtype=torch.float64)
        with uncharged(), torch.no_grad():
            for gradient in (parameter.grad for parameter in self._parameters):
                if gradient is not None and gradient.is_floating_point() and gradient.layout is torch.strided:
                    norm = torch.linalg.vector_norm(gradient, dtype=torch.float64)
                    total += torch.stack([gradient.sum(dtype=torch.float64), norm]).cpu()
        return total
