"""`PaperEstimate`, one number that an experiment finds, beside the paper's. It keeps the value of each seed."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean
from typing import Annotated

from pydantic import PlainSerializer

from geartrain.common.number_format import format_metric, format_number
from geartrain.papers.shared.intervals import Interval, mean_interval, ratio_interval

Values = float | Sequence[float]
"""A value for each seed, or a single number if no seed is involved, as in a simulated step time."""

Published = float | tuple[float, float] | str
"""The paper's ratio, its lowest and highest, or its words. Empty if we could read no number."""

# JSON has no infinity or NaN, so records hold them as text.
_Number = Annotated[float, PlainSerializer(lambda value: float(value) if math.isfinite(value) else str(value))]

_RATIO_UNIT = "x"


@dataclass(frozen=True, kw_only=True)
class PaperEstimate:
    """Our value of one quantity. Create it with the functions of this module.

    Attributes:
        name: The quantity, as a noun phrase, such as "speedup over S-SGD in time to accuracy".
        values: One for each seed, or a single one without `has_seeds`. Empty if we could not measure it.
        reference: Another method's values with the same seeds, if the quantity is a final quality.
        published: What the paper reports. Empty if we could read no number.
        note: A clause with what a reader must know about the number.
    """

    name: str
    values: Sequence[_Number]
    has_seeds: bool = False
    unit: str = ""
    reference: Sequence[_Number] | None = None
    published: str = ""
    note: str = ""

    @property
    def interval(self) -> Interval:
        """The mean over the seeds, which is geometric for ratios. Without seeds, the interval is unbounded."""
        if not self.has_seeds:
            return Interval(self.values[0] if self.values else math.nan)
        if self.unit == _RATIO_UNIT:
            return ratio_interval(self.values)
        return mean_interval(self.values)

    @property
    def value(self) -> float | None:
        """The mean of `interval`, or None if it is not finite."""
        mean = self.interval.estimate
        return mean if math.isfinite(mean) else None

    @property
    def seeds(self) -> int:
        """The number of seeds, or 0 if the value depends on none."""
        return len(self.values) if self.has_seeds else 0

    @property
    def value_text(self) -> str:
        """The value with its unit, or why there is none."""
        if not self.values:
            return "not measured"
        if self.reference:
            return f"{_format_quality(self.values)} against {_format_quality(self.reference)}"
        if self.unit != _RATIO_UNIT:
            return f"{self.interval.estimate:.3g} {self.unit}".strip()
        if not all(0 < value < math.inf for value in self.values):
            return format_ratios(self.values)
        return f"{format_number(self.interval.estimate)}x"

    @property
    def interval_text(self) -> str:
        """The confidence interval, like "CI 1.2 to 1.5". Empty if there is none."""
        label = "CI"
        interval = self.interval
        spec = ".3g" if f"{interval.low:.3g}" != f"{interval.high:.3g}" else ".4g"
        if self.reference:
            label = "CI of the difference"
            spec = "+.3f"
            interval = mean_interval([ours - theirs for ours, theirs in zip(self.values, self.reference, strict=True)])
        if not interval.low < interval.high < math.inf:
            return ""
        return f"{label} {interval.low:{spec}} to {interval.high:{spec}}"

    @property
    def text(self) -> str:
        """The value and its confidence interval."""
        return f"{self.value_text} ({self.interval_text})" if self.interval_text else self.value_text

    @property
    def published_text(self) -> str:
        """What the paper reports, or that we could read no number."""
        return self.published or "not known"


def amount(name: str, values: Values, unit: str = "", published: str = "", note: str = "") -> PaperEstimate:
    """Return a quantity whose seeds are averaged arithmetically."""
    has_seeds = isinstance(values, Sequence)
    return PaperEstimate(
        name=name, values=_as_list(values), has_seeds=has_seeds, unit=unit, published=published, note=note
    )


def ratio(name: str, values: Values, published: Published = "", note: str = "") -> PaperEstimate:
    """Return a ratio, such as one of `speedups`. For "up to 3 times", give 3 and the best of our settings."""
    if isinstance(published, tuple):
        published = f"{published[0]:g}x to {published[1]:g}x"
    elif not isinstance(published, str):
        published = f"{published:g}x"
    return amount(name, values, _RATIO_UNIT, published, note)


def paired(name: str, ours: Sequence[float], reference: Sequence[float], note: str = "") -> PaperEstimate:
    """Return a final quality beside that of another method with the same seeds."""
    return PaperEstimate(name=name, values=list(ours), has_seeds=True, reference=list(reference), note=note)


def agreement(name: str, ours: Sequence[float], published: Sequence[float], tolerance: float) -> PaperEstimate:
    """Count our figures that are within the relative `tolerance` of the paper's. Leave out those that were fitted."""
    if len(ours) == 1:
        return amount(name, ours[0], published=f"{published[0]:.3g}")
    count = sum(abs(our / figure - 1) <= tolerance for our, figure in zip(ours, published, strict=True))
    return amount(name, count, f"within {100 * tolerance:g} %", f"{len(ours)} figures")


def unmeasured(name: str, published: str, hardware: str) -> PaperEstimate:
    """Return a result of the paper that needs `hardware`, such as "an IPU"."""
    return PaperEstimate(name=name, values=[], published=published, note=f"needs {hardware}")


def speedups(baseline: Sequence[float], ours: Sequence[float]) -> list[float]:
    """Return `baseline / ours` for each seed, for costs that are infinite if the target was not reached.

    The ratio is 0 if only the baseline reached it, infinite if only we did, and NaN if neither did.
    """
    return [baseline_cost / our_cost for baseline_cost, our_cost in zip(baseline, ours, strict=True)]


def format_ratios(ratios: Values) -> str:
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
    return f" with {count} of {total} seeds" if count < total else ""


def _format_quality(values: Sequence[float]) -> str:
    return format_metric(fmean(values)) if math.isfinite(fmean(values)) else "divergence"


def _as_list(values: Values) -> list[float]:
    return list(values) if isinstance(values, Sequence) else [values]
