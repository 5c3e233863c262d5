"""`Clock`, the time as a rank sees it."""

from __future__ import annotations

from typing import Protocol


class Clock(Protocol):
    """Measures seconds since the start of the run: virtual time in simulation, wall time otherwise."""

    def now(self) -> float: ...

    def sleep(self, seconds: float) -> None: ...
