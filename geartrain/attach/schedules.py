"""A loop's learning-rate schedules, as the job copies, holds and advances them."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau

from geartrain.common.errors import StrategyError
from geartrain.core.optim.group_options import load_optimizer_options, optimizer_options

Schedules = dict[str, list[Any]]
"""The state of each scheduler under "schedulers", and the `optimizer_options` of each optimizer under "optimizers"."""

_IMMUTABLE = {int, float, bool, str, type(None)}


class LoopSchedules:
    """The attached schedulers, and the optimizers' options that they or the script change.

    After a jump into another epoch, the script runs its code for the end of the old epoch and the start of the new one,
    such as `scheduler.step()`. The job's schedules already have that effect, so they are held until the next step.

    Attributes:
        is_live: Whether they include the effect of the script's code for the start of this epoch.
    """

    def __init__(self, optimizers: Sequence[Optimizer]) -> None:
        self._optimizers = optimizers
        self.schedulers: list[Any] = []
        self.is_live = False
        self._held: Schedules | None = None

    def add(self, schedulers: Sequence[Any]) -> None:
        """Attach more schedulers."""
        self.schedulers.extend(schedulers)

    def check_all_attached(self, reason: str) -> None:
        """Raise `StrategyError` if an optimizer has a scheduler that the job cannot move, but must for `reason`."""
        scheduled = [optimizer for optimizer in self._optimizers if "initial_lr" in optimizer.param_groups[0]]
        if len(self.schedulers) < len(scheduled):
            raise StrategyError(
                f"{reason}, and a scheduler that is not attached would fall behind.\n"
                "  pass all of them in attach(..., schedulers=[scheduler])"
            )

    def pass_step(self) -> None:
        """Advance the schedulers over a step that the script does not get."""
        for scheduler in self.schedulers:
            if not isinstance(scheduler, ReduceLROnPlateau):
                scheduler.step()

    def step_counts(self) -> list[int | None]:
        """Return how often each scheduler has stepped, if it says so."""
        return [getattr(unwrap_scheduler(each), "last_epoch", None) for each in self.schedulers]

    def copy(self) -> Schedules:
        """Return a copy that later steps do not change."""
        states = [_copy_state(scheduler.state_dict()) for scheduler in self.schedulers]
        options = [optimizer_options(optimizer) for optimizer in self._optimizers]
        return {"schedulers": states, "optimizers": options}

    def load(self, schedules: Schedules) -> None:
        """Restore the result of `copy`."""
        schedules = copy.deepcopy(schedules)
        for scheduler, state in zip(self.schedulers, schedules["schedulers"], strict=True):
            scheduler.load_state_dict(state)
        for optimizer, groups in zip(self._optimizers, schedules["optimizers"], strict=True):
            load_optimizer_options(optimizer, groups)

    # --- holding them ---

    def set_live(self, is_live: bool) -> None:
        """See `is_live`."""
        self.is_live = is_live

    def enter_running_epoch(self) -> None:
        """Call before the loop runs its code for the start of an epoch of which some steps are already done."""
        if self.is_live:  # they already have the effect of that code, such as `lr *= 0.1`
            self.hold()

    @property
    def is_held(self) -> bool:
        """Whether `release` will undo what the script does to them."""
        return self._held is not None

    def hold(self) -> None:
        """Remember them, until `release`."""
        self._held = self.copy()

    def restore_held(self) -> None:
        """Undo what the script has done to them since `hold`, if they are held."""
        if self._held is not None:
            self.load(self._held)

    def release(self) -> None:
        """Restore them, and let the script's changes count again."""
        self.restore_held()
        self._held = None


def _copy_state(value: Any) -> Any:
    """Like `copy.deepcopy`, which is too slow to run in every step."""
    if type(value) is dict:
        return {key: item if type(item) in _IMMUTABLE else _copy_state(item) for key, item in value.items()}
    if type(value) is list:
        return [item if type(item) in _IMMUTABLE else _copy_state(item) for item in value]
    return copy.deepcopy(value)


def unwrap_scheduler(scheduler: Any) -> Any:
    """Return the scheduler that Accelerate has wrapped, or else `scheduler` itself."""
    return getattr(scheduler, "scheduler", scheduler)
