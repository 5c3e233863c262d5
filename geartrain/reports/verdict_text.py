"""Renders a `Verdict` as sentences, for the terminal, HTML, LaTeX and JSON. Nothing is decided here."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.common.number_format import format_number, format_workers
from geartrain.common.options import Option
from geartrain.common.table_format import format_table_time
from geartrain.common.terminal_text import expand_plural_markers
from geartrain.common.units import format_size, format_time
from geartrain.core.results.run_result import TUNED_SUFFIX
from geartrain.reports.entries import Entry
from geartrain.reports.equal_time import is_tie
from geartrain.reports.verdict import (
    Caveat,
    CaveatKind,
    Doubt,
    DoubtKind,
    Lead,
    LeadCause,
    MissedTarget,
    RankingScore,
    Scaling,
    ScalingKind,
    Scope,
    Stop,
    StopCause,
    Verdict,
)

_MAY_BE_FASTER = "and might still be faster"


@dataclass(frozen=True, kw_only=True)
class VerdictText:
    """A verdict in words.

    Attributes:
        headline: The answer in one sentence.
        reasons: Sentences that explain it.
        warnings, out_of_memory: The lines for the verdict's fields of these names.
    """

    headline: str
    reasons: tuple[str, ...]
    warnings: tuple[str, ...]
    out_of_memory: tuple[str, ...]

    def __str__(self) -> str:
        return "\n".join([self.headline, *self.reasons, *self.warnings])


def render_verdict(verdict: Verdict) -> VerdictText:
    """Return the verdict as text. A missed target, or workers that are no faster than one, come before the ranking."""
    sentences = [*_main_sentences(verdict), *_explanations(verdict)]
    headline, *reasons = [expand_plural_markers(f"{sentence}.") for sentence in sentences]
    if tuning := describe_tuning([verdict]):
        reasons.append(tuning)
    warnings = [expand_plural_markers(_describe_caveat(caveat)) for caveat in verdict.warnings]
    out_of_memory = [expand_plural_markers(f"{item.run}: {item.shortage}") for item in verdict.out_of_memory]
    return VerdictText(
        headline=headline,
        reasons=tuple(reasons),
        warnings=tuple(dict.fromkeys(warnings)),  # different times may be rounded to the same text
        out_of_memory=tuple(out_of_memory),
    )


def describe_tuning(verdicts: Sequence[Verdict]) -> str:
    """Return a sentence on whose batch size and learning rate were tuned, or nothing if nobody's were."""
    summaries = [summary for verdict in verdicts for summary in verdict.tuning if summary.num_settings > 1]
    counts = {summary.strategy: summary.num_settings for summary in summaries}
    if not counts:
        return ""
    unfinished = {summary.strategy for summary in summaries if not summary.is_complete}
    names = {strategy: f"{strategy} ({count} settings)" for strategy, count in counts.items()}
    fully = ", ".join(name for strategy, name in names.items() if strategy not in unfinished)
    partly = ", ".join(name for strategy, name in names.items() if strategy in unfinished)
    parts = [fully and f"for {fully}", partly and f"only in part for {partly}"]
    text = f"Batch size and learning rate were tuned {', and '.join(filter(None, parts))}."
    entries = [entry for verdict in verdicts for entry in verdict.entries]
    others = dict.fromkeys(entry.strategy for entry in entries if entry.strategy not in counts)
    if others and not any(entry.runs[0].setup.batch_varies or entry.lr_scale for entry in entries):
        text += f" Not tuned: {', '.join(others)}."
    return text


def _describe_tuned(entry: Entry) -> str:
    time = entry.statistics("time_to_target")
    assert time is not None, "only a trial that reaches the target is an improvement"
    rate = "the same" if entry.lr_scale == 1 else f"{entry.lr_scale:g} times the"
    return (
        f"With a batch of {entry.batch} and {rate} learning rate, {entry.strategy.removesuffix(TUNED_SUFFIX)} reaches "
        f"the target {'within' if entry.meets_target_at_once else 'in'} {time.format(format_time)}"
    )


def _main_sentences(verdict: Verdict) -> list[str]:
    scope = verdict.scope
    setting = []
    if scope.title:
        setting.append(scope.title)
    if scope.workers_vary:
        setting.append(format_workers(verdict.leader.workers if verdict.leader else scope.workers))
    suffix = f" ({', '.join(setting)})" if setting else ""

    sentences = [_describe_ranking(verdict) + suffix]
    if verdict.tuned:
        sentences = [_as_given(sentences[0], scope), _describe_tuned(verdict.tuned[0])]
    if verdict.scaling is not None:
        has_target = scope.basis == "time to target" or verdict.missed_target is not None
        scaling = _describe_scaling(verdict.scaling, scope, has_target)
        if verdict.trails_one_worker:
            sentences.insert(0, f"{scaling} ({scope.title})" if scope.title else scaling)
        else:
            sentences.append(scaling)
    if verdict.missed_target is not None:
        missed = _describe_missed_target(verdict.missed_target) + suffix
        sentences.insert(0, _as_given(missed, scope) if verdict.tuned else missed)
    return sentences


def _as_given(sentence: str, scope: Scope) -> str:
    """Limit a sentence to the user's settings, because tuning has found better ones."""
    first = sentence[0] if sentence.startswith(scope.ranked) else sentence[0].lower()
    return f"As given, {first}{sentence[1:]}"


def _explanations(verdict: Verdict) -> list[str]:
    sentences = []
    if verdict.lead is not None:
        sentences.append(_describe_lead(verdict.lead))
        if verdict.tied:
            sentences.append(f"About as fast: {', '.join(verdict.tied)}")
    faster = verdict.faster_with_fewer_workers
    if faster is not None and verdict.leader is not None:
        subject = f"With {format_workers(faster.workers)}, {faster.strategy}"
        if verdict.scope.basis == "time to target":
            sentences.append(f"{subject} reaches it sooner: {_describe_time_to_target(faster)}")
        else:
            ratio = format_number(verdict.leader.time_per_sample / faster.time_per_sample, 2)
            sentences.append(f"{subject} processes {ratio} times as many samples per second")
    if verdict.needs_target:
        sentences.append(
            "These strategies learn differently, and had equal steps, not equal time. To find a winner, train a task "
            f"to a {Option('target_loss')} or {Option('target_metric')}"
        )
    return sentences


def _describe_ranking(verdict: Verdict) -> str:
    leader = verdict.leader
    if leader is None:
        assert verdict.doubt is not None, "an empty ranking has a reason"
        return _describe_doubt(verdict.doubt)
    wins = "is the best strategy" if verdict.trails_one_worker else "wins"

    if verdict.scope.basis == "time to target":
        reaches = f"reaches the target {_describe_time_to_target(leader)}"
        if verdict.doubt is not None:
            return f"{leader.strategy} {reaches}, but {_describe_doubt(verdict.doubt)}"
        if verdict.tied:
            return f"{leader.strategy} and {verdict.tied[0]} are too close to call: the first {reaches}"
        if verdict.outcome == "winner":
            return f"{leader.strategy} {wins}: it {reaches}"
        return f"{leader.strategy} {reaches}"

    per_step = f"{format_time(leader.step_time)} per step"
    if verdict.doubt is not None:
        return f"{leader.strategy} takes {per_step}, but {_describe_doubt(verdict.doubt)}"
    if verdict.outcome == "winner":
        return f"{leader.strategy} {wins} with {per_step}"
    if verdict.lead is not None:
        return f"{leader.strategy} is fastest with {per_step}"
    if verdict.tied:
        subject = "The ranked strategies" if verdict.scope.untimed else "All strategies"
        return f"{subject} take about {per_step}"
    return f"{leader.strategy} takes {per_step}"


def _describe_time_to_target(score: RankingScore) -> str:
    assert score.time_to_target is not None, "only strategies that reach the target are ranked by it"
    preposition = "within" if score.is_upper_bound else "in"
    return f"{preposition} {score.time_to_target.format(format_time)}"


def _describe_doubt(doubt: Doubt) -> str:
    match doubt.kind:
        case DoubtKind.NO_RUN_FINISHED:
            return "No run finished, so there is nothing to compare"
        case DoubtKind.NO_RUN_TIMED:
            return f"No strategy ran long enough to be timed; raise {Option('steps')}"
        case DoubtKind.OUT_OF_MEMORY:
            return "does not fit in memory"
        case DoubtKind.TIMED_ONCE:
            return f"one run cannot tell a lead from timing noise; add {Option('seeds', 3)}"
        case DoubtKind.ONE_SEED:
            return f"one seed cannot tell whether it is faster; add {Option('seeds', 3)}"
        case DoubtKind.IDENTICAL_SEEDS:
            return "all seeds gave identical losses; make the task's initial weights or data order depend on the seed"
        case DoubtKind.TARGET_IN_FIRST_PERIOD:
            return "within its first period; set a harder target"
        case DoubtKind.TARGET_AT_FIRST_EVALUATION:
            return (
                f"{doubt.strategy} meets it at its first evaluation, and may have done so sooner; set a harder target, "
                f"or lower {Option('evaluate_every')}"
            )
        case DoubtKind.WITHIN_SEED_SPREAD:
            return f"its lead over {doubt.strategy} may be chance; raise {Option('seeds')}"
        case DoubtKind.WITHIN_TIMING_NOISE:
            return f"its lead over {doubt.strategy} is within the timing noise; raise {Option('seeds')}"
        case DoubtKind.UNTUNED_LEARNING_RATE:
            return f"{doubt.strategy} may be faster at a learning rate that was not tried; widen {Option('lr_scales')}"
        case DoubtKind.DIFFERENT_TRAINING_LOSS:
            return (
                f"its training loss differs from that of {doubt.strategy}, so either may learn less; "
                f"compare them with a {Option('target_loss')}"
            )
        case DoubtKind.HIGHER_LOSS:
            return (
                f"its loss is {doubt.loss:.3g} where {doubt.strategy} has {doubt.baseline_loss:.3g}; "
                f"compare them with a {Option('target_loss')}"
            )
        case DoubtKind.INTERPOLATED_LEAD:
            assert doubt.period_end is not None
            return (
                f"it leads {doubt.strategy} only by interpolation within a period, which ends after "
                f"{format_time(doubt.period_end)}; shorten its period"
            )
        case DoubtKind.RESUMED:
            assert doubt.workers is not None
            return (
                f"{doubt.strategy} was resumed, and has no times for its first steps "
                f"with {format_workers(doubt.workers)}; compare from the start"
            )
        case DoubtKind.STOPPED_RUN_MAY_WIN:
            assert doubt.stop is not None
            return _describe_stop(doubt.stop, _MAY_BE_FASTER)
        case DoubtKind.STOPPED_RUN_MAY_TIE:
            assert doubt.stop is not None
            return _describe_stop(doubt.stop, "and might still be as fast")


def _describe_stop(stop: Stop, consequence: str) -> str:
    """Say what ended a run before its target, what follows from that, and what to do."""
    time = format_time(stop.seconds)
    match stop.cause:
        case StopCause.INTERRUPTED:
            return f"{stop.label} was interrupted {consequence}; let the comparison finish"
        case StopCause.ERROR:
            return f"{stop.label} failed after {time} {consequence}; see its error"
        case StopCause.END_OF_SCHEDULE:
            return (
                f"{stop.label} came to the end of the task's learning-rate schedule after {time} {consequence}; "
                f"lengthen that beyond {stop.schedule_steps} steps"
            )
        case StopCause.STEP_LIMIT:
            return f"{stop.label} ran out of steps after {time} {consequence}; raise {Option('steps')}"


def _describe_missed_target(missed: MissedTarget) -> str:
    if missed.nan_metric is not None:
        return f"The target cannot be judged: {missed.nan_metric} is NaN on an evaluation batch in every run"
    if missed.stop is not None:
        stop = _describe_stop(missed.stop, f"while others had {format_time(missed.allowed_time)}")
        return f"No strategy has reached the target yet, but {stop}"
    advice = "lengthen the task's learning-rate schedule" if missed.schedule_ended else f"raise {Option('steps')}"
    return f"No strategy reaches the target in every run; {advice}, or ease the target"


def _describe_scaling(scaling: Scaling, scope: Scope, has_target: bool) -> str:
    if scaling.kind is ScalingKind.ONE_WORKER_OUT_OF_MEMORY:
        return "One worker alone would run out of memory"
    if scaling.kind is ScalingKind.DATA_OF_CLIENTS:
        return "There is no speedup over one worker, because the data belongs to the clients"
    reason = ""
    if scaling.stop is not None:
        reason = f": {_describe_stop(scaling.stop, _MAY_BE_FASTER)}"
    elif scaling.untuned is not None:
        conjunction = ", but" if scaling.kind is ScalingKind.UNTUNED_IS_NO_FASTER else ":"
        reason = f"{conjunction} {scaling.untuned} is not fully tuned; raise {Option('one_worker_budget')}"
    elif scaling.needs_budget:
        reason = f", whose batch size and learning rate are not fully tuned; raise {Option('one_worker_budget')}"
    if scaling.kind is ScalingKind.UNTUNED_IS_NO_FASTER:
        lead = "at least as fast as"
        if scaling.speedup is not None:
            ratio = "about" if is_tie(scaling.speedup, 1.0) else f"{format_number(1 / scaling.speedup, 2)} times"
            lead = f"{ratio} as fast as"
        return f"So far, one worker is {lead} {scope.workers} workers{reason}"
    if scaling.speedup is None:
        return f"It is not known whether {scope.workers} workers are faster than one{reason}"
    if scaling.kind is ScalingKind.FASTER_THAN_UNTUNED:
        return f"{scaling.strategy} is at most {format_number(scaling.speedup, 2)} times as fast as one worker{reason}"

    bound = "at least " if scaling.is_bound else ""
    as_fast = "as fast" if has_target else "as fast per step"
    if scaling.kind is ScalingKind.FASTER:
        baseline = "one worker at its best setting" if has_target else "one worker"
        return f"{scaling.strategy} is {bound}{format_number(scaling.speedup, 2)} times {as_fast} as {baseline}"
    ratio = "about" if scaling.kind is ScalingKind.EQUAL else f"{format_number(1 / scaling.speedup, 2)} times"
    return f"{scope.workers} workers are no faster than one, which is {bound}{ratio} {as_fast}"


def _describe_lead(lead: Lead) -> str:
    ratio = format_number(lead.speedup, 2)
    value = lead.value
    other = lead.baseline_value
    match lead.cause:
        case LeadCause.STEP_TIME:
            return f"{lead.baseline} takes {format_time(other)}"
        case LeadCause.SAMPLES:
            return f"It processes {ratio} times as many samples per second as {lead.baseline}"
        case LeadCause.COMPUTE:
            cause = f"it computes {format_time(value)} per step instead of {format_time(other)}"
        case LeadCause.WAIT:
            cause = f"it waits {format_table_time(value)} per step instead of {format_table_time(other)}"
        case LeadCause.BYTES_SENT:
            cause = f"its busiest rank sends {format_size(value)} per step instead of {format_size(other)}"
        case LeadCause.HIDDEN_COMMUNICATION:
            cause = f"it hides {format_time(value)} of communication behind compute"
        case LeadCause.MESSAGES:
            cause = f"a worker sends {value:.4g} message(s) per step instead of {other:.4g}"
        case LeadCause.EXPOSED_COMMUNICATION:
            cause = f"it waits {format_time(value)} per step for communication instead of {format_time(other)}"
    return f"It is {ratio} times as fast as {lead.baseline}: {cause}"


def _describe_caveat(caveat: Caveat) -> str:
    match caveat.kind:
        case CaveatKind.TARGET_ON_TRAINING_DATA:
            return "The target loss is measured on training samples. Give the task eval_data."
        case CaveatKind.UNFINISHED:
            return f"{caveat.subject} did not finish, so it is not ranked"
        case CaveatKind.BATCH_SIZE_AT_EDGE:
            text = f"the best batch size is the lowest or highest; widen {Option('batch')}"
        case CaveatKind.LEARNING_RATE_AT_EDGE:
            text = (
                f"the best learning-rate scale, {caveat.lr_scale:g}, is the lowest or highest; "
                f"widen {Option('lr_scales')}"
            )
        case CaveatKind.ONLY_WARMUP_TIMED:
            text = f"only its warm-up was timed, {_advise_more_steps(caveat)}"
        case CaveatKind.PERIOD_NOT_TIMED:
            text = f"the timed steps do not cover its period of {caveat.period} steps, {_advise_more_steps(caveat)}"
        case CaveatKind.EXACT_WITH_OPTIONS:
            text = f"as {caveat.exact_as}, it is exact training and learns as ddp does"
        case CaveatKind.SETTING_CUT_SHORT:
            assert caveat.stop is not None
            text = f"its best setting is not known: {_describe_stop(caveat.stop, _MAY_BE_FASTER)}"
        case CaveatKind.METRIC_RISES_WITH_LOSS:
            text = (
                f"its learning rate was chosen for the highest {caveat.metric}, which rises with the loss; if lower is "
                f"better, add lower_is_better=[{caveat.metric!r}] to the task"
            )
        case CaveatKind.RUN_WARNING:
            text = caveat.message
    return f"{caveat.subject}: {text}" if caveat.subject else text


def _advise_more_steps(caveat: Caveat) -> str:
    return f"so its step time and traffic are not representative; train for {caveat.needed_steps} steps or more"
