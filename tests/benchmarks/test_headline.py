"""The arithmetic of the fine-tune's benchmark."""

import sys

import pytest

if sys.platform != "linux":
    pytest.skip("the benchmark uses network namespaces", allow_module_level=True)

from benchmarks.speed.headline.runs import Timing


def test_a_finished_run_counts_until_its_exit():
    assert Timing(step_ends={1: 10, 2: 11, 3: 12}, exit=15).total_seconds(3) == 15


def test_a_stopped_run_continues_at_the_pace_of_its_later_steps():
    stopped = Timing(step_ends={1: 100, 2: 109, 3: 111, 4: 113}, exit=None)
    assert stopped.total_seconds(10) == 113 + 6 * 2
