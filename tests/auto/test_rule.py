"""The rule of `auto` and its hint of local steps, on step times that are made up."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from geartrain.auto import rule
from geartrain.auto.choice import parse_choice
from geartrain.auto.local_steps import LocalSteps, suggest_local_steps
from geartrain.auto.rule import Estimate, choose
from geartrain.strategies import parse


def inexact(step_time, step_factor=1.0):
    return Estimate(step_time=step_time, step_factor=step_factor, is_exact=False)


@pytest.mark.parametrize(("exact_time", "expected"), [(1.0, 0), (1.09, 0), (1.11, 1)])
def test_exact_training_stays_while_it_costs_little(exact_time, expected):
    assert choose([Estimate(step_time=exact_time), inexact(1.0)]) == expected


def test_a_shorter_step_must_outweigh_the_further_steps():
    assert choose([Estimate(step_time=1.15), inexact(1.0, step_factor=1.2)]) == 0
    assert choose([Estimate(step_time=1.25), inexact(1.0, step_factor=1.2)]) == 1


@pytest.mark.parametrize("exchange", [rule.EXACT, rule.BLOCKING, rule.LOOK_AHEAD])
def test_every_exchange_can_be_resumed(exchange):
    assert parse_choice(str(exchange)) == exchange


@pytest.mark.parametrize(
    ("fragments", "delay", "replicas", "measured"), [(9, 1, 2, 1.047), (6, 1, 8, 1.68), (6, 2, 4, 1.85)]
)
def test_the_range_of_the_hint_covers_the_extremes_of_the_benchmark(fragments, delay, replicas, measured):
    low, high = LocalSteps(fragments=fragments, delay=delay, replicas=replicas, step_time=1.0).step_factor_range
    assert low < measured < high


@settings(max_examples=50, deadline=None)
@given(st.floats(0, 200), st.floats(0, 20), st.integers(1, 10_000))
def test_a_hint_is_valid_hides_the_link_and_suits_the_length_of_the_run(transfer, latency, steps):
    hint = suggest_local_steps(compute=1, transfer=transfer, latency=latency, replicas=2, steps=steps, time_to_beat=4)
    if hint is not None:
        assert 8 * parse(hint.strategy).steps_per_period <= steps
        assert latency + transfer / 2 / hint.fragments <= hint.delay


def test_the_mildest_wins_among_those_that_are_about_as_fast():
    assert choose([Estimate(step_time=9.0), inexact(1.2), inexact(1.09), inexact(1.0)]) == 2
    assert choose([Estimate(step_time=1.05), Estimate(step_time=1.0)]) == 0
    assert choose([Estimate(step_time=1.2), Estimate(step_time=1.0)]) == 1
