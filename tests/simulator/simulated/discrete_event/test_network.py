"""Tests the fluid network against analytical results, max-min fairness and an exact simulation."""

from __future__ import annotations

import math
import random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import geartrain.simulator.simulated.discrete_event.network as network_module
from geartrain.simulator.simulated.discrete_event.network import FluidNetwork
from tests.simulator.simulated.maxmin_reference import (
    Arrival,
    assert_max_min_fair,
    completion_times,
    fair_rates,
    normalized_weights,
    run_arrivals,
    tree_load,
)


def unit_weights(*links: int) -> dict[int, float]:
    return dict.fromkeys(links, 1.0)


@pytest.fixture(params=["plain", "arrays", "either"])
def solver(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> str:
    """Force the pure Python solver, force the vectorized solver, or choose by problem size."""
    if request.param != "either":
        monkeypatch.setattr(
            network_module, "_MAX_FLOW_LINK_PAIRS_WITHOUT_NUMPY", math.inf if request.param == "plain" else 0
        )
    return str(request.param)


# Analytical results


@given(st.floats(0, 1e6), st.floats(1e-3, 1e12), st.lists(st.floats(1e-3, 1e12), min_size=1, max_size=4))
def test_flow_alone_takes_exactly_size_over_slowest_link(now: float, size: float, capacities: list[float]) -> None:
    network = FluidNetwork(capacities)
    ends = []
    network.start(now, size, range(len(capacities)), ends.append)
    assert network.next_event() == now + size / min(capacities)
    network.advance(network.next_event())
    assert ends == [now + size / min(capacities)]
    assert network.link_bytes == [size] * len(capacities)


def test_crossing_flows_that_share_no_link_do_not_disturb_each_other() -> None:
    arrivals = [Arrival(0.1 * index, 1e6 + index, unit_weights(2 * index, 2 * index + 1)) for index in range(50)]
    ends = run_arrivals(FluidNetwork([3e5] * 100), arrivals)
    assert ends == [arrival.time + arrival.size / 3e5 for arrival in arrivals]


@pytest.mark.parametrize("num_flows", [1, 2, 7, 40, 200])
def test_equal_flows_on_one_link_end_together(num_flows: int, solver: str) -> None:
    network = FluidNetwork([100.0] + [1000.0] * num_flows)
    ends = run_arrivals(network, [Arrival(0.0, 300.0, unit_weights(0, index + 1)) for index in range(num_flows)])
    assert len(set(ends)) == 1
    assert ends[0] == pytest.approx(3.0 * num_flows, rel=1e-14)
    assert network.link_bytes == [300.0 * num_flows] + [300.0] * num_flows


def test_late_flow_halves_the_rate(solver: str) -> None:
    # 100 bytes alone at 100/s for half a second, then both at 50/s: the first ends at 1.5 s, the second has 50 left.
    assert run_arrivals(
        FluidNetwork([100.0]), [Arrival(0.0, 100.0, unit_weights(0)), Arrival(0.5, 100.0, unit_weights(0))]
    ) == [1.5, 2.0]


def test_dumbbell(solver: str) -> None:
    # Two sources of 10 and 100 bytes/s meet on a link of 60: the slow one keeps 10, the fast one gets the other 50.
    network = FluidNetwork([10.0, 100.0, 60.0])
    flows = [network.start(0.0, 1000.0, [0, 2], lambda now: None), network.start(0.0, 1000.0, [1, 2], lambda now: None)]
    network.next_event()
    assert [flow.rate for flow in flows] == [10.0, 50.0]


def test_long_flow_against_two_short_ones(solver: str) -> None:
    network = FluidNetwork([10.0, 30.0])
    flows = [network.start(0.0, 100.0, links, lambda now: None) for links in ([0, 1], [0], [1])]
    network.next_event()
    assert [flow.rate for flow in flows] == [5.0, 5.0, 25.0]


def test_weighted_flow_is_limited_by_bottleneck_link() -> None:
    # 8, 4 and 2 bytes per byte: the weights are 1, 1/2 and 1/4, and the third link, 16 times slower, holds it back.
    network = FluidNetwork([16.0, 16.0, 1.0])
    ends = []
    network.start(1.0, 1, {0: 8, 1: 4, 2: 2}, ends.append)
    network.advance(network.next_event())
    assert ends == [3.0]
    assert network.link_bytes == [8.0, 4.0, 2.0]


def test_weighted_flow_shares_in_proportion_to_weight(solver: str) -> None:
    # On link 1 the first flow has weight 1/2, so both rates are 30 / (1 + 1/2).
    network = FluidNetwork([1000.0, 30.0])
    flows = [network.start(0.0, 8, {0: 1, 1: 0.5}, lambda now: None), network.start(0.0, 8, [1], lambda now: None)]
    network.next_event()
    assert [flow.rate for flow in flows] == [20.0, 20.0]


def test_a_route_that_names_a_link_twice_loads_it_twice() -> None:
    network = FluidNetwork([10.0, 10.0])
    ends = []
    network.start(0.0, 10, [0, 1, 0], ends.append)
    network.advance(network.next_event())
    assert ends == [2.0]
    assert network.link_bytes == [20.0, 10.0]


# Behaviour over time


@pytest.mark.parametrize(("size", "usage"), [(0, [0]), (5, []), (5, {}), (0, {}), (5, {0: 0.0})])
def test_empty_flow_completes_immediately(size: float, usage: list[int]) -> None:
    network = FluidNetwork([1.0])
    ends = []
    network.start(2.0, size, usage, ends.append)
    assert network.next_event() == 2.0
    assert len(network.advance(2.0)) == 1
    assert ends == [2.0]
    assert network.next_event() == math.inf
    assert network.link_bytes == [0.0]


def test_done_callback_can_start_flows_at_same_instant(solver: str) -> None:
    network = FluidNetwork([10.0])
    log = []

    def again(now: float) -> None:
        log.append((now, len(network.flows)))
        if len(log) < 4:
            network.start(now, 10, [0], again)

    network.start(0.0, 10, [0], again)
    while (now := network.next_event()) < math.inf:
        network.advance(now)
    assert log == [(1.0, 0), (2.0, 0), (3.0, 0), (4.0, 0)]


def test_finished_flows_are_removed_and_returned_in_start_order() -> None:
    network = FluidNetwork([10.0, 20.0])
    seen = []
    flows = [
        network.start(0.0, size, [link], lambda now: seen.append(len(network.flows)))
        for size, link in ((20, 1), (10, 0))
    ]
    assert network.advance(1.0) == flows
    assert seen == [0, 0]


def test_a_flow_that_is_due_is_not_delayed_by_one_that_arrives_now(solver: str) -> None:
    network = FluidNetwork([3.0])
    ends = []
    network.start(0.1, 0.7, [0], ends.append)
    due = network.next_event()
    network.start(due, 30.0, [0], ends.append)
    assert network.next_event() == due
    network.advance(due)
    assert network.next_event() == due + 30.0 / 3.0


def test_advance_before_the_next_event_only_moves_the_clock() -> None:
    network = FluidNetwork([1.0])
    network.start(0.0, 1.0, [0], lambda now: None)
    assert network.advance(0.5) == []
    with pytest.raises(AssertionError, match="the clock went back"):
        network.start(0.25, 1.0, [0], lambda now: None)
    with pytest.raises(AssertionError, match="a flow was due"):
        network.advance(1.5)


@pytest.mark.parametrize("capacity", [0.0, -1.0, math.inf, math.nan])
def test_invalid_capacity_raises(capacity: float) -> None:
    with pytest.raises(ValueError, match="link 1 "):
        FluidNetwork([1.0, capacity])


# Comparison with the reference solver

usages = st.dictionaries(
    st.integers(0, 5),
    st.sampled_from([1.0, 1.0, 1.0, 0.25, 0.5, 3.0, 1e-6]) | st.floats(0.01, 10.0),
    min_size=1,
    max_size=4,
)
capacity_lists = st.lists(st.sampled_from([1.0, 2.0, 10.0]) | st.floats(0.5, 100.0), min_size=6, max_size=6)
loads = st.lists(
    st.builds(Arrival, st.sampled_from([0.0, 0.5, 1.0]) | st.floats(0.0, 5.0), st.floats(0.1, 50.0), usages),
    min_size=1,
    max_size=12,
)


@pytest.mark.extended
@settings(deadline=None, max_examples=150)
@given(capacity_lists, st.lists(usages, min_size=1, max_size=14))
@pytest.mark.parametrize("small", [0, math.inf])
def test_rates_equal_exact_filling(small: float, capacities: list[float], flows: list[dict[int, float]]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(network_module, "_MAX_FLOW_LINK_PAIRS_WITHOUT_NUMPY", small)
        network = FluidNetwork(capacities)
        for usage in flows:
            network.start(0.0, 1.0, usage, lambda now: None)
        network.next_event()
        exact = fair_rates([normalized_weights(usage) for usage in flows], capacities)
        # Weights down to 1e-7 of the largest: what is left of a link has lost as many digits.
        assert [flow.rate for flow in network.flows] == pytest.approx([float(rate) for rate in exact], rel=1e-8)


@settings(deadline=None, max_examples=100)
@given(capacity_lists, loads)
@pytest.mark.parametrize("small", [0, 8, math.inf])
def test_completions_equal_exact_simulation(small: float, capacities: list[float], arrivals: list[Arrival]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(network_module, "_MAX_FLOW_LINK_PAIRS_WITHOUT_NUMPY", small)
        network = FluidNetwork(capacities)
        ends = run_arrivals(network, arrivals, lambda event: assert_max_min_fair(network.flows, capacities))
    assert ends == pytest.approx(completion_times(arrivals, capacities), rel=1e-8, abs=1e-8)
    for link in range(6):
        carried = sum(arrival.size * arrival.usage.get(link, 0.0) for arrival in arrivals)
        assert network.link_bytes[link] == pytest.approx(carried, rel=1e-14)


@pytest.mark.slow
def test_tree_of_1024_flows_is_fair_at_every_64th_event() -> None:
    capacities, arrivals = tree_load(1024, seed=1)
    network = FluidNetwork(capacities)

    def inspect(event: int) -> None:
        if event % 64 == 0:
            assert_max_min_fair(network.flows, capacities)
        if event == 500:
            exact = fair_rates([normalized_weights(unit_weights(*flow.links)) for flow in network.flows], capacities)
            assert [flow.rate for flow in network.flows] == pytest.approx([float(rate) for rate in exact], rel=1e-11)

    ends = run_arrivals(network, arrivals, inspect)
    assert all(end > arrival.time for end, arrival in zip(ends, arrivals, strict=True))
    for link in range(len(capacities)):
        assert network.link_bytes[link] == pytest.approx(sum(a.size for a in arrivals if link in a.usage), rel=1e-14)


def test_network_is_deterministic() -> None:
    capacities, arrivals = tree_load(200, seed=2)
    first = FluidNetwork(capacities)
    second = FluidNetwork(capacities)
    assert run_arrivals(first, arrivals) == run_arrivals(second, arrivals)
    assert first.link_bytes == second.link_bytes


def test_integer_byte_counts_are_exact() -> None:
    rng = random.Random(3)
    network = FluidNetwork([1e3] * 8)
    carried = [0] * 8
    for _ in range(300):
        usage = {link: rng.randrange(1, 10**9) for link in rng.sample(range(8), 5)}
        for link, nbytes in usage.items():
            carried[link] += nbytes
        network.start(0.0, 1, usage, lambda now: None)
    run_arrivals(network, [])
    assert network.link_bytes == carried
