"""What the body of a loop has written before its step became void, which it would write again in the repetition."""

from __future__ import annotations

import copy
from typing import Any

from torch import Tensor

from geartrain.attach.progress import Progress
from geartrain.attach.schedules import Schedules
from geartrain.common.sharing import Sharing
from geartrain.common.torch_compat import tree_map
from geartrain.core.stateful import on_devices_of
from geartrain.core.task.moved_state import MovedState


class EarlyWrites:
    """A `VoidIteration` undoes the later ones. Large state is copied only if the first test has seen it move."""

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._model_state = MovedState(progress.model)
        self._schedules: Schedules | None = None
        self._schedule_steps: list[int | None] = []
        self._attached: list[Any] | None = None

    def remember(self, sharing: Sharing | None) -> None:
        """Call right before the body. Without `sharing`, no step can be repeated."""
        progress = self._progress
        self._model_state.remember(() if sharing is None else sharing.moved_tensors)
        self._schedules = progress.schedules.copy() if sharing is not None and progress.schedules.schedulers else None
        self._schedule_steps = progress.schedules.step_counts()
        self._attached = None
        if sharing is not None and sharing.writes_attached_early:
            self._attached = tree_map(_copy_to_host, [item.state_dict() for item in progress.extra_state])

    def undo(self) -> None:
        """Call once the void iteration has ended."""
        progress = self._progress
        self._model_state.restore()
        # If no scheduler has stepped, any new learning rate is the main node's, and must stay.
        if self._schedules is not None and progress.schedules.step_counts() != self._schedule_steps:
            progress.schedules.load(self._schedules)
        if self._attached is not None:
            for item, state in zip(progress.extra_state, tree_map(_copy_to_host, self._attached), strict=True):
                item.load_state_dict(on_devices_of(item.state_dict(), state))


def _copy_to_host(value: Any) -> Any:
    """The device may have no room for a copy that the script alone would not make."""
    return value.detach().to("cpu", copy=True) if isinstance(value, Tensor) else copy.deepcopy(value)
