"""Decides whose trials come next, and divides the budget.

One worker is tuned first, for up to `Grid.one_worker_budget` times the cost of the compared runs. The leading
strategies then take turns. A verdict says if the budget has ended either search.
"""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from dataclasses import replace

from geartrain.compare.grid import Grid
from geartrain.compare.retiming import machines_key, training_key
from geartrain.compare.trials.one_worker import OneWorkerTuning
from geartrain.compare.trials.strategy import StrategyTuning
from geartrain.core.results.run_result import RunResult
from geartrain.core.task.definition import data_sources
from geartrain.reports.entries import Entry, best_entries, best_entry
from geartrain.reports.loader import TuningTrial
from geartrain.reports.tuning import leading_entries

_STRATEGY_SHARE = 0.5
"""The strategies get this part of one worker's budget plus its cost. By default, that adds half to a comparison."""


def has_sharded_data(grid: Grid) -> bool:
    """Return whether each process of a launch has only a part of the training data."""
    task = grid.runs[0].task
    source = None if task is None else data_sources(task).get("train_data")
    return source is not None and source.is_shard


def next_trials(grid: Grid, results: Sequence[RunResult]) -> list[TuningTrial]:
    """Return the trials of the next round, or none if the tuning has ended or does not apply.

    Args:
        results: Those of all runs so far. The compared ones need no more steps.
    """
    if not grid.one_worker_budget or has_sharded_data(grid):
        return []
    # Clusters that differ only in their network get the same trials, so that each is trained once and replayed.
    groups: dict[Hashable, list[RunResult]] = {}
    for run in results:
        if not (run.setup.is_single or run.setup.is_trial or run.setup.has_clients):
            groups.setdefault(machines_key(run.setup), []).append(run)
    trials = []
    for compared in groups.values():
        reference = _reference(compared)
        if reference is None:
            continue
        clusters = list(dict.fromkeys(run.setup.cluster for run in compared))
        on_clusters = [run for run in results if run.setup.cluster in clusters]
        one_worker = OneWorkerTuning(grid, reference, on_clusters)
        for trial in one_worker.next_trials() or _next_strategy_trials(grid, one_worker, on_clusters, clusters):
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


def _next_strategy_trials(
    grid: Grid, one_worker: OneWorkerTuning, results: Sequence[RunResult], clusters: Sequence[str]
) -> list[TuningTrial]:
    """Return a challenger of the strategy that has tried the fewest settings, or else a repetition, or nothing."""
    leaders = []
    for cluster in clusters:
        leaders += leading_entries([run for run in results if run.setup.cluster == cluster])
    leaders.sort(key=lambda entry: entry.least_time_to_target)
    tunings = []
    spent: dict[tuple[str, int], float] = {}
    for entry in leaders:
        tuning = StrategyTuning(grid, entry, [run for run in results if run.setup.cluster == entry.cluster])
        first = TuningTrial(cluster=entry.cluster, strategy=entry.strategy, workers=entry.workers, batch=entry.batch)
        num_trainings = 1 if training_key(grid.trial_job(first)) else len(clusters)
        tunings.append((tuning, num_trainings))
        spent.setdefault((entry.strategy, entry.workers), num_trainings * tuning.spent)

    remaining = _STRATEGY_SHARE * (one_worker.budget + one_worker.spent) - sum(spent.values())
    reserve = max((num_trainings * tuning.reserve for tuning, num_trainings in tunings), default=0.0)
    for tuning, num_trainings in sorted(tunings, key=lambda item: item[0].num_settings):
        if trial := tuning.challenger((remaining - reserve) / num_trainings, one_worker.best):
            return [trial]
    for tuning, num_trainings in tunings:
        if trial := tuning.repetition(remaining / num_trainings):
            return [trial]
    return []
