"""Finds out what a step writes into the attached objects. Every extra step undoes that, which hides it otherwise.

a queue      depends on the batch, and changes a later loss: nothing may be shared
a meter      depends on the batch, and changes no loss: it does not count
a teacher    does not depend on the batch. If it moves in each pass, all nodes must run all passes
"""

from __future__ import annotations

import copy
from typing import Any

from torch import Tensor

from geartrain.attach.progress import Progress
from geartrain.common.torch_compat import tree_leaves, without_dispatch_modes
from geartrain.core.task.verification.fields import Fields, summarize_fields


class LeftStates:
    """Compares the states that trials have left, and those between the passes of one.

    Attributes:
        states: Two different ones, if there are any. Each has the `state_dict` of every attached object.
    """

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._last: list[Fields] = []
        self._data_dependent: set[int] = set()  # indices of the objects
        self._loaded: list[Fields] = []
        self._passes: list[list[Any]] = []
        self.states: list[list[Any]] = []

    def note(self) -> None:
        """Call at the end of a trial, before its writes are undone."""
        summaries = self._summarize()
        changed = {index for index, last in enumerate(self._last) if last != summaries[index]}
        self._data_dependent |= changed
        if changed and len(self.states) < 2:  # a large moving average is always the same, and is never copied
            self.states.append(copy.deepcopy(self._state()))
        self._last = summaries

    def note_pass(self) -> None:
        """Call before each backward pass of one trial, which has begun with `displaced`."""
        self._passes.append([*self._summarize(), *self._progress.schedules.step_counts()])

    def is_written_early(self) -> bool:
        """Return whether an object has changed between `load` and the last call of `note_pass`."""
        return bool(self._passes) and self._passes[-1][: len(self._loaded)] != self._loaded

    def written_between_passes(self) -> str | None:
        """Return the name of an object besides a meter that has changed between the calls of `note_pass`."""
        for index, item in enumerate([*self._progress.extra_state, *self._progress.schedules.schedulers]):
            has_moved = any(each[index] != self._passes[0][index] for each in self._passes)
            if has_moved and index not in self._data_dependent:
                return f"the attached {type(item).__name__}"
        return None

    def displaced(self) -> list[Any]:
        """Return a state near the current one. A moving average shows no change while it still equals its model."""
        state = copy.deepcopy(self._state())
        for value in tree_leaves(state):
            if isinstance(value, Tensor) and value.is_floating_point():
                value.detach().mul_(0.9)
        return state

    def load(self, state: list[Any]) -> None:
        """Call at the start of a trial, with one of `states` or with `displaced`."""
        for item, item_state in zip(self._progress.extra_state, copy.deepcopy(state), strict=True):
            item.load_state_dict(item_state)
        self._loaded = self._summarize()

    def _state(self) -> list[Any]:
        return [item.state_dict() for item in self._progress.extra_state]

    def _summarize(self) -> list[Fields]:
        with without_dispatch_modes():
            return [summarize_fields(state) for state in self._state()]
