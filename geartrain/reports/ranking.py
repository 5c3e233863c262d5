"""`rank_runs` decides which strategy wins and whether it beats one worker. All outputs show its `Verdict`."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from statistics import covariance, fmean, stdev

from geartrain.common.metric_names import TRAINING_SET_LOSS, is_lower_better
from geartrain.core.results.run_result import ONE_WORKER, RunResult
from geartrain.reports.entries import (
    Entry,
    RunGroup,
    SeedStatistics,
    best_entry,
    group_runs,
    lr_scale_at_edge,
    time_per_sample,
    time_ratio,
    tuning_searches,
)
from geartrain.reports.equal_time import (
    LEAD_IN_DEVIATIONS,
    cut_short_before,
    earliest_stop,
    is_short_of,
    is_tie,
    time_of_slowest,
    time_to_lose,
    time_tolerance,
)
from geartrain.reports.scaling import (
    best_trial,
    improved_entries,
    scaling_by_step_time,
    scaling_to_target,
    summarize_tuning,
    timed_one_worker,
)
from geartrain.reports.tuning import leading_entries, tried_settings
from geartrain.reports.verdict import (
    Caveat,
    CaveatKind,
    Doubt,
    DoubtKind,
    Lead,
    LeadCause,
    MissedTarget,
    Outcome,
    OutOfMemory,
    RankingScore,
    ScalingKind,
    Scope,
    TuningSummary,
    Verdict,
)


@dataclass(frozen=True)
class _RankingDecision:
    """A ranking and what follows from it. `Verdict` and `Scope` describe the fields."""

    outcome: Outcome
    doubt: Doubt | None = None
    ranking: Sequence[Entry] = ()
    tied: tuple[str, ...] = ()
    lead: Lead | None = None
    missed_target: MissedTarget | None = None
    faster_with_fewer_workers: RankingScore | None = None
    untimed: tuple[str, ...] = ()
    cut_short: Sequence[Entry] = ()


def rank_runs(runs: Sequence[RunResult]) -> list[Verdict]:
    """Rank the strategies, and return a verdict for each task or workload, cluster and engine among `runs`.

    Seeds are averaged, and each strategy is judged at its best learning rate and batch size. The time to a target loss
    or metric decides if any strategy reaches one. Otherwise the step time does, but it makes a winner only among
    strategies that all compute the same weights. Nothing is claimed that a run which was cut short could overturn.
    """
    return [_rank_group(group) for group in group_runs(runs)]


def _rank_group(group: RunGroup) -> Verdict:
    compared = [run for run in group.runs if not run.setup.is_trial] or group.runs
    searches = tuning_searches(compared)
    entries = [best_entry(search) for search in searches]
    finished = [entry for entry in entries if entry.statistics("step_time")]
    reached = [entry for entry in finished if entry.statistics("time_to_target")]
    reached_in_parallel = [entry for entry in reached if not entry.runs[0].setup.is_single]
    workers = max((entry.workers for entry in reached_in_parallel or finished), default=0)
    candidates = [entry for entry in finished if entry.workers == workers or entry.runs[0].setup.is_single]
    # With all learning rates and batch sizes. More workers would have been ranked had they reached the target.
    contenders = []
    for search in tuning_searches([run for run in group.runs if run.setup.is_single or not run.setup.is_trial]):
        contenders += [entry for entry in search if entry.workers >= workers or entry.runs[0].setup.is_single]

    setup = group.runs[0].setup
    if not finished:
        decision = _RankingDecision("not checked", Doubt(DoubtKind.NO_RUN_FINISHED))
    elif reached:
        unfinished_searches = []
        for entry, search in zip(entries, searches, strict=True):
            if entry in candidates and lr_scale_at_edge(search) is not None:
                unfinished_searches.append(entry.strategy)
        decision = _rank_by_time_to_target(candidates, reached, unfinished_searches, contenders)
    else:
        decision = _rank_by_step_time(candidates, finished)
        if setup.has_target:
            decision = _with_missed_target(decision, finished, searches)
    ranking = decision.ranking

    scaling = None
    tuning: list[TuningSummary] = []
    tuned: list[Entry] = []
    if setup.has_target:
        trials = [entry for entry in contenders if entry.strategy == ONE_WORKER]
        one_worker = best_trial([trial for trial in trials if trial not in entries])
        if ranking and workers > 1:
            leaders = [tried_settings(entry, group.runs) for entry in leading_entries(compared)] if trials else []
            tuned = improved_entries(leaders, len(ranking[0].runs))
            tuning = summarize_tuning([trials, *leaders])
            scaling = scaling_to_target(ranking, contenders, trials, leaders)
    else:
        one_worker = timed_one_worker(ranking)
        alone = next((entry for entry in candidates if entry.workers == 1), one_worker)
        if alone and ranking and workers > 1:
            scaling = scaling_by_step_time(alone, ranking)
    if one_worker and one_worker.runs[0].memory.shortage:
        one_worker = None
    speedup = scaling.speedup if scaling and not scaling.is_bound else None
    if setup.has_clients and not setup.has_target and scaling and scaling.kind is not ScalingKind.FASTER:
        scaling = None  # clients cannot hand their data to one worker, even if it is faster

    warnings = []
    if finished:  # otherwise each warning would only repeat the doubt
        for entry, search in zip(entries, searches, strict=True):
            warnings += _entry_warnings(entry, search)
    warnings += _run_warnings(entries)
    if any(TRAINING_SET_LOSS in run.quality.metrics for run in group.runs):
        warnings.append(Caveat(CaveatKind.TARGET_ON_TRAINING_DATA))
    out_of_memory = []
    for entry in entries:
        if entry.runs[0].memory.shortage:
            out_of_memory.append(OutOfMemory(entry.description, entry.runs[0].memory.shortage))

    ranked = tuple(entry.strategy for entry in ranking)
    strategies = dict.fromkeys(entry.strategy for entry in entries)
    scope = Scope(
        subject=setup.subject,
        cluster=setup.cluster,
        engine=setup.engine,
        title=group.title,
        workers=workers,
        workers_vary=len({entry.workers for entry in finished}) > 1,
        basis="time to target" if reached else "step time",
        ranked=ranked,
        unranked=tuple(name for name in strategies if name not in ranked),
        untimed=decision.untimed,
        cut_short=tuple(dict.fromkeys(entry.strategy for entry in decision.cut_short)),
    )
    return Verdict(
        outcome=decision.outcome,
        winner=ranked[0] if decision.outcome == "winner" else None,
        scope=scope,
        leader=_score(ranking[0]) if ranking else None,
        tied=decision.tied,
        doubt=decision.doubt,
        lead=decision.lead,
        missed_target=decision.missed_target,
        needs_target=bool(ranking) and not setup.has_target and _learn_differently(candidates),
        faster_with_fewer_workers=decision.faster_with_fewer_workers,
        speedup=speedup,
        scaling=scaling,
        tuning=tuple(tuning),
        warnings=tuple(dict.fromkeys(warnings)),  # each number of workers repeats those about a strategy
        out_of_memory=tuple(out_of_memory),
        ranking=tuple(ranking),
        entries=tuple(entries),
        one_worker=one_worker,
        tuned=tuple(tuned),
    )


def _score(entry: Entry) -> RankingScore:
    run = entry.mean_run()
    return RankingScore(
        strategy=entry.strategy,
        workers=entry.workers,
        step_time=run.timing.step_time or 0.0,
        time_per_sample=time_per_sample(run),
        time_to_target=entry.statistics("time_to_target"),
        is_upper_bound=entry.meets_target_at_once,
    )


# --- ties ---


def _learn_differently(entries: Sequence[Entry]) -> bool:
    """Return whether a step of one entry may achieve less than a step of another."""
    runs = [entry.runs[0] for entry in entries]
    if len({run.setup.samples_per_step for run in runs}) > 1:
        return True
    return len({run.setup.strategy for run in runs}) > 1 and not all(
        run.is_exact for entry in entries for run in entry.runs
    )


def _has_timing_noise(entry: Entry) -> bool:
    """Return whether a real clock timed the entry, so that repeating it with the same seed gives other times."""
    return entry.runs[0].setup.engine in ("real", "emulated")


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


def _with_missed_target(
    decision: _RankingDecision, entries: Sequence[Entry], searches: Sequence[Sequence[Entry]]
) -> _RankingDecision:
    """Return the decision if none of the finished `entries`, the best of their `searches`, reaches the target."""
    all_entries = [entry for search in searches for entry in search]
    seconds = time_of_slowest([run for entry in all_entries for run in entry.runs])
    first = entries[0].runs[0]
    setup = first.setup

    values: dict[str, list[float | None]] = {}
    if setup.target_loss is not None:
        values["loss"] = [run.quality.evaluation_loss for entry in entries for run in entry.runs]
    if setup.target_metric is not None:
        values[first.quality.metric_name] = [run.quality.metric for entry in entries for run in entry.runs]
    for name, results in values.items():
        if all(result is not None and math.isnan(result) for result in results):
            missed = MissedTarget(allowed_time=seconds, nan_metric=name)
            return replace(decision, outcome="not checked", missed_target=missed)

    cut_short = []
    for entry in all_entries:
        if entry.may_reach_target_later and any(is_short_of(run, seconds) for run in entry.runs):
            cut_short.append(entry)
    if cut_short:
        missed = MissedTarget(allowed_time=seconds, stop=earliest_stop(cut_short[0]))
        return replace(decision, outcome="not checked", missed_target=missed, cut_short=cut_short)

    schedule_ended = setup.schedule_steps is not None and setup.given_steps >= setup.schedule_steps
    missed = MissedTarget(allowed_time=seconds, schedule_ended=schedule_ended)
    return replace(decision, outcome="no winner", missed_target=missed)


def _time_to_target(entry: Entry) -> SeedStatistics:
    time = entry.statistics("time_to_target")
    assert time is not None, "only entries that reach the target are ranked by it"
    return time


def _rank_by_time_to_target(
    candidates: Sequence[Entry],
    reached: Sequence[Entry],
    unfinished_searches: Collection[str],
    contenders: Sequence[Entry],
) -> _RankingDecision:
    """Rank `candidates`, which have the same number of workers, except for `single`.

    Args:
        reached: All entries that reach the target.
        unfinished_searches: The candidates whose best learning rate is the lowest or the highest that was tried.
        contenders: All entries that could take first place, at any learning rate and batch size.
    """
    overall = sorted(reached, key=lambda entry: _time_to_target(entry).mean)
    ranking = [entry for entry in overall if entry in candidates]
    best = ranking[0]
    decision = _judge_lead(best, [entry for entry in candidates if entry is not best], unfinished_searches)
    others = []
    for entry in contenders:
        if entry.strategy != ONE_WORKER and (entry.strategy, entry.workers) != (best.strategy, best.workers):
            others.append(entry)
    cut_short = cut_short_before(others, time_to_lose(best, beyond_spread=False))
    if cut_short:
        first_cut = min(cut_short, key=lambda entry: entry.least_time_to_target)
        decision = _RankingDecision("not checked", Doubt(DoubtKind.STOPPED_RUN_MAY_WIN, stop=earliest_stop(first_cut)))
    faster = None if overall[0] is best else _score(overall[0])
    return replace(decision, ranking=ranking, cut_short=cut_short, faster_with_fewer_workers=faster)


def _judge_lead(best: Entry, others: Sequence[Entry], unfinished_searches: Collection[str]) -> _RankingDecision:
    """Decide whether `best`, which is first by its mean time to target, beats all `others`."""
    for entry in (best, *others):
        # The clock continues from a checkpoint of other workers, but their log does not.
        if any(run.resumed_from and 1 not in run.timing.loss_times for run in entry.runs):
            return _RankingDecision("not checked", Doubt(DoubtKind.RESUMED, entry.strategy, entry.workers))
    if not others:
        return _RankingDecision("not checked")
    if best.runs[0].memory.shortage:
        return _RankingDecision("no winner", Doubt(DoubtKind.OUT_OF_MEMORY))
    if not all(run.covers_period for run in best.runs):
        return _RankingDecision("not checked", Doubt(DoubtKind.TARGET_IN_FIRST_PERIOD))

    for other in sorted(others, key=lambda entry: entry.least_time_to_target):
        if _leads(best, other):
            continue
        if not other.statistics("time_to_target"):
            return _RankingDecision("not checked", _doubt_about_stopped_baseline(best, other))
        if not _differ_only_in_speed(best, other):
            for entry in (best, other):
                if entry.meets_target_at_once:
                    return _RankingDecision("not checked", Doubt(DoubtKind.TARGET_AT_FIRST_EVALUATION, entry.strategy))
        return _RankingDecision("no winner", tied=(other.strategy,))
    for other in others:
        if _differ_only_in_speed(best, other):
            continue
        doubt = _doubt_about_lead(best, other, unfinished_searches)
        if doubt is not None:
            return _RankingDecision("not checked", doubt)
    if _has_timing_noise(best) and any(len(entry.runs) == 1 for entry in (best, *others)):
        return _RankingDecision("not checked", Doubt(DoubtKind.TIMED_ONCE))
    return _RankingDecision("winner")


def _doubt_about_lead(best: Entry, other: Entry, unfinished_searches: Collection[str]) -> Doubt | None:
    """Return why the lead of `best` over a strategy that learns differently proves nothing, or None if it holds."""
    if other.meets_target_at_once:
        return Doubt(DoubtKind.TARGET_AT_FIRST_EVALUATION, other.strategy)
    if min(len(best.runs), len(other.runs)) == 1:
        return Doubt(DoubtKind.ONE_SEED)
    if best.ignores_seed and other.ignores_seed:
        return Doubt(DoubtKind.IDENTICAL_SEEDS)
    if other.strategy in unfinished_searches:
        return Doubt(DoubtKind.UNTUNED_LEARNING_RATE, other.strategy)
    period_end = fmean(_time_of_next_synchronization(run) for run in best.runs)
    if period_end >= other.least_time_to_target:
        return Doubt(DoubtKind.INTERPOLATED_LEAD, other.strategy, period_end=period_end)
    return None


def _doubt_about_stopped_baseline(best: Entry, other: Entry) -> Doubt:
    if _leads_with_every_seed(best, other):  # more steps could only make the baseline's times longer
        return Doubt(DoubtKind.WITHIN_SEED_SPREAD, other.strategy)
    return Doubt(DoubtKind.STOPPED_RUN_MAY_TIE, stop=earliest_stop(other))


def _time_of_next_synchronization(run: RunResult) -> float:
    """Return the time to target, extended to a whole period: only then does a periodic strategy have a new model."""
    assert run.timing.time_to_target is not None, "only runs that reach the target have such a model"
    if run.setup.steps_per_period == 1 or not run.quality.steps_to_target or run.quality.steps_to_target >= run.steps:
        return run.timing.time_to_target
    steps = math.ceil(run.quality.steps_to_target / run.setup.steps_per_period) * run.setup.steps_per_period
    return run.timing.time_to_target * min(steps, run.steps) / run.quality.steps_to_target


def _differ_only_in_speed(best: Entry, other: Entry) -> bool:
    """Return whether two exact strategies ran alike, and `best` has no advantage but the time of its steps.

    Being exact is not enough. Dropout, batch statistics and rounding depend on how the work is split, so one of them
    may need fewer steps by luck. That is harmless only if it would also lead with the other's number of steps.
    """
    if _learn_differently([best, other]):
        return False
    if [run.setup.seed for run in best.runs] != [run.setup.seed for run in other.runs]:
        return False
    for run, other_run in zip(best.runs, other.runs, strict=True):
        if run.timing.time_to_target is None or not run.quality.steps_to_target:
            continue
        time = other_run.least_time_to_target
        time_without_luck = (
            run.timing.time_to_target
            * (other_run.quality.steps_to_target or other_run.steps)
            / run.quality.steps_to_target
        )
        if is_tie(time_without_luck, time) and not is_tie(run.timing.time_to_target, time):
            return False
    return True


def _least_times_to_target(entry: Entry) -> list[float]:
    return [run.least_time_to_target for run in entry.runs]


def _leads(best: Entry, other: Entry) -> bool:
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


def _leads_with_every_seed(best: Entry, other: Entry) -> bool:
    if [run.setup.seed for run in best.runs] != [run.setup.seed for run in other.runs]:
        return False
    pairs = zip(_least_times_to_target(best), _least_times_to_target(other), strict=True)
    return not any(is_tie(*pair) for pair in pairs)


# --- by step time ---


def _has_equal_steps(best: RunResult, other: RunResult) -> bool:
    return is_tie(time_per_sample(best), time_per_sample(other), time_tolerance(best))


def _has_faster_steps(best: Entry, other: Entry) -> bool:
    """Return whether `best` needs less time per sample than `other`, by more than the seeds' spread explains."""
    times = [time_per_sample(run) for run in best.runs]
    other_times = [time_per_sample(run) for run in other.runs]
    return _leads_beyond_spread(times, other_times)


def _doubt_about_learning(best: Entry, other: Entry) -> Doubt | None:
    """Return a sign that `best` learns less than another exact strategy, or None.

    Batch norm and losses that couple samples depend on how a batch is split.
    """
    loss = best.statistics("evaluation_loss")
    other_loss = other.statistics("evaluation_loss")
    if loss and other_loss:
        if is_tie(other_loss.mean, loss.mean):
            return None
        return Doubt(DoubtKind.HIGHER_LOSS, other.strategy, loss=loss.mean, baseline_loss=other_loss.mean)
    # A lower training loss need not be better: a contrastive one falls with the size of a micro-batch.
    means = []
    for entry in (best, other):
        if not all(run.quality.losses for run in entry.runs):
            return None
        means.append(fmean(fmean(run.quality.losses.values()) for run in entry.runs))
    if is_tie(min(means), max(means)):
        return None
    return Doubt(DoubtKind.DIFFERENT_TRAINING_LOSS, other.strategy)


def _doubt_about_step_time(best: Entry, others: Sequence[Entry]) -> Doubt | None:
    """Return why the shortest step among exact strategies makes no winner, or None if it does."""
    for other in others:
        doubt = _doubt_about_learning(best, other)
        if doubt is not None:
            return doubt
    if not _has_timing_noise(best):
        return None
    if any(len(entry.runs) == 1 for entry in (best, *others)):
        return Doubt(DoubtKind.TIMED_ONCE)
    for other in others:
        if not _has_faster_steps(best, other):
            return Doubt(DoubtKind.WITHIN_TIMING_NOISE, other.strategy)
    return None


def _rank_by_step_time(candidates: Sequence[Entry], finished: Sequence[Entry]) -> _RankingDecision:
    """Rank `candidates`. `finished` also has the entries with fewer workers."""
    # A run that ends before its strategy first synchronizes would look fastest, since it has sent nothing.
    timed = [entry for entry in candidates if entry.mean_run().covers_period]
    untimed = tuple(entry.strategy for entry in candidates if entry not in timed)
    if not timed:
        return _RankingDecision("not checked", Doubt(DoubtKind.NO_RUN_TIMED), untimed=untimed)
    ranking = sorted(timed, key=lambda entry: time_per_sample(entry.mean_run()))
    fastest, *others = (entry.mean_run() for entry in ranking)
    tied = tuple(run.setup.strategy for run in others if _has_equal_steps(fastest, run))
    beaten = ranking[1 + len(tied) :]

    learn_differently = _learn_differently(candidates)
    doubt = None
    if beaten and not learn_differently and not fastest.setup.has_target:
        doubt = _doubt_about_step_time(ranking[0], beaten)
    lead = None
    if beaten and doubt is None:
        lead = _lead(fastest, beaten[0].mean_run())

    outcome: Outcome
    if not others or learn_differently or doubt:
        outcome = "not checked"
    elif tied or fastest.memory.shortage:
        outcome = "no winner"
    else:
        outcome = "winner"
    faster = _faster_with_fewer_workers(ranking[0], finished)
    return _RankingDecision(outcome, doubt, ranking, tied, lead, faster_with_fewer_workers=faster, untimed=untimed)


def _faster_with_fewer_workers(best: Entry, entries: Sequence[Entry]) -> RankingScore | None:
    """Return the fastest of `entries` if it has a clearly higher throughput than the `best` of the ranked ones."""
    usable = []
    for entry in entries:
        run = entry.mean_run()
        if run.timing.step_time and run.covers_period and not run.memory.shortage:
            usable.append(entry)
    fastest = min(usable, key=lambda entry: time_per_sample(entry.mean_run()), default=best)
    if _has_equal_steps(fastest.mean_run(), best.mean_run()):
        return None
    return _score(fastest)


def _lead(fast: RunResult, slow: RunResult) -> Lead:
    cause, value, baseline_value = _largest_difference(fast, slow)
    speedup = time_ratio(time_per_sample(slow), time_per_sample(fast))
    return Lead(baseline=slow.setup.strategy, speedup=speedup, cause=cause, value=value, baseline_value=baseline_value)


def _largest_difference(fast: RunResult, slow: RunResult) -> tuple[LeadCause, float, float]:
    """Return the largest contributor to the difference in throughput, and its value in both runs."""
    if not fast.timing.step_time:
        return LeadCause.STEP_TIME, 0.0, slow.timing.step_time or 0.0
    if fast.samples_per_timed_step != slow.samples_per_timed_step:
        return LeadCause.SAMPLES, fast.samples_per_timed_step, slow.samples_per_timed_step
    extra_compute = slow.timing.compute - fast.timing.compute
    extra_exposed = slow.timing.exposed_communication - fast.timing.exposed_communication
    extra_wait = slow.timing.wait - fast.timing.wait
    if extra_compute >= max(extra_exposed, extra_wait):
        return LeadCause.COMPUTE, fast.timing.compute, slow.timing.compute
    if extra_wait > extra_exposed:
        return LeadCause.WAIT, fast.timing.wait, slow.timing.wait
    if not is_tie(fast.traffic.max_bytes_sent, slow.traffic.max_bytes_sent):
        return LeadCause.BYTES_SENT, fast.traffic.max_bytes_sent, slow.traffic.max_bytes_sent
    if fast.timing.hidden_communication - slow.timing.hidden_communication > extra_exposed / 2:
        return LeadCause.HIDDEN_COMMUNICATION, fast.timing.hidden_communication, slow.timing.hidden_communication
    if not is_tie(fast.traffic.messages, slow.traffic.messages):
        return LeadCause.MESSAGES, fast.traffic.messages, slow.traffic.messages
    return LeadCause.EXPOSED_COMMUNICATION, fast.timing.exposed_communication, slow.timing.exposed_communication


# --- warnings ---


def _run_warnings(entries: Sequence[Entry]) -> list[Caveat]:
    """Return each of the runs' own warnings once, with the strategies that have it unless these are all."""
    strategies_by_warning: dict[str, set[str]] = {}
    for entry in entries:
        for run in entry.runs:
            for warning in run.warnings:
                strategies_by_warning.setdefault(warning, set()).add(entry.strategy)
    all_strategies = {entry.strategy for entry in entries}
    warnings = []
    for warning, strategies in strategies_by_warning.items():
        subject = "" if strategies == all_strategies else ", ".join(sorted(strategies))
        warnings.append(Caveat(CaveatKind.RUN_WARNING, subject, message=warning))
    return warnings


def _entry_warnings(entry: Entry, search: Sequence[Entry]) -> list[Caveat]:
    """Return the caveats about a strategy's best entry. `search` has those of all learning rates and batch sizes."""
    if not entry.succeeded:
        return [Caveat(CaveatKind.UNFINISHED, entry.description)]
    run = entry.runs[0]
    strategy = entry.strategy
    warnings = []
    if not all(seed.covers_period for seed in entry.runs):
        period = run.setup.steps_per_period
        needed_steps = run.setup.warmup_steps + period
        if run.steps <= run.setup.warmup_steps:
            warnings.append(Caveat(CaveatKind.ONLY_WARMUP_TIMED, strategy, needed_steps=needed_steps))
        else:
            warnings.append(Caveat(CaveatKind.PERIOD_NOT_TIMED, strategy, needed_steps=needed_steps, period=period))
    if run.exact_as is not None:
        warnings.append(Caveat(CaveatKind.EXACT_WITH_OPTIONS, strategy, exact_as=run.exact_as))
    if lr_scale_at_edge(search) is not None:
        warnings.append(Caveat(CaveatKind.LEARNING_RATE_AT_EDGE, strategy, lr_scale=entry.lr_scale))
    batches = sorted({other.batch for other in search})
    if len(batches) > 1 and entry.batch in (batches[0], batches[-1]):
        warnings.append(Caveat(CaveatKind.BATCH_SIZE_AT_EDGE, strategy))
    if entry.statistics("time_to_target"):
        cut_short = cut_short_before(search, _time_to_target(entry).mean)
        if cut_short:
            warnings.append(Caveat(CaveatKind.SETTING_CUT_SHORT, strategy, stop=earliest_stop(cut_short[0])))
    is_chosen_by_metric = run.setup.target_metric is None and run.timing.time_to_target is None
    if is_chosen_by_metric and _maximized_metric_rises_with_loss(search):
        warnings.append(Caveat(CaveatKind.METRIC_RISES_WITH_LOSS, strategy, metric=run.quality.metric_name))
    return warnings


def _maximized_metric_rises_with_loss(search: Sequence[Entry]) -> bool:
    """Return whether a learning-rate search seems to have maximized an error whose name does not tell so."""
    metrics = []
    losses = []
    for entry in search:
        run = entry.runs[0]
        metric = entry.statistics("metric")
        loss = entry.statistics("evaluation_loss")
        if metric and loss and not is_lower_better(run.quality.metric_name, run.setup.lower_is_better):
            metrics.append(metric.mean)
            losses.append(loss.mean)
    return len(set(metrics)) > 1 and covariance(metrics, losses) > 0
