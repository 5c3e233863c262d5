"""Confidence intervals over the seeds of an experiment, from Student's t distribution."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import fmean, variance

CONFIDENCE = 0.95

MIN_GAIN = 1.05
"""On the leaderboard, a smaller speedup counts as a tie."""


@dataclass(frozen=True)
class Interval:
    """An estimate and its two-sided confidence interval, which is unbounded for a single seed."""

    estimate: float
    low: float = -math.inf
    high: float = math.inf


def mean_interval(values: Sequence[float]) -> Interval:
    """Return the mean. Its interval is unbounded if a value is not finite."""
    mean = sum(values) / len(values)
    if len(values) < 2 or not math.isfinite(mean):
        return Interval(mean)

    from scipy.special import stdtrit  # the quantile function of scipy.stats.t, which is much slower to import

    quantile = float(stdtrit(len(values) - 1, (1 + CONFIDENCE) / 2))
    half_width = quantile * math.sqrt(variance(values) / len(values))
    return Interval(mean, mean - half_width, mean + half_width)


def ratio_interval(ratios: Sequence[float]) -> Interval:
    """Return the geometric mean, so that swapping a method and its baseline inverts the interval.

    A ratio is 0 or infinite if one of the two missed its target, and NaN if both did. Such a seed leaves the interval
    open on its side, and the other seeds give the estimate.
    """
    if len(ratios) > 1 and set(ratios) in ({0.0}, {math.inf}):
        return Interval(ratios[0], ratios[0], ratios[0])
    logarithms = [math.log(ratio) for ratio in ratios if 0 < ratio < math.inf]
    if not logarithms:
        return Interval(fmean(ratios), low=0.0)
    interval = mean_interval(logarithms)
    low = math.exp(interval.low) if all(ratio > 0 for ratio in ratios) else 0.0
    high = math.exp(interval.high) if all(ratio < math.inf for ratio in ratios) else math.inf
    return Interval(math.exp(interval.estimate), low, high)
