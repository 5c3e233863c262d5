"""The measure of the look-ahead benchmark, on losses whose step factor is known."""

import math

import pytest

from benchmarks.convergence.look_ahead import SHORTENINGS, format_interval, step_factor


def power_law(steps):
    return 2 + 10 * steps**-0.5


LOSSES = [power_law(400 / shortening) for shortening in SHORTENINGS]


@pytest.mark.parametrize("factor", [0.95, 1.0, 1.06, 1.15, 1.5, 1.99])
def test_a_method_that_wastes_steps_gets_its_factor(factor):
    excess = power_law(400 / factor) - power_law(400)
    assert step_factor(excess, LOSSES) == pytest.approx(factor, rel=0.012)


@pytest.mark.parametrize("excess", [power_law(150) - power_law(400), math.inf, math.nan])
def test_a_run_that_is_worse_than_the_shortest_schedule_has_no_finite_factor(excess):
    assert step_factor(excess, LOSSES) == math.inf


def test_a_job_that_gains_nothing_from_more_steps_is_refused():
    with pytest.raises(ValueError, match="shorter schedules"):
        step_factor(0.0, [1.0, 0.99, 1.1])


def test_the_interval_is_students():
    # The standard error is 0.01 / sqrt(3), so the interval is 0.03 -+ 0.0248. The loss is the factor's logarithm.
    losses = [math.log(shortening) for shortening in SHORTENINGS]
    assert format_interval([0.02, 0.03, 0.04], losses) == "1.01 to 1.06"
