"""Estimates what runs cost: CPU seconds of a simulation, or else the seconds for which the machines are held."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from geartrain.compare.grid import Grid
from geartrain.compare.work import WorkModel
from geartrain.core.results.run_result import RunResult
from geartrain.core.task.definition import num_eval_samples
from geartrain.reports.loader import TuningTrial
from geartrain.trainer.loop.early_stopping import FIRST_EVAL_INTERVAL

# The cost of starting and saving a run.
_SIMULATED_START_SECONDS = 0.1
_REAL_START_SECONDS = 0.5

_MAX_EXCHANGES_PER_STEP = 3
"""Further messages of a step add little to the cost of simulating it, and must not inflate the budget."""

_MEASURING_STEPS = 100
"""What it costs to measure the operators for another batch size."""


class TrialCosts:
    """The step times and the costs of the trials of one strategy, or of one worker alone.

    Args:
        step_times: The known seconds of a step, by batch size.
        like: A run of the strategy, whose communication its trials repeat. None for one worker alone.
    """

    def __init__(self, grid: Grid, step_times: Mapping[int, float], like: RunResult | None = None) -> None:
        self._grid = grid
        self._step_times = step_times
        self._like = like
        self._is_simulated = grid.runs[0].engine == "simulated"
        self._num_eval_samples = num_eval_samples(grid.runs[0].training_task()) or 0
        self._work_model = WorkModel(grid.traced, self._num_eval_samples)

    def step_time(self, batch: int) -> float:
        """Return the seconds of a step, from a line through the two nearest known batch sizes."""
        nearest, *others = sorted(self._step_times, key=lambda known: abs(math.log(known / batch)))
        seconds = self._step_times[nearest]
        # The truth lies between a constant and a proportional time. Too low an estimate only gives a trial more steps.
        low, high = sorted([seconds, seconds * batch / nearest])
        if others:
            slope = (self._step_times[others[0]] - seconds) / (others[0] - nearest)
            return min(max(seconds + slope * (batch - nearest), low), high)
        communication = self._like.timing.exposed_communication if self._like else 0.0
        return max(low, min(communication, seconds))

    def of_trial(self, batch: int, steps: float) -> float:
        """Return the cost of a trial that takes all of these steps."""
        num_evaluations = steps / (self._grid.options.evaluate_every or FIRST_EVAL_INTERVAL)
        if not self._is_simulated:
            return self._real_cost(steps * self.step_time(batch), num_evaluations)
        workers = self._like.setup.workers if self._like else 1
        exchanges = _exchanges_per_step(self._like) if self._like else 0.0
        return _SIMULATED_START_SECONDS + self._work_model.work(workers, batch, steps, num_evaluations, exchanges)

    def affordable_steps(self, batch: int, budget: float) -> float:
        """Return the steps of a trial that costs `budget`."""
        start = self.of_trial(batch, 0)
        return (budget - start) / max(self.of_trial(batch, 1) - start, 1e-12)

    def of_run(self, run: RunResult) -> float:
        """Return the cost of a finished run of any strategy."""
        num_evaluations = len(run.quality.evaluations)
        if not self._is_simulated:
            return self._real_cost(run.steps * (run.timing.step_time or 0.0), num_evaluations)
        setup = run.setup
        work = self._work_model.work(setup.workers, setup.batch, run.steps, num_evaluations, _exchanges_per_step(run))
        return _SIMULATED_START_SECONDS + work

    def spent(self, history: Sequence[TuningTrial], runs: Sequence[RunResult]) -> float:
        """Return the cost of the trials in `history`, whose results are `runs`."""
        spent = sum(self.of_run(run) for run in runs)
        # A trial that ran again with more steps has left no result, and had used all its steps.
        latest = {trial.key: trial for trial in history}
        spent += sum(self.of_trial(trial.batch, trial.steps) for trial in history if trial != latest[trial.key])
        if runs and runs[0].setup.config.get("compute") == "measured":
            spent += sum(self.of_trial(batch, _MEASURING_STEPS) for batch in {trial.batch for trial in history})
        return spent

    def _real_cost(self, training_time: float, num_evaluations: float) -> float:
        largest = max(self._step_times)
        evaluation_time = self._num_eval_samples * self._step_times[largest] / largest / 3  # only the forward pass
        return _REAL_START_SECONDS + training_time + num_evaluations * evaluation_time


def _exchanges_per_step(run: RunResult) -> float:
    messages_of_all_reduce = max(1, 2 * (run.setup.workers - 1))
    return min(run.traffic.messages / messages_of_all_reduce, _MAX_EXCHANGES_PER_STEP)
