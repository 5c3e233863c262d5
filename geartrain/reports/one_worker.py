"""Reads the trials with which `compare` has tuned one worker. It tunes on the first seed, and repeats only the best."""

from __future__ import annotations

import math
from collections.abc import Sequence

from geartrain.reports.entries import Entry, best_entry, lr_scale_at_edge
from geartrain.reports.equal_time import cut_short_before, time_tolerance

_LUCK_OF_ONE_SEED = 1.25
"""Up to this factor, the first seed's time to the target may stand for the mean over all seeds. A heuristic."""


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
    if can_vary_batch(leader) and (leader.batch == max(batches) or 1 < leader.batch == min(batches)):
        return False

    best = best_entry(trials)
    best_time = best.least_time_to_target if best.statistics("time_to_target") else math.inf
    for trial in trials:
        time = trial.statistics("time_to_target")
        if time is not None and _LUCK_OF_ONE_SEED * time.mean < best_time:
            return False
    return True
