"""Reads the trials with which `compare` has tuned. It tunes on the first seed, and repeats only the best."""

from __future__ import annotations

import math
from collections.abc import Sequence

from geartrain.core.results.run_result import TUNED_SUFFIX, RunResult
from geartrain.reports.entries import Entry, best_entries, best_entry, lr_scale_at_edge, tuning_searches
from geartrain.reports.equal_time import cut_short_before, time_tolerance

_LUCK_OF_ONE_SEED = 1.25
"""Up to this factor, the first seed's time to the target may stand for the mean over all seeds. A heuristic."""

_LEADING_FACTOR = 2
_MAX_LEADERS = 3
"""A strategy is tuned if it is among this many best ones, and within `_LEADING_FACTOR` of the first's time (chosen)."""


def leading_entries(runs: Sequence[RunResult]) -> list[Entry]:
    """Return the best entries of the strategies that are worth tuning, the first one first. `runs` share a cluster."""
    distributed = [run for run in runs if run.setup.workers > 1 and not run.setup.is_trial]
    entries = [entry for entry in best_entries(distributed) if entry.statistics("step_time")]
    reached = [entry for entry in entries if entry.statistics("time_to_target")]
    workers = max((entry.workers for entry in reached or entries), default=0)  # as in the ranking
    ranked = [entry for entry in reached or entries if entry.workers == workers]
    if not reached:
        return [best_entry(ranked)] if ranked else []
    ranked.sort(key=lambda entry: entry.least_time_to_target)
    limit = _LEADING_FACTOR * ranked[0].least_time_to_target
    return [entry for entry in ranked[:_MAX_LEADERS] if entry.least_time_to_target <= limit]


def runs_of_strategy(given: Entry, runs: Sequence[RunResult]) -> list[RunResult]:
    """Return the compared runs and the trials with the strategy and the workers of `given`. `runs` share a cluster."""
    names = (given.strategy, given.strategy + TUNED_SUFFIX)
    return [run for run in runs if run.setup.strategy in names and run.setup.workers == given.workers]


def tried_settings(given: Entry, runs: Sequence[RunResult]) -> list[Entry]:
    """Return an entry for each setting of the strategy of `given`: those of the user, and then its trials."""
    own = [run.with_setup(lr_scale=run.setup.lr_scale or 1.0) for run in runs_of_strategy(given, runs)]
    entries: dict[tuple[int, float | None], Entry] = {}
    for search in tuning_searches(own):
        for entry in search:
            earlier = entries.get((entry.batch, entry.lr_scale))
            # A trial repeats a setting of the user if that had too few steps, here or on another network.
            if earlier is None or earlier.runs[0].may_reach_target_later:
                entries[entry.batch, entry.lr_scale] = entry
    return list(entries.values())


def on_first_seed(trials: Sequence[Entry]) -> list[Entry]:
    """Return each trial with only the run that all of them have, which is what they are ranked by.

    The best learning rate of one seed is often barely stable. If the other seeds have shown that, their result counts.
    """
    entries = []
    for trial in trials:
        run = trial.runs[0]
        mean = trial.statistics("time_to_target")
        if run.timing.time_to_target is not None and not any(other.interrupted for other in trial.runs):
            if mean is None and len(trial.runs) > 1:
                run = run.replace(error="another seed has missed the target", diverged=True)
            elif mean is not None and mean.mean > _LUCK_OF_ONE_SEED * run.least_time_to_target:
                run = run.with_timing(time_to_target=mean.mean)
        entries.append(Entry((run,)))
    return entries


def can_vary_batch(trial: Entry) -> bool:
    """Return whether the batch size matters. A step on a graph, for example, uses all the data."""
    return trial.runs[0].setup.samples_per_step == trial.batch


def cut_short_trials(trials: Sequence[Entry]) -> list[Entry]:
    """Return the trials that ended clearly before the best one reached the target, on the first seed."""
    first_runs = on_first_seed(trials)
    leader = best_entry(first_runs)
    if not leader.statistics("time_to_target"):
        return []
    return cut_short_before(first_runs, leader.least_time_to_target / (1 + time_tolerance(leader.runs[0])))


def is_tuned(trials: Sequence[Entry]) -> bool:
    """Return whether the best trial has beaten a lower and a higher learning rate and batch size, in equal time."""
    if not trials or cut_short_trials(trials):
        return False
    first_runs = on_first_seed(trials)
    leader = best_entry(first_runs)
    scales = {trial.lr_scale for trial in trials if trial.batch == leader.batch}
    if len(scales) == 1 or lr_scale_at_edge(first_runs) is not None:
        return False
    batches = [trial.batch for trial in trials]
    if can_vary_batch(leader) and (leader.batch == max(batches) or leader.workers < leader.batch == min(batches)):
        return False

    best = best_entry(trials)
    best_time = best.least_time_to_target if best.statistics("time_to_target") else math.inf
    for trial in trials:
        time = trial.statistics("time_to_target")
        if time is not None and _LUCK_OF_ONE_SEED * time.mean < best_time:
            return False
    return True
