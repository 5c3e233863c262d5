"""Second choices that predictions cannot tell from the chosen hardware and layout."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.planning.rental_cost import JobEstimate


@dataclass(frozen=True)
class CloseCall:
    """A second choice that may well be better than the first.

    Attributes:
        choice: Its hardware or layout.
        quantity: What the choice was made by.
        gap: The fraction by which that is predicted to be higher than for the first choice.
        margin: The error of that fraction, in four of five such comparisons.
    """

    choice: str
    quantity: Literal["time", "cost"]
    gap: float
    margin: float


def find_close_calls(chosen: JobEstimate, jobs: Sequence[JobEstimate], by_time: bool = False) -> list[CloseCall]:
    """Return the best other of `jobs`, and the chosen job's second-best layout, if they are within the error."""
    # Another type of GPU is the real alternative. Other counts of the same type nearly always cost about the same.
    others = [job for job in jobs if job.plan.request.gpu != chosen.plan.request.gpu]
    if not others:
        others = [job for job in jobs if job is not chosen]
    hardware = _within_margin(_compare_with_hardware(chosen, job, by_time) for job in others)
    hardware.sort(key=lambda call: call.gap)
    return hardware[:1] + _within_margin([_compare_with_second_layout(chosen)])


def _within_margin(calls: Iterable[CloseCall | None]) -> list[CloseCall]:
    return [call for call in calls if call is not None and abs(call.gap) < call.margin]


def _compare_with_hardware(chosen: JobEstimate, other: JobEstimate, by_time: bool) -> CloseCall | None:
    margin = chosen.plan.best.analytical.margin_to(other.plan.best.analytical)
    if margin is None:
        return None
    if by_time or chosen.cost is None:
        return CloseCall(other.hardware, "time", other.seconds / chosen.seconds - 1, margin)
    if other.cost is None:
        return None
    return CloseCall(other.hardware, "cost", other.cost / chosen.cost - 1, margin)


def _compare_with_second_layout(chosen: JobEstimate) -> CloseCall | None:
    if not chosen.plan.runners_up:
        return None
    best = chosen.plan.best
    second = chosen.plan.runners_up[0]
    margin = best.analytical.margin_to(second.analytical)
    if margin is None:
        return None
    gap = second.effective_time_per_sample / best.effective_time_per_sample - 1
    return CloseCall(second.label, "time", gap, margin)
