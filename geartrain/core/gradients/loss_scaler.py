"""Dynamic loss scaling for float16 training."""

from __future__ import annotations

import torch

from geartrain.common.errors import RunError
from geartrain.core.stateful import Stateful
from geartrain.core.task.definition import Task

# the defaults of torch.amp.GradScaler
_INITIAL_SCALE = 2.0**16
_GROWTH_INTERVAL = 2000
_MIN_SCALE = 2.0**-24  # the smallest positive float16


class LossScaler(Stateful):
    """The loss scale, which follows the rule of `torch.amp.GradScaler`.

    That class needs backward and the optimizer on one rank, which parameter servers do not have.

    Attributes:
        scale: The factor applied to the loss before backward.
        overflowed: Whether the latest gradients overflowed, so that their update must be skipped.
    """

    saved = ("scale", "_finite_steps")

    def __init__(self) -> None:
        self.scale = _INITIAL_SCALE
        self.overflowed = False
        self._finite_steps = 0
        self._num_steps = 0  # since the start or the resume
        self._num_overflows = 0

    def notes(self) -> list[str]:
        """Return a warning if most updates were skipped, as they are until the scale has fallen far enough."""
        if 2 * self._num_overflows <= self._num_steps:
            return []
        return [
            f"{self._num_overflows} of {self._num_steps} steps did not update the model, because their float16 "
            "gradients overflowed; train for longer, or use autocast=torch.bfloat16"
        ]

    @classmethod
    def for_task(cls, task: Task) -> LossScaler | None:
        """Return a scaler if `task` computes in float16."""
        return cls() if task.autocast == torch.float16 else None

    def update(self, overflowed: bool) -> None:
        """Halve the scale after an overflow, and double it after many steps without one."""
        self.overflowed = overflowed
        self._num_steps += 1
        if overflowed:
            self._num_overflows += 1
            self._finite_steps = 0
            self.scale /= 2
        else:
            self._finite_steps += 1
            if self._finite_steps % _GROWTH_INTERVAL == 0:
                self.scale *= 2
        if self.scale < _MIN_SCALE:
            raise RunError("the float16 gradients are not finite at any loss scale; use autocast=torch.bfloat16")
