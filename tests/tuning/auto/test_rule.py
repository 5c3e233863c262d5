"""The rule of `auto`, on step times that are made up."""

import re

import pytest

from geartrain.strategies import parse
from geartrain.tuning.auto.rule import STEP_FACTORS, Estimate, choose
from tests.docs.pages import PAGES


def inexact(step_time, step_factor=1.0, period=1):
    return Estimate(step_time=step_time, step_factor=step_factor, is_exact=False, period=period)


@pytest.mark.parametrize(("exact_time", "expected"), [(1.0, 0), (1.24, 0), (1.26, 1)])
def test_exact_training_stays_while_it_costs_little(exact_time, expected):
    assert choose([Estimate(step_time=exact_time), inexact(1.0)], steps=None) == expected


def test_a_shorter_step_must_outweigh_the_further_steps():
    assert choose([Estimate(step_time=2.0), inexact(1.0, step_factor=1.7)], steps=None) == 0
    assert choose([Estimate(step_time=2.0), inexact(1.5), inexact(1.0, step_factor=1.7)], steps=None) == 1


def test_the_mildest_wins_among_those_that_are_about_as_fast():
    assert choose([Estimate(step_time=9.0), inexact(1.2), inexact(1.09), inexact(1.0)], steps=None) == 2
    assert choose([Estimate(step_time=1.05), Estimate(step_time=1.0)], steps=None) == 0
    assert choose([Estimate(step_time=1.2), Estimate(step_time=1.0)], steps=None) == 1


@pytest.mark.parametrize(("steps", "expected"), [(3, 1), (63, 1), (64, 2), (256, 3), (None, 3)])
def test_a_run_needs_eight_periods(steps, expected):
    estimates = [Estimate(step_time=40.0), inexact(10.0), inexact(4.0, period=8), inexact(1.0, period=32)]
    assert choose(estimates, steps) == expected


def test_the_combinations_are_ordered_and_fit_any_loop():
    assert list(STEP_FACTORS.values()) == sorted(STEP_FACTORS.values())
    for text in STEP_FACTORS:
        strategy = parse(text)
        assert strategy.requirements.attachable and strategy.supports_elastic
        strategy.check_separate_rounds("clients")


def test_the_page_prints_the_factors():
    rows = re.findall(r"^\| `(\S+)` \| ([\d.]+) \|$", PAGES["train/auto.md"], re.MULTILINE)
    assert [(text, float(factor)) for text, factor in rows] == list(STEP_FACTORS.items())
