"""The estimate of a search's duration, on a made-up clock."""

import pytest

from geartrain.compare.search.budget import Budget
from geartrain.compare.search.duration import DurationEstimate
from geartrain.simulator.progress_display import CallbackProgress

TRAINING = 1000.0


@pytest.mark.parametrize(("limit", "processes", "minutes"), [(25, 1, 380), (25, 2, 190), ("30 min", 2, 20 + 75)])
def test_two_trainings_of_ten_minutes_predict_the_race_and_fifteen_confirmations(limit, processes, minutes):
    updates = []
    budget = Budget(limit, None)
    estimate = DurationEstimate(budget, 3, processes, CallbackProgress(0, updates.append))
    estimate.training = TRAINING
    estimate.report()
    assert not updates  # as when a resumed search has only read its folder

    seconds = 2 * 600 / processes
    budget.spend(2 * TRAINING, seconds)
    estimate.add_work(2 * TRAINING, is_timed=True)
    estimate.add_time(seconds, num_jobs=2)
    assert estimate.remaining_seconds(TRAINING) == pytest.approx(60 * minutes, rel=0.01)

    estimate.report()
    estimate.report()
    assert len(updates) == 1
    estimate.add_time(10 * seconds, num_jobs=2)
    estimate.report()
    assert len(updates) == 2
