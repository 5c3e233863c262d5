"""Tests of the wait for an idle host."""

from benchmarks.accuracy import cpu_load
from benchmarks.accuracy.cpu_load import IdleNodeWaiter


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
