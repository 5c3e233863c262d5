"""Tests of trust criteria, rank correlation and accuracy thresholds."""

import math

import pytest

from geartrain.papers.validation.case_config import AccuracyThresholds, MeasurementReliabilityLimits
from geartrain.papers.validation.case_runner import ValidationCaseResult
from geartrain.papers.validation.thresholds import (
    check_thresholds,
    kendall_tau,
    misordered_pairs,
    rank_correlation,
    unreliable_measurement_reason,
)
from tests.papers.validation.outcomes import case, outcome, step

STRATEGIES = ("ddp", "parameter_server", "peer_to_peer", "peer_to_peer:kind=broadcast")


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({}, None),
        ({"bandwidth_term": 0.05}, None),
        ({"bandwidth_term": 0.049}, "host-bound: the transfer takes only 4.9 times as long as a 4-byte collective"),
        ({"host_busy": 0.79}, None),
        ({"host_busy": 0.8}, "host-bound: host busy 80%"),
        ({"host_busy": None}, "host-bound: host busy unknown"),
        (
            {"bandwidth_term": 0.01, "host_busy": 0.9},
            "host-bound: the transfer takes only 1.0 times as long as a 4-byte collective, host busy 90%",
        ),
        ({"small_collective": None}, "host-bound: unknown network"),
        ({"failed": "a rank was lost"}, "failed"),
    ],
)
def test_case_is_trusted_only_if_network_bound(changes, says):
    assert unreliable_measurement_reason(outcome(**changes), MeasurementReliabilityLimits()) == says


def test_real_run_is_exempt_from_trust_criteria():
    real = outcome(on=case(engine="real"), bandwidth_term=None, small_collective=None, host_busy=None)
    assert unreliable_measurement_reason(real, MeasurementReliabilityLimits()) is None


@pytest.mark.parametrize(
    ("xs", "ys", "tau"),
    [
        ((1, 2, 3, 4), (10, 20, 30, 40), 1.0),
        ((1, 2, 3, 4), (40, 30, 20, 10), -1.0),
        ((1, 2, 3, 4), (10, 30, 20, 40), 4 / 6),  # five pairs agree, one does not
        ((1, 2, 3), (10, 10, 20), 2 / math.sqrt(3 * 2)),  # two pairs agree, one is tied in y
        ((1, 1), (1, 2), None),
        ((1,), (2,), None),
    ],
)
def test_kendall_tau_matches_hand_calculation(xs, ys, tau):
    assert kendall_tau(xs, ys) == (tau if tau is None else pytest.approx(tau))


def test_tied_strategies_may_swap_order():
    assert misordered_pairs([1.00, 1.02, 2.0], [1.1, 1.0, 1.05], tie=0.03) == [(0, 2)]
    assert misordered_pairs([1.00, 1.02, 2.0], [1.1, 1.0, 1.05], tie=0.01) == [(0, 1), (0, 2)]


def test_errors_are_fractions_of_measured_step_time():
    one = ValidationCaseResult(case=case(), simulated=step(1.1, 0.6, 0.3, 0.2), measured=step(1.0, 0.5, 0.25, 0.25))
    assert one.relative_errors_by_phase == pytest.approx(
        {"step_time": 0.1, "compute": 0.1, "exposed_communication": 0.05, "wait": -0.05}
    )
    assert ValidationCaseResult(case=case(), simulated=step(1.0)).relative_errors_by_phase == {}


def threshold_results(*outcomes, **limits):
    return {
        check.what.split(",")[0]: (check.found, check.met)
        for check in check_thresholds(outcomes, MeasurementReliabilityLimits(), AccuracyThresholds(**limits))
    }


def case_results(*times, **changes):
    """One case for each (simulated, measured), each of another strategy."""
    return [outcome(*pair, on=case(text), **changes) for text, pair in zip(STRATEGIES, times, strict=False)]


def test_thresholds_apply_only_to_trusted_cases():
    good = case_results((1.02, 1.0), (2.08, 2.0), (3.3, 3.0))
    bound = outcome(9.0, 4.0, on=case(STRATEGIES[3]), host_busy=0.95)
    assert threshold_results(*good, bound) == {
        "share of trustworthy cases": (0.75, True),
        "median step-time error": (pytest.approx(0.04), True),
        "worst step-time error": (pytest.approx(0.1), True),
        "no strategies ranked in the wrong order": (0, True),
        "cases that failed": (0, True),
    }
    assert rank_correlation([*good, bound]) == 1.0


def test_large_errors_and_failures_miss_thresholds():
    found = threshold_results(
        *case_results((1.3, 1.0), (1.2, 1.1), (3.0, 3.0)), outcome(on=case(STRATEGIES[3]), failed="lost")
    )
    assert found["median step-time error"] == (pytest.approx(1 / 11), False)
    assert found["worst step-time error"] == (pytest.approx(0.3), False)
    assert found["no strategies ranked in the wrong order"] == (1, False)
    assert found["cases that failed"] == (1, False)


def test_no_trusted_cases_misses_thresholds():
    found = threshold_results(*case_results((1.0, 1.0), (2.0, 2.0), host_busy=0.9))
    assert [met for _, met in found.values()] == [False, False, False, False, True]
    assert found["median step-time error"][0] is None and found["no strategies ranked in the wrong order"][0] is None


def test_worst_case_and_misordered_pairs_are_named():
    lines = [
        str(check)
        for check in check_thresholds(
            case_results((1.3, 1.0), (1.2, 1.1)), MeasurementReliabilityLimits(), AccuracyThresholds()
        )
    ]
    assert lines[2] == "g: worst step-time error, at most 0.12: 0.3 (g: ddp, digits, 2 workers, ethernet-1g)   MISSED"
    assert lines[3].endswith("1 (g: ddp, digits, 2 workers, ethernet-1g and parameter_server)   MISSED")


def test_unjudged_grids_have_no_thresholds():
    assert (
        check_thresholds(
            [outcome(9.0, 1.0, on=case(judged=False))], MeasurementReliabilityLimits(), AccuracyThresholds()
        )
        == []
    )
