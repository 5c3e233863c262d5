"""Tunes a leading strategy as one worker was tuned. It begins with the setting that was best for that worker."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from geartrain.compare.grid import Grid
from geartrain.compare.trials.climb import SEED_LIMIT, TIME_MARGIN, Climb, TrialSetting
from geartrain.compare.trials.costs import TrialCosts
from geartrain.core.results.run_result import RunResult
from geartrain.reports.entries import Entry
from geartrain.reports.loader import TuningTrial
from geartrain.reports.tuning import can_vary_batch, runs_of_strategy, tried_settings


class StrategyTuning:
    """Decides on the next trials of a strategy on one cluster.

    A trial costs several times as much as one of a single worker. So the budget may cut it short, and need not suffice
    to repeat it: one seed that beats one worker already withdraws the claim that this is faster.

    Args:
        given: The strategy's best entry among the compared runs.
        results: All runs on its cluster.

    Attributes:
        spent: What the trials have cost on this cluster.
    """

    def __init__(self, grid: Grid, given: Entry, results: Sequence[RunResult]) -> None:
        self._grid = grid
        self._given = given
        template = TuningTrial(cluster=given.runs[0].setup.cluster, strategy=given.strategy, workers=given.workers)
        runs = runs_of_strategy(given, results)
        step_times = {run.setup.batch: run.timing.step_time for run in runs if run.timing.step_time}
        self._costs = TrialCosts(grid, step_times, given.runs[0])
        self._climb = Climb(grid, template, tried_settings(given, runs), self._costs)
        history = [trial for trial in grid.adjustments.trials if trial.subject == template.subject]
        self.spent = self._costs.spent(history, [run for run in runs if run.setup.is_trial])

    @property
    def num_settings(self) -> int:
        """How many settings the strategy has tried."""
        return len(self._climb.entries)

    @property
    def reserve(self) -> float:
        """The budget that is needed to repeat its best setting with the other seeds."""
        return self._climb.reserve_for_other_seeds() if self._climb.leader.statistics("time_to_target") else 0.0

    def challenger(self, budget: float, alone: Entry | None) -> TuningTrial | None:
        """Return the most promising trial that has not lost to the best one, and has a chance within the budget.

        Args:
            alone: The best setting of one worker.
        """
        leader = self._climb.leader
        expected_steps = {
            setting: leader.runs[0].steps * min(1.0, math.sqrt(leader.batch / setting.batch))
            for setting in self._climb.challengers()
        }
        if alone is not None and can_vary_batch(self._given):
            setting = replace(TrialSetting.of(alone), batch=max(alone.batch, leader.workers))
            steps = alone.runs[0].steps * alone.batch / setting.batch
            is_hopeless = leader.statistics("time_to_target") and steps > self._steps_to_lose(setting.batch)
            if setting not in self._climb.first_runs and not is_hopeless:
                expected_steps.pop(setting, None)
                expected_steps = {setting: steps, **expected_steps}

        for setting, expected in expected_steps.items():
            if setting.batch != leader.batch and self._runs_by_epochs:
                continue
            steps = min(self._steps_to_lose(setting.batch), self._climb.most_steps)
            trial = self._within(budget, setting, steps, min(steps, expected))
            if trial is not None and self._climb.is_new(trial):
                return trial
        return None

    def repetition(self, budget: float) -> TuningTrial | None:
        """Return another seed of the fastest setting that lacks one and may beat those that have all."""
        seeds = self._grid.seeds
        complete = [entry for entry in self._climb.entries if len(entry.runs) == len(seeds)]
        times = [entry.least_time_to_target for entry in complete if entry.statistics("time_to_target")]
        for entry in sorted(self._climb.entries, key=lambda entry: entry.least_time_to_target):
            first = entry.runs[0]
            if first.timing.time_to_target is None or not first.setup.is_trial or not entry.succeeded:
                continue
            if entry.least_time_to_target >= min(times, default=math.inf):
                break
            # Seeds run one at a time. One that has missed the target may only have lacked the budget.
            runs = {run.setup.seed: run for run in entry.runs}
            seed = next(seed for seed in seeds if seed not in runs or runs[seed].timing.time_to_target is None)
            least_steps = TIME_MARGIN * runs[seed].setup.max_steps if seed in runs else first.steps
            trial = self._within(budget, TrialSetting.of(entry), SEED_LIMIT * first.steps, least_steps)
            if trial is not None:
                return replace(trial, seed=seed)
        return None

    @property
    def _runs_by_epochs(self) -> bool:
        """Whether the strategy's period was converted to steps for the given batch size, which must then stay."""
        return any(str(run.strategy) == self._given.strategy and run.strategy.local_epochs for run in self._grid.runs)

    def _steps_to_lose(self, batch: int) -> float:
        return self._climb.steps_in(TIME_MARGIN * self._climb.leader.least_time_to_target, batch)

    def _within(self, budget: float, setting: TrialSetting, steps: float, least_steps: float) -> TuningTrial | None:
        """Return a trial of `steps`, or of as many as the budget allows. None if those are fewer than `least_steps`."""
        affordable = math.floor(self._costs.affordable_steps(setting.batch, budget))
        if affordable < max(1.0, least_steps):
            return None
        trial = self._climb.trial(setting, min(steps, affordable))
        return replace(trial, steps=min(trial.steps, affordable)) if trial.steps >= least_steps else None
