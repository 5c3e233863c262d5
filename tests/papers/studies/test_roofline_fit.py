"""Tests of the fitted roofline and the bundled profiles against measured step times."""

import pytest

from geartrain.papers.studies.roofline_fit import fit_roofline, profiled_step_time, step_time
from tests.raising import raises_unknown_name


def test_roofline_fit_is_plausible_and_reproduces_measurements():
    efficiency, launch = fit_roofline()
    assert 0.3 < efficiency < 1 and 0 < launch < 1e-4
    for batch, seconds in ((16, 66.6e-3), (64, 214.5e-3)):
        assert step_time(device="v100", workload="resnet50", batch=batch) == pytest.approx(seconds, rel=1e-6)


def test_slower_devices_take_longer():
    times = [step_time(device=name, workload="resnet50", batch=32) for name in ("v100", "titan-xp", "p100")]
    assert times[0] < times[1] < times[2]


def test_bundled_profiles_reproduce_measurements_and_rank_devices():
    for batch, seconds in ((16, 66.6e-3), (64, 214.5e-3)):
        assert profiled_step_time(profile="v100", workload="resnet50", batch=batch) == pytest.approx(seconds, rel=1e-3)
    times = [profiled_step_time(profile=name, workload="resnet50", batch=32) for name in ("v100", "p100")]
    assert times[0] < times[1]


def test_unknown_device_raises():
    with raises_unknown_name("device with measured peaks", "k80"):
        step_time(device="k80", workload="resnet50", batch=16)
