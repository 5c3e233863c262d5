"""Decides whether several workers are faster than one, and which tuning that answer rests on."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import replace

from geartrain.core.results.run_result import ONE_WORKER, TUNED_SUFFIX, RunResult
from geartrain.reports.entries import Entry, best_entry, time_per_sample, time_ratio
from geartrain.reports.equal_time import cut_short_before, earliest_stop, is_tie, time_tolerance
from geartrain.reports.tuning import cut_short_trials, is_tuned
from geartrain.reports.verdict import Scaling, ScalingKind, StopCause, TuningSummary


def timed_one_worker(ranking: Sequence[Entry]) -> Entry | None:
    """Return runs with only the step time of one worker alone, or None if that is missing or among the `ranking`."""
    if not ranking or any(entry.workers == 1 for entry in ranking):
        return None
    reference = next((entry for entry in ranking if entry.runs[0].is_exact), ranking[0])
    if reference.runs[0].setup.is_own_baseline:  # another strategy's baseline does other work than the best one
        reference = ranking[0]
    runs = []
    for run in reference.runs:
        if run.baseline is None or run.efficiency is None:
            return None
        setup = run.setup.replace(
            strategy=ONE_WORKER, workers=1, injects_faults=False, samples_per_step=run.setup.baseline_samples
        )
        alone = RunResult(setup=setup, steps=run.steps)
        alone = alone.with_timing(step_time=run.baseline.step_time, compute=run.baseline.step_time)
        if not run.baseline.fits:
            alone = alone.with_memory(shortage="out of memory")
        runs.append(alone)
    return Entry(tuple(runs))


def scaling_by_step_time(alone: Entry, ranking: Sequence[Entry]) -> Scaling | None:
    """Compare the throughput of several workers with that of one."""
    if alone.runs[0].memory.shortage:
        return Scaling(ScalingKind.ONE_WORKER_OUT_OF_MEMORY)
    best = next((entry for entry in ranking if entry.workers > 1), None)
    if best is None or (alone.strategy != ONE_WORKER and alone not in ranking):
        return None
    speedup = time_ratio(time_per_sample(alone.mean_run()), time_per_sample(best.mean_run()))
    if is_tie(1.0, speedup, time_tolerance(best.runs[0])):
        return _no_faster(speedup, is_bound=False)
    return Scaling(ScalingKind.FASTER, best.strategy, speedup)


def best_trial(trials: Sequence[Entry]) -> Entry | None:
    """Return the best of the trials that finished, if any did."""
    finished = [trial for trial in trials if trial.statistics("step_time")]
    return best_entry(finished) if finished else None


def summarize_tuning(searches: Sequence[Sequence[Entry]]) -> list[TuningSummary]:
    """Return how far each of these searches over batch sizes and learning rates has come."""
    return [
        TuningSummary(strategy=_tuned_name(search), num_settings=len(search), is_complete=is_tuned(search))
        for search in searches
        if search
    ]


def _tuned_name(search: Sequence[Entry]) -> str:
    return search[0].strategy.removesuffix(TUNED_SUFFIX)


def improved_entries(leaders: Sequence[Sequence[Entry]], num_seeds: int) -> list[Entry]:
    """Return the trials that clearly beat the given settings of their strategy with all seeds, the fastest first."""
    improved = []
    for search in leaders:
        reached = [entry for entry in search if len(entry.runs) == num_seeds and entry.statistics("time_to_target")]
        given = [entry.least_time_to_target for entry in reached if not entry.runs[0].setup.is_trial]
        best = best_entry(reached) if reached else None
        if best and not is_tie(best.least_time_to_target, min(given, default=math.inf)):
            improved.append(best)
    return sorted(improved, key=lambda entry: entry.least_time_to_target)


def scaling_to_target(
    ranking: Sequence[Entry], contenders: Sequence[Entry], trials: Sequence[Entry], leaders: Sequence[Sequence[Entry]]
) -> Scaling | None:
    """Compare several workers with one, each at its best setting. Either side has lost only if it was fully tuned.

    Args:
        contenders: The compared entries at all their settings, and the `trials` of one worker.
        leaders: For each leading strategy, the entries of all settings that it has tried.
    """
    num_seeds = len(ranking[0].runs)
    candidates = [*ranking, *improved_entries(leaders, num_seeds)]
    reached = [entry for entry in candidates if entry.statistics("time_to_target")]
    reached.sort(key=lambda entry: entry.least_time_to_target)
    scaling = _scaling_over_tuned_worker(reached or ranking, contenders, trials)
    if scaling is None or scaling.kind not in (ScalingKind.EQUAL, ScalingKind.SLOWER):
        return scaling

    alone = best_entry([entry for entry in contenders if entry.runs[0].setup.is_single])
    for search in leaders:
        for entry in search:
            lacks_seeds = len(entry.runs) < num_seeds and entry.statistics("time_to_target")
            if lacks_seeds and not is_tie(entry.least_time_to_target, alone.least_time_to_target):
                return _untuned_scaling(Scaling(ScalingKind.UNKNOWN, untuned=_tuned_name(search)), search)
    for search in leaders:
        if not is_tuned(search):
            # If the strategy has missed the target, its speedup is only an upper bound, and tuning may raise it.
            speedup = None if scaling.is_bound else scaling.speedup
            scaling = Scaling(ScalingKind.UNTUNED_IS_NO_FASTER, None, speedup, True, untuned=_tuned_name(search))
            return _untuned_scaling(scaling, search)
    return scaling


def _scaling_over_tuned_worker(
    ranking: Sequence[Entry], contenders: Sequence[Entry], trials: Sequence[Entry]
) -> Scaling | None:
    """Several workers count as faster only if the one was tuned, by `trials` or by a search."""
    first = ranking[0].runs[0]
    is_reached = ranking[0].statistics("time_to_target") is not None
    if first.setup.has_clients:
        return Scaling(ScalingKind.DATA_OF_CLIENTS) if is_reached else None
    singles = [entry for entry in contenders if entry.runs[0].setup.is_single and entry.statistics("step_time")]
    fitting = [entry for entry in singles if not entry.runs[0].memory.shortage]
    if not fitting and (singles or (first.baseline is not None and not first.baseline.fits)):
        return Scaling(ScalingKind.ONE_WORKER_OUT_OF_MEMORY)

    scaling = None
    repeated = [entry for entry in fitting if len(entry.runs) >= len(ranking[0].runs)]
    if repeated:
        alone = best_entry(repeated)
        if alone.statistics("time_to_target"):  # `is_tuned` judges the trials that were cut short
            contenders = [entry for entry in contenders if entry.strategy != ONE_WORKER]
        elif not is_reached:
            return None
        scaling = _scaling_by_time_to_target(alone, ranking if is_reached else (), contenders)
    if not is_reached:
        return scaling if scaling is not None and scaling.speedup is not None else None
    if scaling is None:
        return _untuned_scaling(Scaling(ScalingKind.UNKNOWN), trials) if trials else None
    if scaling.kind is not ScalingKind.FASTER or is_tuned(trials):
        return scaling
    if any(entry.runs[0].setup.is_tuned for entry in repeated):
        return scaling
    if not trials:
        return None
    if scaling.is_bound:  # a lower bound of an upper bound says nothing
        return _untuned_scaling(Scaling(ScalingKind.UNKNOWN), trials)
    return _untuned_scaling(replace(scaling, kind=ScalingKind.FASTER_THAN_UNTUNED, is_bound=True), trials)


def _untuned_scaling(scaling: Scaling, trials: Sequence[Entry]) -> Scaling:
    """Add why the `trials` have not found the best setting."""
    interrupted = [trial for trial in trials if any(run.interrupted for run in trial.runs)]
    for trial in [*interrupted, *cut_short_trials(trials)]:
        if any(run.timing.time_to_target is None for run in trial.runs):
            stop = earliest_stop(trial)
            if stop.cause is not StopCause.STEP_LIMIT:  # the steps of a trial are limited only by the budget
                return replace(scaling, stop=stop)
    return replace(scaling, needs_budget=any(trial.succeeded for trial in trials))


def _scaling_by_time_to_target(alone: Entry, ranking: Sequence[Entry], contenders: Sequence[Entry]) -> Scaling | None:
    """Compare one worker with the best of several. Either side is known only between bounds if a run was cut short."""
    best = next((entry for entry in ranking if entry.workers > 1), None)
    time = best.least_time_to_target if best else math.inf
    time_alone = alone.least_time_to_target if alone.statistics("time_to_target") else math.inf
    cut = cut_short_before([entry for entry in contenders if entry.workers > 1], time)
    cut_alone = cut_short_before([entry for entry in contenders if entry.workers == 1], time_alone)
    least_time = min([time, *(entry.least_time_to_target for entry in cut)])
    least_time_alone = min([time_alone, *(entry.least_time_to_target for entry in cut_alone)])
    if math.isinf(least_time) or math.isinf(least_time_alone):  # one side has failed
        return None

    lowest = time_ratio(least_time_alone, time)
    highest = time_ratio(time_alone, least_time)
    is_bound = bool(cut or cut_alone)
    tolerance = time_tolerance(alone.runs[0])
    if best is not None and not is_tie(1.0, lowest, tolerance):
        return Scaling(ScalingKind.FASTER, best.strategy, lowest, is_bound)
    if is_tie(1.0, highest, tolerance):
        return _no_faster(highest, is_bound=is_bound)
    first_cut = min([*cut, *cut_alone], key=lambda entry: entry.least_time_to_target)
    if first_cut.strategy != ONE_WORKER:  # the verdict's doubt names it
        return Scaling(ScalingKind.UNKNOWN)
    stop = earliest_stop(first_cut)
    if stop.cause is StopCause.STEP_LIMIT:
        return Scaling(ScalingKind.UNKNOWN, needs_budget=True)
    return Scaling(ScalingKind.UNKNOWN, stop=stop)


def _no_faster(speedup: float, *, is_bound: bool) -> Scaling:
    kind = ScalingKind.EQUAL if is_tie(speedup, 1.0) else ScalingKind.SLOWER
    return Scaling(kind, speedup=speedup, is_bound=is_bound)
