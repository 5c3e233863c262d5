"""Fit kernel time models to measurements, and report their error on held-out kernels.

    curve      geometric mean over a kernel class per doubling of bytes; decreasing points are pooled
    matmul     seconds = overhead + x / rate,   x = 2 m n k (1 + h0 / m) (1 + h1 / n) (1 + h2 / k) times count
               overhead and rate by least squares of relative errors, h0 to h2 by coordinate descent on a grid

Source: the kernel classes of Lin et al. (2024, arXiv 2404.12674). Differs from the paper: it trains a small network for
matmuls and convolutions; the five-constant formula here takes one line and can be fitted to thirty kernels.
"""

from __future__ import annotations

import math
import statistics
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from geartrain.simulator.compute.kernel_curves import KernelTimeCurve, MatmulTimeFit

HoldoutError = tuple[int, float, float]
"""Accuracy of a time model on kernels it was not fitted to: (count, mean and maximum relative error)."""

_HALF_PEAK_DIM_CANDIDATES = (0.0, 1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0)
_COORDINATE_DESCENT_ROUNDS = 4


@dataclass(frozen=True)
class MatmulTiming:
    """Measured time of a batch of `batch_count` matmuls of shapes `(m, k)` and `(k, n)`."""

    m: float
    n: float
    k: float
    batch_count: float
    seconds: float


def fit_time_vs_bytes(points: Iterable[tuple[float, float]]) -> KernelTimeCurve:
    """Fit an increasing curve to measured (bytes, seconds) points.

    Sizes within a factor of two are merged into one point. Adjacent points are pooled until the times increase.
    """
    groups: dict[int, list[tuple[float, float]]] = {}
    for nbytes, seconds in points:
        groups.setdefault(round(math.log2(nbytes)), []).append((math.log(nbytes), math.log(seconds)))
    pools: list[list[tuple[float, float]]] = []
    for key in sorted(groups):
        pools.append(groups[key])
        while len(pools) > 1 and _centroid(pools[-2])[1] >= _centroid(pools[-1])[1]:
            pools[-2:] = [pools[-2] + pools[-1]]
    return KernelTimeCurve(tuple((math.exp(x), math.exp(y)) for x, y in map(_centroid, pools)))


def _centroid(pool: Sequence[tuple[float, float]]) -> tuple[float, float]:
    xs, ys = zip(*pool, strict=True)
    return statistics.fmean(xs), statistics.fmean(ys)


def fit_matmul(matmuls: Sequence[MatmulTiming]) -> MatmulTimeFit:
    """Fit the matmul time model by minimizing the mean squared relative error."""
    halves = [0.0, 0.0, 0.0]
    best = _fit_overhead_and_flop_time(matmuls, halves)
    for _ in range(_COORDINATE_DESCENT_ROUNDS):
        previous_error = best[0]
        for dim in range(3):
            for half in _HALF_PEAK_DIM_CANDIDATES:
                candidate = [*halves[:dim], half, *halves[dim + 1 :]]
                result = _fit_overhead_and_flop_time(matmuls, candidate)
                if result[0] < best[0] - 1e-12:  # ignore rounding noise
                    best = result
                    halves = candidate
        if best[0] == previous_error:
            break
    _, overhead, per_flop = best
    return MatmulTimeFit(rate=1 / per_flop, halves=(halves[0], halves[1], halves[2]), overhead=overhead)


def _fit_overhead_and_flop_time(matmuls: Sequence[MatmulTiming], halves: Sequence[float]) -> tuple[float, float, float]:
    """Fit matmul time as a linear function of FLOPs; return (mean squared relative error, overhead, seconds/FLOP).

    `halves` holds, for each of the three matmul dimensions, the size at which throughput is half its peak.
    """
    from scipy.optimize import nnls  # slow to import

    m, n, k, count, seconds = np.array([(t.m, t.n, t.k, t.batch_count, t.seconds) for t in matmuls], dtype=float).T
    flop = 2 * count * (m + halves[0]) * (n + halves[1]) * (k + halves[2])
    design = np.column_stack([1 / seconds, flop / seconds])
    scale = np.linalg.norm(design, axis=0)  # the columns differ by many orders of magnitude
    if np.ptp(flop) <= 1e-6 * flop.max():  # one size cannot separate the overhead from the rate
        design[:, 0] = 0
    solution, residual = nnls(design / scale, np.ones(len(matmuls)))
    overhead, per_flop = map(float, solution / scale)
    return float(residual) ** 2 / len(matmuls), overhead, max(per_flop, 1e-18)


def holdout_error(pairs: Iterable[tuple[float, float]]) -> HoldoutError:
    """Return the count, mean and maximum of the relative errors of (predicted, measured) times."""
    errors = [abs(predicted / measured - 1) for predicted, measured in pairs]
    return (len(errors), statistics.fmean(errors), max(errors)) if errors else (0, 0.0, 0.0)
