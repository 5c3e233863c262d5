"""A comparison's folder gives the same verdict as the comparison itself."""

import tempfile
from dataclasses import replace
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from geartrain.common.errors import DeadlockError
from geartrain.compare.runner import run_grid
from geartrain.reports.loader import read_runs
from geartrain.reports.ranking import rank_runs
from tests.compare.fakes import (
    FakeEngine,
    FakeLossyStrategy,
    FakeTimedStrategy,
    RecordingProgress,
    grid,
    reach_target,
)

TIMES = st.sampled_from([1.0, 1.02, 1.5, 3.0])
STRATEGY = st.builds(FakeTimedStrategy, time=TIMES) | st.builds(
    FakeLossyStrategy, time=TIMES, period=st.sampled_from([1, 2, 9])
)
FATES = ["finishes"] * 12 + ["fails", "fails", "is interrupted", "is interrupted before it starts"]


@pytest.mark.extended
@settings(max_examples=30, deadline=None)
@given(
    strategies=st.lists(STRATEGY, min_size=1, max_size=3),
    workers=st.sampled_from([(2,), (2, 3)]),
    repetitions=st.sampled_from([{}, {"seeds": (0, 1)}, {"lr_scales": (0.5, 2.0)}]),
    target=st.sampled_from([None, 0.9]),
    data=st.data(),
)
def test_saved_results_rank_like_live_ones(strategies, workers, repetitions, target, data):
    strategies = [replace(strategy, nbytes=1000 + index) for index, strategy in enumerate(strategies)]
    started = []

    def decide_fate(trainer, num_workers, record):
        if not trainer.evaluate:  # the baseline
            return
        fate = data.draw(st.sampled_from(FATES))
        if fate == "is interrupted before it starts" and started:
            raise KeyboardInterrupt
        started.append(trainer)
        if fate == "fails":
            raise DeadlockError("no rank can continue")
        if fate == "is interrupted":
            record.interrupted = "interrupted from the keyboard"
        seconds = data.draw(st.none() | TIMES) if target else None
        accuracy = data.draw(st.sampled_from([0.5, 0.95, float("nan")]))
        record.results[0] = replace(record.results[0], metrics={"accuracy": accuracy})
        reach_target(record, seconds)

    with tempfile.TemporaryDirectory() as folder:
        setup = {"strategies": strategies, "workers": workers, "target_metric": target, **repetitions}
        setup["one_worker_budget"] = data.draw(st.sampled_from([0, 1]))
        live = run_grid(grid(engine=FakeEngine(decide_fate), out=Path(folder), **setup), RecordingProgress())
        assert rank_runs(read_runs([Path(folder)])) == live.verdicts
