"""An estimate has the mean and the interval of SciPy's t tests, and its record keeps every seed."""

import json
import math
import re

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import TypeAdapter
from scipy import stats

from geartrain.papers.shared.estimates import PaperEstimate, agreement, amount, paired, ratio, speedups, unmeasured

OURS = [0.81, 0.86, 0.84, 0.9]
REFERENCE = [0.83, 0.85, 0.86, 0.87]


@given(st.lists(st.floats(0.01, 100) | st.sampled_from([0.0, math.inf, math.nan]), min_size=1, max_size=4))
def test_a_record_keeps_every_seed(values):
    adapter = TypeAdapter(PaperEstimate)
    estimate = ratio("speedup", values, (2, 3))
    text = json.dumps(adapter.dump_python(estimate, mode="json"), allow_nan=False)
    assert repr(adapter.validate_json(text)) == repr(estimate)
    assert "nan" not in estimate.text and "inf" not in estimate.text


@pytest.mark.parametrize(
    ("estimate", "mean", "interval"),
    [
        (amount("accuracy", OURS), np.mean(OURS), stats.ttest_1samp(OURS, 0).confidence_interval()),
        (ratio("speedup", OURS), stats.gmean(OURS), np.exp(stats.ttest_1samp(np.log(OURS), 0).confidence_interval())),
        (paired("accuracy", OURS, REFERENCE), np.mean(OURS), stats.ttest_rel(OURS, REFERENCE).confidence_interval()),
    ],
    ids=["amount", "ratio", "paired"],
)
def test_means_and_intervals_equal_those_of_scipy(estimate, mean, interval):
    assert (estimate.value, estimate.seeds) == (pytest.approx(mean), 4)
    printed = [float(number) for number in re.findall(r"[-+]?\d\.\d+", estimate.interval_text)]
    assert printed == pytest.approx(list(interval), abs=0.0005)


@pytest.mark.parametrize(("values", "seeds"), [(2.0, 0), ([2.0], 1)])
def test_one_value_has_no_interval(values, seeds):
    estimate = ratio("speedup", values)
    assert (estimate.text, estimate.seeds) == ("2x", seeds)


def test_a_missed_target_or_missing_hardware_gives_no_number():
    assert speedups([10, math.inf], [math.inf, 5]) == [0, math.inf]
    for values in ([0.0, 2.0, 2.1], [math.inf, 2.0, 2.1], [math.nan, 2.0, 2.1]):
        assert re.findall(r"[\d.]+", ratio("speedup", values).value_text) == ["1", "3"]  # one of three seeds
    assert unmeasured("speedup", "5x", "an IPU").value is None


def test_agreement_counts_the_figures_within_the_tolerance():
    ours = [1.0, 1.0, 0.95, 1.15, 1.3]
    assert [agreement("rate", ours, [1] * 5, tolerance).value for tolerance in (0.2, 0.1, 0.01)] == [4, 3, 2]
