"""The arithmetic of the README's benchmark."""

import sys

import pytest

if sys.platform != "linux":
    pytest.skip("the benchmark uses network namespaces", allow_module_level=True)

from benchmarks.speed.headline.benchmark import Row, Run
from benchmarks.speed.headline.runs import Timing


def finished(seconds, loss):
    return Run(timing=Timing(step_ends={}, exit=seconds), loss=loss)


def test_a_finished_run_counts_until_its_exit():
    assert Timing(step_ends={1: 10, 2: 11, 3: 12}, exit=15).total_seconds(3) == 15


def test_a_stopped_run_continues_at_the_pace_of_its_later_steps():
    restarted = Timing(step_ends={41: 100, 42: 109, 43: 111, 44: 113}, exit=None)
    assert restarted.total_seconds(50) == 113 + 6 * 2


def test_each_seed_is_compared_with_the_same_seed_on_one_node():
    alone = [finished(100, 4.0), finished(140, 2.0)]
    row = Row(runs=[finished(70, 4.04), finished(80, 2.06)], alone=alone)
    assert row.speedup == pytest.approx(1.6)
    assert row.excess_loss == pytest.approx(0.02)
