"""The rules by which a measurement shows a claimed effect.

The rules are the same for all papers, so an experiment chooses what to measure but not how it is judged.
"""

from __future__ import annotations

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Literal

from geartrain.common.number_format import format_metric, format_number

Effect = Literal["seen", "smaller than published", "not seen", "not testable here"]

WEAKEST_FIRST: tuple[Effect, ...] = ("not seen", "smaller than published", "not testable here", "seen")
"""A claim has the first of these that any of its parts has. A shortfall is known even if another part is untested."""

Measurement = float | Sequence[float]
"""A value for each seed, or a single number if no seed is involved, as in a simulated step time."""

UNQUANTIFIED_GAIN = "a gain, no figure"

MIN_GAIN = 1.05
"""A smaller ratio counts as a tie."""

MIN_SHARE_OF_GAIN = 0.8
"""A smaller share of the published gain is "smaller than published". The gain of a ratio r is r - 1."""

SHARE_THAT_AGREES = 0.8
"""The share of published figures that must be predicted within their tolerance."""


@dataclass(frozen=True, kw_only=True)
class ClaimCheck:
    """One result of a paper, beside our measurement of it. Create it with the functions of this module.

    Attributes:
        name: What is measured, as a noun phrase, such as "speedup over S-SGD in time to accuracy".
        published: What the paper reports, as text.
        measured: Our result, as text.
        value: Our result as a number, averaged over the seeds. None if there is no finite one.
        seeds: The number of seeds behind it, or 0 if it depends on none.
        part: The part of the paper's claim that it tests; see `claimed`. None if the verdict does not depend on it.
    """

    name: str
    published: str
    measured: str
    effect: Effect
    value: float | None = None
    seeds: int = 0
    part: str | None = None

    @property
    def label(self) -> str:
        """The effect, marked if a single seed leaves its spread unknown."""
        return f"{self.effect} (one seed)" if self.seeds == 1 else self.effect

    @property
    def measured_with_reason(self) -> str:
        """What was measured. If it looks like a gain but is not seen, this also says why."""
        tests_gain = self.published == UNQUANTIFIED_GAIN or re.fullmatch(r"[\d.]+x( to [\d.]+x)?", self.published)
        if not tests_gain or self.effect != "not seen" or self.value is None or round(self.value, 2) < MIN_GAIN:
            return self.measured
        if self.value < MIN_GAIN:
            return f"{self.measured}, a gain of just under {100 * (MIN_GAIN - 1):.0f} %"
        return f"{self.measured}, within the spread of the seeds"


def claimed(part: str, check: ClaimCheck) -> ClaimCheck:
    """Return `check` as a test of the paper's claim, whose effect is that of its weakest part.

    Every statement under "Claim" in the README is a part, whatever its outcome. Other checks are only shown.

    Args:
        part: A few words, such as "speed" or "accuracy". Several checks may test one part.
    """
    return replace(check, part=part)


def gain(name: str, ratios: Measurement, published: float | tuple[float, float] | None) -> ClaimCheck:
    """Check a claim that a method is some times as good as a baseline.

    The effect is not seen if the gain is below 5 % or within the spread of the seeds. It is smaller than published
    if we find less than 80 % of the published gain.

    Args:
        ratios: Above 1 if the method is better; see `speedups`.
        published: The paper's ratio, or its lowest and highest. None if it only says that the method is better. For
            "up to 3 times", give 3 and the best of our settings.
    """
    values = _as_list(ratios)
    mean = fmean(values)
    if published is None:
        text = UNQUANTIFIED_GAIN
        lowest = MIN_GAIN
    else:
        low, high = published if isinstance(published, tuple) else (published, published)
        text = f"{low:g}x" if low == high else f"{low:g}x to {high:g}x"
        lowest = 1 + MIN_SHARE_OF_GAIN * (low - 1)

    effect: Effect
    if not is_gain(values):
        effect = "not seen"
    elif mean < lowest:
        effect = "smaller than published"
    else:
        effect = "seen"
    return _check(name, text, format_ratios(ratios), effect, ratios)


def is_gain(ratios: Sequence[float]) -> bool:
    """Return whether the mean of the seeds' ratios is a gain of at least 5 %, and exceeds their spread."""
    return fmean(ratios) >= MIN_GAIN and exceeds_spread(ratios)


def exceeds_spread(ratios: Sequence[float]) -> bool:
    """Return whether every seed gains, and the mean ratio is above the factor between the best and the worst seed."""
    if not all(ratio > 1 for ratio in ratios):
        return False
    finite = [ratio for ratio in ratios if math.isfinite(ratio)]
    return not finite or fmean(finite) > max(finite) / min(finite)


def parity(name: str, ours: Measurement, baseline: Measurement, margin: float, *, lower_is_better: bool) -> ClaimCheck:
    """Check a claim that a method is as good as a baseline, which means at most `margin` worse.

    Args:
        margin: In the unit of the values. Use the paper's, or else one point of accuracy or 2 % of a loss.
    """
    our_mean = fmean(_as_list(ours))
    baseline_mean = fmean(_as_list(baseline))
    loss = our_mean - baseline_mean if lower_is_better else baseline_mean - our_mean
    # A baseline that diverged sets no standard.
    effect: Effect = "seen" if math.isfinite(loss) and loss <= margin else "not seen"
    measured = f"{_format_quality(our_mean)} against {_format_quality(baseline_mean)}"
    return _check(name, f"no worse; we allow {format_number(margin)}", measured, effect, ours)


def within(name: str, measured: Measurement, low: float, high: float, unit: str = "") -> ClaimCheck:
    """Check a claim that a quantity lies in a range, with every seed.

    Give both ends if they are the paper's. One infinite end says that the paper has only words, and the bound is ours.
    """
    values = _as_list(measured)
    effect: Effect = "seen" if all(low <= value <= high for value in values) else "not seen"
    if low == -math.inf:
        published = f"no figure; we require at most {high:g}"
    elif high == math.inf:
        published = f"no figure; we require at least {low:g}"
    else:
        published = f"{low:g} to {high:g}"
    return _check(name, f"{published} {unit}".strip(), f"{fmean(values):.3g} {unit}".strip(), effect, measured)


def agreement(name: str, ours: Sequence[float], published: Sequence[float], tolerance: float) -> ClaimCheck:
    """Check published figures against ours, of which 80 % must be within the relative `tolerance`.

    Leave out the figures to which a constant was fitted.
    """
    errors = [abs(our / figure - 1) for our, figure in zip(ours, published, strict=True)]
    num_close = sum(error <= tolerance for error in errors)
    share = num_close / len(errors)
    effect: Effect = "seen" if share >= SHARE_THAT_AGREES else "not seen"
    if len(errors) == 1:
        figure = f"{published[0]:.3g}; we allow {100 * tolerance:g} %"
        return _check(name, figure, f"{ours[0]:.3g}", effect, ours[0])
    return _check(name, f"{len(errors)} figures", f"{num_close} within {100 * tolerance:g} %", effect, share)


def needs_hardware(name: str, published: str, hardware: str) -> ClaimCheck:
    """Record a part of a claim that only `hardware`, such as "an IPU", could test."""
    return ClaimCheck(name=name, published=published, measured=f"needs {hardware}", effect="not testable here")


def needs_software(check: ClaimCheck, software: str) -> ClaimCheck:
    """Return `check` as not testable, because the published figure depends on overheads that we do not model.

    Our measurement against the bare algorithm is still shown, but it neither confirms nor refutes the paper's.

    Args:
        software: The program with these overheads, such as "Horovod".
    """
    return replace(check, measured=f"{check.measured}, but we do not model {software}", effect="not testable here")


def speedups(baseline: Sequence[float], ours: Sequence[float]) -> list[float]:
    """Return `baseline / ours` for each seed, for costs that are infinite if the target was not reached.

    The ratio is 0 if only the baseline reached it, infinite if only we did, and NaN if neither did.
    """
    return [baseline_cost / our_cost for baseline_cost, our_cost in zip(baseline, ours, strict=True)]


def format_ratios(ratios: Measurement) -> str:
    """Return the mean and the range of ratios, like "1.4x (1.2 to 1.5)", or who missed the target."""
    values = _as_list(ratios)
    if any(math.isnan(value) for value in values):
        return "both miss the target" + _count_seeds(sum(math.isnan(value) for value in values), len(values))
    if 0 in values:
        return "misses the target" + _count_seeds(values.count(0), len(values))
    if math.inf in values:
        return "only the baseline misses the target" + _count_seeds(values.count(math.inf), len(values))
    text = f"{format_number(fmean(values))}x"
    if min(values) < max(values):
        text += f" ({format_number(min(values))} to {format_number(max(values))})"
    return text


def _count_seeds(count: int, total: int) -> str:
    return f" with {count} of {total} seeds" if total > 1 else ""


def _format_quality(value: float) -> str:
    return format_metric(value) if math.isfinite(value) else "divergence"


def _as_list(measurement: Measurement) -> list[float]:
    return list(measurement) if isinstance(measurement, Sequence) else [measurement]


def _check(name: str, published: str, measured: str, effect: Effect, measurement: Measurement) -> ClaimCheck:
    mean = fmean(_as_list(measurement))
    return ClaimCheck(
        name=name,
        published=published,
        measured=measured,
        effect=effect,
        value=mean if math.isfinite(mean) else None,
        seeds=len(measurement) if isinstance(measurement, Sequence) else 0,
    )
