"""Limits the period of nodes that read their own data, so that drift is detected while the run can still recover."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.strategies.local.drift import window_steps

WINDOWS_TO_DETECT = 7
"""The most windows of `DriftMonitor` that a fallback took in the benchmark `auto`, including the wait for a review."""

MAX_RUN_FRACTION = 0.25
"""The part of a run that may pass before the fallback; chosen, not measured."""


@dataclass(frozen=True, kw_only=True)
class DriftDeadline:
    """Decides which periods reveal drift in time. If none does, `auto` exchanges gradients.

    Attributes:
        min_window: The result of `min_window_steps` for the job's optimizer.
        remaining_steps: None if the length of the run is not known.
        completed_steps: A run of unknown length is expected to take as many steps again.
        current_period: The period with which the same nodes already train, which remains allowed.
    """

    min_window: int
    remaining_steps: int | None
    completed_steps: int = 0
    current_period: int = 0

    def allows(self, period: int) -> bool:
        if period <= self.current_period:
            return True
        window = window_steps(period, self.min_window)
        steps = self.remaining_steps
        if steps is None:
            if window == self.min_window:  # no period would reveal drift sooner
                return True
            steps = self.completed_steps
        return WINDOWS_TO_DETECT * window <= MAX_RUN_FRACTION * steps
