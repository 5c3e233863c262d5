"""Observes the clipping and the learning rates that are written in the body of a loop, where no recipe describes them.

Only local steps need this. With one model, a node that updates in another way is found by its weights. Local steps are
averaged instead, and a script that sets its rate in every step overwrites the one that it gets from the main node.
"""

from __future__ import annotations

from statistics import fmean

from torch.optim import Optimizer

from geartrain.attach.dispatcher import LoopObserver
from geartrain.attach.progress import Progress
from geartrain.common.job_record import Report

_MIN_CLIPPED_STEPS = 3

_LAGGING_ROUNDS = 2
"""A schedule may not count a skipped step. That may show until the round after, if the step has ended one."""


class LocalUpdates(LoopObserver):
    """Finds the values that the same script gives on every node, for the main node to compare.

    Attributes:
        schedule_lag: The rounds for which the schedule may still lag. None if an optimizer adapts its learning rate.
    """

    def __init__(self, progress: Progress) -> None:
        self._progress = progress
        self._dispatcher = progress.dispatcher
        self._limits: set[str] = set()  # in the open step
        self._usual_limits: set[str] | None = set()  # None if they vary, which they may do differently on each node
        self._num_steps = 0
        self._rates: dict[int, tuple[int, float]] = {}  # by optimizer, its latest step in this round and the rate
        self._rate_before_update: float | None = None
        self.schedule_lag: int | None = 0

    def on_clip(self, limit: str) -> None:
        self._limits.add(limit)

    def before_update(self, optimizer: Optimizer) -> None:
        progress = self._progress
        if progress.open_step is None or progress.schedules.schedulers or self._dispatcher.step_hooks.has_one_model:
            return
        if self._dispatcher.scaling.has_overflow:
            self._note_skipped_step()
        self._rate_before_update = _mean_learning_rate(optimizer)
        index = self._dispatcher.optimizers.index(optimizer)
        self._rates[index] = (progress.open_step.number, self._rate_before_update)

    def after_update(self, optimizer: Optimizer) -> None:
        if self._rate_before_update is not None and _mean_learning_rate(optimizer) != self._rate_before_update:
            self.schedule_lag = None
        self._rate_before_update = None

    def end_step(self) -> None:
        """Call after each step."""
        if not self._dispatcher.has_stepped:
            self._note_skipped_step()
        elif self._usual_limits is not None:
            is_usual = self._num_steps == 0 or self._limits == self._usual_limits
            self._usual_limits = self._limits if is_usual else None
            self._num_steps += 1
        self._limits = set()

    def _note_skipped_step(self) -> None:
        if self.schedule_lag is not None:
            self.schedule_lag = _LAGGING_ROUNDS

    def complete_report(self, report: Report) -> Report:
        """Add `Report.clipping` and `Report.learning_rates`."""
        if self._dispatcher.step_hooks.has_one_model:
            return report
        if self._usual_limits is not None and self._num_steps >= _MIN_CLIPPED_STEPS:
            report = report.replace(clipping=", ".join(sorted(self._usual_limits)) or "none")
        if self.schedule_lag == 0:
            rates = tuple((step, index, rate) for index, (step, rate) in self._rates.items())
            report = report.replace(learning_rates=rates)
        return report

    def on_commit(self, *, has_main_rates: bool) -> None:
        """Begin the next round, with whether all nodes now have the main node's learning rates."""
        self._rates.clear()
        if has_main_rates and self.schedule_lag:
            self.schedule_lag -= 1

    def restart(self, schedule_lag: int | None) -> None:
        """Continue from the state of a checkpoint or another node."""
        self._rates.clear()
        self.schedule_lag = schedule_lag


def _mean_learning_rate(optimizer: Optimizer) -> float:
    return fmean(float(group.get("lr") or 0.0) for group in optimizer.param_groups)
