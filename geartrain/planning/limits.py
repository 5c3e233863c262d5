"""Whether a job stays within a deadline and a budget, and the choice among GPU types and counts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.auto.layout_search.candidate import TIGHT_FIT_PENALTY
from geartrain.common.errors import ConfigurationError
from geartrain.common.number_format import format_dollars, format_duration
from geartrain.common.options import Option
from geartrain.planning.rental_cost import SAME_COST_RATIO, JobEstimate
from geartrain.simulator.prediction.assumptions import format_prediction_interval

Outcome = Literal["within", "not checked", "may exceed", "exceeds"]
_OUTCOMES_BEST_FIRST: tuple[Outcome, ...] = ("within", "not checked", "may exceed", "exceeds")
WIDE_RANGE_REASON = "it may be much slower than predicted"


@dataclass(frozen=True, kw_only=True)
class LimitVerdict:
    """Whether a job stays within one limit.

    Attributes:
        name: The kind of limit.
        limit, predicted: Seconds or USD. `predicted` is None for the cost of a GPU without a price.
        likely_range: The range of `predicted`, or None if the error is unknown.
    """

    name: Literal["deadline", "budget"]
    limit: float
    predicted: float | None
    likely_range: tuple[float, float] | None

    @property
    def outcome(self) -> Outcome:
        """The job is "within" the limit if the whole range is, and "exceeds" it if the whole range does."""
        if self.predicted is None:
            return "not checked"
        if self.likely_range is None:
            return "not checked" if self.predicted <= self.limit else "exceeds"
        low, high = self.likely_range
        if high <= self.limit:
            return "within"
        return "may exceed" if low <= self.limit else "exceeds"

    @property
    def overrun(self) -> float:
        """The upper end of the range as a multiple of the limit."""
        high = self.likely_range[1] if self.likely_range else self.predicted
        return (high or math.inf) / self.limit

    @property
    def option(self) -> Option:
        return Option("max_time" if self.name == "deadline" else "budget")

    def _format(self, value: float, digits: int = 2) -> str:
        return format_duration(value, digits) if self.name == "deadline" else format_dollars(value, digits)

    def describe_prediction(self) -> str:
        """Return a phrase such as "takes 5 hours (likely 4.5 to 6.2 hours)"."""
        assert self.predicted is not None
        verb = "takes" if self.name == "deadline" else "costs"
        return f"{verb} {format_prediction_interval(self.predicted, self.likely_range, self._format)}"

    def __str__(self) -> str:
        # Two digits would turn a budget of $125 into $120.
        limit = f"the {self.name} of {self._format(self.limit, digits=3)}"
        if self.likely_range is None:
            unknown = "price" if self.predicted is None else "error of the prediction"
            return f"Not checked against {limit}: the {unknown} is unknown"
        high = self._format(self.likely_range[1], digits=3)
        return f"{self.outcome.capitalize()} {limit}: likely up to {high} without pauses"


@dataclass(frozen=True, kw_only=True)
class Limits:
    """The most seconds and USD that a job may take. None means no limit."""

    max_time: float | None = None
    budget: float | None = None

    @property
    def prefers_speed(self) -> bool:
        """Whether the fastest job within the limits is wanted, instead of the cheapest."""
        return self.budget is not None and self.max_time is None

    def judge(self, job: JobEstimate) -> list[LimitVerdict]:
        """Return a verdict for each limit that is set."""
        verdicts = []
        if self.max_time is not None:
            verdicts.append(
                LimitVerdict(name="deadline", limit=self.max_time, predicted=job.seconds, likely_range=job.time_range)
            )
        if self.budget is not None:
            verdicts.append(
                LimitVerdict(name="budget", limit=self.budget, predicted=job.cost, likely_range=job.cost_range)
            )
        return verdicts

    def outcome(self, job: JobEstimate) -> Outcome:
        """Return the worst outcome of the limits."""
        outcomes = [verdict.outcome for verdict in self.judge(job)]
        return max(outcomes, key=_OUTCOMES_BEST_FIRST.index, default="within")

    def overrun(self, job: JobEstimate) -> float:
        """Return the largest multiple of a limit that the job may reach."""
        return max(verdict.overrun for verdict in self.judge(job))


def choose_job(jobs: Sequence[JobEstimate], limits: Limits) -> JobEstimate:
    """Return the `best_job`.

    Raises:
        ConfigurationError: If every job exceeds a limit, or there is a budget but no price.
    """
    if limits.budget is not None:
        jobs = [job for job in jobs if job.cost is not None]
        if not jobs:
            raise ConfigurationError(
                "{} needs a price, and these devices have none; give {}", Option("budget"), Option("price")
            )
    best = best_job(jobs, limits)
    if limits.outcome(best) == "exceeds":
        raise _nothing_qualifies_error(min(jobs, key=limits.overrun), limits)
    return best


def best_job(jobs: Sequence[JobEstimate], limits: Limits) -> JobEstimate:
    """Return the fastest of the cheapest jobs within the limits. With only a budget, or no prices, return the fastest.

    Jobs are compared by the means of their ranges. If none is within the limits, return the one that comes closest.
    """
    best_outcome = min((limits.outcome(job) for job in jobs), key=_OUTCOMES_BEST_FIRST.index)
    eligible = [job for job in jobs if limits.outcome(job) == best_outcome]
    if best_outcome in ("may exceed", "exceeds"):
        return min(eligible, key=lambda job: penalized(job, limits.overrun(job)))
    if not limits.prefers_speed:
        highest_cost = SAME_COST_RATIO * min(penalized(job, job.expected_cost) for job in eligible)
        eligible = [job for job in eligible if penalized(job, job.expected_cost) <= highest_cost]
    return min(eligible, key=lambda job: penalized(job, job.expected_seconds))


def penalized(job: JobEstimate, value: float | None) -> float:
    """Return a time or cost of `job` for ranking. If memory is tight it must lead clearly, as a layout must."""
    if value is None:
        return math.inf
    return value * TIGHT_FIT_PENALTY if job.is_memory_tight else value


def _nothing_qualifies_error(closest: JobEstimate, limits: Limits) -> ConfigurationError:
    missed = [verdict for verdict in limits.judge(closest) if verdict.outcome != "within"]
    needed = " and ".join(verdict.describe_prediction() for verdict in missed)
    if closest.length_assumption:
        needed += f" if {closest.length_assumption}"
    if limits.budget is None:
        advice = "raise {}, or give more {}"
        options = ("max_time", "workers")
    elif limits.max_time is None:
        advice = "raise {}, or give a lower {}"
        options = ("budget", "price")
    else:  # more GPUs would meet the deadline only at a higher cost
        advice = "raise {}, {} or both"
        options = ("max_time", "budget")
    message = "no plan is within the limits: the closest, {}, {}\n  " + advice
    return ConfigurationError(message, closest.hardware, needed, *map(Option, options))


def explain_rejected_hardware(jobs: Sequence[JobEstimate], chosen: JobEstimate, limits: Limits) -> dict[str, list[str]]:
    """Return the GPU types and counts that might seem better than `chosen`, grouped by why they were not chosen."""
    skipped: dict[str, list[str]] = {}
    for job in jobs:
        if chosen.cost is None or limits.prefers_speed:
            leads = job.seconds < chosen.seconds
        else:
            leads = job.cost is None or job.cost * SAME_COST_RATIO < chosen.cost
        if leads:
            skipped.setdefault(_reason_to_skip(job, chosen, limits), []).append(job.hardware)
    return skipped


def _reason_to_skip(job: JobEstimate, chosen: JobEstimate, limits: Limits) -> str:
    missed = [verdict for verdict in limits.judge(job) if verdict.outcome != "within"]
    if missed and missed[0].predicted is not None:
        verdict = max(missed, key=lambda verdict: (_OUTCOMES_BEST_FIRST.index(verdict.outcome), verdict.overrun))
        reason = f"{verdict.outcome.replace('checked', 'checked against')} {verdict.option}"
        if verdict.outcome != limits.outcome(chosen):
            return reason
        if verdict.outcome == "may exceed" and verdict.overrun > limits.overrun(chosen):
            return f"{reason} by more"
    if job.cost is None and chosen.cost is not None:
        return f"no list price; give {Option('price')}"
    if job.is_memory_tight:
        return "memory is tight, for little gain"
    return WIDE_RANGE_REASON
