"""`Budget`, which limits the cost of the race."""

from __future__ import annotations

import math

from geartrain.common.errors import ConfigurationError, UnitError
from geartrain.common.options import Option
from geartrain.common.units import parse_time
from geartrain.compare.search.candidate import Candidate
from geartrain.compare.work import WorkModel
from geartrain.simulator.workload.spec import Workload

DEFAULT_BUDGET = 25
"""In trainings of `ddp` to the target, with the job's batch size or with its best one, whichever is less work."""


class Budget:
    """Counts the work of the race against a number of trainings, or against a duration.

    Work is estimated from steps and FLOPs, and not measured, so that a search with a number of trainings repeats
    exactly. Only its ratios matter.

    Args:
        limit: A number of trainings, or a duration like "30 min".
        workload: The task's traced step, or None.
        num_eval_samples: The samples of an evaluation.

    Attributes:
        training: The work of one training. The race sets it as soon as it knows one.

    Raises:
        ConfigurationError: If `limit` is neither.
    """

    def __init__(self, limit: float | str, workload: Workload | None, num_eval_samples: int = 0) -> None:
        self.max_trainings, self.max_seconds = parse_budget(limit)
        self._work_model = WorkModel(workload, num_eval_samples)
        self.spent_work = 0.0
        self.spent_seconds = 0.0
        self.training = math.inf

    def work(self, candidate: Candidate, steps: float, num_evaluations: float) -> float:
        """Return the work of some steps of `candidate`."""
        return self._work_model.work(candidate.workers, candidate.batch, steps, num_evaluations)

    def spend(self, work: float, seconds: float) -> None:
        """Count finished work, and the wall-clock time that it took."""
        self.spent_work += work
        self.spent_seconds += seconds

    def remaining(self, share: float = 1.0) -> float:
        """Return the work that fits into this share of the budget, after all that has been spent."""
        total = self.max_trainings * self.training
        if self.spent_seconds > 0:
            total = min(total, self.max_seconds * self.spent_work / self.spent_seconds)
        return share * total - self.spent_work


def parse_budget(limit: float | str) -> tuple[float, float]:
    """Return the most trainings and the most seconds, of which one is infinite."""
    trainings = math.inf
    seconds = math.inf
    try:
        trainings = float(limit)
    except (TypeError, ValueError):
        try:
            seconds = parse_time(str(limit))
        except UnitError:
            seconds = math.nan
    if isinstance(limit, bool) or not (trainings > 0 and seconds > 0) or trainings == seconds:
        raise ConfigurationError(
            '{}: give a positive number of trainings, like 25, or a duration, like "30 min"', Option("budget", limit)
        )
    return trainings, seconds
