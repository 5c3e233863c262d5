"""Fitting of a three-segment curve of collective time over size to measurements.

    size_flat    the last size before the time exceeds that of the smallest sizes by more than 10 %
    size_full    the second size after the last one with a bandwidth below 95 % of the best
    overhead     the time at size_flat
    bandwidth    the best bandwidth
    in between   a sigmoid of log2 size, fitted by least squares to the logarithm of the bandwidth

Source: Lin et al. (2024, arXiv 2404.12674), the collective model in the authors' code. Differences: the sigmoid's
midpoint and steepness come from a grid search, and its height and offset from a linear fit. Its slope is capped so that
more bytes never take less time. If the bandwidth never saturates, `size_full` is the largest size.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np

from geartrain.common.errors import ConfigurationError
from geartrain.simulator.cluster.measurements import (
    CollectiveKind,
    CollectiveTime,
    CollectiveTimeCurve,
    bus_bandwidth_factor,
)

_LATENCY_BOUND_TOLERANCE = 0.1
_SATURATION_FRACTION = 0.95
_SATURATION_OFFSET = 2
_MAX_LOG_BANDWIDTH_SLOPE = math.log10(2)  # of log10 bandwidth over log2 size: bandwidth that doubles with the size
_SIGMOID_STEEPNESS_GRID = (0.2, 0.3, 0.45, 0.7, 1.0, 1.5)
_MIN_MEASURED_SIZES = 4


def fit_collective_time_curve(kind: CollectiveKind, ranks: int, times: Sequence[CollectiveTime]) -> CollectiveTimeCurve:
    """Fit a piecewise curve of time over message size to the measurements of one collective type.

    Args:
        kind, ranks: Collective type and group size.
        times: Measurements, ideally at doubling sizes. Other collective types are ignored.

    Raises:
        ConfigurationError: If there are fewer than four sizes or two ranks.
    """
    rows = sorted((entry.size, entry.time) for entry in times if entry.kind == kind and entry.size and entry.time)
    if len(rows) < _MIN_MEASURED_SIZES or ranks < 2:
        raise ConfigurationError(
            f"a curve of {kind} among {ranks} rank(s) cannot be fitted to {len(rows)} size(s); measure at least "
            f"{_MIN_MEASURED_SIZES} sizes among at least 2 ranks"
        )
    factor = bus_bandwidth_factor(kind, ranks)
    bandwidths = [factor * size / time for size, time in rows]
    flat = _last_latency_bound_index(rows)
    full = min(_last_index_below_peak_bandwidth(bandwidths) + _SATURATION_OFFSET, len(rows) - 1)
    overhead = rows[flat][1]
    between = range(flat + 1, max(full, flat + 2))
    points = [(math.log2(rows[i][0]), math.log10(bandwidths[i])) for i in between if i < len(rows)]
    return CollectiveTimeCurve(
        kind=kind,
        ranks=ranks,
        overhead=overhead,
        size_flat=rows[flat][0],
        size_full=max(rows[full][0], rows[flat][0] + 1),
        bandwidth=max(_asymptotic_bandwidth(rows, factor, overhead, full), bandwidths[full]),
        sigmoid=_fit_sigmoid(points) if points else (0.0, 0.0, 1.0, math.log10(bandwidths[full])),
    )


def _last_latency_bound_index(rows: Sequence[tuple[int, float]]) -> int:
    """Return the index of the largest message size whose collective is about as fast as the smallest."""
    for index in range(1, len(rows)):
        baseline = min(time for _, time in rows[:index])
        if all(time > (1 + _LATENCY_BOUND_TOLERANCE) * baseline for _, time in rows[index : index + 2]):
            return index - 1
    return len(rows) - 1


def _last_index_below_peak_bandwidth(bandwidths: Sequence[float]) -> int:
    best = max(bandwidths)
    return max(
        (index for index, bandwidth in enumerate(bandwidths) if bandwidth < _SATURATION_FRACTION * best), default=0
    )


def _asymptotic_bandwidth(rows: Sequence[tuple[int, float]], factor: float, overhead: float, full: int) -> float:
    """Return the bytes per second that reproduce the measured time of the largest collective."""
    size, time = rows[-1] if full < len(rows) - 1 else rows[full]
    return factor * size / max(time - overhead, 1e-3 * time)


def _fit_sigmoid(points: Sequence[tuple[float, float]]) -> tuple[float, float, float, float]:
    """Fit a sigmoid with a capped slope to log bandwidth as a function of log message size.

    Return the least-squares parameters `(a, x0, k, b)` of `a / (1 + exp(-k (x - x0))) + b`.
    """
    low = points[0][0]
    high = points[-1][0]
    best: tuple[float, tuple[float, float, float, float]] | None = None
    for steepness in _SIGMOID_STEEPNESS_GRID:
        for step in range(-8, 25):
            middle = low + (high - low + 1) * step / 16
            sigmoids = [1 / (1 + math.exp(-steepness * (x - middle))) for x, _ in points]
            height = _fit_slope(sigmoids, [y for _, y in points])
            height = min(max(height, 0.0), 4 * _MAX_LOG_BANDWIDTH_SLOPE / steepness)
            intercept = sum(y - height * g for g, (_, y) in zip(sigmoids, points, strict=True)) / len(points)
            error = sum((height * g + intercept - y) ** 2 for g, (_, y) in zip(sigmoids, points, strict=True))
            if best is None or error < best[0]:
                best = error, (height, middle, steepness, intercept)
    assert best is not None, "the grid is not empty"
    return best[1]


def _fit_slope(xs: Sequence[float], ys: Sequence[float]) -> float:
    """Return the slope of the least-squares line. A single point gives zero."""
    centered_x = np.subtract(xs, np.mean(xs))
    centered_y = np.subtract(ys, np.mean(ys))
    return float(np.linalg.lstsq(centered_x[:, None], centered_y, rcond=None)[0][0])
