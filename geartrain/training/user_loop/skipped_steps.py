"""Lets a user's loop follow a `Pace`. The loop trains in every iteration, so its step count jumps instead."""

from __future__ import annotations

from collections.abc import Callable

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from geartrain.common.errors import StrategyError
from geartrain.training.core.pace import Pace
from geartrain.training.user_loop.attached_strategy import AttachedStrategy


class StepSkipper:
    """Passes over the steps for which this worker has no time.

    Args:
        job: What the loop counts its steps with.
        skip_step: Passes over one step.
    """

    def __init__(self, pace: Pace, job: AttachedStrategy, optimizer: Optimizer, skip_step: Callable[[], None]) -> None:
        self._pace = pace
        self._job = job
        self._optimizer = optimizer
        self._skip_step = skip_step
        self._has_stepped = False

    def before_step(self) -> None:
        """Bring the schedulers to this step. Any earlier, they might pass the end of the loop and of their schedule."""
        job = self._job
        if self._has_stepped and not job.has_read_step:
            raise StrategyError(
                "with period_seconds, a slow worker skips steps, so a loop with its own step counter would hang\n"
                "  run it `while geartrain.attached(optimizer).step < steps`"
            )
        self._has_stepped = True
        if "initial_lr" in self._optimizer.param_groups[0] and not job.shared:
            raise StrategyError(
                "with period_seconds, a slow worker skips steps, and its scheduler would fall behind\n"
                "  call geartrain.attached(optimizer).share(scheduler) before the first step"
            )
        for item in job.shared:
            if isinstance(item, LRScheduler) and not isinstance(item, ReduceLROnPlateau):
                for _ in range(job.num_skipped):
                    item.step()
        job.num_skipped = 0

    def after_step(self) -> None:
        """Skip to the next step that this worker takes."""
        self._pace.end_step()
        while not self._pace.begin_step():
            self._skip_step()
            self._job.num_skipped += 1

    def finish(self) -> None:
        """Skip as far as any worker can have, so that all have their last round after the same step."""
        while not self._pace.is_step_required:
            self._skip_step()
