"""`Pace`, which ends the periods of unequal workers by time.

A period keeps its number of steps, so schedules, evaluations and checkpoints count alike on all workers. Each step has
an equal part of the period's time, and a worker that has fallen behind skips steps until it has caught up:

    fast                 x x x x x x x x x x x x | exchange
    three times slower   x . . x . . x . . . . x | exchange

Because those are spread out, all workers pass each step at about the same time. So nobody waits long where they meet
within a period: for a fragment, a delayed result, an evaluation or a checkpoint.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import AbstractContextManager

from geartrain.core.clock import Stopwatch
from geartrain.core.stateful import Stateful


class Pace(Stateful):
    """Decides by this worker's own clock which steps it takes. The training loop asks before each.

    Every worker takes the first and the last step of a period, and each step that ends with the start of a round. So
    it contributes to every round, and no loop can pass one without seeing it.

    Args:
        period, seconds: The steps of a period, and the time for them.
        round_starts: The numbers of completed steps, modulo `period`, after which a round starts.
        completed_steps: Returns the steps since the first period began. Negative before that.
    """

    saved = ("_period_index", "_busy_seconds", "_step_seconds")

    def __init__(
        self,
        new_stopwatch: Callable[[], Stopwatch],
        period: int,
        seconds: float,
        round_starts: Collection[int],
        completed_steps: Callable[[], int],
    ) -> None:
        self._new_stopwatch = new_stopwatch
        self._period = period
        self._seconds = seconds
        self._required = {0, period - 1, *((start - 1) % period for start in round_starts)}
        self._completed_steps = completed_steps
        self._period_index = -1
        self._busy_seconds = 0.0  # in this period
        self._step_seconds = 0.0  # of the last step that was timed
        self._stopwatch = new_stopwatch()

    @property
    def is_step_required(self) -> bool:
        """Whether every worker takes the next step."""
        steps = self._completed_steps()
        return steps < 0 or steps % self._period in self._required

    def begin_step(self) -> bool:
        """Return whether this worker takes the next step. If so, call `end_step` after it."""
        period_index, position = divmod(self._completed_steps(), self._period)
        if period_index < 0:  # a step of the warm-up includes the wait for the others
            return True
        if period_index != self._period_index:
            self._period_index = period_index
            self._busy_seconds = 0.0
        if position == 0:
            # Its own time would include compiling, or whatever a user's loop does between two periods.
            self._busy_seconds = self._step_seconds
            return True
        if not self.is_step_required and self._is_behind(position):
            return False
        self._stopwatch = self._new_stopwatch()
        self._stopwatch.start()
        return True

    def _is_behind(self, position: int) -> bool:
        # The halves round to the nearest step, so that a worker which just keeps up loses none.
        is_late = self._busy_seconds > (position + 0.5) * self._seconds / self._period
        has_time_for_this_and_the_last = self._busy_seconds + 1.5 * self._step_seconds <= self._seconds
        return is_late or not has_time_for_this_and_the_last

    def end_step(self) -> None:
        """Count the time since `begin_step`. This waits for the GPU, because the next step depends on the result."""
        if self._stopwatch.is_running:
            self._stopwatch.stop()
            self._step_seconds = float(self._stopwatch)
            self._busy_seconds += self._step_seconds

    def paused(self) -> AbstractContextManager[None]:
        """Do not count the time of this block, in which the worker waits for others."""
        return self._stopwatch.paused()
