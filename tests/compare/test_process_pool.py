import multiprocessing
import os
import signal
import sys

import pytest

from geartrain.compare.runner import run_grid
from tests.compare.fakes import FakeEngine, RecordingProgress, grid


@pytest.mark.extended
def test_jobs_give_the_same_results_in_the_same_order():
    values = {"clusters": ("ethernet-1g", "ethernet-10g"), "workers": (4, 2)}
    one, three = (run_grid(grid(processes=jobs, **values), RecordingProgress()) for jobs in (1, 3))
    assert three.results == one.results
    assert len(one.results) == 8 and three.baselines == one.baselines


def test_killed_process_fails_only_its_run():
    def trouble(main, workers, run):
        if main.strategy.time == 1.0 and workers == 2 and main.evaluate:
            os.kill(os.getpid(), signal.SIGKILL)

    results = run_grid(grid(engine=FakeEngine(trouble), workers=(2, 4), processes=2), RecordingProgress()).results
    assert [result.error for result in results] == [
        "its process exited unexpectedly, with status -9",
        None,
        None,
        None,
    ]


@pytest.mark.skipif(sys.platform != "linux", reason="processes are forked on Linux alone")
def test_workers_inherit_imports_and_can_start_children():
    before = set(sys.modules)

    def trouble(main, workers, run):
        assert before <= set(sys.modules) and not multiprocessing.current_process().daemon
        print("printed where it was captured before")

    assert not run_grid(grid(engine=FakeEngine(trouble), processes=2), RecordingProgress()).failed


def test_killed_baseline_is_a_failure_with_a_reason():
    def trouble(main, workers, run):
        if workers == 1:
            os.kill(os.getpid(), signal.SIGKILL)

    comparison = run_grid(grid(engine=FakeEngine(trouble), processes=2), RecordingProgress())
    assert comparison.baseline_failed and "with status -9" in comparison.failure_messages()[0]
