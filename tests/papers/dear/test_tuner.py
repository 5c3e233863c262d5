"""Unit tests of the Bayesian tuner, on noise-free step times from formulas and a cost model."""

import functools
import math
import sys

import pytest

from geartrain.common.errors import ConfigurationError
from geartrain.papers.dear.tuner import BayesianTuner
from geartrain.papers.shared.hkbu_cluster import MODELS, Interconnect, hkbu_job
from geartrain.simulator.prediction.analytical import predict

MEGABYTE = 1e6


def tuned(seconds, **settings):
    """The tuner after all its trials, and how many steps they took."""
    tuner = BayesianTuner(MEGABYTE, 100 * MEGABYTE, 25 * MEGABYTE, **settings)
    steps = 0
    while not tuner.done:
        steps += 1
        assert steps < 1_000
        if tuner.observe(seconds(tuner.value)):
            tuner.set_current_value(tuner.propose())
    return tuner, steps


@functools.cache
def grid(seconds):
    return min(seconds(MEGABYTE * 100 ** (k / 100)) for k in range(101))


def bowl(x):
    return 1.0 + 0.05 * math.log(x / 8e6) ** 2


def latency_and_bytes(x):
    return 0.3 + 2e-9 * x + 5e4 / x


def corner(x):
    return 1.0 + abs(math.log(x / 60e6))


def steps_of(x):
    return 1.0 + 0.01 * math.floor(100e6 / x) + 1e-9 * x


@functools.cache
def resnet50_job(latency):
    network = Interconnect(bandwidth="2 GB/s", latency=latency, launch_overhead="0 s", all_reduce="ring")
    return hkbu_job(MODELS["ResNet-50"], network, 64)


@functools.cache
def resnet50_step_time(bucket_size, latency="56 us"):
    """DeAR's predicted step on 64 GPUs, with the all-reduce times of its authors' code."""
    return predict(resnet50_job(latency).spec(f"dear:bucket_size={round(bucket_size)}B")).step_time


@pytest.mark.parametrize("seconds", [bowl, latency_and_bytes, corner, steps_of, resnet50_step_time])
def test_ten_trials_come_close_to_grid_optimum(seconds):
    tuner, steps = tuned(seconds)
    assert steps == 55  # a window to warm up, and ten trials
    assert seconds(tuner.value) <= 1.03 * grid(seconds)
    assert MEGABYTE <= tuner.value <= 100 * MEGABYTE * (1 + 1e-9)


def test_trials_are_deterministic_across_resume():
    first, _ = tuned(resnet50_step_time)
    again = BayesianTuner(MEGABYTE, 100 * MEGABYTE, 25 * MEGABYTE)
    while not again.done:
        if again.observe(resnet50_step_time(again.value)):
            again.set_current_value(again.propose())
        fresh = BayesianTuner(MEGABYTE, 100 * MEGABYTE, 25 * MEGABYTE)
        fresh.load_state_dict(again.state_dict())
        again = fresh
    assert again.state_dict() == first.state_dict()


def test_neither_the_first_window_nor_the_first_step_of_a_window_counts():
    tuner = BayesianTuner(1.0, 100.0, 25.0, trials=2, window=3)
    answers = [tuner.observe(seconds) for seconds in (9.0, 9.0, 9.0, 9.0, 1.0, 3.0)]
    assert answers == [False] * 5 + [True]
    assert tuner.state_dict()["history"] == [(25.0, 2.0)]
    tuner.set_current_value(50.0)
    assert not tuner.done
    assert [tuner.observe(seconds) for seconds in (0.1, 7.0, 7.0)] == [False, False, True]
    assert tuner.propose() == 25.0  # the best of those that were tried
    tuner.set_current_value(25.0)
    assert tuner.done and not tuner.observe(1.0)


def test_tuner_finishes_on_constant_times():
    tuner, _ = tuned(lambda x: 1.0)
    assert tuner.done


def test_missing_scikit_learn_raises_with_install_hint(monkeypatch):
    monkeypatch.setitem(sys.modules, "sklearn", None)
    with pytest.raises(ConfigurationError, match="pip install scikit-learn"):
        BayesianTuner(1.0, 100.0, 25.0)
