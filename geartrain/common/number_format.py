"""Formats the numbers of results. Predictions have errors of several percent, so at most three digits are shown."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping

from geartrain.common.units import format_time

_COUNT_SUFFIXES = ((1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k"))
_LONG_TIME_UNITS = ((10 * 86400, 86400, "days"), (4000, 3600, "hours"), (120, 60, "minutes"))
"""(shortest duration shown in the unit, seconds per unit, name)."""


def round_to_digits(value: float, digits: int = 3) -> float:
    """Round `value` to a number of significant digits."""
    return float(f"{value:.{digits}g}")


def format_number(value: float, digits: int = 3) -> str:
    """Format `value` with `digits` significant digits; tiny nonzero values become "<0.001"."""
    if 0 < value < 0.001:
        return "<0.001"
    return f"{round(round_to_digits(value, digits), 3):,.15g}"


def format_metric(value: float) -> str:
    """Format a loss or an evaluation metric with three significant digits, keeping trailing zeros."""
    return format_number(value) if 100 <= abs(value) < 1e6 else f"{value:#.3g}".removesuffix(".")


def format_metrics(metrics: Mapping[str, float]) -> str:
    """Format evaluation metrics on one line, e.g. "accuracy 0.970, loss 0.100"."""
    return ", ".join(f"{name} {format_metric(value)}" for name, value in metrics.items())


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
    if not scaled_std:
        return text
    return f"{scaled_mean:.{decimals}f} +/- {scaled_std:.{decimals}f}{space}{unit}"


def format_throughput(value: float) -> str:
    """Format samples or tokens per second, such as "12,345" or "1.23"."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.3g}"


def format_workers(count: int) -> str:
    """Format a worker count, such as "1 worker" or "4 workers"."""
    return "1 worker" if count == 1 else f"{count} workers"


def format_count(value: float) -> str:
    """Format a number of tokens or samples, such as 4194304 as "4.19M"."""
    size, suffix = next((unit for unit in _COUNT_SUFFIXES if round_to_digits(value) >= unit[0]), (1, ""))
    return format_number(value / size) + suffix


def format_duration(seconds: float) -> str:
    """Format a step time with three digits, or the time of a whole run with two, such as "4.5 hours"."""
    for shortest, size, unit in _LONG_TIME_UNITS:
        if seconds >= shortest:
            return f"{format_number(seconds / size, 2)} {unit}"
    return format_time(round_to_digits(seconds))
