"""The tuner, on problems whose best setting is known."""

import itertools
import math
import os
from dataclasses import dataclass, replace
from types import SimpleNamespace

import pytest

from geartrain.common.errors import RunError
from geartrain.compare import tuner
from geartrain.compare.parallel_map import parallel_map, usable_processes
from geartrain.compare.tuner import FAILED, TuningScore, tune, tune_learning_rate


@dataclass(frozen=True)
class Setting:
    period: int = 1
    lr_scale: float = 1.0


@pytest.mark.parametrize("target", [None, 1e-3])
@pytest.mark.parametrize("best", [1 / 256, 0.5, 1, 32])
def test_it_finds_the_optimal_step_of_gradient_descent_on_a_quadratic(best, target):
    """That step is 2 / (smallest + largest curvature)."""
    curvatures = (0.5 / best, 1.5 / best)
    tried = []

    def train(lr, time_limit):
        tried.append(lr)
        for step in range(1, int(min(30, time_limit)) + 1):
            error = max(abs(1 - lr * curvature) ** step for curvature in curvatures)
            if error > 1e3:
                return TuningScore(loss=math.nan)
            if target is not None and error < target:
                return TuningScore(time_to_target=step, loss=error)
        return TuningScore(loss=error)

    assert tune_learning_rate(train) == best
    assert {best / 2, best * 2} <= set(tried)
    assert len(tried) == len(set(tried))


def test_with_neighbors_it_agrees_with_a_full_grid_and_limits_each_training_to_the_best_time():
    def seconds(setting):
        return 1 + math.log2(setting.period / 8) ** 2 + 0.1 * math.log2(setting.lr_scale * setting.period) ** 2

    def neighbors(setting):
        return [replace(setting, period=period) for period in (2 * setting.period, setting.period // 2) if period]

    limits = []

    def train(setting, time_limit):
        limits.append(time_limit)
        if seconds(setting) > time_limit:
            return TuningScore(loss=0.0)
        return TuningScore(time_to_target=seconds(setting), loss=1.0)

    result = tune(train, [Setting()], neighbors)
    grid = [Setting(2**i, 2.0**j) for i in range(7) for j in range(-6, 7)]
    assert result.best == min(grid, key=seconds)
    assert limits == list(itertools.accumulate(map(seconds, result.scores), min, initial=math.inf))[:-1]


def train_with_two_optima(setting, time_limit):
    return TuningScore(time_to_target={0.5: 50, 1: 100, 2: 97}.get(setting.lr_scale, 200), loss=1.0)


@pytest.mark.parametrize(("min_gain", "best"), [(1, 2), (1.05, 0.5), (3, 1)])
def test_a_challenger_needs_the_minimum_gain(min_gain, best):
    assert tune(train_with_two_optima, [Setting()], min_gain=min_gain).best.lr_scale == best


def test_the_search_ends_even_if_no_winner_is_confirmed():
    result = tune(train_with_two_optima, [Setting()], confirm=lambda setting: False)
    assert result.scores[result.best].has_failed


@pytest.mark.extended
def test_several_processes_find_what_one_finds_and_pass_on_errors():
    assert tune(train_with_two_optima, [Setting()], processes=2) == tune(train_with_two_optima, [Setting()])
    assert (os.getpid() in parallel_map(lambda item: os.getpid(), [0, 1], 2)) == (usable_processes(2) == 1)
    with pytest.raises(ZeroDivisionError):
        parallel_map(lambda item: 1 / item, [1, 0], 2)


def test_the_duration_is_estimated_once_from_the_first_training(monkeypatch):
    monkeypatch.setattr(tuner, "time", SimpleNamespace(monotonic=itertools.count(step=600).__next__))
    notes = []
    tune(train_with_two_optima, [Setting()], report=notes.append)
    assert len(notes) == 1 and "40 min" in notes[0]


def test_failing_everywhere_is_a_result_but_an_optimum_at_the_edge_is_an_error():
    result = tune(lambda setting, time_limit: FAILED, [Setting()])
    assert result.scores[result.best].has_failed
    with pytest.raises(RunError):
        tune_learning_rate(lambda lr_scale, time_limit: TuningScore(loss=1 / lr_scale))
