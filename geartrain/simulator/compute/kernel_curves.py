"""Fitted curves of kernel time for one kernel class on one device."""

from __future__ import annotations

import math
from bisect import bisect_left
from dataclasses import dataclass
from typing import Annotated

from pydantic import Field

from geartrain.common.errors import ConfigurationError
from geartrain.common.units import FLOP_RATE, TIME

_MatmulDimSize = Annotated[float, Field(ge=0, le=1e18)]

_MAX_EXTRAPOLATION_SLOPE = 4.0  # beyond the measured points, time is roughly proportional to bytes


@dataclass(frozen=True)
class KernelTimeCurve:
    """Kernel time over bytes moved, interpolated and extrapolated linearly in log-log space.

    Args:
        points: `(bytes, seconds)` pairs, with strictly increasing bytes and nondecreasing seconds. With a single point,
            time is proportional to bytes.
    """

    points: tuple[tuple[float, float], ...]

    def __post_init__(self) -> None:
        sizes = [size for size, _ in self.points]
        times = [seconds for _, seconds in self.points]
        positive = bool(self.points) and min(*sizes, *times) > 0 and math.isfinite(max(*sizes, *times))
        if not positive or sorted(set(sizes)) != sizes or sorted(times) != times:
            raise ConfigurationError(
                "a curve needs (bytes, seconds) points that are positive and increasing in both values, "
                f"got {self.points!r}; sort the points and give one for each size"
            )

    def seconds(self, nbytes: float) -> float:
        """Return the time of a kernel that moves `nbytes` bytes, counted as at least one."""
        points = self.points
        size = max(nbytes, 1.0)
        if len(points) == 1:
            return points[0][1] * size / points[0][0]
        right = min(max(bisect_left(points, (size, 0.0)), 1), len(points) - 1)
        (x0, y0) = points[right - 1]
        (x1, y1) = points[right]
        slope = math.log(y1 / y0) / math.log(x1 / x0)
        if not x0 <= size <= x1:
            slope = min(slope, _MAX_EXTRAPOLATION_SLOPE)
        return y0 * math.pow(size / x0, slope)


@dataclass(frozen=True)
class MatmulTimeFit:
    """Fitted time of an (m, k) by (k, n) matmul, whose throughput grows with each dimension.

        seconds = overhead + 2 m n k / (rate * m / (m + h0) * n / (n + h1) * k / (k + h2))

    For a convolution, m is batch * output height * output width, n is output channels, and k is input channels * kernel
    size.

    Args:
        rate: Asymptotic FLOP per second.
        halves: Sizes h0, h1 and h2 at which throughput is half of `rate`.
        overhead: Fixed time in seconds.
    """

    rate: Annotated[float, Field(gt=0, le=FLOP_RATE.max_value)]
    halves: tuple[_MatmulDimSize, _MatmulDimSize, _MatmulDimSize]
    overhead: Annotated[float, Field(ge=0, le=TIME.max_value)]

    def __post_init__(self) -> None:
        if not (self.rate > 0 and len(self.halves) == 3 and min(*self.halves, self.overhead) >= 0):
            raise ConfigurationError(
                "a matmul fit needs a positive rate, three non-negative sizes and a non-negative overhead, "
                f"got {self!r}"
            )

    def seconds(self, m: float, n: float, k: float, count: float = 1) -> float:
        """Return the time of a batch of `count` matmuls."""
        # m / (m / (m + h0)) is m + h0, which is also right for an extent of zero.
        h0, h1, h2 = self.halves
        empty = not (m and n and k)
        return self.overhead + (0.0 if empty else 2.0 * count * (m + h0) * (n + h1) * (k + h2) / self.rate)
