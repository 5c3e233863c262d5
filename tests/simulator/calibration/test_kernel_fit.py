"""Tests of kernel fits on synthetic times with known constants."""

import math
import random
from dataclasses import replace

import pytest
import torch

from geartrain.simulator.calibration import kernel_benchmark
from geartrain.simulator.calibration.kernel_fit import (
    MatmulTiming,
    fit_matmul,
    fit_time_vs_bytes,
    holdout_error,
)
from geartrain.simulator.calibration.measurement_budget import QUICK_BUDGET


def matmul_time(m, n, k, count, rate=5e10, halves=(8, 16, 0), overhead=4e-6):
    return overhead + 2 * m * n * k * count / (rate * m / (m + halves[0]) * n / (n + halves[1]) * k / (k + halves[2]))


def matmul_shapes():
    draw = random.Random(1)
    for _ in range(30):
        m, n, k = (round(8 * 256 ** draw.random()) for _ in range(3))
        count = draw.choice([1, 1, 8])
        yield m, n, k, count


def test_matmul_fit_recovers_constants():
    fit = fit_matmul([MatmulTiming(*extents, matmul_time(*extents)) for extents in matmul_shapes()])
    assert fit.halves == (8, 16, 0)
    assert fit.rate == pytest.approx(5e10, rel=1e-6) and fit.overhead == pytest.approx(4e-6, rel=1e-4)


def test_matmul_fit_overhead_is_never_negative():
    rows = [
        MatmulTiming(*one, matmul_time(*one, overhead=0.0) * (0.9 if index % 2 else 1.1))
        for index, one in enumerate(matmul_shapes())
    ]
    fit = fit_matmul(rows)
    assert fit.overhead >= 0 and fit.rate == pytest.approx(5e10, rel=0.2)


def test_curve_passes_through_geometric_means():
    """Two operations at each size: the geometric mean of both."""
    curve = fit_time_vs_bytes([(1024, 1e-6), (1024, 4e-6), (4096, 8e-6), (4096, 8e-6)])
    assert curve.points == (pytest.approx((1024, 2e-6)), pytest.approx((4096, 8e-6)))


def test_decreasing_times_are_pooled():
    curve = fit_time_vs_bytes([(1024, 1e-6), (4096, 4e-6), (16384, 1e-6), (65536, 9e-6)])
    assert [round(x) for x, _ in curve.points] == [1024, 8192, 65536]
    assert curve.points[1][1] == pytest.approx(2e-6)


def test_error_is_relative_to_what_was_measured():
    assert holdout_error([(1.1, 1.0), (3.0, 4.0)]) == (2, pytest.approx((0.1 + 0.25) / 2), pytest.approx(0.25))
    assert holdout_error([]) == (0, 0.0, 0.0)
    assert math.isclose(holdout_error([(2.0, 1.0)])[2], 1.0)


def test_unsupported_kernel_is_skipped_and_reported():
    """A matmul with mismatched shapes imitates a kernel that the device lacks."""
    whole = next(
        one for one in kernel_benchmark._matmul_and_conv_cases(QUICK_BUDGET) if one.func is torch.ops.aten.mm.default
    )
    left, right = whole.meta_args
    broken = replace(whole, meta_args=[left, right.new_empty(right.shape[0] + 1, 1)])
    timer = kernel_benchmark._KernelTimer(torch.device("cpu"), replace(QUICK_BUDGET, max_repeats=1, target_seconds=0.0))
    assert len(timer.time_kernels([whole])) == 1 and timer.skipped_ops_note == ""
    assert (
        len(timer.time_kernels([broken, whole])) == 1
        and timer.skipped_ops_note == "; could not be run: aten.mm.default"
    )
