"""Splits the time of a worker's steps into computing and waiting for the exchange."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from statistics import fmean, median_low

from geartrain.core.clock import Clock


class StepTimer:
    """Times the steps for which `begin_step` asks. A step lasts from the end of the previous one."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        self.clear()

    def clear(self) -> None:
        """Forget all steps, including the current one."""
        self._computes: list[float] = []
        self._waits: list[float] = []
        self._begin: float | None = None
        self._wait = 0.0

    def begin_step(self, *, is_timed: bool) -> None:
        self._begin = self._clock.now() if is_timed else None
        self._wait = 0.0

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Count the block as time in the exchange."""
        if self._begin is None:
            yield
            return
        begin = self._clock.now()
        yield
        self._wait += self._clock.now() - begin

    def end_step(self) -> None:
        if self._begin is not None:
            self._computes.append(self._clock.now() - self._begin - self._wait)
            self._waits.append(self._wait)

    @property
    def compute(self) -> float | None:
        """The median seconds outside the exchange, which leaves out pauses for evaluations and checkpoints."""
        return median_low(self._computes) if self._computes else None

    @property
    def wait(self) -> float | None:
        """The mean seconds in the exchange, which may run in only some of the steps."""
        return fmean(self._waits) if self._waits else None
