"""Tunes one worker alone, the baseline of every speedup to a target."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from geartrain.compare.grid import Grid
from geartrain.compare.trials.climb import SEED_LIMIT, TIME_MARGIN, Climb, TrialSetting
from geartrain.compare.trials.costs import TrialCosts
from geartrain.compare.tuner import next_lr_scales
from geartrain.core.results.run_result import ONE_WORKER, RunResult
from geartrain.reports.entries import Entry, best_entries, best_entry, tuning_searches
from geartrain.reports.loader import TuningTrial
from geartrain.reports.tuning import can_vary_batch

_SAMPLE_MARGIN = 1.5
"""Until a trial has reached the target, each gets this multiple of the samples that the best strategy needed."""


class OneWorkerTuning:
    """Decides on the next trials of one worker, for clusters with the same machines.

    Args:
        reference: The best distributed entry on any of them. The trials are planned for its cluster.
        results: All runs on these clusters.

    Attributes:
        budget, spent: What the trials may cost, and what they have cost so far.
    """

    def __init__(self, grid: Grid, reference: Entry, results: Sequence[RunResult]) -> None:
        self._grid = grid
        self._reference = reference
        self._compared = [run for run in results if not run.setup.is_trial]
        cluster = reference.runs[0].setup.cluster
        history = [trial for trial in grid.adjustments.trials if (trial.cluster, trial.workers) == (cluster, 1)]
        own = [run for run in results if (run.setup.cluster, run.setup.strategy) == (cluster, ONE_WORKER)]

        baseline = reference.runs[0].baseline
        assert baseline is not None, "a reference has a baseline"
        step_times = {reference.batch: baseline.step_time}
        step_times |= {run.setup.batch: run.timing.step_time for run in own if run.timing.step_time}
        self._costs = TrialCosts(grid, step_times)
        template = history[0] if history else TuningTrial(cluster=cluster, strategy=reference.strategy, workers=1)
        self._climb = Climb(grid, template, tuning_searches(own)[0] if own else [], self._costs)

        num_clusters = len({run.setup.cluster for run in self._compared})
        self.budget = grid.one_worker_budget * sum(self._costs.of_run(run) for run in self._compared) / num_clusters
        self.spent = self._costs.spent(history, own)
        self._remaining = self.budget - self.spent

    @property
    def best(self) -> Entry | None:
        """The runs of the fastest setting, or None if none has reached the target."""
        reached = [entry for entry in self._climb.entries if entry.statistics("time_to_target")]
        return best_entry(reached) if reached else None

    def next_trials(self) -> list[TuningTrial]:
        """Return the first trial, or a challenger of the best one, or the repetitions of that, or nothing."""
        if not self._climb.entries:
            return [self._first_trial()]
        leader = self._climb.leader
        if not leader.succeeded:
            return self._after_failures()
        challenger = self._challenger(leader)
        if challenger is not None:
            return [challenger]
        if leader.statistics("time_to_target"):
            return self._repetitions()
        return self._longer_runs(leader)

    def _first_trial(self) -> TuningTrial:
        reference = self._reference
        batch = reference.batch
        # A smaller batch needs more steps, which a learning-rate schedule may not have.
        if self._grid.options.schedule_steps is None and can_vary_batch(reference):
            batch = max(1, batch // reference.workers)
        steps = min(self._steps_for_samples(batch), self._affordable_steps_per_seed(batch))
        return self._climb.trial(TrialSetting(batch, reference.lr_scale or 1.0), steps)

    def _after_failures(self) -> list[TuningTrial]:
        """Halve the learning rate while every trial diverges. No other error would go away."""
        first_runs = self._climb.first_runs
        lowest = min(first_runs, key=lambda setting: setting.lr_scale)
        lr_scale = min(next_lr_scales(lowest.lr_scale))
        steps = min(self._steps_for_samples(lowest.batch), self._affordable_steps_per_seed(lowest.batch))
        if not first_runs[lowest].runs[0].diverged or lr_scale > lowest.lr_scale or steps < 1:
            return []
        return [self._climb.trial(TrialSetting(lowest.batch, lr_scale), steps)]

    def _challenger(self, leader: Entry) -> TuningTrial | None:
        """Return the most promising trial that has not lost to `leader`, and that the budget allows."""
        time_to_beat = leader.statistics("time_to_target")
        for setting in self._climb.challengers():
            steps = self._steps_for_samples(setting.batch)
            if time_to_beat is not None:
                steps = self._climb.steps_in(TIME_MARGIN * time_to_beat.mean, setting.batch)
            if self._costs.of_trial(setting.batch, min(steps, self._climb.most_steps)) > self._remaining:
                continue
            trial = self._climb.trial(setting, steps)
            cost = self._costs.of_trial(setting.batch, trial.steps)
            # Whichever of the two wins must still be repeated with the other seeds.
            reserve = max((len(self._grid.seeds) - 1) * cost, self._climb.reserve_for_other_seeds())
            if self._climb.is_new(trial) and cost + reserve <= self._remaining:
                return trial
        return None

    def _repetitions(self) -> list[TuningTrial]:
        """Repeat the best trial with the other seeds, and then any trial that was faster than their mean."""
        seeds = self._grid.seeds
        repeated = [entry for entry in self._climb.entries if len(entry.runs) == len(seeds)]
        times = [entry.least_time_to_target for entry in repeated if entry.statistics("time_to_target")]
        faster = []
        for entry in self._climb.entries:
            time = entry.statistics("time_to_target")
            if len(entry.runs) < len(seeds) and time and time.mean < min(times, default=math.inf):
                faster.append(entry)
        if not faster:
            return []
        best = best_entry(faster)
        if repeated and (len(seeds) - 1) * self._costs.of_trial(best.batch, best.runs[0].steps) > self._remaining:
            return []
        trial = self._climb.trial(TrialSetting.of(best), SEED_LIMIT * best.runs[0].steps)
        return [replace(trial, seed=seed) for seed in seeds[1:]]

    def _longer_runs(self, leader: Entry) -> list[TuningTrial]:
        """No trial has reached the target, so spend the rest on the one that came closest, with all seeds."""
        seeds = self._grid.seeds
        if len(seeds) > 1 and any(len(entry.runs) > 1 for entry in self._climb.entries):
            return []
        steps = self._climb.steps_in(self._longest_time(), leader.batch)
        trial = self._climb.trial(TrialSetting.of(leader), min(steps, self._affordable_steps_per_seed(leader.batch)))
        earlier_steps = leader.runs[0].setup.max_steps
        if trial.steps > TIME_MARGIN * earlier_steps:
            return [replace(trial, seed=seed) for seed in seeds]
        return [replace(trial, seed=seed, steps=earlier_steps) for seed in seeds[1:]]

    def _steps_for_samples(self, batch: int) -> float:
        steps = max(run.steps for run in self._reference.runs)
        return _SAMPLE_MARGIN * steps * max(1.0, self._reference.batch / batch)

    def _longest_time(self) -> float:
        """Return the time that one worker needs to show any speedup up to a linear one, on the slowest network."""
        seconds = max(entry.least_time_to_target for entry in best_entries(self._compared))
        if self._reference.statistics("time_to_target"):
            seconds *= self._reference.workers
        return TIME_MARGIN * seconds

    def _affordable_steps_per_seed(self, batch: int) -> float:
        return self._costs.affordable_steps(batch, self._remaining / len(self._grid.seeds))
