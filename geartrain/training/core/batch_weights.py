"""`BatchWeights`: what share of a global batch each worker has, in a loop that says so itself."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import torch
import torch.distributed as dist

from geartrain.common.errors import RunError
from geartrain.training.core.context import Context

TOLERANCE = 1e-6
"""By how much the shares of a step may miss 1: what single precision rounds away."""


class BatchWeights:
    """This worker's share of the global batch of each step; the shares of all workers are held against 1.

    Args:
        ask: gives this worker's share, from 0 to 1; called once a step.
        ctx: of the rank.

    Costs a gather of 8 bytes in each step.
    """

    def __init__(self, ask: Callable[[], float], ctx: Context) -> None:
        self._ask, self._ctx = ask, ctx
        self._asked: float | None = None
        self._group: dist.ProcessGroup | None = None

    def __call__(self) -> float:
        if self._asked is None:
            self._asked = _number(self._ask())
        return self._asked

    def check(self, step: int) -> None:
        """RunError, on all workers, if the shares of this step do not add up to 1; the next step asks anew."""
        mine, self._asked = self(), None
        if self._ctx.meta:
            return
        shares = [mine] if self._ctx.num_workers == 1 else self._gather(mine)
        total = math.fsum(shares) if all(map(math.isfinite, shares)) else math.nan
        if min(shares) >= 0 and abs(total - 1) <= TOLERANCE:
            return
        raise RunError(
            f"the batch weights of the workers are {', '.join(f'{share:.6g}' for share in shares)}, which add up to "
            f"{total:.6g}; they must be 0 or more and add up to 1.\n"
            "  let batch_weight return the samples of this worker divided by those of all workers in the same step",
            rank=self._ctx.rank,
            step=step,
        )

    def _gather(self, mine: float) -> list[float]:
        # In a group of its own: it must not wait for what a strategy has in flight among the workers.
        self._group = self._group or self._ctx.group(range(self._ctx.num_workers))
        sent = torch.tensor([mine], dtype=torch.float64, device=self._ctx.device)
        found = [torch.empty_like(sent) for _ in range(self._ctx.num_workers)]
        dist.all_gather(found, sent, group=self._group)
        shares: list[float] = torch.cat(found).tolist()
        return shares


def _number(value: Any) -> float:
    """NaN for what is no number: the check then tells all workers alike."""
    try:
        return float(value)
    except (TypeError, ValueError):
        return math.nan
