"""The options and the learning rate schedule that `fashion-mnist` and `text` share."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import ClassVar

from torch.optim import Optimizer
from torch.optim.lr_scheduler import LambdaLR, LRScheduler

from geartrain.common.errors import TaskError, UnknownNameError
from geartrain.core.task.definition import Task

_WARMUP_FRACTION = 0.05
_DECAY_FRACTION = 0.3


@dataclass(frozen=True, kw_only=True)
class ScheduledTask(Task):
    """A task in several sizes, whose learning rate warms up, stays constant, and decays to zero.

    The warm-up takes the first 5 % of the schedule and the decay the last 30 %. Both are linear.
    """

    default_decay_steps: ClassVar[Mapping[str, int]]
    """The length of the schedule for each size."""

    size: str = "small"
    decay_steps: int = field(default=0, metadata={"hyperparameter": True})

    def _check_options(self) -> None:
        if self.size not in self.default_decay_steps:
            raise UnknownNameError(f"size of task {self.name!r}", self.size, self.default_decay_steps)
        if self.decay_steps < 0:
            raise TaskError(f"{self.name}: decay_steps={self.decay_steps} is negative; give the steps of the run")

    def schedule_steps(self) -> int:
        """Return the number of steps after which the learning rate is zero."""
        return self.decay_steps or self.default_decay_steps[self.size]

    def build_scheduler(self, optimizer: Optimizer) -> LRScheduler:
        total = self.schedule_steps()

        def multiplier(step: int) -> float:
            warmup = (step + 1) / (_WARMUP_FRACTION * total)
            decay = (total - step) / (_DECAY_FRACTION * total)
            return max(0.0, min(warmup, 1.0, decay))

        return LambdaLR(optimizer, multiplier)

    def warnings_for_steps(self, steps: int) -> list[str]:
        total = self.schedule_steps()
        if steps <= total:
            return []
        return [f"steps {total + 1} to {steps} have a learning rate of 0; give decay_steps={steps}"]
