"""The rules by which a measurement shows a claimed effect. They are the same for all papers.

A check stores the value of each seed, and derives its effect when it is read. So a change of rules needs no training.
The estimate suggests an effect, which is "inconclusive" unless the confidence interval supports it.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean
from typing import Annotated, Literal

from pydantic import PlainSerializer

from geartrain.common.number_format import format_metric, format_number
from geartrain.papers.shared.intervals import Interval, mean_interval, ratio_interval

Effect = Literal[
    "seen", "larger than published", "inconclusive", "not testable here", "smaller than published", "not seen"
]
"""A claim has the last of these that any of its checks has. A shortfall is known even if another check is open."""

Measurement = float | Sequence[float]
"""A value for each seed, or a single number if no seed is involved, as in a simulated step time."""

# JSON has no infinity or NaN, so records hold them as text.
_Number = Annotated[float, PlainSerializer(lambda value: float(value) if math.isfinite(value) else str(value))]

UNQUANTIFIED_GAIN = "a gain, no figure"

MIN_GAIN = 1.05
"""A smaller ratio counts as a tie, unless the paper claims no more."""

MIN_SHARE_OF_GAIN = 0.8
"""A smaller share of the published gain is "smaller than published". The gain of a ratio r is r - 1."""

MAX_OVER_PUBLISHED = 1.5
"""A larger multiple of the published ratio is "larger than published": our baseline may be weaker than the paper's."""

SHARE_THAT_AGREES = 0.8
"""The share of published figures that must be predicted within their tolerance."""


@dataclass(frozen=True, kw_only=True)
class _Values:
    """Our value for each seed, or else a single one without noise."""

    values: Sequence[_Number]
    has_seeds: bool

    def interval(self) -> Interval:
        if self.has_seeds:
            return self._interval_over_seeds()
        (value,) = self.values
        return Interval(value, value, value)

    def _interval_over_seeds(self) -> Interval:
        return mean_interval(self.values)


@dataclass(frozen=True, kw_only=True)
class Gain(_Values):
    """The evidence of `gain`: ratios, and the lowest and highest that the paper reports."""

    rule: Literal["gain"] = "gain"
    published: tuple[float, float] | None

    def effect(self) -> Effect:
        ratio = self.interval()
        required = MIN_GAIN
        plausible = math.inf
        if self.published is not None:
            required = 1 + MIN_SHARE_OF_GAIN * (self.published[0] - 1)
            plausible = MAX_OVER_PUBLISHED * self.published[1]
        if ratio.high < required:
            return "smaller than published" if ratio.estimate >= MIN_GAIN else "not seen"
        if ratio.low > 1 and ratio.estimate >= required:
            # A baseline that missed the target gives no ratio to compare with the paper's.
            return "larger than published" if plausible < ratio.estimate < math.inf else "seen"
        return "inconclusive"

    def describe(self) -> str:
        if not all(0 < value < math.inf for value in self.values):
            return format_ratios(self.values)
        ratio = self.interval()
        return f"{format_number(ratio.estimate)}x{_format_interval(ratio, '.3g')}"

    def _interval_over_seeds(self) -> Interval:
        return ratio_interval(self.values)


@dataclass(frozen=True, kw_only=True)
class Parity(_Values):
    """The evidence of `parity`. Our values and the baseline's have the same order of seeds."""

    rule: Literal["parity"] = "parity"
    baseline: Sequence[_Number]
    margin: _Number
    lower_is_better: bool

    def difference(self) -> Interval:
        """Return our quality minus the baseline's."""
        differences = [ours - theirs for ours, theirs in zip(self.values, self.baseline, strict=True)]
        return _Values(values=differences, has_seeds=self.has_seeds).interval()

    def effect(self) -> Effect:
        if not math.isfinite(fmean(self.baseline)):  # A baseline that diverged sets no standard.
            return "inconclusive"
        if not math.isfinite(fmean(self.values)):
            return "not seen"
        if self.lower_is_better:
            return _effect_in_range(self.difference(), -math.inf, self.margin)
        return _effect_in_range(self.difference(), -self.margin, math.inf)

    def describe(self) -> str:
        means = f"{_format_quality(fmean(self.values))} against {_format_quality(fmean(self.baseline))}"
        return means + _format_interval(self.difference(), "+.3f", "CI of the difference")


@dataclass(frozen=True, kw_only=True)
class WithinRange(_Values):
    """The evidence of `within`, and of `agreement` with a single figure."""

    rule: Literal["range"] = "range"
    low: _Number
    high: _Number
    unit: str = ""

    def effect(self) -> Effect:
        return _effect_in_range(self.interval(), self.low, self.high)

    def describe(self) -> str:
        mean = self.interval()
        return f"{mean.estimate:.3g} {self.unit}".strip() + _format_interval(mean, ".3g")


@dataclass(frozen=True, kw_only=True)
class Agreement(_Values):
    """The evidence of `agreement`. Its one value is the share of the figures that are within the tolerance."""

    rule: Literal["agreement"] = "agreement"
    num_figures: int
    tolerance: float

    def effect(self) -> Effect:
        return _effect_in_range(self.interval(), SHARE_THAT_AGREES, math.inf)

    def describe(self) -> str:
        return f"{round(self.values[0] * self.num_figures)} within {100 * self.tolerance:g} %"


@dataclass(frozen=True, kw_only=True)
class ClaimCheck:
    """One result of a paper, beside our measurement of it. Create it with the functions of this module.

    Attributes:
        name: What is measured, as a noun phrase, such as "speedup over S-SGD in time to accuracy".
        published: What the paper reports, as text.
        evidence: None if nothing could be measured.
        part: The part of the headline claim that it tests; see `claimed`. None if the verdict does not depend on it.
        note: A clause that follows the measurement.
        limitation: Why the experiment cannot decide this; see `inconclusive`.
        is_testable: False if it needs hardware or software that we lack.
    """

    name: str
    published: str
    evidence: Gain | Parity | WithinRange | Agreement | None
    part: str | None = None
    note: str | None = None
    limitation: str | None = None
    is_testable: bool = True

    @property
    def effect(self) -> Effect:
        """What the evidence shows."""
        if self.evidence is None or not self.is_testable:
            return "not testable here"
        return "inconclusive" if self.limitation else self.evidence.effect()

    @property
    def reason(self) -> str | None:
        """Why the effect is inconclusive or flagged, if it is."""
        if self.effect == "larger than published":
            return "our baseline or setting may differ from the paper's"
        if self.effect == "inconclusive":
            return self.limitation or "too few seeds to decide"
        return None

    @property
    def measured(self) -> str:
        """Our result and its confidence interval, as text."""
        description = self.evidence.describe() if self.evidence else None
        return ", ".join(text for text in (description, self.note) if text)

    @property
    def value(self) -> float | None:
        """Our result, averaged over the seeds. None if there is no finite one."""
        estimate = self.evidence.interval().estimate if self.evidence else math.nan
        return estimate if math.isfinite(estimate) else None

    @property
    def seeds(self) -> int:
        """The number of seeds behind the result, or 0 if it depends on none."""
        return len(self.evidence.values) if self.evidence and self.evidence.has_seeds else 0


def claimed(part: str, check: ClaimCheck) -> ClaimCheck:
    """Return `check` as a test of the headline claim in the README, which decides the verdict.

    Args:
        part: Names the claimed result, such as "speed", or the quality that comes with it, such as "accuracy".
    """
    return replace(check, part=part)


def inconclusive(check: ClaimCheck, reason: str) -> ClaimCheck:
    """Return `check` as inconclusive whatever it measured, because the experiment is too short or unfair."""
    return replace(check, limitation=reason)


def gain(name: str, ratios: Measurement, published: float | tuple[float, float] | None) -> ClaimCheck:
    """Check a claim that a method is some times as good as a baseline.

    It is seen if the estimate has 80 % of the published gain, and the interval excludes a tie. It is smaller or not
    seen if the whole interval is below those 80 %.

    Args:
        ratios: Above 1 if the method is better; see `speedups`.
        published: The paper's ratio, or its lowest and highest. None if it only says that the method is better. For
            "up to 3 times", give 3 and the best of our settings.
    """
    text = UNQUANTIFIED_GAIN
    figures = None
    if published is not None:
        low, high = published if isinstance(published, tuple) else (published, published)
        text = f"{low:g}x" if low == high else f"{low:g}x to {high:g}x"
        figures = (float(low), float(high))
    evidence = Gain(values=_as_list(ratios), has_seeds=isinstance(ratios, Sequence), published=figures)
    return ClaimCheck(name=name, published=text, evidence=evidence)


def is_gain(ratios: Sequence[float]) -> bool:
    """Return whether the seeds' ratios show a gain. A single ratio counts as a prediction without noise."""
    return Gain(values=ratios, has_seeds=len(ratios) > 1, published=None).effect() == "seen"


def parity(name: str, ours: Measurement, baseline: Measurement, margin: float, *, lower_is_better: bool) -> ClaimCheck:
    """Check a claim that a method is at most `margin` worse than a baseline with the same seeds.

    Args:
        margin: In the unit of the values. Use the paper's, or else one point of accuracy or 2 % of a loss. Zero or a
            negative margin requires a lead.
    """
    evidence = Parity(
        values=_as_list(ours),
        has_seeds=isinstance(ours, Sequence),
        baseline=_as_list(baseline),
        margin=margin,
        lower_is_better=lower_is_better,
    )
    published = f"no worse; we allow {format_number(margin)}"
    if margin <= 0:
        published = f"better; we require {-margin:g}" if margin else "better"
    return ClaimCheck(name=name, published=published, evidence=evidence)


def within(name: str, measured: Measurement, low: float, high: float, unit: str = "") -> ClaimCheck:
    """Check a claim that the mean of a quantity lies in a range.

    Give both ends if they are the paper's. One infinite end says that the paper has only words, and the bound is ours.
    """
    if low == -math.inf:
        published = f"no figure; we require at most {high:g}"
    elif high == math.inf:
        published = f"no figure; we require at least {low:g}"
    else:
        published = f"{low:g} to {high:g}"
    evidence = WithinRange(
        values=_as_list(measured), has_seeds=isinstance(measured, Sequence), low=low, high=high, unit=unit
    )
    return ClaimCheck(name=name, published=f"{published} {unit}".strip(), evidence=evidence)


def agreement(name: str, ours: Sequence[float], published: Sequence[float], tolerance: float) -> ClaimCheck:
    """Check published figures against ours, of which 80 % must be within the relative `tolerance`.

    Leave out the figures to which a constant was fitted.
    """
    is_close = [abs(our / figure - 1) <= tolerance for our, figure in zip(ours, published, strict=True)]
    if len(is_close) == 1:
        check = within(name, ours[0], (1 - tolerance) * published[0], (1 + tolerance) * published[0])
        return replace(check, published=f"{published[0]:.3g}; we allow {100 * tolerance:g} %")
    evidence = Agreement(values=[fmean(is_close)], has_seeds=False, num_figures=len(is_close), tolerance=tolerance)
    return ClaimCheck(name=name, published=f"{len(is_close)} figures", evidence=evidence)


def needs_hardware(name: str, published: str, hardware: str) -> ClaimCheck:
    """Record a result that only `hardware`, such as "an IPU", could test."""
    return ClaimCheck(name=name, published=published, evidence=None, note=f"needs {hardware}", is_testable=False)


def needs_software(check: ClaimCheck, software: str) -> ClaimCheck:
    """Return `check` as not testable, because the published figure depends on overheads that we do not model.

    Our measurement against the bare algorithm is still shown, but it neither confirms nor refutes the paper's.

    Args:
        software: The program with these overheads, such as "Horovod".
    """
    return replace(check, note=f"but we do not model {software}", is_testable=False)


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


def _format_interval(interval: Interval, spec: str, label: str = "CI") -> str:
    if not interval.low < interval.high < math.inf:
        return ""
    return f" ({label} {interval.low:{spec}} to {interval.high:{spec}})"


def _effect_in_range(interval: Interval, low: float, high: float) -> Effect:
    if low <= interval.low and interval.high <= high:
        return "seen"
    if interval.high < low or interval.low > high:
        return "not seen"
    return "inconclusive"
