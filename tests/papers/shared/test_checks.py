"""The rules that turn measurements into verdicts."""

import json
import math

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import TypeAdapter
from scipy import stats

from geartrain.papers.shared.checks import ClaimCheck, agreement, gain, parity, speedups, within
from geartrain.papers.shared.intervals import ratio_interval

ratios = st.lists(st.floats(0.01, 100) | st.sampled_from([0.0, math.inf, math.nan]), min_size=1, max_size=4)
published_gains = st.none() | st.floats(1.01, 50)


@pytest.mark.parametrize(
    ("measured", "published", "effect"),
    [
        (1.85, 2.0, "seen"),
        (1.7, 2.0, "smaller than published"),
        (2.6, 2.0, "seen"),
        ([1.02, 1.1, 1.3], None, "inconclusive"),
        ([1.2, 1.25, 1.3], None, "seen"),
        (1.04, None, "not seen"),
        (1.3, (1.34, 13.9), "seen"),
        (24.8, (1.34, 13.9), "larger than published"),
        (1.03, 1.03, "seen"),
        ([0.99, 1.0, 1.01], None, "not seen"),
        ([1.4, 1.45, 1.5], 2.0, "smaller than published"),
        ([1.5, 1.7, 1.9], 2.0, "inconclusive"),
        (1.06, None, "seen"),
        ([3.0, 2.1, 0.9], 2.0, "inconclusive"),
        ([5.0, 0.5, 0.5], 2.0, "inconclusive"),
        ([2.0], 2.0, "inconclusive"),
        ([math.inf] * 3, 2.0, "seen"),
        ([2.0, 2.1, 2.2, math.inf], 2.0, "seen"),
        ([2.0, 2.1, 2.2, 0.0], 2.0, "inconclusive"),
        ([0.0] * 3, 2.0, "not seen"),
    ],
)
def test_gain(measured, published, effect):
    assert gain("speedup", measured, published).effect == effect


def test_more_seeds_do_not_hide_a_gain():
    values = [1.2, 1.15, 1.25, 1.18, 1.22, 1.08, 1.32, 1.21, 1.19, 1.14, 1.26, 1.2]
    assert [gain("speedup", values[:count], 1.2).effect for count in (3, 12)] == ["seen", "seen"]


@given(ratios, published_gains)
def test_seeds_that_repeat_the_results_keep_a_verdict(values, published):
    few = gain("speedup", values, published).effect
    assert few in ("inconclusive", gain("speedup", 4 * values, published).effect)


@given(ratios, published_gains)
def test_a_record_keeps_every_seed(values, published):
    adapter = TypeAdapter(ClaimCheck)
    check = gain("speedup", values, published)
    text = json.dumps(adapter.dump_python(check, mode="json"), allow_nan=False)
    assert repr(adapter.validate_json(text)) == repr(check)


def test_power_grows_with_the_seeds_and_errors_are_rare():
    generator = np.random.default_rng(0)

    def share(effect, true_ratio, seeds):
        samples = true_ratio * generator.lognormal(0, 0.1, (300, seeds))
        return np.mean([gain("speedup", sample, None).effect == effect for sample in samples.tolist()])

    assert share("seen", 1.2, 3) < share("seen", 1.2, 5) < 0.98 < share("seen", 1.2, 12)
    assert share("seen", 1.0, 3) < 0.05
    assert share("not seen", 1.05, 3) < 0.05


def test_intervals_equal_those_of_scipys_t_tests():
    ours = [0.81, 0.86, 0.84, 0.9]
    baseline = [0.83, 0.85, 0.86, 0.87]
    paired = parity("accuracy", ours, baseline, 0.01, lower_is_better=False).evidence.difference()
    cases = [
        (paired, stats.ttest_rel(ours, baseline).confidence_interval()),
        (ratio_interval(ours), np.exp(stats.ttest_1samp(np.log(ours), 0).confidence_interval())),
    ]
    for interval, expected in cases:
        assert (interval.low, interval.high) == pytest.approx(tuple(expected))


def test_missing_the_target_is_no_speedup():
    assert speedups([10, math.inf], [math.inf, 5]) == [0, math.inf]
    assert gain("speedup", speedups([math.inf], [math.inf]), None).effect == "inconclusive"


@pytest.mark.parametrize(
    ("ours", "baseline", "effect"),
    [
        (0.895, 0.9, "seen"),
        (0.885, 0.9, "not seen"),
        (math.nan, 0.9, "not seen"),
        ([0.9], [0.9], "inconclusive"),
        ([0.85, 0.9, 0.95], [0.9, 0.9, 0.9], "inconclusive"),
        ([0.85, 0.9, 0.95], [0.851, 0.902, 0.95], "seen"),
        ([0.85, 0.9, 0.95], [0.88, 0.931, 0.982], "not seen"),
    ],
)
def test_parity_is_symmetric_in_the_direction_of_the_metric(ours, baseline, effect):
    assert parity("accuracy", ours, baseline, 0.01, lower_is_better=False).effect == effect
    assert (
        parity("loss", np.negative(ours).tolist(), np.negative(baseline).tolist(), 0.01, lower_is_better=True).effect
        == effect
    )


def test_a_diverged_baseline_confirms_nothing():
    assert parity("loss", [1.0], [math.inf], 0.01, lower_is_better=True).effect == "inconclusive"


def test_ranges_and_published_figures():
    effects = [within("share", values, 0.5, 0.9).effect for values in ([0.6, 0.61], [0.6, 0.95], [0.2, 0.21], math.nan)]
    assert effects == ["seen", "inconclusive", "not seen", "inconclusive"]
    ours = [1.0, 1.0, 1.0, 1.15, 1.3]
    assert [agreement("rate", ours, [1] * 5, tolerance).effect for tolerance in (0.2, 0.1)] == ["seen", "not seen"]
    assert agreement("rate", ours, [2] * 5, 0.1).effect == "not seen"
