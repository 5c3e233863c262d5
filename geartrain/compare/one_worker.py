"""Tunes the batch size and the learning rate of one worker alone, the baseline of every speedup to a target.

It is the hill climbing of `tuner.py`, with one trial in each round of the comparison, so that trials are saved, resumed
and distributed like all other runs. A trial uses the first seed, and gets the time in which the best one so far reached
the target. The best setting is then repeated with the other seeds.

The trials together may cost `Grid.one_worker_budget` times as much as the compared runs. The most promising ones come
first, and a verdict says if the budget has ended the search.
"""

from __future__ import annotations

import math
import sys
from collections.abc import Hashable, Sequence
from dataclasses import dataclass, replace

from geartrain.compare.grid import Grid
from geartrain.compare.retiming import machines_key
from geartrain.compare.tuner import next_lr_scales, step_limit
from geartrain.compare.work import WorkModel
from geartrain.core.results.run_result import ONE_WORKER, RunResult
from geartrain.core.task.definition import data_sources, num_eval_samples
from geartrain.reports.entries import Entry, best_entries, best_entry, tuning_searches
from geartrain.reports.loader import OneWorkerTrial
from geartrain.reports.one_worker import can_vary_batch, cut_short_trials, on_first_seed
from geartrain.trainer.loop.early_stopping import FIRST_EVAL_INTERVAL

_BATCH_FACTOR = 4
"""The ratio of neighboring batch sizes. The time to a target is flat near its minimum, so finer steps gain little."""

_TIME_MARGIN = 1.1
"""A trial gets this multiple of the time to beat, because its step time is only an estimate."""

_SAMPLE_MARGIN = 1.5
"""Until a trial has reached the target, each gets this multiple of the samples that the best strategy needed."""

# Another seed of the best setting, in multiples of the steps of the first: what the budget keeps for it, and its limit.
_SEED_RESERVE = 1.5
_SEED_LIMIT = 3

# The cost of starting and saving a run.
_SIMULATED_START_SECONDS = 0.1
_REAL_START_SECONDS = 0.5

_MAX_EXCHANGES_PER_STEP = 3
"""Further messages of a step add little to the cost of simulating it, and must not inflate the budget."""

_MEASURING_STEPS = 100
"""What it costs to measure the operators for another batch size."""


@dataclass(frozen=True)
class _TrialSetting:
    batch: int
    lr_scale: float


def _setting_of(entry: Entry) -> _TrialSetting:
    return _TrialSetting(entry.batch, entry.lr_scale or 1.0)


def has_sharded_data(grid: Grid) -> bool:
    """Return whether each process of a launch has only a part of the training data."""
    task = grid.runs[0].task
    source = None if task is None else data_sources(task).get("train_data")
    return source is not None and source.is_shard


def next_trials(grid: Grid, results: Sequence[RunResult]) -> list[OneWorkerTrial]:
    """Return the trials of the next round, or none if the tuning has ended or does not apply.

    Args:
        results: Those of all runs so far. The compared ones need no more steps.
    """
    if not grid.one_worker_budget or has_sharded_data(grid):
        return []
    # Clusters that differ only in their network get the same trials, so that each is trained once and replayed.
    groups: dict[Hashable, list[RunResult]] = {}
    for run in results:
        if not run.setup.is_single and not run.setup.has_clients:
            groups.setdefault(machines_key(run.setup), []).append(run)
    trials = []
    for compared in groups.values():
        reference = _reference(compared)
        if reference is None:
            continue
        clusters = list(dict.fromkeys(run.setup.cluster for run in compared))
        on_clusters = [run for run in results if run.setup.cluster in clusters]
        for trial in _Tuning(grid, reference, on_clusters).next_trials():
            trials += [replace(trial, cluster=cluster) for cluster in clusters]
    return trials


def _reference(runs: Sequence[RunResult]) -> Entry | None:
    """Return the best distributed entry, or None if there is none whose model fits on one worker."""
    entries = []
    for entry in best_entries(runs):
        baseline = entry.runs[0].baseline
        if entry.workers > 1 and entry.statistics("step_time") and baseline is not None and baseline.fits:
            entries.append(entry)
    return best_entry(entries) if entries else None


class _Tuning:
    """Decides on the next trials for clusters with the same machines.

    Args:
        reference: The best distributed entry on any of them. The trials are planned for its cluster.
        results: All runs on these clusters.
    """

    def __init__(self, grid: Grid, reference: Entry, results: Sequence[RunResult]) -> None:
        self._grid = grid
        self._reference = reference
        self._cluster = reference.runs[0].setup.cluster
        self._is_simulated = grid.runs[0].engine == "simulated"
        self._compared = [run for run in results if run.setup.strategy != ONE_WORKER]
        self._history = [trial for trial in grid.adjustments.one_worker_trials if trial.cluster == self._cluster]
        own = [run for run in results if run.setup.strategy == ONE_WORKER and run.setup.cluster == self._cluster]
        self._entries: list[Entry] = tuning_searches(own)[0] if own else []
        self._first_runs = {_setting_of(entry): entry for entry in on_first_seed(self._entries)}

        baseline = reference.runs[0].baseline
        assert baseline is not None, "a reference has a baseline"
        self._step_times = {reference.batch: baseline.step_time}
        for run in own:
            if run.timing.step_time:
                self._step_times[run.setup.batch] = run.timing.step_time
        self._num_eval_samples = num_eval_samples(grid.runs[0].training_task()) or 0
        self._work_model = WorkModel(grid.traced, self._num_eval_samples)
        self._remaining = self._budget() - self._spent(own)

    def next_trials(self) -> list[OneWorkerTrial]:
        """Return the first trial, or a challenger of the best one, or the repetitions of that, or nothing."""
        if not self._entries:
            return [self._first_trial()]
        leader = best_entry(list(self._first_runs.values()))
        if not leader.succeeded:
            return self._after_failures()
        challenger = self._challenger(leader)
        if challenger is not None:
            return [challenger]
        if leader.statistics("time_to_target"):
            return self._repetitions()
        return self._longer_runs(leader)

    # --- trials ---

    def _first_trial(self) -> OneWorkerTrial:
        reference = self._reference
        batch = reference.batch
        # A smaller batch needs more steps, which a learning-rate schedule may not have.
        if self._grid.options.schedule_steps is None and can_vary_batch(reference):
            batch = max(1, batch // reference.workers)
        setting = _TrialSetting(batch, reference.lr_scale or 1.0)
        return self._trial(setting, min(self._steps_for_samples(batch), self._affordable_steps_per_seed(batch)))

    def _after_failures(self) -> list[OneWorkerTrial]:
        """Halve the learning rate while every trial diverges. No other error would go away."""
        lowest = min(self._first_runs, key=lambda setting: setting.lr_scale)
        lr_scale = min(next_lr_scales(lowest.lr_scale))
        steps = min(self._steps_for_samples(lowest.batch), self._affordable_steps_per_seed(lowest.batch))
        if not self._first_runs[lowest].runs[0].diverged or lr_scale > lowest.lr_scale or steps < 1:
            return []
        return [self._trial(_TrialSetting(lowest.batch, lr_scale), steps)]

    def _challenger(self, leader: Entry) -> OneWorkerTrial | None:
        """Return the most promising trial that has not lost to `leader`, and that the budget allows."""
        time_to_beat = leader.statistics("time_to_target")
        settings = [setting for setting in self._neighbors(leader) if setting not in self._first_runs]
        settings += [_setting_of(entry) for entry in cut_short_trials(self._entries)]
        for setting in settings:
            steps = self._steps_for_samples(setting.batch)
            if time_to_beat is not None:
                steps = self._steps_in(_TIME_MARGIN * time_to_beat.mean, setting.batch)
            if self._cost(setting.batch, min(steps, self._most_steps)) > self._remaining:
                continue
            earlier = self._first_runs.get(setting)
            trial = self._trial(setting, steps)
            if earlier is not None and (earlier.runs[0].error or trial.steps <= earlier.runs[0].setup.max_steps):
                continue
            cost = self._cost(setting.batch, trial.steps)
            # Whichever of the two wins must still be repeated with the other seeds.
            reserve = max((len(self._grid.seeds) - 1) * cost, self._reserve_for_other_seeds(leader))
            if cost + reserve <= self._remaining:
                return trial
        return None

    def _neighbors(self, leader: Entry) -> list[_TrialSetting]:
        """Return the settings next to that of `leader`, the most promising first."""
        best = _setting_of(leader)
        rates = [_TrialSetting(best.batch, lr_scale) for lr_scale in next_lr_scales(best.lr_scale)]
        if not can_vary_batch(leader):
            return rates

        # Another batch size tries the next learning rate in the direction of the batch, and then the same one.
        batches = [setting.batch for setting in self._first_runs]
        smaller = max((batch for batch in batches if batch < best.batch), default=max(1, best.batch // _BATCH_FACTOR))
        larger = min((batch for batch in batches if batch > best.batch), default=best.batch * _BATCH_FACTOR)
        sizes = [_TrialSetting(larger, 2 * best.lr_scale), _TrialSetting(larger, best.lr_scale)]
        if smaller < best.batch:
            sizes += [_TrialSetting(smaller, best.lr_scale / 2), _TrialSetting(smaller, best.lr_scale)]
        sizes = [setting for setting in sizes if self._can_run(setting.batch)]
        if batches.count(best.batch) > 1:  # a search for the learning rate that has begun is finished first
            return rates + sorted(sizes, key=self._expected_time)
        return sorted(rates + sizes, key=self._expected_time)

    def _can_run(self, batch: int) -> bool:
        """Return False if a trial has shown that the batch does not fit, or that the task rejects it."""
        for entry in self._first_runs.values():
            run = entry.runs[0]
            if entry.batch == batch and (run.memory.shortage or (run.error and not run.diverged)):
                return False
        return True

    def _expected_time(self, setting: _TrialSetting) -> float:
        """Return the time to the target up to a factor, if the steps fall with the square root of the batch size."""
        return self._step_time(setting.batch) / math.sqrt(setting.batch)

    def _repetitions(self) -> list[OneWorkerTrial]:
        """Repeat the best trial with the other seeds, and then any trial that was faster than their mean."""
        repeated = [entry for entry in self._entries if len(entry.runs) == len(self._grid.seeds)]
        times = [entry.least_time_to_target for entry in repeated if entry.statistics("time_to_target")]
        faster = []
        for entry in self._entries:
            time = entry.statistics("time_to_target")
            if len(entry.runs) < len(self._grid.seeds) and time and time.mean < min(times, default=math.inf):
                faster.append(entry)
        if not faster:
            return []
        best = best_entry(faster)
        cost = (len(self._grid.seeds) - 1) * self._cost(best.batch, best.runs[0].steps)
        if repeated and cost > self._remaining:
            return []
        trial = self._trial(_setting_of(best), _SEED_LIMIT * best.runs[0].steps)
        return [replace(trial, seed=seed) for seed in self._grid.seeds[1:]]

    def _longer_runs(self, leader: Entry) -> list[OneWorkerTrial]:
        """No trial has reached the target, so spend the rest on the one that came closest, with all seeds."""
        if len(self._grid.seeds) > 1 and any(len(entry.runs) > 1 for entry in self._entries):
            return []
        steps = min(self._steps_in(self._longest_time(), leader.batch), self._affordable_steps_per_seed(leader.batch))
        earlier_steps = leader.runs[0].setup.max_steps
        trial = self._trial(_setting_of(leader), steps)
        if trial.steps > _TIME_MARGIN * earlier_steps:
            return [replace(trial, seed=seed) for seed in self._grid.seeds]
        return [replace(trial, seed=seed, steps=earlier_steps) for seed in self._grid.seeds[1:]]

    def _trial(self, setting: _TrialSetting, steps: float) -> OneWorkerTrial:
        """Return a trial on the first seed, which ends at the first evaluation after `steps`."""
        trial = OneWorkerTrial(
            cluster=self._cluster,
            strategy=self._history[0].strategy if self._history else self._reference.strategy,
            batch=setting.batch,
            lr_scale=setting.lr_scale,
            seed=self._grid.seeds[0],
            steps=1,
        )
        job = self._grid.one_worker_job(trial)
        return replace(
            trial, steps=step_limit(steps, self._most_steps, job.options.targets, job.setup.steps_per_period)
        )

    # --- steps ---

    @property
    def _most_steps(self) -> int:
        """Only the budget and the end of a schedule limit a trial, since a small batch needs many more steps."""
        options = self._grid.options
        if options.schedule_steps is None:
            return sys.maxsize
        return max(options.schedule_steps, options.steps)

    def _steps_for_samples(self, batch: int) -> float:
        steps = max(run.steps for run in self._reference.runs)
        return _SAMPLE_MARGIN * steps * max(1.0, self._reference.batch / batch)

    def _steps_in(self, seconds: float, batch: int) -> float:
        return seconds / max(self._step_time(batch), 1e-12)

    def _longest_time(self) -> float:
        """Return the time that one worker needs to show any speedup up to a linear one, on the slowest network."""
        seconds = max(entry.least_time_to_target for entry in best_entries(self._compared))
        if self._reference.statistics("time_to_target"):
            seconds *= self._reference.workers
        return _TIME_MARGIN * seconds

    def _step_time(self, batch: int) -> float:
        """Return the seconds of a step of one worker, from a line through the two nearest known batch sizes."""
        nearest, *others = sorted(self._step_times, key=lambda known: abs(math.log(known / batch)))
        seconds = self._step_times[nearest]
        # The truth lies between a constant and a proportional time. Too low an estimate only gives a trial more steps.
        low, high = sorted([seconds, seconds * batch / nearest])
        if not others:
            return low
        slope = (self._step_times[others[0]] - seconds) / (others[0] - nearest)
        return min(max(seconds + slope * (batch - nearest), low), high)

    # --- costs: estimated CPU seconds of a simulation, or else seconds for which the machines are held ---

    def _budget(self) -> float:
        num_clusters = len({run.setup.cluster for run in self._compared})
        cost = sum(self._cost_of_run(run) for run in self._compared)
        return self._grid.one_worker_budget * cost / num_clusters

    def _spent(self, runs: Sequence[RunResult]) -> float:
        spent = sum(self._cost_of_run(run) for run in runs)
        # A trial that ran again with more steps has left no result, and had used all its steps.
        latest = {trial.key: trial for trial in self._history}
        for trial in self._history:
            if trial != latest[trial.key]:
                spent += self._cost(trial.batch, trial.steps)
        if self._reference.runs[0].setup.config.get("compute") == "measured":
            spent += sum(self._cost(batch, _MEASURING_STEPS) for batch in {trial.batch for trial in self._history})
        return spent

    def _cost_of_run(self, run: RunResult) -> float:
        setup = run.setup
        num_evaluations = len(run.quality.evaluations)
        if not self._is_simulated:
            return self._real_cost(run.steps * (run.timing.step_time or 0.0), num_evaluations)
        messages_of_all_reduce = max(1, 2 * (setup.workers - 1))
        exchanges = min(run.traffic.messages / messages_of_all_reduce, _MAX_EXCHANGES_PER_STEP)
        work = self._work_model.work(setup.workers, setup.batch, run.steps, num_evaluations, exchanges)
        return _SIMULATED_START_SECONDS + work

    def _cost(self, batch: int, steps: float) -> float:
        num_evaluations = steps / (self._grid.options.evaluate_every or FIRST_EVAL_INTERVAL)
        if not self._is_simulated:
            return self._real_cost(steps * self._step_time(batch), num_evaluations)
        return _SIMULATED_START_SECONDS + self._work_model.work(
            1, batch, steps, num_evaluations, exchanges_per_step=0.0
        )

    def _real_cost(self, training_time: float, num_evaluations: float) -> float:
        largest = max(self._step_times)
        evaluation_time = self._num_eval_samples * self._step_times[largest] / largest / 3  # only the forward pass
        return _REAL_START_SECONDS + training_time + num_evaluations * evaluation_time

    def _reserve_for_other_seeds(self, trial: Entry) -> float:
        num_runs = max(len(entry.runs) for entry in self._entries if _setting_of(entry) == _setting_of(trial))
        return (len(self._grid.seeds) - num_runs) * self._cost(trial.batch, _SEED_RESERVE * trial.runs[0].steps)

    def _affordable_steps_per_seed(self, batch: int) -> float:
        start = self._cost(batch, 0)
        return (self._remaining / len(self._grid.seeds) - start) / max(self._cost(batch, 1) - start, 1e-12)
