"""The training time of one worker, on a real or a simulated clock."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from geartrain.common.compute_accounting import force_op_timing, untimed
from geartrain.core.context import Context
from geartrain.core.control_plane import LoopEvent


def paused_time_values(seconds: float) -> dict[str, float]:
    """Return what a step logs about the pauses before it."""
    seconds = round(seconds, 9)  # a resumed run recomputes it with another rounding error
    return {"paused_seconds": seconds} if seconds else {}


class LoopClock:
    """Measures training time in seconds, which excludes the pauses for checkpoints and evaluations.

    Reading a real clock waits for the GPU, so the loop does that only when it needs the time.

    Args:
        times_evaluation: Whether evaluations count as training time.

    Attributes:
        step_begin, step_end: The times of the latest step. A time that was not read equals the previous reading.
        paused_seconds: The sum of all pauses so far.
    """

    def __init__(self, ctx: Context, *, times_evaluation: bool) -> None:
        self._ctx = ctx
        self._times_evaluation = times_evaluation
        self._has_started = False
        self.step_begin = 0.0
        self.step_end = 0.0
        self.paused_seconds = 0.0

    @property
    def is_real(self) -> bool:
        """Whether this is wall-clock time, in which no work is free."""
        return not self._ctx.control_plane.has_virtual_clock

    def now(self, event: LoopEvent) -> float:
        """Return the training time at `event`."""
        return self._read(event) - self.paused_seconds

    def _read(self, event: LoopEvent) -> float:
        return self._ctx.control_plane.loop_time(self._ctx.clock.now, event)

    def begin_step(self, *, synchronize: bool) -> None:
        """Set `step_begin`. Without `synchronize`, only the first step reads the clock."""
        if synchronize or not self._has_started:
            self.step_begin = self.now("step begin")
        else:
            self.step_begin = self.step_end
        self._has_started = True

    def end_step(self, *, synchronize: bool) -> None:
        """Set `step_end`. The clock is read only with `synchronize`."""
        if synchronize:
            self.step_end = self.now("step end")
        else:
            self.step_end = self.step_begin

    @contextmanager
    def evaluating(self) -> Iterator[None]:
        """Enclose a periodic evaluation."""
        op_timing = force_op_timing() if self._times_evaluation else untimed()
        with op_timing:
            start = self._read("pause")
            yield
            if not self._times_evaluation:
                self.paused_seconds += self._read("resume") - start

    def evaluation_time(self) -> float:
        """Return the time to report for the evaluation that has just been computed."""
        if self._times_evaluation:
            return self.now("step end")
        return self.step_end

    def note_variable_evaluator(self) -> None:
        """Declare that the network's speed decides which worker evaluates."""
        if self._times_evaluation:
            self._ctx.clock.now()  # a simulation that reads the clock directly is not replayed on another network

    @contextmanager
    def saving(self) -> Iterator[float]:
        """Enclose the saving of a checkpoint, and yield the training time to store in it."""
        start = self._ctx.clock.now()
        yield start - self.paused_seconds
        self.paused_seconds += self._ctx.clock.now() - start

    def resume(self, training_time: float, clock_time: float) -> None:
        """Continue from a checkpoint's `training_time`, which corresponds to `clock_time` on the rank's clock."""
        self.paused_seconds = clock_time - training_time
