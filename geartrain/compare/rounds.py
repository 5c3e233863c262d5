"""Decides between the rounds of a comparison which runs come next, and how many steps each of them gets.

With a target, all strategies get equal time. A run is not stopped by a clock, because one that reads it cannot be
replayed on other networks. Its time is converted to steps instead, and if these were too few, it runs again with more.

A decision rests only on the results of whole rounds, and is saved before the next one begins. So it does not depend on
the order in which runs finish, or on an interruption.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Hashable, Mapping, Sequence
from dataclasses import replace
from statistics import median_low

from geartrain.compare.grid import Adjustments, Grid, Job, folder_name, lr_search_key
from geartrain.compare.retiming import training_key
from geartrain.compare.trials.planning import next_trials
from geartrain.compare.tuner import next_lr_scales, step_limit
from geartrain.core.results.run_result import RunResult, RunSetup
from geartrain.reports.entries import Entry, best_entry, group_runs, lr_scale_at_edge, tuning_searches
from geartrain.reports.equal_time import cut_short_before, is_short_of, time_of_slowest, time_to_lose

_EXTENSION_MARGIN = 1.1
"""A run that needs more time gets this multiple of the estimated steps, so that it rarely runs a third time."""

_TUNING_MARGIN = 1.5
"""Another learning rate or batch size first gets this multiple of the steps in which it could equal the best one."""

_SearchKey = tuple[str, str, int]


def _search_key(setup: RunSetup) -> _SearchKey:
    return setup.strategy, setup.cluster, setup.workers


def waiting_runs(grid: Grid) -> set[str]:
    """Return the names of the runs that get their steps only when their strategy has a time to beat.

    With a target, each strategy begins with its middle batch size, and the learning rate nearest to the task's.
    """
    if not grid.options.has_target:
        return set()
    searches: dict[_SearchKey, list[Job]] = {}
    for job in grid.jobs:
        if not job.is_baseline and not job.options.is_trial:
            searches.setdefault(_search_key(job.setup), []).append(job)
    waiting = set()
    for jobs in searches.values():
        batch = median_low({job.setup.batch for job in jobs})
        added = grid.adjustments.added_lr_scales.get((*_search_key(jobs[0].setup), batch), ())
        scales = [job.setup.lr_scale for job in jobs if job.setup.batch == batch and job.setup.lr_scale not in added]
        lr_scale = min(scales, key=lambda scale: abs(math.log(scale or 1.0)))
        waiting |= {job.name for job in jobs if (job.setup.batch, job.setup.lr_scale) != (batch, lr_scale)}
    return waiting - grid.adjustments.step_limits.keys()


def next_round(grid: Grid, results: Sequence[RunResult]) -> Grid | None:
    """Return the grid with further runs or steps, or None if the comparison is complete.

    Args:
        results: Those of all runs of `grid`, except for the `waiting_runs`.
    """
    decisions: list[Callable[[Grid, Sequence[RunResult]], Adjustments]] = [_widen_searches]
    if grid.options.has_target:
        decisions = [_start_waiting_runs, _extend_runs, _widen_searches]
    compared = [run for run in results if not run.setup.is_trial]
    for decide in decisions:
        adjustments = decide(grid, compared)
        if adjustments != grid.adjustments:
            return replace(grid, adjustments=adjustments)

    trials = next_trials(grid, results) if grid.options.has_target else []
    if not trials:
        return None
    all_trials = (*grid.adjustments.trials, *trials)
    return replace(grid, adjustments=replace(grid.adjustments, trials=all_trials))


def _start_waiting_runs(grid: Grid, results: Sequence[RunResult]) -> Adjustments:
    """Give the waiting runs only the steps in which they could beat the best setting of their strategy."""
    leaders = {_search_key(search[0].runs[0].setup): best_entry(search) for search in tuning_searches(results)}
    waiting = waiting_runs(grid)
    jobs = [job for job in grid.jobs if job.name in waiting]
    limits = {}
    for job in jobs:
        leader = leaders[_search_key(job.setup)]
        limits[job.name] = grid.options.steps
        if leader.statistics("steps_to_target") and not leader.runs[0].memory.shortage:
            steps = max(run.quality.steps_to_target or 0.0 for run in leader.runs)
            # A larger batch has no shorter steps, and a smaller one at best proportionally shorter ones.
            steps *= max(1.0, leader.batch / job.setup.batch)
            limits[job.name] = _next_evaluation(job, _TUNING_MARGIN * steps, grid.options.steps)
    return _with_step_limits(grid, jobs, limits)


def _extend_runs(grid: Grid, results: Sequence[RunResult]) -> Adjustments:
    """Give more steps to the runs that ended while they could still win."""
    needed: dict[str, float] = {}
    for group in group_runs(results):
        needed |= _needed_times(group.runs)
    missed = {folder_name(run.setup): run for run in results if run.timing.time_to_target is None and not run.error}
    jobs = [job for job in grid.jobs if job.name in missed]
    limits = {}
    for job in jobs:
        time = missed[job.name].learning_time
        if time < needed.get(job.name, 0.0) and job.options.steps < grid.most_steps:
            steps = job.options.steps * needed[job.name] / time if time > 0 else math.inf
            limits[job.name] = _next_evaluation(job, _EXTENSION_MARGIN * steps, grid.most_steps)
    return _with_step_limits(grid, jobs, limits)


def _needed_times(runs: Sequence[RunResult]) -> dict[str, float]:
    """Return the seconds that runs on one cluster need before they have lost, by name. Others need no more."""
    searches = tuning_searches(runs)
    reached = [best_entry(search) for search in searches if best_entry(search).statistics("time_to_target")]
    needed: dict[str, float] = {}
    for search in searches:
        if not reached:
            seconds = time_of_slowest(runs)
            for entry in search:
                if entry.may_reach_target_later:
                    needed |= {folder_name(run.setup): seconds for run in entry.runs if is_short_of(run, seconds)}
            continue
        mean_time = _time_to_beat(best_entry(search), reached)
        for entry in cut_short_before(search, mean_time):
            # The mean over the seeds decides, so those that were fast leave more time to the others.
            missed = [run for run in entry.runs if run.timing.time_to_target is None]
            remaining = len(entry.runs) * mean_time - sum(run.timing.time_to_target or 0.0 for run in entry.runs)
            needed |= {folder_name(run.setup): remaining / len(missed) for run in missed}
    return needed


def _time_to_beat(best: Entry, reached: Sequence[Entry]) -> float:
    """Return the mean time after which any setting of a strategy has lost. `best` is its best one so far."""
    if best.statistics("time_to_target"):
        return time_to_lose(best, beyond_spread=False)
    baselines = [entry for entry in reached if entry.workers == best.workers]
    if not baselines:  # it competes with the most workers, which a verdict ranks
        most_workers = max(entry.workers for entry in reached)
        baselines = [entry for entry in reached if entry.workers == most_workers]
    return time_to_lose(min(baselines, key=lambda entry: entry.least_time_to_target), beyond_spread=True)


def _next_evaluation(job: Job, steps: float, most_steps: int) -> int:
    return step_limit(steps, most_steps, job.options.targets, job.setup.steps_per_period)


def _with_step_limits(grid: Grid, jobs: Sequence[Job], limits: Mapping[str, int]) -> Adjustments:
    """Add `limits`. Those of `jobs` that may share a training all get their highest one, so that they still do."""
    highest: dict[Hashable, int] = {}
    for job in jobs:
        if job.name in limits:
            key = training_key(job) or job.name
            highest[key] = max(highest.get(key, 0), limits[job.name])
    step_limits = dict(grid.adjustments.step_limits)
    for job in jobs:
        key = training_key(job) or job.name
        if key in highest:
            step_limits[job.name] = highest[key]
    return replace(grid.adjustments, step_limits=step_limits)


def _widen_searches(grid: Grid, results: Sequence[RunResult]) -> Adjustments:
    """Add the tuner's next scale to each learning-rate search whose best scale is at its edge."""
    if not grid.lr_scales:
        return grid.adjustments
    added = dict(grid.adjustments.added_lr_scales)
    for search in tuning_searches(results):
        edge = lr_scale_at_edge(search)
        if edge is None:
            continue
        key = lr_search_key(best_entry(search).runs[0].setup)
        tried = [*grid.lr_scales, *added.get(key, ())]
        for scale in next_lr_scales(edge):
            if scale < edge == min(tried) or scale > edge == max(tried):
                added[key] = (*added.get(key, ()), scale)
    return replace(grid.adjustments, added_lr_scales=added)
