"""The network check accepts the real model and detects unfair, slow or over-capacity rates."""

import pytest

import geartrain.engines.simulated.discrete_event.network as network_module
from geartrain.engines.simulated.discrete_event.max_min_fairness import fair_rates
from geartrain.papers.validation.network_checks import (
    MAX_RELATIVE_ERROR,
    FairnessChecker,
    ScheduledFlow,
    check_network,
    simulate_flows,
)


def test_network_check_passes_deterministically():
    section = check_network(quick=True)
    assert section.missed == 0 and section.notes == []
    assert all(row[4] <= MAX_RELATIVE_ERROR and row[-1] for row in section.rows)
    assert len(section.rows) == 13 and min(row[3] for row in section.rows) > 10
    assert check_network(quick=True).as_json() == section.as_json()


def too_fast_rates(group, capacities):
    return [1.001 * rate for rate in fair_rates(group, capacities)]


def too_slow_rates(group, capacities):
    return [0.999 * rate for rate in fair_rates(group, capacities)]


def equal_split_rates(group, capacities):
    """Each link is shared equally among its flows, whether or not they can use their share."""
    counts = {}
    for flow in group:
        for link in flow.links:
            counts[link] = counts.get(link, 0) + 1
    return [
        min(capacities[k] / counts[k] / weight for k, weight in zip(flow.links, flow.weights, strict=True))
        for flow in group
    ]


@pytest.mark.parametrize("wrong", [too_fast_rates, too_slow_rates, equal_split_rates])
def test_wrong_rates_are_detected(wrong, monkeypatch):
    monkeypatch.setattr(network_module, "fair_rates", wrong)
    section = check_network(quick=True)
    assert section.missed > 0
    assert len(section.notes) == section.missed
    failed = {row[1] for row in section.rows if not row[-1]}
    assert "max-min fair after every change" in failed
    assert any(row[4] > 1e-4 for row in section.rows)


def test_checker_distinguishes_fair_from_unfair_rates():
    # Links of 10 and 30; flow 0 on both, 1 on the first, 2 on the second: fair are 5, 5 and 25.
    transfers = [ScheduledFlow(0.0, {0: 1.0, 1: 1.0}), ScheduledFlow(0.0, {0: 1.0}), ScheduledFlow(0.0, {1: 1.0})]

    def error(*rates):
        certificate = FairnessChecker([10.0, 30.0])
        certificate.check_flow_rates(dict(enumerate(rates)), transfers)
        return certificate.max_violation

    assert error(5.0, 5.0, 25.0) == 0.0
    assert error(4.0, 6.0, 26.0) == pytest.approx(0.5)  # feasible and full, but flow 0 is slower than flow 1
    assert error(5.0, 5.0, 20.0) == pytest.approx(1 / 6)  # flow 2 could be faster
    assert error(5.0, 6.0, 25.0) == pytest.approx(0.2)  # the first link is overfull, and flow 0 is the slower one there


def test_missing_bytes_are_detected():
    certificate = FairnessChecker([10.0])
    certificate.check_byte_conservation(100.0, 99.0, 0.5)
    assert certificate.max_violation == pytest.approx(0.005)


def test_simulate_flows_returns_end_times():
    transfers = [ScheduledFlow(0.5, {0: 100.0}), ScheduledFlow(0.0, {0: 100.0})]
    assert simulate_flows([100.0], transfers) == [2.0, 1.5]
