"""The times of an elastic job's recent steps, as the main node sees them. All are on the clock of `JobRecord.time`."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from geartrain.common.job_record import JobRecord
from geartrain.elastic.shares import WARM_STEPS

_MIN_SLOW_STEPS = 3
_LONG_WAIT_SECONDS = 30.0


@dataclass(frozen=True, kw_only=True)
class TimedStep:
    """The seconds of a step.

    Attributes:
        compute: Of the member that has needed longest.
        wait: From then until the commit. Look-ahead hides up to a step of it.
    """

    seconds: float
    compute: float
    wait: float


class RoundTimes:
    """Follows the steps and the commits of the main node.

    Attributes:
        steps: The latest ones since `restart`, oldest first.
    """

    def __init__(self) -> None:
        self.steps = deque[TimedStep](maxlen=WARM_STEPS)
        self._starts = deque[tuple[int, float]](maxlen=2)  # of the steps that have yet to be committed
        self._last_commit: float | None = None
        self._last_index = 0

    def restart(self) -> None:
        """Forget all steps, because the members or the exchange have changed."""
        self.steps.clear()
        self._last_commit = None

    def begin_step(self, index: int, now: float, *, looks_ahead: bool) -> None:
        """Call when the main node begins a step, also if it repeats it."""
        if index > self._last_index + 1:  # a main node that is alone times only some of its steps
            self._last_commit = None
        self._last_index = index
        if self._starts and (self._starts[-1][0] == index or not looks_ahead):
            self._starts.clear()
        self._starts.append((index, now))

    def add_commit(self, record: JobRecord) -> None:
        """Count the step that `record` has committed, if there is one, and all members have timed it."""
        if not self._starts or self._starts[0][0] >= record.step:
            return
        _, start = self._starts.popleft()
        seconds = record.time - (start if self._last_commit is None else self._last_commit)
        self._last_commit = record.time
        times = [report.compute_seconds for report in record.reports.values() if report.samples]
        if times and all(times):
            # With look-ahead, a round may first wait for the previous one.
            wait = max(0.0, min(record.time - start - max(times), seconds))
            self.steps.append(TimedStep(seconds=seconds, compute=max(times), wait=wait))

    def lasting_wait(self) -> float | None:
        """Return the shortest wait of the recent steps, or None while that may be a passing stall."""
        waits: list[float] = []
        for step in reversed(self.steps):
            waits.append(step.wait)
            if len(waits) == WARM_STEPS or (len(waits) >= _MIN_SLOW_STEPS and sum(waits) >= _LONG_WAIT_SECONDS):
                return min(waits)
        return None
