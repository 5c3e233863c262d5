"""Tests of periodic synchronization schedules."""

import pytest

from geartrain.common.errors import StrategyError
from geartrain.distributed.gradient_exchange.sync_schedule import PeriodicSchedule


def starts(schedule):
    return [step for step in range(1, 13) if schedule.should_start(step)]


def test_exchange_starts_every_period_after_start():
    assert starts(PeriodicSchedule()) == list(range(1, 13))
    assert starts(PeriodicSchedule(period=5)) == [5, 10]
    assert starts(PeriodicSchedule(period=4, start=3)) == [7, 11]


@pytest.mark.parametrize("delay", [0, 1, 4])
def test_result_is_applied_after_delay(delay):
    schedule = PeriodicSchedule(period=4, start=1, delay=delay)
    applied = [step for step in range(1, 30) if schedule.should_apply(step)]
    assert applied == [step + delay for step in range(1, 30 - delay) if schedule.should_start(step)]


@pytest.mark.parametrize("wrong", [{"period": 0}, {"period": 2, "start": -1}, {"period": 2, "delay": 3}, {"delay": -1}])
def test_invalid_schedule_raises(wrong):
    with pytest.raises(StrategyError):
        PeriodicSchedule(**wrong)
