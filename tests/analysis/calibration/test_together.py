"""What ranks of one host take from each other, from turns written by hand; and waiting until a host is still."""

import pytest

from geartrain.analysis.calibration import quiet_host
from geartrain.analysis.calibration.contention import Turn, shared
from geartrain.analysis.calibration.quiet_host import QuietHost

BESIDE = ("all_reduce", 16 << 20)
SIZES = [1 << k for k in range(11, 27, 3)]


def turn(slow=1.0, late=0.0):
    """Rounds of 4 ms alone and 8 ms at once; of 2 and 6 ms in memory; an all-reduce adds 1 ms and 1 ms for each MB."""
    after = {("all_reduce", size): [slow * (0.008 + late + 0.001 + size / 1e9)] * 3 for size in SIZES}
    after[BESIDE] = [slow * 0.018] * 3  # adds 10 ms
    return Turn(near=(0.004, slow * 0.008), far=(0.002, slow * 0.006), after=after, beside=(slow * 0.032, 3.0))


def test_what_is_shared():
    """A turn in which a stranger slowed the host down changes nothing: the one in the middle counts."""
    sharing, curves = shared([[turn(), turn(), turn(slow=2.0)]] * 2)
    assert (sharing.ranks, sharing.slowdown, sharing.memory_slowdown) == (2, pytest.approx(2), pytest.approx(3))
    assert sharing.overlap_slowdown == pytest.approx(
        0.8
    )  # 32 ms with 3 rounds of 8 ms: 8 lost beside one that takes 10
    assert curves[0].seconds(1 << 11) == pytest.approx(0.001, rel=0.1)
    assert curves[0].seconds(1 << 26) == pytest.approx(0.068, rel=0.1)


def test_the_slowest_rank_counts():
    _, curves = shared([[turn()] * 3, [turn(late=0.002)] * 3])
    assert curves[0].seconds(1 << 11) == pytest.approx(0.003, rel=0.1)


def readings(monkeypatch, *seconds):
    """Each look at the host takes the next of these."""
    left = list(seconds)
    monkeypatch.setattr(QuietHost, "_product", lambda self: left.pop(0))
    monkeypatch.setattr(quiet_host, "_PAUSE", 0.0)
    return left


def test_waits_until_the_host_is_as_fast_as_it_was(monkeypatch):
    left = readings(monkeypatch, 1.0, 2.0, 1.9, 1.2, 5.0)
    still = QuietHost()
    still.wait()
    assert left == [5.0]


def test_does_not_wait_for_ever(monkeypatch):
    left = readings(monkeypatch, 1.0, 2.0, 2.0, 2.0)
    still = QuietHost(patience=0.0)
    still.wait()
    still.wait()
    assert left == [2.0]


def test_a_host_that_is_always_slow_is_still(monkeypatch):
    left = readings(monkeypatch, 2.0, 2.1, 1.9, 2.2)
    still = QuietHost()
    for _ in range(3):
        still.wait()
    assert left == []
