"""Observes gradient clipping that is written in the body of a loop, where no recipe can describe it."""

from __future__ import annotations

_MIN_STEPS = 3


class ClippingLog:
    """Finds the limits at which a loop clips in every step. Limits that vary may do so differently on each node."""

    def __init__(self) -> None:
        self._current: set[str] = set()
        self._usual: set[str] = set()
        self._num_steps = 0
        self._varies = False

    def add(self, limit: str) -> None:
        """Note a call in the open step."""
        self._current.add(limit)

    def end_step(self, *, has_stepped: bool) -> None:
        """Call after each step, with whether an optimizer has stepped in it."""
        if has_stepped:
            if self._num_steps and self._current != self._usual:
                self._varies = True
            self._usual = self._current
            self._num_steps += 1
        self._current = set()

    def report(self) -> str | None:
        """Return `Report.clipping`."""
        if self._varies or self._num_steps < _MIN_STEPS:
            return None
        return ", ".join(sorted(self._usual)) or "none"
