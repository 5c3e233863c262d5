"""The schedule that decides at which steps workers start to synchronize, and when the result is applied.

Steps count from 1: `should_start(t)` is called after t steps have been taken.
"""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.common.errors import StrategyError


@dataclass(frozen=True, kw_only=True)
class PeriodicSchedule:
    """Starts a synchronization between workers after step t if `t > start and (t - start) % period == 0`.

    Args:
        period: Number of steps between synchronizations, at least 1.
        start: Step from which periods are counted, such as the one at which post-local SGD switches.
        delay: Number of steps between starting an exchange and applying its result. It cannot exceed `period`, so that
            at most one exchange is in flight.

    Example:
        >>> [step for step in range(12) if PeriodicSchedule(period=4, start=2).should_start(step)]
        [6, 10]
    """

    period: int = 1
    start: int = 0
    delay: int = 0

    def __post_init__(self) -> None:
        if self.period < 1 or self.start < 0 or not 0 <= self.delay <= self.period:
            raise StrategyError(
                f"{self} is invalid: expected period >= 1, start >= 0 and 0 <= delay <= period, "
                "since at most one exchange is in flight"
            )

    def should_start(self, step: int) -> bool:
        """Return whether the workers start to synchronize after `step` steps."""
        return step > self.start and (step - self.start) % self.period == 0

    def should_apply(self, step: int) -> bool:
        """Return whether the synchronization between workers that started `delay` steps ago is applied at `step`."""
        return self.should_start(step - self.delay)
