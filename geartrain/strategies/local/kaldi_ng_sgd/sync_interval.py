"""`Pace`: how many steps workers take between two exchanges, where these are to be so many seconds apart."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from geartrain.common.resource_limits import MOST
from geartrain.distributed.averaging.membership import Members
from geartrain.training.core.context import Context


class Pace:
    """The same number of steps on all workers, until the next exchange.

    Args:
        ctx: of the rank.
        members: who exchanges.
        period: steps, 1 or more; with `seconds`, those until the first exchange.
        seconds: after each exchange the workers agree on the steps that the slowest of them takes in this time, by an
            all-reduce of 8 bytes; None: always `period` steps.

    Attributes:
        taken: steps since the last exchange.
    """

    def __init__(self, ctx: Context, members: Members, period: int, seconds: float | None) -> None:
        self._seconds, self._ctx, self._members = seconds, ctx, members
        self._steps, self.taken, self._before = period, 0, 0.0
        self._began = ctx.clock.now()

    def step(self) -> bool:
        """A step was taken; whether an exchange is due."""
        self.taken += 1
        if self.taken < self._steps:
            return False
        if self._seconds is not None:
            self._steps = self._agree(self._seconds)
        return True

    def _agree(self, seconds: float) -> int:
        """The steps that the slowest worker takes in this time."""
        slowest = torch.tensor([self._elapsed / self.taken], dtype=torch.float64, device=self._ctx.device)
        if self._ctx.num_workers > 1:
            self._members.together(lambda: dist.all_reduce(slowest, dist.ReduceOp.MAX, group=self._members.group))
        return max(1, round(min(seconds / max(slowest.item(), 1e-9), MOST)))

    @property
    def _elapsed(self) -> float:
        return self._before + self._ctx.clock.now() - self._began

    def begin(self) -> None:
        """The exchange has ended."""
        self.taken, self._before, self._began = 0, 0.0, self._ctx.clock.now()

    def state_dict(self) -> dict[str, Any]:
        return {"steps": self._steps, "taken": self.taken, "seconds": self._elapsed}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._steps, self.taken, self._before = state["steps"], state["taken"], state["seconds"]
        self._began = self._ctx.clock.now()
