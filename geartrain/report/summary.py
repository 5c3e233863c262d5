"""Generate the report's summary text: the fastest strategy, why the others are slower, and the bottleneck."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from statistics import fmean, stdev
from typing import Any

from geartrain.common.units import format_size
from geartrain.perf.trace.table_format import format_table_time
from geartrain.report.loader import SavedRun

_TIE_TOLERANCE = 0.05
"""Relative difference below which two speeds or traffic volumes count as equal."""

_MAX_NAMED_STRATEGIES = 3

_BOTTLENECK_FRACTION = 0.5
"""Fraction of the step time above which a phase counts as the bottleneck."""

_FIELDS_AVERAGED_OVER_SEEDS = (
    "step_time",
    "compute",
    "exposed",
    "wait",
    "bytes_sent",
    "messages",
    "max_bytes_sent",
    "time_to_target",
)


def is_too_close_to_call(best: float, second: float, *deviations: float | None) -> bool:
    """Return whether the best and second-best times differ by at most 5%, or by their combined standard deviation."""
    return second - best <= max(_TIE_TOLERANCE * best, math.hypot(*(value or 0.0 for value in deviations)))


@dataclass(frozen=True)
class RunGroup:
    """Runs that are comparable because they share the task or workload, the cluster and the engine."""

    title: str
    runs: list[SavedRun]

    @property
    def timed_runs(self) -> list[SavedRun]:
        """The runs that recorded a step time."""
        return [run for run in self.runs if run.step_time]

    @property
    def completed_runs(self) -> list[SavedRun]:
        """The runs that recorded a step time and finished without an error."""
        return [run for run in self.timed_runs if not run.error]

    @property
    def runs_reaching_target(self) -> list[SavedRun]:
        """The runs that reached the target loss or metric."""
        return [run for run in self.timed_runs if run.time_to_target is not None]

    @property
    def has_multiple_seeds(self) -> bool:
        """Whether the runs repeat configurations with several seeds, so that the best single run may be chance."""
        return any(run.seed is not None for run in self.runs)

    def averaged_over_seeds(self) -> RunGroup:
        """Return the group with one mean run in place of the runs that differ only in their seed."""
        if not self.has_multiple_seeds:
            return self
        trials: dict[tuple[str, int], list[SavedRun]] = {}
        for run in self.runs:
            trials.setdefault((run.label_without_seed, run.workers), []).append(run)
        return RunGroup(self.title, [_average_runs_over_seeds(runs) for runs in trials.values()])

    @property
    def runs_tied_on_time_to_target(self) -> list[SavedRun]:
        """The first runs of two strategies to reach the target loss or metric if they are tied, else an empty list."""
        ranked = sorted(self.runs_reaching_target, key=lambda run: run.time_to_target or 0.0)
        rivals = [run for run in ranked if run.strategy.split(", ")[0] != ranked[0].strategy.split(", ")[0]]
        pair = [*ranked[:1], *rivals[:1]]
        if len(pair) < 2:
            return []
        best, second = (run.time_to_target or 0.0 for run in pair)
        return pair if is_too_close_to_call(best, second, *(run.time_to_target_std for run in pair)) else []

    @property
    def has_winner(self) -> bool:
        """Whether these runs can be ranked fairly enough for the report to name a best one.

        A shorter step time counts only if all strategies compute the same weights as single-process training.
        """
        runs = self.completed_runs
        is_decided = bool(self.runs_reaching_target) or not any(run.changes_convergence for run in runs)
        return len(runs) > 1 and is_decided and not (self.has_multiple_seeds or self.runs_tied_on_time_to_target)


def _average_runs_over_seeds(runs: Sequence[SavedRun]) -> SavedRun:
    """Return one run with the mean times and traffic over several seeds. A value that any seed lacks is None."""
    values = {name: [getattr(run, name) for run in runs] for name in _FIELDS_AVERAGED_OVER_SEEDS}
    means: dict[str, Any] = {name: None if None in seeds else fmean(seeds) for name, seeds in values.items()}
    has_spread = len(runs) > 1 and means["time_to_target"] is not None
    return replace(
        runs[0],
        **means,
        strategy=runs[0].label_without_seed,
        seed=None,
        time_to_target_std=stdev(values["time_to_target"]) if has_spread else None,
        error=next((run.error for run in runs if run.error), None),
    )


def group_runs(runs: Sequence[SavedRun]) -> list[RunGroup]:
    """Group runs by task or workload, cluster and engine, in order of first appearance."""
    groups: dict[tuple[str, str, str], list[SavedRun]] = {}
    for run in runs:
        groups.setdefault((run.subject, run.cluster, run.engine), []).append(run)
    # A run without files has no task name, so it joins a group with the same cluster and engine.
    for key in [key for key in groups if not key[0]]:
        matching_key = next((other for other in groups if other[0] and other[1:] == key[1:]), None)
        if matching_key:
            groups[matching_key] += groups.pop(key)
    field_varies = [len({key[i] for key in groups}) > 1 for i in range(3)]
    run_groups = []
    for (subject, cluster, engine), members in groups.items():
        title_parts = [
            part for part, varies in zip((subject, cluster, engine), field_varies, strict=True) if varies and part
        ]
        run_groups.append(RunGroup(", ".join(title_parts), members))
    return run_groups


def report_title(runs: Sequence[SavedRun]) -> str:
    """Return a title that names the tasks, clusters and engines of `runs`."""
    subjects, clusters, engines = (
        ", ".join(dict.fromkeys(getattr(run, name) for run in runs if getattr(run, name)))
        for name in ("subject", "cluster", "engine")
    )
    virtual = any(run.raw_json.get("virtual") for run in runs)
    clock = " (virtual time)" if virtual and "," not in engines else ""
    return f"{subjects or 'a run'} on {clusters or 'unknown machines'}, {engines or 'unknown'} engine{clock}"


def summarize_runs(runs: Sequence[SavedRun]) -> list[list[str]]:
    """Return summary sentences for each group of comparable runs, the most important first.

    Sentences about all runs are appended to the last group.
    """
    groups = [group for group in group_runs(runs) if group.averaged_over_seeds().completed_runs]
    paragraphs = [
        _summarize_comparable_runs(group.averaged_over_seeds(), group.has_multiple_seeds) for group in groups
    ] or [["No run finished, so there is nothing to compare."]]
    paragraphs[-1] += [
        sentence for sentence in (_describe_failures(runs), _describe_analytical_model_error(runs)) if sentence
    ]
    return paragraphs


def _summarize_comparable_runs(group: RunGroup, is_averaged: bool) -> list[str]:
    """Describe which run reached the target loss or metric first, and which is fastest at the largest world size."""
    max_workers = max(run.workers for run in group.completed_runs)
    candidates = sorted((run for run in group.completed_runs if run.workers == max_workers), key=time_per_sample)
    fastest = candidates[0]
    cluster_label = group.title or candidates[0].cluster or "this machine"
    setup = f"on {cluster_label} with {format_workers(max_workers)}"
    speed = f"{format_table_time(fastest.step_time or 0.0)} per step" + _throughput_suffix(fastest)
    tied = [run for run in candidates[1:] if time_per_sample(run) < (1 + _TIE_TOLERANCE) * time_per_sample(fastest)]
    slower = [run for run in candidates[1:] if run not in tied]
    if len(candidates) == 1:
        sentences = [f"{fastest.strategy} {setup}: {speed}."]
    else:
        claim = "has the shortest step" if group.runs_reaching_target else "is fastest"
        sentences = [f"{fastest.strategy} {claim} {setup}: {speed}."]
    if tied:
        names = ", ".join(run.strategy for run in tied[:_MAX_NAMED_STRATEGIES])
        names += f" and {len(tied) - _MAX_NAMED_STRATEGIES} more" if len(tied) > _MAX_NAMED_STRATEGIES else ""
        sentences.append(f"About as fast: {names}.")
    if not group.runs_reaching_target and any(run.has_stopping_target for run in group.completed_runs):
        sentences.append("None reached the target with every seed." if is_averaged else "No run reached the target.")
    if is_averaged:
        sentences.append("These are means over the seeds. The table lists the single runs.")
    if len(candidates) > 1 and not (group.has_winner or group.runs_reaching_target):
        sentences.append("Some of these strategies change learning, so step time does not decide which is best.")
    for run in slower[:1] + slower[1:][-1:]:
        sentences.append(_describe_slowdown(fastest, run))
    return [*_describe_time_to_target(group, cluster_label, is_averaged), *sentences, _describe_bottleneck(fastest)]


def _describe_time_to_target(group: RunGroup, cluster_label: str, is_averaged: bool) -> list[str]:
    """Return a sentence on the run that reached the target loss or metric first, or an empty list if none did."""
    if not group.runs_reaching_target:
        return []
    count = f"{len(group.runs_reaching_target)} of {len(group.runs)}"
    count += " reach it with every seed." if is_averaged else " runs reach it."
    if tied := group.runs_tied_on_time_to_target:
        names, times = (
            " and ".join(texts) for texts in ([run.strategy for run in tied], map(format_time_to_target, tied))
        )
        return [f"{names} are too close to call on {cluster_label}: they reach the target after {times}. {count}"]
    best = min(group.runs_reaching_target, key=lambda run: run.time_to_target or 0.0)
    return [
        f"{best.strategy} reaches the target first on {cluster_label}: "
        f"after {format_time_to_target(best)}, with {format_workers(best.workers)}. {count}"
    ]


def format_time_to_target(run: SavedRun) -> str:
    """Format a run's time to target, with its standard deviation if it is a mean over seeds."""
    if run.time_to_target is None:
        return "not reached"
    return format_mean_and_std(run.time_to_target, run.time_to_target_std, format_table_time)


def time_per_sample(run: SavedRun) -> float:
    """Return the seconds per sample, or the seconds per step if the batch size is unknown."""
    return 1 / run.throughput if run.throughput else run.step_time or float("inf")


def _throughput_suffix(run: SavedRun) -> str:
    return f" ({format_count(run.throughput)} samples per second)" if run.throughput else ""


def format_count(value: float) -> str:
    """Format a number with three significant digits, or from 100 up as an integer with commas."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def format_mean_and_std(mean: float, std: float | None, format_value: Callable[[float], str]) -> str:
    """Return "mean +/- std" with equal decimals, like "1.20 +/- 0.03 s". A negligible std is omitted."""
    text = format_value(mean)
    number, space, unit = text.partition(" ")
    if not std:
        return text
    scaled_mean = float(number.replace(",", ""))
    if not scaled_mean or "e" in number:
        return f"{text} +/- {format_value(std)}"
    decimals = max(0, 2 - math.floor(math.log10(abs(scaled_mean))))
    scaled_std = round(std * scaled_mean / mean, decimals)
    return f"{scaled_mean:.{decimals}f} +/- {scaled_std:.{decimals}f}{space}{unit}" if scaled_std else text


def format_workers(count: int) -> str:
    """Format a worker count, such as "1 worker" or "4 workers"."""
    return "1 worker" if count == 1 else f"{count} workers"


def _describe_slowdown(fastest: SavedRun, other: SavedRun) -> str:
    """Describe how much slower `other` is than `fastest`, and which phase accounts for most of the gap."""
    ratio = time_per_sample(other) / time_per_sample(fastest)
    sentence = f"{other.strategy} takes {ratio:.3g} times as long"
    difference = (other.step_time or 0.0) - (fastest.step_time or 0.0)
    if difference <= 0:  # the batch sizes differ, so only the time per sample is comparable
        return sentence + " for a sample."
    extra_time = {
        "compute": other.compute - fastest.compute,
        "exposed communication": other.exposed - fastest.exposed,
        "wait": other.wait - fastest.wait,
    }
    phase = max(extra_time, key=lambda name: extra_time[name])
    sentence += (
        f". Of the additional {format_table_time(difference)}, {min(extra_time[phase] / difference, 1):.0%} is {phase}"
    )
    if (
        phase != "compute"
        and fastest.max_bytes_sent
        and other.max_bytes_sent
        and other.max_bytes_sent > (1 + _TIE_TOLERANCE) * fastest.max_bytes_sent
    ):
        sent = f"{format_size(other.max_bytes_sent)} per step instead of {format_size(fastest.max_bytes_sent)}"
        return f"{sentence}; its busiest rank sends {sent}."
    if (
        phase != "compute"
        and fastest.messages
        and other.messages
        and other.messages > (1 + _TIE_TOLERANCE) * fastest.messages
    ):
        return f"{sentence}; a worker sends {other.messages:.4g} messages per step instead of {fastest.messages:.4g}."
    return sentence + "."


def _describe_bottleneck(run: SavedRun) -> str:
    step_time = run.step_time or 1.0
    phase_times = {
        "exposed communication": run.exposed,
        "compute": run.compute,
        "wait": run.wait,
    }
    phase = max(phase_times, key=lambda name: phase_times[name])
    fraction = phase_times[phase] / step_time
    rest = ", ".join(f"{name} {seconds / step_time:.1%}" for name, seconds in phase_times.items() if name != phase)
    if fraction > _BOTTLENECK_FRACTION:
        return f"The bottleneck of {run.strategy} is {phase}: {fraction:.1%} of its step ({rest})."
    return f"{run.strategy} has no single bottleneck: {phase} {fraction:.1%}, {rest}."


def _describe_failures(runs: Sequence[SavedRun]) -> str:
    failed = [run for run in runs if run.error]
    if not failed:
        return ""
    counts = Counter(run.strategy for run in failed)
    names = ", ".join(name if count == 1 else f"{name} ({count} times)" for name, count in counts.items())
    return f"{len(failed)} of {len(runs)} runs failed or ended early: {names}. The errors are below the table."


def _describe_analytical_model_error(runs: Sequence[SavedRun]) -> str:
    deviations = [(abs(run.analytical_model_error), run) for run in runs if run.analytical_model_error is not None]
    if not deviations:
        return ""
    worst, run = max(deviations, key=lambda pair: pair[0])
    if worst < 0.0005:
        return "All step times are within 0.05 % of their analytical models."
    name = f"{run.strategy}, {run.engine}, {run.cluster}, {format_workers(run.workers)}"
    return f"Step times differ from their analytical models by at most {worst:.1%} ({name})."
