"""`DurationEstimate`, which tells the user how long a search will take."""

from __future__ import annotations

from geartrain.compare.search.budget import Budget
from geartrain.compare.tuner import format_duration
from geartrain.simulator.progress_reporter import ProgressReporter

_SIMULATION_OVERHEAD = 1.5
"""How much longer the same work takes with timed operators, codecs and checkpoints than in untimed training."""

_PRIOR_WORK = 2.0
"""Work that is assumed to have run at its nominal speed, so that a tiny task's start-up does not decide."""

_TRAININGS_PER_SEED = 5
"""The confirmation has two to six finalists."""

_CONCURRENT_CANDIDATES = 4
"""The race starts wide and ends with two candidates, so it keeps about this many processes busy at most."""

_MIN_TRAININGS = 8
"""What the race costs with any budget."""

_REVISION_FACTOR = 1.5


class DurationEstimate:
    """Converts the remaining work into wall-clock time, at the speed measured so far. It never affects the search.

    Work is counted as in `Budget`.

    Attributes:
        training: The work of `ddp` to the target with the job's own batch size, or None until that is known.
        hundred_steps: The work of 100 such steps.
    """

    def __init__(self, budget: Budget, num_seeds: int, processes: int, progress: ProgressReporter) -> None:
        self._budget = budget
        self._num_seeds = num_seeds
        self._processes = processes
        self._progress = progress
        self._work = _PRIOR_WORK
        self._process_seconds = _PRIOR_WORK * _SIMULATION_OVERHEAD
        self._elapsed = 0.0
        self._has_reported = False
        self._reported_total: float | None = None
        self.training: float | None = None
        self.hundred_steps = 0.0

    def add_work(self, work: float, *, is_timed: bool) -> None:
        """Count work that this search has done itself, rather than read from its folder."""
        self._work += work if is_timed else work / _SIMULATION_OVERHEAD

    def add_time(self, seconds: float, num_jobs: int) -> None:
        """Count wall-clock time in which `num_jobs` were running or waiting."""
        self._elapsed += seconds
        self._process_seconds += seconds * min(num_jobs, self._processes)

    def remaining_seconds(self, training: float) -> float:
        """Return the time for the rest of the race and for the confirmation, given the work of one training."""
        num_trainings = max(_MIN_TRAININGS, self._budget.max_trainings)
        race_work = num_trainings * min(training, self._budget.training) - self._budget.spent_work
        race = self._seconds(race_work, _CONCURRENT_CANDIDATES)
        race = min(race, self._budget.max_seconds - self._budget.spent_seconds)
        num_runs = _TRAININGS_PER_SEED * self._num_seeds
        return max(0.0, race) + self._seconds(num_runs * training, num_runs)

    def report(self) -> None:
        """Show the estimate, unless nothing has been measured or it has hardly changed."""
        if not self._elapsed:
            return
        if self.training is None:
            if not self._has_reported:
                duration = format_duration(self.remaining_seconds(self.hundred_steps))
                self._progress.note(f"The search will take about {duration} if the target needs 100 steps.")
                self._has_reported = True
            return
        remaining = self.remaining_seconds(self.training)
        total = self._elapsed + remaining
        if self._reported_total is None or not 1 / _REVISION_FACTOR < total / self._reported_total < _REVISION_FACTOR:
            self._progress.note(f"The search will take about {format_duration(remaining)} more.")
            self._reported_total = total

    def report_confirmation(self, work_per_seed: float, num_finalists: int) -> None:
        """Show the time that the finalists will take on the new seeds."""
        if self._elapsed:
            seconds = self._seconds(self._num_seeds * work_per_seed, self._num_seeds * num_finalists)
            self._progress.note(f"The search will confirm its finalists in about {format_duration(seconds)}.")

    def _seconds(self, work: float, num_jobs: int) -> float:
        return work * self._process_seconds / self._work / min(num_jobs, self._processes)
