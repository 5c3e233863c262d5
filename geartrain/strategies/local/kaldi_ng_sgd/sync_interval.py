"""Converts a time between model averages into a number of steps that all workers agree on."""

from __future__ import annotations

from typing import Any

import torch
import torch.distributed as dist

from geartrain.common.resource_limits import MAX_INT_OPTION
from geartrain.distributed.averaging.membership import ElasticGroup
from geartrain.training.core.context import Context


class SyncInterval:
    """Counts the steps until the next model average, identically on all workers.

    Args:
        ctx: This rank's context.
        members: The ranks that take part in the average.
        period: Steps per interval, at least 1. With `seconds`, it applies to the first interval only.
        seconds: Target duration of an interval, or None to always use `period`. At each average, an 8-byte all-reduce
            finds how many steps the slowest worker takes in this time.

    Attributes:
        steps_taken: Steps since the last average.
    """

    def __init__(self, ctx: Context, members: ElasticGroup, period: int, seconds: float | None) -> None:
        self._seconds, self._ctx, self._members = seconds, ctx, members
        self._steps, self.steps_taken, self._restored_seconds = period, 0, 0.0
        self._start_time = ctx.clock.now()

    def step(self) -> bool:
        """Count a step, and return whether an average is due."""
        self.steps_taken += 1
        if self.steps_taken < self._steps:
            return False
        if self._seconds is not None:
            self._steps = self._agree_on_steps(self._seconds)
        return True

    def _agree_on_steps(self, seconds: float) -> int:
        """Return the number of steps that the slowest worker takes in `seconds`."""
        slowest = torch.tensor([self._elapsed / self.steps_taken], dtype=torch.float64, device=self._ctx.device)
        if self._ctx.num_workers > 1:
            self._members.run_with_retry(lambda: dist.all_reduce(slowest, dist.ReduceOp.MAX, group=self._members.group))
        return max(1, round(min(seconds / max(slowest.item(), 1e-9), MAX_INT_OPTION)))

    @property
    def _elapsed(self) -> float:
        return self._restored_seconds + self._ctx.clock.now() - self._start_time

    def restart(self) -> None:
        """Start the next interval, after an average has finished."""
        self.steps_taken, self._restored_seconds, self._start_time = 0, 0.0, self._ctx.clock.now()

    def state_dict(self) -> dict[str, Any]:
        return {"steps": self._steps, "taken": self.steps_taken, "seconds": self._elapsed}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._steps, self.steps_taken, self._restored_seconds = state["steps"], state["taken"], state["seconds"]
        self._start_time = self._ctx.clock.now()
