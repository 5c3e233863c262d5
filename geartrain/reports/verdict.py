"""`rank_runs`, which alone decides which strategy wins and whether distributing pays. All outputs show its value."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, field
from statistics import covariance, fmean, stdev
from typing import Any, Literal

from geartrain.common.metric_names import TRAINING_SET_LOSS, is_lower_better
from geartrain.common.number_format import format_number, format_workers
from geartrain.common.options import Option
from geartrain.common.table_format import format_table_time
from geartrain.common.terminal_text import expand_plural_markers
from geartrain.common.units import format_size, format_time
from geartrain.reports.equal_time import (
    LEAD_IN_DEVIATIONS,
    cut_short_before,
    describe_cut,
    is_short_of,
    is_tie,
    time_of_slowest,
    time_to_lose,
    time_tolerance,
)
from geartrain.reports.trials import (
    RunGroup,
    SeedStatistics,
    Trial,
    best_trial,
    group_runs,
    next_lr_scale,
    tuning_searches,
)
from geartrain.training.results.run_result import ONE_WORKER, RunResult

Outcome = Literal["winner", "no winner", "not checked"]
Basis = Literal["time to target", "step time"]


@dataclass(frozen=True, kw_only=True)
class Scope:
    """What a verdict covers.

    Attributes:
        subject, cluster, engine: What the compared runs have in common.
        workers: The number of workers of the ranked runs: the largest that allows a ranking. 0 if no run finished.
            `single` is ranked with them, on one worker.
        basis: What the runs are ranked by.
        ranked: The strategies that have a place in the ranking, the best first.
        unranked: The others, because they failed, missed the target or were not timed over a whole period.
        cut_short: The strategies with a run that ended before it had its rivals' time, and might have come first.
    """

    subject: str
    cluster: str
    engine: str
    workers: int
    basis: Basis
    ranked: tuple[str, ...]
    unranked: tuple[str, ...]
    cut_short: tuple[str, ...]


@dataclass(frozen=True, kw_only=True)
class Verdict:
    """Which strategy wins on one task or workload, cluster and engine.

    Attributes:
        outcome: "winner". Or "no winner", if the best are tied, none reaches the target, or the first does not fit in
            memory. Or "not checked", if the runs cannot tell: fewer than two could be compared, they learn
            differently and had no target or only one seed, a real clock timed them only once, or a rival was
            stopped before the first met the target.
        winner: The winning strategy, or None.
        speedup: How many times as fast as one worker the best distributed strategy is. None if one worker did not run
            or does not fit in memory, or if the runs give only a bound.
        pays: Whether that speedup is more than a tie. None if the runs cannot tell, as when one that was cut short
            might change the answer, and instead of False if the data belongs to clients.
        headline: The answer in one sentence.
        reasons: Sentences that explain it.
        scope: What was ranked, and by what.
        warnings: What a reader must know before acting on the answer.
        out_of_memory: The simulated runs that would not fit in memory, and what they lack.
        ranking: The runs of each strategy in `scope.ranked`, at its best learning rate and batch size.
        trials: The same for all strategies and numbers of workers, in the order in which they ran.
        one_worker: One worker alone, extrapolated or trained. None if it did not run, does not fit or is among the
            `trials`.
    """

    outcome: Outcome
    winner: str | None
    speedup: float | None
    pays: bool | None
    headline: str
    reasons: tuple[str, ...]
    scope: Scope
    warnings: tuple[str, ...]
    out_of_memory: tuple[str, ...]
    ranking: tuple[Trial, ...] = field(compare=False, repr=False)
    trials: tuple[Trial, ...] = field(compare=False, repr=False)
    one_worker: Trial | None = field(compare=False, repr=False)

    def as_json(self) -> dict[str, Any]:
        """Return the verdict as `geartrain compare --json` prints it."""
        return {
            "outcome": self.outcome,
            "winner": self.winner,
            "speedup": self.speedup,
            "pays": self.pays,
            "headline": self.headline,
            "reasons": list(self.reasons),
            "scope": dict(vars(self.scope)),
            "warnings": [expand_plural_markers(warning) for warning in self.warnings],
            "out_of_memory": [expand_plural_markers(line) for line in self.out_of_memory],
        }

    def __str__(self) -> str:
        return expand_plural_markers("\n".join([self.headline, *self.reasons, *self.warnings]))


@dataclass(frozen=True)
class _Answer:
    """A ranking, and what follows from it. The headline has no final period yet."""

    outcome: Outcome
    headline: str
    reasons: Sequence[str] = ()
    ranking: Sequence[Trial] = ()
    cut_short: Sequence[Trial] = ()


@dataclass(frozen=True)
class _Payoff:
    """Whether distributing pays; see `Verdict`. The sentence has no final period, and is empty if nothing is known."""

    speedup: float | None = None
    pays: bool | None = None
    sentence: str = ""


def rank_runs(runs: Sequence[RunResult]) -> list[Verdict]:
    """Rank the strategies, and return a verdict for each task or workload, cluster and engine among `runs`.

    Seeds are averaged, and each strategy is judged at its best learning rate and batch size. The time to a target loss
    or metric decides if any strategy reaches one. Otherwise the step time does, but it makes a winner only among
    strategies that all compute the same weights. Nothing is claimed that a run which was cut short could overturn.
    """
    return [_rank_group(group) for group in group_runs(runs)]


def _rank_group(group: RunGroup) -> Verdict:
    compared = [run for run in group.runs if run.setup.strategy != ONE_WORKER] or group.runs
    searches = tuning_searches(compared)
    trials = [best_trial(search) for search in searches]
    finished = [trial for trial in trials if trial.statistics("step_time")]
    reached = [trial for trial in finished if trial.statistics("time_to_target")]
    reached_in_parallel = [trial for trial in reached if not trial.runs[0].setup.is_single]
    workers = max((trial.workers for trial in reached_in_parallel or finished), default=0)
    rivals = [trial for trial in finished if trial.workers == workers or trial.runs[0].setup.is_single]
    # With all learning rates and batch sizes. More workers would have been ranked had they reached the target.
    contenders = []
    for search in tuning_searches(group.runs):
        contenders += [trial for trial in search if trial.workers >= workers or trial.runs[0].setup.is_single]

    if not finished:
        answer = _Answer("not checked", "No run finished, so there is nothing to compare")
    elif reached:
        unfinished_searches = []
        for trial, search in zip(trials, searches, strict=True):
            if trial in rivals and next_lr_scale(search) is not None:
                unfinished_searches.append(trial.strategy)
        answer = _rank_by_time_to_target(rivals, reached, unfinished_searches, contenders)
    else:
        answer = _rank_by_step_time(rivals)

    setting = []
    if group.title:
        setting.append(group.title)
    if len({trial.workers for trial in finished}) > 1:
        setting.append(format_workers(answer.ranking[0].workers if answer.ranking else workers))
    suffix = f" ({', '.join(setting)})." if setting else "."
    outcome = answer.outcome
    headline = answer.headline + suffix
    reasons = list(answer.reasons)
    if answer.ranking and not reached:
        reasons += _describe_faster_setting(answer.ranking[0], finished)

    first = group.runs[0]
    one_worker = _one_worker(answer.ranking, contenders, by_target=bool(reached))
    alone = next((trial for trial in trials if trial.workers == 1 and trial in rivals), one_worker)
    payoff = _Payoff()
    if alone and answer.ranking and workers > 1:
        if alone.runs[0].memory.shortage:
            payoff = _Payoff(sentence="One worker alone would run out of memory")
            one_worker = None
        elif reached:
            payoff = _payoff_by_time_to_target(alone, answer.ranking, contenders, workers)
        elif not first.setup.has_target:
            payoff = _payoff_by_step_time(alone, answer.ranking, workers)

    if first.setup.has_clients and not payoff.pays:  # they cannot hand their data to one worker, even if it is faster
        payoff = _Payoff(speedup=payoff.speedup)
    if payoff.pays is False:
        reasons.insert(0, headline.replace(" wins", " is the best strategy"))
        headline = payoff.sentence + (f" ({group.title})." if group.title else ".")
    elif payoff.sentence:
        reasons.insert(0, f"{payoff.sentence}.")

    cut_short = answer.cut_short
    if finished and first.setup.has_target and not reached:
        reasons.insert(0, headline)
        missed = _judge_missed_target(finished, searches)
        outcome = missed.outcome
        headline = missed.headline + suffix
        cut_short = missed.cut_short
    elif not reached and answer.ranking and _learn_differently(rivals):
        reasons.append(
            "These strategies learn differently, and had equal steps, not equal time. To find a winner, train a task "
            f"to a {Option('target_loss')} or {Option('target_metric')}."
        )

    ranked = tuple(trial.strategy for trial in answer.ranking)
    strategies = dict.fromkeys(trial.strategy for trial in trials)
    warnings = []
    if finished:  # otherwise the headline says it all
        for trial, search in zip(trials, searches, strict=True):
            warnings += _trial_warnings(trial, search)
        trained_alone = [trial for trial in contenders if trial.strategy == ONE_WORKER]
        if trained_alone:
            warnings += _trial_warnings(best_trial(trained_alone), trained_alone)
    warnings += _run_warnings(trials)
    if any(TRAINING_SET_LOSS in run.quality.metrics for run in group.runs):
        warnings.append("The target loss is measured on training samples. Give the task eval_data.")
    out_of_memory = []
    for trial in trials:
        if trial.runs[0].memory.shortage:
            out_of_memory.append(f"{trial.description}: {trial.runs[0].memory.shortage}")
    return Verdict(
        outcome=outcome,
        winner=ranked[0] if outcome == "winner" else None,
        speedup=payoff.speedup,
        pays=payoff.pays,
        headline=headline,
        reasons=tuple(reasons),
        scope=Scope(
            subject=first.setup.subject,
            cluster=first.setup.cluster,
            engine=first.setup.engine,
            workers=workers,
            basis="time to target" if reached else "step time",
            ranked=ranked,
            unranked=tuple(name for name in strategies if name not in ranked),
            cut_short=tuple(dict.fromkeys(trial.strategy for trial in cut_short)),
        ),
        warnings=tuple(dict.fromkeys(warnings)),  # each number of workers repeats those about a strategy
        out_of_memory=tuple(out_of_memory),
        ranking=tuple(answer.ranking),
        trials=tuple(trials),
        one_worker=one_worker,
    )


# --- one worker ---


def _one_worker(ranking: Sequence[Trial], contenders: Sequence[Trial], *, by_target: bool) -> Trial | None:
    """Return the runs of one worker alone, or None if there are none, or if it is among the compared strategies."""
    trained = [trial for trial in contenders if trial.strategy == ONE_WORKER]
    if trained:
        best = best_trial(trained)
        return best if best.statistics("step_time") else None
    if not ranking or any(trial.workers == 1 for trial in ranking):
        return None
    reference = next((trial for trial in ranking if trial.runs[0].is_exact), ranking[0])
    if reference.runs[0].setup.is_own_baseline:  # another strategy's baseline does other work than the best one
        reference = ranking[0]
    if by_target:
        # Only an exact strategy tells how many steps one worker needs, and only for its own batch size.
        has_one_batch = len({trial.batch for trial in contenders}) == 1
        is_compared = any(trial.workers == 1 for trial in contenders)
        if is_compared or not has_one_batch or not reference.runs[0].is_exact:
            return None
    return _extrapolate_one_worker(reference)


def _extrapolate_one_worker(reference: Trial) -> Trial | None:
    """Return runs with the steps of `reference` and the step time of one worker alone, or None if that is missing."""
    runs = []
    for run in reference.runs:
        if run.baseline is None or run.efficiency is None:
            return None
        time = None
        if run.timing.time_to_target is not None:
            time = run.timing.time_to_target * run.setup.workers * run.efficiency
        setup = run.setup.model_copy(update={"strategy": ONE_WORKER, "workers": 1, "injects_faults": False})
        alone = RunResult(setup=setup, steps=run.steps).with_quality(
            evaluations=run.quality.evaluations, steps_to_target=run.quality.steps_to_target
        )
        runs.append(
            alone.with_timing(step_time=run.baseline.step_time, compute=run.baseline.step_time, time_to_target=time)
            .with_setup(samples_per_step=run.setup.baseline_samples)
            .with_memory(shortage=None if run.baseline.fits else "out of memory")
        )
    return Trial(tuple(runs))


def _payoff_by_step_time(alone: Trial, ranking: Sequence[Trial], workers: int) -> _Payoff:
    best = next((trial for trial in ranking if trial.workers > 1), None)
    if best is None or (alone.strategy != ONE_WORKER and alone not in ranking):
        return _Payoff()
    speedup = _ratio(_time_per_sample(alone.mean_run()), _time_per_sample(best.mean_run()))
    if not is_tie(1.0, speedup, time_tolerance(best.runs[0])):
        sentence = f"{best.strategy} is {format_number(speedup, 2)} times as fast per step as one worker"
        return _Payoff(speedup, True, sentence)
    return _Payoff(speedup, False, f"{_describe_no_gain(workers, speedup, '')} per step")


def _payoff_by_time_to_target(
    alone: Trial, ranking: Sequence[Trial], contenders: Sequence[Trial], workers: int
) -> _Payoff:
    """Compare one worker with the best of several. Either side is known only between bounds if a run was cut short."""
    best = next((trial for trial in ranking if trial.workers > 1), None)
    time = _time_to_target(best).mean if best else math.inf
    time_alone = _time_to_target(alone).mean if alone.statistics("time_to_target") else math.inf
    cut = cut_short_before([trial for trial in contenders if trial.workers > 1], time)
    cut_alone = cut_short_before([trial for trial in contenders if trial.workers == 1], time_alone)
    least_time = min([time, *(trial.least_time_to_target for trial in cut)])
    least_time_alone = min([time_alone, *(trial.least_time_to_target for trial in cut_alone)])
    if math.isinf(least_time) or math.isinf(least_time_alone):  # one side has failed
        return _Payoff()

    lowest = _ratio(least_time_alone, time)
    highest = _ratio(time_alone, least_time)
    speedup = None if cut or cut_alone else lowest
    bound = "at least " if speedup is None else ""
    tolerance = time_tolerance(alone.runs[0])
    if best is not None and not is_tie(1.0, lowest, tolerance):
        sentence = f"{best.strategy} is {bound}{format_number(lowest, 2)} times as fast as one worker"
        return _Payoff(speedup, True, sentence)
    if is_tie(1.0, highest, tolerance):
        return _Payoff(speedup, False, _describe_no_gain(workers, highest, bound))
    first_cut = min([*cut, *cut_alone], key=lambda trial: trial.least_time_to_target)
    sentence = f"Whether {workers} workers pay is not known"
    if first_cut.strategy == ONE_WORKER:  # the headline names any other
        sentence += f": {describe_cut(first_cut, 'and might still be faster')}"
    return _Payoff(sentence=sentence)


def _describe_no_gain(workers: int, speedup: float, bound: str) -> str:
    ratio = "about" if is_tie(speedup, 1.0) else f"{format_number(1 / speedup, 2)} times"
    return f"{workers} workers do not pay: one worker alone is {bound}{ratio} as fast"


def _ratio(seconds: float, other_seconds: float) -> float:
    """Return the ratio of two times, of which either may be 0."""
    return max(seconds, 1e-30) / max(other_seconds, 1e-30)


# --- ties ---


def _learn_differently(trials: Sequence[Trial]) -> bool:
    """Return whether a step of one trial may achieve less than a step of another."""
    runs = [trial.runs[0] for trial in trials]
    if len({run.setup.samples_per_step for run in runs}) > 1:
        return True
    return len({run.setup.strategy for run in runs}) > 1 and not all(
        run.is_exact for trial in trials for run in trial.runs
    )


def _has_timing_noise(trial: Trial) -> bool:
    """Return whether a real clock timed the trial, so that repeating it with the same seed gives other times."""
    return trial.runs[0].setup.engine in ("real", "emulated")


def _describe_single_measurement() -> str:
    return f"one run cannot tell a lead from timing noise; add {Option('seeds', 3)}"


def _leads_beyond_spread(times: Sequence[float], other_times: Sequence[float]) -> bool:
    """Return whether `times` are shorter on average, by more than the seeds' spread explains. One seed has none."""
    if is_tie(fmean(times), fmean(other_times)):
        return False
    num_seeds = min(len(times), len(other_times))
    if num_seeds == 1:
        return True
    spread = math.hypot(stdev(times), stdev(other_times))
    return fmean(other_times) - fmean(times) > LEAD_IN_DEVIATIONS.get(num_seeds, 1.0) * spread


# --- by time to target ---


def _judge_missed_target(trials: Sequence[Trial], searches: Sequence[Sequence[Trial]]) -> _Answer:
    """Return the answer if none of the finished `trials`, the best of their `searches`, reaches the target."""
    first = trials[0].runs[0]
    values: dict[str, list[float | None]] = {}
    if first.setup.target_loss is not None:
        values["loss"] = [run.quality.evaluation_loss for trial in trials for run in trial.runs]
    if first.setup.target_metric is not None:
        values[first.quality.metric_name] = [run.quality.metric for trial in trials for run in trial.runs]
    for name, results in values.items():
        if all(result is not None and math.isnan(result) for result in results):
            headline = f"The target cannot be judged: {name} is NaN on an evaluation batch in every run"
            return _Answer("not checked", headline)

    all_trials = [trial for search in searches for trial in search]
    seconds = time_of_slowest([run for trial in all_trials for run in trial.runs])
    cut_short = []
    for trial in all_trials:
        if trial.may_reach_target_later and any(is_short_of(run, seconds) for run in trial.runs):
            cut_short.append(trial)
    if cut_short:
        cut = describe_cut(cut_short[0], f"while others had {format_time(seconds)}")
        return _Answer("not checked", f"No strategy has reached the target yet, but {cut}", cut_short=cut_short)
    advice = f"raise {Option('steps')}"
    if first.setup.schedule_steps is not None and first.setup.given_steps >= first.setup.schedule_steps:
        advice = "lengthen the task's learning-rate schedule"
    return _Answer("no winner", f"No strategy reaches the target in every run; {advice}, or ease the target")


def _time_to_target(trial: Trial) -> SeedStatistics:
    time = trial.statistics("time_to_target")
    assert time is not None, "only trials that reach the target are ranked by it"
    return time


def _describe_time_to_target(trial: Trial) -> str:
    preposition = "within" if trial.meets_target_at_once else "in"
    return f"{preposition} {_time_to_target(trial).format(format_time)}"


def _rank_by_time_to_target(
    rivals: Sequence[Trial], reached: Sequence[Trial], unfinished_searches: Collection[str], contenders: Sequence[Trial]
) -> _Answer:
    """Rank `rivals`, which have the same number of workers, except for `single`.

    Args:
        reached: All trials that reach the target.
        unfinished_searches: The rivals whose best learning rate is the lowest or the highest that was tried.
        contenders: All trials that could take first place, at any learning rate and batch size.
    """
    overall = sorted(reached, key=lambda trial: _time_to_target(trial).mean)
    ranking = [trial for trial in overall if trial in rivals]
    best = ranking[0]
    outcome, headline = _judge_lead(best, [trial for trial in rivals if trial is not best], unfinished_searches)
    others = []
    for trial in contenders:
        if trial.strategy != ONE_WORKER and (trial.strategy, trial.workers) != (best.strategy, best.workers):
            others.append(trial)
    cut_short = cut_short_before(others, time_to_lose(best, beyond_spread=False))
    if cut_short:
        outcome = "not checked"
        cut = describe_cut(min(cut_short, key=lambda trial: trial.least_time_to_target), "and might still be faster")
        headline = f"{best.strategy} reaches the target {_describe_time_to_target(best)}, but {cut}"

    reasons = []
    if overall[0] is not best:
        soonest = overall[0]
        reasons.append(
            f"With {format_workers(soonest.workers)}, {soonest.strategy} reaches it sooner: "
            f"{_describe_time_to_target(soonest)}."
        )
    return _Answer(outcome, headline, reasons, ranking, cut_short)


def _judge_lead(best: Trial, others: Sequence[Trial], unfinished_searches: Collection[str]) -> tuple[Outcome, str]:
    """Return whether `best`, which is first by its mean time to target, beats all `others`, and the headline."""
    reaches = f"reaches the target {_describe_time_to_target(best)}"
    for trial in (best, *others):
        # The clock continues from a checkpoint of other workers, but their log does not.
        if any(run.resumed_from and 1 not in run.timing.loss_times for run in trial.runs):
            return "not checked", (
                f"{best.strategy} {reaches}, but {trial.strategy} was resumed, and has no times for its first steps "
                f"with {format_workers(trial.workers)}; compare from the start"
            )
    if not others:
        return "not checked", f"{best.strategy} {reaches}"
    if best.runs[0].memory.shortage:
        return "no winner", f"{best.strategy} {reaches}, but does not fit in memory"
    if not all(run.covers_period for run in best.runs):
        return "not checked", f"{best.strategy} {reaches}, but within its first period; set a harder target"

    for other in sorted(others, key=lambda trial: trial.least_time_to_target):
        if _leads(best, other):
            continue
        if not other.statistics("time_to_target"):
            return "not checked", f"{best.strategy} {reaches}, but {_describe_stopped_rival(best, other)}"
        if not _differ_only_in_speed(best, other):
            for trial in (best, other):
                if trial.meets_target_at_once:
                    return "not checked", f"{best.strategy} {reaches}, but {_describe_early_target(trial)}"
        return "no winner", f"{best.strategy} and {other.strategy} are too close to call: the first {reaches}"
    for other in others:
        if _differ_only_in_speed(best, other):
            continue
        doubt = _doubt_about_lead(best, other, unfinished_searches)
        if doubt is not None:
            return "not checked", f"{best.strategy} {reaches}, but {doubt}"
    if _has_timing_noise(best) and any(len(trial.runs) == 1 for trial in (best, *others)):
        return "not checked", f"{best.strategy} {reaches}, but {_describe_single_measurement()}"
    return "winner", f"{best.strategy} wins: it {reaches}"


def _doubt_about_lead(best: Trial, other: Trial, unfinished_searches: Collection[str]) -> str | None:
    """Return why the lead of `best` over a strategy that learns differently proves nothing, or None if it holds."""
    if other.meets_target_at_once:
        return _describe_early_target(other)
    if min(len(best.runs), len(other.runs)) == 1:
        return f"one seed cannot tell whether it is faster; add {Option('seeds', 3)}"
    if best.ignores_seed and other.ignores_seed:
        return "all seeds gave the same training; let them choose the task's weights or its data order"
    if other.strategy in unfinished_searches:
        return f"{other.strategy} may be faster at a learning rate that was not tried; widen {Option('lr_scales')}"
    synchronized = fmean(_time_of_next_synchronization(run) for run in best.runs)
    if synchronized >= other.least_time_to_target:
        return (
            f"it leads {other.strategy} only by interpolation within a period, which ends after "
            f"{format_time(synchronized)}; shorten its period"
        )
    return None


def _describe_stopped_rival(best: Trial, other: Trial) -> str:
    if _leads_with_every_seed(best, other):  # more steps could only make the rival's times longer
        return f"its lead over {other.strategy} may be chance; raise {Option('seeds')}"
    return describe_cut(other, "and might still be as fast")


def _describe_early_target(trial: Trial) -> str:
    return (
        f"{trial.strategy} meets it at its first evaluation, and may have done so sooner; set a harder target, or "
        f"lower {Option('evaluate_every')}"
    )


def _time_of_next_synchronization(run: RunResult) -> float:
    """Return the time to target, extended to a whole period: only then does a periodic strategy have a new model."""
    assert run.timing.time_to_target is not None, "only runs that reach the target have such a model"
    if run.setup.steps_per_period == 1 or not run.quality.steps_to_target or run.quality.steps_to_target >= run.steps:
        return run.timing.time_to_target
    steps = math.ceil(run.quality.steps_to_target / run.setup.steps_per_period) * run.setup.steps_per_period
    return run.timing.time_to_target * min(steps, run.steps) / run.quality.steps_to_target


def _differ_only_in_speed(best: Trial, other: Trial) -> bool:
    """Return whether two exact strategies ran alike, and `best` has no advantage but the time of its steps.

    Being exact is not enough. Dropout, batch statistics and rounding depend on how the work is split, so one of them
    may need fewer steps by luck. That is harmless only if it would also lead with the other's number of steps.
    """
    if _learn_differently([best, other]):
        return False
    if [run.setup.seed for run in best.runs] != [run.setup.seed for run in other.runs]:
        return False
    for run, rival in zip(best.runs, other.runs, strict=True):
        if run.timing.time_to_target is None or not run.quality.steps_to_target:
            continue
        time = rival.least_time_to_target
        time_without_luck = (
            run.timing.time_to_target * (rival.quality.steps_to_target or rival.steps) / run.quality.steps_to_target
        )
        if is_tie(time_without_luck, time) and not is_tie(run.timing.time_to_target, time):
            return False
    return True


def _least_times_to_target(trial: Trial) -> list[float]:
    return [run.least_time_to_target for run in trial.runs]


def _leads(best: Trial, other: Trial) -> bool:
    """Return whether `best` meets the target sooner than `other`, by more than the seeds' spread explains."""
    times = _least_times_to_target(best)
    other_times = _least_times_to_target(other)
    if is_tie(fmean(times), fmean(other_times), time_tolerance(best.runs[0])):
        return False
    if not _differ_only_in_speed(best, other):
        return _leads_beyond_spread(times, other_times)
    if _has_timing_noise(best) and not _has_faster_steps(best, other):
        return False
    # Both compute the same weights, so a seed is as lucky for one as for the other.
    return _leads_with_every_seed(best, other)


def _leads_with_every_seed(best: Trial, other: Trial) -> bool:
    if [run.setup.seed for run in best.runs] != [run.setup.seed for run in other.runs]:
        return False
    pairs = zip(_least_times_to_target(best), _least_times_to_target(other), strict=True)
    return not any(is_tie(*pair) for pair in pairs)


# --- by step time ---


def _time_per_sample(run: RunResult) -> float:
    """Return the seconds per sample. They order runs as the step time does, and also those with different batches."""
    return (run.timing.step_time or 0.0) / max(run.samples_per_timed_step, 1)


def _has_equal_steps(best: RunResult, other: RunResult) -> bool:
    return is_tie(_time_per_sample(best), _time_per_sample(other), time_tolerance(best))


def _has_faster_steps(best: Trial, other: Trial) -> bool:
    """Return whether `best` needs less time per sample than `other`, by more than the seeds' spread explains."""
    times = [_time_per_sample(run) for run in best.runs]
    other_times = [_time_per_sample(run) for run in other.runs]
    return _leads_beyond_spread(times, other_times)


def _doubt_about_learning(best: Trial, other: Trial) -> str | None:
    """Return a sign that `best` learns less than another exact strategy, or None.

    Batch norm and losses that couple samples depend on how a batch is split.
    """
    loss = best.statistics("evaluation_loss")
    other_loss = other.statistics("evaluation_loss")
    if loss and other_loss:
        if is_tie(other_loss.mean, loss.mean):
            return None
        return f"its loss is {loss.mean:.3g} where {other.strategy} has {other_loss.mean:.3g}"
    # A lower training loss need not be better: a contrastive one falls with the size of a micro-batch.
    means = []
    for trial in (best, other):
        if not all(run.quality.losses for run in trial.runs):
            return None
        means.append(fmean(fmean(run.quality.losses.values()) for run in trial.runs))
    if is_tie(min(means), max(means)):
        return None
    return f"its training loss differs from that of {other.strategy}, so either may learn less"


def _doubt_about_step_time(best: Trial, others: Sequence[Trial]) -> str | None:
    """Return why the shortest step among exact strategies makes no winner, or None if it does."""
    for other in others:
        doubt = _doubt_about_learning(best, other)
        if doubt is not None:
            return f"{doubt}; compare them with a {Option('target_loss')}"
    if not _has_timing_noise(best):
        return None
    if any(len(trial.runs) == 1 for trial in (best, *others)):
        return _describe_single_measurement()
    for other in others:
        if not _has_faster_steps(best, other):
            return f"its lead over {other.strategy} is within the timing noise; raise {Option('seeds')}"
    return None


def _rank_by_step_time(rivals: Sequence[Trial]) -> _Answer:
    # A run that ends before its strategy first synchronizes would look fastest, since it has sent nothing.
    timed = [trial for trial in rivals if trial.mean_run().covers_period]
    if not timed:
        return _Answer("not checked", f"No strategy ran long enough to be timed; raise {Option('steps')}")
    ranking = sorted(timed, key=lambda trial: _time_per_sample(trial.mean_run()))
    fastest, *others = (trial.mean_run() for trial in ranking)
    per_step = f"{format_time(fastest.timing.step_time or 0.0)} per step"
    if not others:
        return _Answer("not checked", f"{fastest.setup.strategy} takes {per_step}", ranking=ranking)

    tied = [run for run in others if _has_equal_steps(fastest, run)]
    outcome: Outcome
    if _learn_differently(rivals):
        outcome = "not checked"
    elif tied or fastest.memory.shortage or fastest.setup.has_target:
        outcome = "no winner"
    else:
        outcome = "winner"

    if len(tied) == len(others):
        subject = "All strategies" if len(timed) == len(rivals) else "The ranked strategies"
        return _Answer(outcome, f"{subject} take about {per_step}", ranking=ranking)
    reasons = [_describe_speedup(fastest, others[len(tied)])]
    if tied:
        reasons.append(f"About as fast: {', '.join(run.setup.strategy for run in tied)}.")
    if not _learn_differently(rivals) and not fastest.setup.has_target:
        beaten = ranking[1 + len(tied) :]
        doubt = _doubt_about_step_time(ranking[0], beaten)
        if doubt is not None:
            return _Answer("not checked", f"{fastest.setup.strategy} takes {per_step}, but {doubt}", ranking=ranking)
    verb = "wins" if outcome == "winner" else "is fastest"
    return _Answer(outcome, f"{fastest.setup.strategy} {verb} with {per_step}", reasons, ranking)


def _describe_faster_setting(best: Trial, trials: Sequence[Trial]) -> list[str]:
    """Return a sentence if a trial with fewer workers is faster than the `best` of the ranked ones."""
    ranked = best.mean_run()
    runs = [trial.mean_run() for trial in trials]
    usable = [run for run in runs if run.timing.step_time and run.covers_period and not run.memory.shortage]
    fastest = min(usable, key=_time_per_sample, default=ranked)
    if _has_equal_steps(fastest, ranked):
        return []
    ratio = format_number(_time_per_sample(ranked) / _time_per_sample(fastest), 2)
    workers = format_workers(fastest.setup.workers)
    return [f"With {workers}, {fastest.setup.strategy} processes {ratio} times as many samples per second."]


def _describe_speedup(fast: RunResult, slow: RunResult) -> str:
    if not fast.timing.step_time:
        return f"{slow.setup.strategy} takes {format_time(slow.timing.step_time or 0.0)}."
    ratio = format_number(_time_per_sample(slow) / _time_per_sample(fast), 2)
    if fast.samples_per_timed_step != slow.samples_per_timed_step:
        return f"It processes {ratio} times as many samples per second as {slow.setup.strategy}."
    return f"It is {ratio} times as fast as {slow.setup.strategy}: {_explain_speedup(fast, slow)}."


def _explain_speedup(fast: RunResult, slow: RunResult) -> str:
    """Describe the largest contributor to the difference in step time."""
    extra_compute = slow.timing.compute - fast.timing.compute
    extra_exposed = slow.timing.exposed_communication - fast.timing.exposed_communication
    extra_wait = slow.timing.wait - fast.timing.wait
    if extra_compute >= max(extra_exposed, extra_wait):
        return f"it computes {format_time(fast.timing.compute)} per step instead of {format_time(slow.timing.compute)}"
    if extra_wait > extra_exposed:
        return (
            f"it waits {format_table_time(fast.timing.wait)} per step instead of {format_table_time(slow.timing.wait)}"
        )
    if not is_tie(fast.traffic.max_bytes_sent, slow.traffic.max_bytes_sent):
        return (
            f"its busiest rank sends {format_size(fast.traffic.max_bytes_sent)} "
            f"per step instead of {format_size(slow.traffic.max_bytes_sent)}"
        )
    if fast.timing.hidden_communication - slow.timing.hidden_communication > extra_exposed / 2:
        return f"it hides {format_time(fast.timing.hidden_communication)} of communication behind compute"
    if not is_tie(fast.traffic.messages, slow.traffic.messages):
        return f"a worker sends {fast.traffic.messages:.4g} message(s) per step instead of {slow.traffic.messages:.4g}"
    return (
        f"it waits {format_time(fast.timing.exposed_communication)} per step for communication instead of "
        f"{format_time(slow.timing.exposed_communication)}"
    )


# --- warnings ---


def _run_warnings(trials: Sequence[Trial]) -> list[str]:
    """Return each of the runs' own warnings once, after the strategies that have it unless these are all."""
    strategies_by_warning: dict[str, set[str]] = {}
    for trial in trials:
        for run in trial.runs:
            for warning in run.warnings:
                strategies_by_warning.setdefault(warning, set()).add(trial.strategy)
    all_strategies = {trial.strategy for trial in trials}
    warnings = []
    for warning, strategies in strategies_by_warning.items():
        if strategies == all_strategies:
            warnings.append(warning)
        else:
            warnings.append(f"{', '.join(sorted(strategies))}: {warning}")
    return warnings


def _trial_warnings(trial: Trial, search: Sequence[Trial]) -> list[str]:
    """Return the caveats about a strategy's best trial. `search` has its trials with all rates and batch sizes."""
    if not trial.succeeded:
        return [f"{trial.description} did not finish, so it is not ranked"]
    run = trial.runs[0]
    warnings = []
    if not all(seed.covers_period for seed in trial.runs):
        reason = f"the timed steps do not cover its period of {run.setup.steps_per_period} steps"
        if run.steps <= run.setup.warmup_steps:
            reason = "only its warm-up was timed"
        warnings.append(
            f"{reason}, so its step time and traffic are not representative; train for "
            f"{run.setup.warmup_steps + run.setup.steps_per_period} steps or more"
        )
    if run.exact_as is not None:
        warnings.append(f"as {run.exact_as}, it is exact training and learns as ddp does")
    if next_lr_scale(search) is not None:
        warnings.append(
            f"the best learning-rate scale, {trial.lr_scale:g}, is the lowest or highest; widen {Option('lr_scales')}"
        )
    batches = sorted({other.batch for other in search})
    if len(batches) > 1 and trial.batch in (batches[0], batches[-1]):
        warnings.append(f"the best batch size is the lowest or highest; widen {Option('batch')}")
    if trial.statistics("time_to_target"):
        for other in cut_short_before(search, _time_to_target(trial).mean)[:1]:
            warnings.append(f"its best setting is not known: {describe_cut(other, 'and might still be faster')}")
    if (
        run.setup.target_metric is None
        and run.timing.time_to_target is None
        and _maximized_metric_rises_with_loss(search)
    ):
        warnings.append(
            f"its learning rate was chosen for the highest {run.quality.metric_name}, which rises with the loss; if lower is "
            f"better, add lower_is_better=[{run.quality.metric_name!r}] to the task"
        )
    return [f"{trial.strategy}: {warning}" for warning in warnings]


def _maximized_metric_rises_with_loss(search: Sequence[Trial]) -> bool:
    """Return whether a learning-rate search seems to have maximized an error whose name does not tell so."""
    metrics = []
    losses = []
    for trial in search:
        run = trial.runs[0]
        metric = trial.statistics("metric")
        loss = trial.statistics("evaluation_loss")
        if metric and loss and not is_lower_better(run.quality.metric_name, run.setup.lower_is_better):
            metrics.append(metric.mean)
            losses.append(loss.mean)
    return len(set(metrics)) > 1 and covariance(metrics, losses) > 0
