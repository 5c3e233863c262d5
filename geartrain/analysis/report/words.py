"""The report in words, computed from its numbers: who wins and why, and what bounds the step."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

from geartrain.analysis.report.reading import Run
from geartrain.common.units import format_size
from geartrain.perf.trace.text import time_text

_CLEAR = 0.05
"""Speeds closer than this share are called equal, and so is a closed form."""

_NAMED = 3  # strategies that a sentence names at most

_BOUND = 0.5
"""A kind of time with more than this share of the step bounds it."""


@dataclass(frozen=True)
class Facet:
    """Runs that may be compared with each other: the same subject, cluster and engine."""

    title: str
    runs: list[Run]

    @property
    def done(self) -> list[Run]:
        """Those that have a step time."""
        return [run for run in self.runs if run.step_time]

    @property
    def rivals(self) -> list[Run]:
        """Those that went to their end, which is what a verdict may be on."""
        return [run for run in self.done if not run.error]

    @property
    def reached(self) -> list[Run]:
        """Those that have reached a target."""
        return [run for run in self.done if run.time_to_target is not None]


def facets(runs: Sequence[Run]) -> list[Facet]:
    """The runs by subject, cluster and engine, in the order in which they come."""
    groups: dict[tuple[str, str, str], list[Run]] = {}
    for run in runs:
        groups.setdefault((run.subject, run.cluster, run.engine), []).append(run)
    # A cell that left nothing does not know its subject: it goes where its cluster and engine are.
    for key in [key for key in groups if not key[0]]:
        home = next((other for other in groups if other[0] and other[1:] == key[1:]), None)
        if home:
            groups[home] += groups.pop(key)
    several = [len({key[i] for key in groups}) > 1 for i in range(3)]
    made = []
    for (subject, cluster, engine), members in groups.items():
        named = [part for part, varies in zip((subject, cluster, engine), several, strict=True) if varies and part]
        made.append(Facet(", ".join(named), members))
    return made


def about(runs: Sequence[Run]) -> str:
    """One line on what was run."""
    subjects, clusters, engines = (
        ", ".join(dict.fromkeys(getattr(run, name) for run in runs if getattr(run, name)))
        for name in ("subject", "cluster", "engine")
    )
    virtual = any(run.raw.get("virtual") for run in runs)
    clock = " (virtual time)" if virtual and "," not in engines else ""
    return f"{subjects or 'a run'} on {clusters or 'unknown machines'}, {engines or 'unknown'} engine{clock}"


def headline(runs: Sequence[Run]) -> list[list[str]]:
    """Groups of sentences, the most important first in each: one for every facet, then what concerns all runs."""
    groups = [_contest(facet) for facet in facets(runs) if facet.rivals] or [
        ["No run finished, so there is nothing to compare."]
    ]
    groups[-1] += [sentence for sentence in (_failures(runs), _agreement(runs)) if sentence]
    return groups


def _contest(facet: Facet) -> list[str]:
    """The winner at the largest number of workers, its lead, what bounds it, and who reaches the target first."""
    most = max(run.workers for run in facet.rivals)
    rivals = sorted((run for run in facet.rivals if run.workers == most), key=pace)
    first, place = rivals[0], facet.title or rivals[0].cluster or "this machine"
    where, speed = (
        f"on {place} with {workers_text(most)}",
        f"{time_text(first.step_time or 0.0)} per step" + _rate(first),
    )
    equals = [run for run in rivals[1:] if pace(run) < (1 + _CLEAR) * pace(first)]
    slower = [run for run in rivals[1:] if run not in equals]
    if len(rivals) == 1:
        sentences = [f"{first.strategy} {where}: {speed}."]
    else:
        sentences = [f"{first.strategy} is fastest {where}: {speed}."]
    if equals:
        names = ", ".join(run.strategy for run in equals[:_NAMED])
        names += f" and {len(equals) - _NAMED} more" if len(equals) > _NAMED else ""
        sentences.append(f"About as fast: {names}.")
    if not facet.reached and any(run.has_target for run in facet.rivals):
        sentences.append("No run reached the target.")
    for run in slower[:1] + slower[1:][-1:]:
        sentences.append(_lead(first, run))
    return [*_target(facet, place), *sentences, _bound(first)]


def _target(facet: Facet, place: str) -> list[str]:
    """Who reaches the target first, where one was reached: that is what such runs are compared for."""
    if not facet.reached:
        return []
    best = min(facet.reached, key=lambda run: run.time_to_target or 0.0)
    return [
        f"{best.strategy} reaches the target first on {place}: after {time_text(best.time_to_target or 0.0)}, "
        f"with {workers_text(best.workers)}. {len(facet.reached)} of {len(facet.runs)} runs reach it."
    ]


def pace(run: Run) -> float:
    """Seconds per sample where the batch is known, else per step."""
    return 1 / run.throughput if run.throughput else run.step_time or float("inf")


def _rate(run: Run) -> str:
    return f" ({count_text(run.throughput)} samples per second)" if run.throughput else ""


def count_text(value: float) -> str:
    """A count or rate for people: whole from a hundred on, with commas."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def workers_text(count: int) -> str:
    """`1 worker`, `4 workers`."""
    return "1 worker" if count == 1 else f"{count} workers"


def _lead(first: Run, other: Run) -> str:
    """How much slower the other is, and which kind of time the difference consists of."""
    ratio = pace(other) / pace(first)
    sentence = f"{other.strategy} takes {ratio:.3g} times as long"
    difference = (other.step_time or 0.0) - (first.step_time or 0.0)
    if difference <= 0:  # another batch: the steps are not comparable, the paces are
        return sentence + " for a sample."
    more = {
        "compute": other.compute - first.compute,
        "exposed communication": other.exposed - first.exposed,
        "wait": other.wait - first.wait,
    }
    kind = max(more, key=lambda name: more[name])
    sentence += f". Of the additional {time_text(difference)}, {min(more[kind] / difference, 1):.0%} is {kind}"
    if kind != "compute" and first.busiest and other.busiest and other.busiest > (1 + _CLEAR) * first.busiest:
        sent = f"{format_size(other.busiest)} per step instead of {format_size(first.busiest)}"
        return f"{sentence}; its busiest rank sends {sent}."
    if kind != "compute" and first.messages and other.messages and other.messages > (1 + _CLEAR) * first.messages:
        return f"{sentence}; a worker sends {other.messages:.4g} messages per step instead of {first.messages:.4g}."
    return sentence + "."


def _bound(run: Run) -> str:
    whole = run.step_time or 1.0
    parts = {
        "exposed communication": run.exposed,
        "compute": run.compute,
        "wait": run.wait,
    }
    kind = max(parts, key=lambda name: parts[name])
    share = parts[kind] / whole
    rest = ", ".join(f"{name} {length / whole:.1%}" for name, length in parts.items() if name != kind)
    if share > _BOUND:
        return f"The bottleneck of {run.strategy} is {kind}: {share:.1%} of its step ({rest})."
    return f"{run.strategy} has no single bottleneck: {kind} {share:.1%}, {rest}."


def _failures(runs: Sequence[Run]) -> str:
    failed = [run for run in runs if run.error]
    if not failed:
        return ""
    counts = Counter(run.strategy for run in failed)
    names = ", ".join(name if count == 1 else f"{name} ({count} times)" for name, count in counts.items())
    return f"{len(failed)} of {len(runs)} runs failed or ended early: {names}. The errors are below the table."


def _agreement(runs: Sequence[Run]) -> str:
    known = [(abs(run.deviation), run) for run in runs if run.deviation is not None]
    if not known:
        return ""
    worst, run = max(known, key=lambda pair: pair[0])
    if worst < 0.0005:
        return "All step times are within 0.05 % of their closed forms."
    name = f"{run.strategy}, {run.engine}, {run.cluster}, {workers_text(run.workers)}"
    return f"Step times differ from their closed forms by at most {worst:.1%} ({name})."
