"""Tests for fitting contention from handwritten trials, and for waiting for a quiet host."""

import pytest

from geartrain.simulator.calibration import cpu_load
from geartrain.simulator.calibration.cpu_load import IdleNodeWaiter
from geartrain.simulator.calibration.node_contention import ContentionTimings, fit_contention

OVERLAPPED = ("all_reduce", 16 << 20)
SIZES = [1 << k for k in range(11, 27, 3)]


def make_trial(slow=1.0, late=0.0):
    """Build a trial: compute takes 4 ms solo and 8 ms concurrently.

    An all-reduce adds 1 ms plus 1 ms per MB.
    """
    after = {("all_reduce", size): [slow * (0.008 + late + 0.001 + size / 1e9)] * 3 for size in SIZES}
    after[OVERLAPPED] = [slow * 0.018] * 3  # adds 10 ms
    return ContentionTimings(
        compute_bound_times=(0.004, slow * 0.008),
        times_with_all_reduce=after,
        overlapped_all_reduce_timing=(slow * 0.032, 3.0),
    )


def test_contention_fit_ignores_outlier_trial():
    """A trial slowed by another tenant has no effect, because the median is used."""
    sharing, curves = fit_contention([[make_trial(), make_trial(), make_trial(slow=2.0)]] * 2)
    assert (sharing.ranks, sharing.slowdown) == (2, pytest.approx(2))
    assert sharing.overlap_slowdown == pytest.approx(0.8)  # 32 ms - 3 rounds of 8 ms = 8 ms lost to a 10 ms all-reduce
    assert curves[0].seconds(1 << 11) == pytest.approx(0.001, rel=0.1)
    assert curves[0].seconds(1 << 26) == pytest.approx(0.068, rel=0.1)


def test_curve_follows_slowest_rank():
    _, curves = fit_contention([[make_trial()] * 3, [make_trial(late=0.002)] * 3])
    assert curves[0].seconds(1 << 11) == pytest.approx(0.003, rel=0.1)


def fake_probe_times(monkeypatch, *seconds):
    """Make each probe of the host return the next of `seconds`."""
    left = list(seconds)
    monkeypatch.setattr(IdleNodeWaiter, "_time_matmul", lambda self: left.pop(0))
    monkeypatch.setattr(cpu_load, "_POLL_INTERVAL", 0.0)
    return left


def test_waits_until_the_host_is_as_fast_as_it_was(monkeypatch):
    left = fake_probe_times(monkeypatch, 1.0, 2.0, 1.9, 1.2, 5.0)
    still = IdleNodeWaiter()
    still.wait()
    assert left == [5.0]


def test_wait_stops_at_timeout(monkeypatch):
    left = fake_probe_times(monkeypatch, 1.0, 2.0, 2.0, 2.0)
    still = IdleNodeWaiter(timeout=0.0)
    still.wait()
    still.wait()
    assert left == [2.0]


def test_consistently_slow_host_counts_as_quiet(monkeypatch):
    left = fake_probe_times(monkeypatch, 2.0, 2.1, 1.9, 2.2)
    still = IdleNodeWaiter()
    for _ in range(3):
        still.wait()
    assert left == []
