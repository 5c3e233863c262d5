"""Finds out whether what a step writes into the attached objects depends on its batch, and changes a later loss.

Every extra step undoes those writes, which would hide a queue from the split test. But a meter must not count as one.
"""

from __future__ import annotations

import copy
from typing import Any

from geartrain.attach.progress import Progress
from geartrain.common.torch_compat import without_dispatch_modes
from geartrain.core.task.verification.fields import Fields, summarize_fields


class LeftStates:
    """Keeps two different states that trials have left, if there are any.

    Attributes:
        states: For each, the `state_dict` of every attached object.
    """

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._last: Fields | None = None
        self.states: list[list[Any]] = []

    def note(self) -> None:
        """Call at the end of a trial, before its writes are undone."""
        if len(self.states) == 2:
            return
        state = [item.state_dict() for item in self._progress.extra_state]
        with without_dispatch_modes():
            summary = summarize_fields(state)
        if self._last not in (None, summary):  # a large moving average is always the same, and is never copied
            self.states.append(copy.deepcopy(state))
        self._last = summary

    def load(self, state: list[Any]) -> None:
        """Call at the start of a trial, with one of `states`."""
        for item, item_state in zip(self._progress.extra_state, copy.deepcopy(state), strict=True):
            item.load_state_dict(item_state)
