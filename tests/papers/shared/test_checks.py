"""The rules that turn measurements into verdicts."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from geartrain.papers.shared.checks import agreement, gain, parity, speedups, within

ratios = st.lists(st.floats(0, 100) | st.sampled_from([math.inf, math.nan]), min_size=1, max_size=4)
published_gains = st.none() | st.floats(1.01, 50)


@pytest.mark.parametrize(
    ("measured", "published", "effect"),
    [
        (1.85, 2.0, "seen"),
        (1.7, 2.0, "smaller than published"),
        (2.6, 2.0, "seen"),
        ([1.02, 1.1, 1.3], None, "not seen"),
        ([1.2, 1.25, 1.3], None, "seen"),
        (1.04, None, "not seen"),
        (1.3, (1.34, 13.9), "seen"),
        (24.8, (1.34, 13.9), "seen"),
        (1.06, None, "seen"),
        ([3.0, 2.1, 0.9], 2.0, "not seen"),
        ([5.0, 0.5, 0.5], 2.0, "not seen"),
        ([math.inf], 2.0, "seen"),
    ],
)
def test_gain(measured, published, effect):
    assert gain("speedup", measured, published).effect == effect


@given(ratios, published_gains)
def test_a_gain_is_not_seen_if_a_seed_lost_or_missed_the_target(values, published):
    if gain("speedup", values, published).effect != "not seen":
        assert all(value > 1 for value in values)


@pytest.mark.parametrize(
    ("check", "has_reason"),
    [
        (gain("speedup", [1.05, 1.27, 1.31], 1.3), True),
        (gain("speedup", [1.03, 1.04, 1.07], None), True),
        (gain("speedup", [1.2, 1.25, 1.3], None), False),
        (gain("speedup", 0.7, (2, 3)), False),
        (within("steps", 1.66, 0, 1.3, "x"), False),
    ],
)
def test_only_an_apparent_gain_that_is_not_seen_gets_a_reason(check, has_reason):
    assert (check.measured_with_reason != check.measured) == has_reason


def test_missing_the_target_is_no_speedup():
    assert speedups([10, math.inf], [math.inf, 5]) == [0, math.inf]
    assert gain("speedup", speedups([math.inf], [math.inf]), None).effect == "not seen"


@pytest.mark.parametrize(
    ("ours", "baseline", "effect"),
    [(0.895, 0.9, "seen"), (0.885, 0.9, "not seen"), (0.87, 0.9, "not seen"), (math.nan, 0.9, "not seen")],
)
def test_parity_is_symmetric_in_the_direction_of_the_metric(ours, baseline, effect):
    assert parity("accuracy", [ours], [baseline], 0.01, lower_is_better=False).effect == effect
    assert parity("loss", [-ours], [-baseline], 0.01, lower_is_better=True).effect == effect


def test_a_diverged_baseline_confirms_nothing():
    assert parity("loss", [1.0], [math.inf], 0.01, lower_is_better=True).effect == "not seen"


def test_ranges_and_published_figures():
    effects = [within("share", values, 0.5, 0.9).effect for values in ([0.6, 0.7], [0.6, 0.95], [math.nan])]
    assert effects == ["seen", "not seen", "not seen"]
    ours = [1.0, 1.0, 1.0, 1.15, 1.3]
    assert [agreement("rate", ours, [1] * 5, tolerance).effect for tolerance in (0.2, 0.1)] == ["seen", "not seen"]
    assert agreement("rate", ours, [2] * 5, 0.1).effect == "not seen"
