"""Tests for fitting star and matrix topologies to point-to-point measurements."""

import random

import pytest

from geartrain.simulator.calibration.cluster_builder import CalibrationData
from geartrain.simulator.calibration.collective_benchmark import collectives_to_benchmark
from geartrain.simulator.calibration.device_benchmark import DeviceThroughput
from geartrain.simulator.calibration.node_info import RankNodeInfo
from geartrain.simulator.calibration.p2p_benchmark import (
    PING_BYTES,
    MeasuredLink,
    RoundTripTimes,
    all_rank_pairs,
    estimate_links,
    initial_rank_pairs_to_benchmark,
)
from geartrain.simulator.calibration.topology_fit import (
    INFINITE_TOLERANCE,
    MAX_TOLERANCE,
    MIN_TOLERANCE,
    LinkFitTolerance,
    fit_multi_device_nodes,
    fit_single_device_nodes,
    tolerance_from_noise,
)


def identity(value):
    return value


def star_links(ups, downs, latencies, spread=0.0):
    noise = random.Random(1)
    return {
        (a, b): MeasuredLink(
            (latencies[a] + latencies[b]) / 2 * (1 + noise.uniform(0, spread)),
            min(ups[a], downs[b]) * (1 - noise.uniform(0, spread)),
        )
        for a, b in all_rank_pairs(len(ups))
    }


def test_noise_creates_no_link_overrides():
    fit = fit_single_device_nodes(star_links([1e9] * 5, [1e9] * 5, [1e-4] * 5, spread=0.04), 5, MIN_TOLERANCE, identity)
    assert fit.topology.kind == "star" and fit.link_overrides == () and fit.homogeneous
    assert fit.topology.link.bandwidth == pytest.approx(1e9, rel=0.04)


def test_slow_link_is_detected_despite_noise():
    fit = fit_single_device_nodes(
        star_links([1e9, 1e9, 2e8, 1e9], [1e9, 1e9, 2e8, 1e9], [1e-4] * 4, spread=0.04), 4, MIN_TOLERANCE, identity
    )
    (override,) = fit.link_overrides
    assert (override.node, override.direction) == (2, "both")
    assert override.bandwidth == pytest.approx(2e8, rel=0.04) and not fit.homogeneous


def test_one_slow_pair_requires_matrix():
    pairs = star_links([1e9] * 4, [1e9] * 4, [1e-4] * 4)
    pairs[1, 2] = MeasuredLink(1e-4, 5e8)
    fit = fit_single_device_nodes(pairs, 4, MIN_TOLERANCE, identity)
    assert fit.topology.kind == "matrix" and fit.topology.bandwidth[1][2] == 5e8
    assert (
        fit_single_device_nodes(
            {pair: way for pair, way in pairs.items() if pair != (0, 3)}, 4, MIN_TOLERANCE, identity
        )
        is None
    )


def test_asymmetric_two_rank_link_fits_star():
    fit = fit_single_device_nodes(
        {(0, 1): MeasuredLink(1e-4, 1e9), (1, 0): MeasuredLink(1e-4, 3e8)}, 2, MIN_TOLERANCE, identity
    )
    assert fit.topology.kind == "star" and {override.node for override in fit.link_overrides} == {0, 1}
    assert fit.residual == (0.0, 0.0)


def test_multi_device_fit_requires_equal_contiguous_nodes():
    pairs = star_links([1e9] * 4, [1e9] * 4, [1e-4] * 4)
    for nodes in ((0, 0, 0, 1), (0, 1, 0, 1), (0, 0, 0, 0), (0, 1, 2, 3)):
        assert fit_multi_device_nodes(pairs, nodes, MIN_TOLERANCE, identity, lambda: True) is None
    fit = fit_multi_device_nodes(pairs, (0, 0, 1, 1), MIN_TOLERANCE, identity, lambda: False)
    assert (fit.topology.link_per, fit.devices_per_node) == ("device", 2)


def test_tolerance_follows_the_spread_within_bounds():
    def of(spread, exact=False):
        return tolerance_from_noise({(0, 1): MeasuredLink(1.0, 1.0, spread, spread)}, exact)

    assert of(0.0) == MIN_TOLERANCE and of(9.0) == MAX_TOLERANCE and of(0.0, exact=True) == LinkFitTolerance(1e-6, 1e-6)
    assert of(0.1).bandwidth == 0.1 and of(0.1).latency == MIN_TOLERANCE.latency


def test_bandwidth_is_estimated_per_direction():
    size = 10**6 + PING_BYTES
    there = 1e8
    back = 2e7
    latency = 1e-3
    ping = 2 * latency + PING_BYTES / there + PING_BYTES / back
    times = {
        (0, 1): RoundTripTimes(ping, ping, size, ping + 10**6 / there, 1.0),
        (1, 0): RoundTripTimes(2 * ping, ping, size, 2 * ping + 10**6 / back, 1.0),
    }
    found = estimate_links(times)
    assert (found[0, 1].bandwidth, found[1, 0].bandwidth) == pytest.approx((there, back))
    assert found[0, 1].latency == found[1, 0].latency == pytest.approx(latency)


def test_pings_slower_than_large_messages_give_a_lower_bound_on_bandwidth():
    timing = RoundTripTimes(0.02, 0.03, 10**6 + PING_BYTES, 0.01, 0.03)
    assert estimate_links({(0, 1): timing, (1, 0): timing})[0, 1].bandwidth == pytest.approx(1e8)


def test_initial_pairs_cover_every_rank_in_both_directions():
    assert initial_rank_pairs_to_benchmark(8) == all_rank_pairs(8)
    for ranks in (9, 16, 31):
        pairs = initial_rank_pairs_to_benchmark(ranks)
        assert len(set(pairs)) == len(pairs) <= 4 * ranks and all((b, a) in pairs for a, b in pairs)
        assert {a for a, _ in pairs} == {b for _, b in pairs} == set(range(ranks))


def test_collective_sizes_are_aligned_and_deduplicated():
    requested = collectives_to_benchmark([100, 97, 4096], 6)
    assert requested[0] == ("all_reduce", 4)
    assert [size for kind, size in requested[1:] if kind == "reduce"] == [120, 4104]
    assert len(requested) == 1 + 6 * 2


class FakeRunner:
    """Minimal two-rank substitute for `BenchmarkRunner`."""

    def __init__(self, exact=False, here=True, shaped=False):
        self.has_virtual_clock = exact
        self.is_local = here
        self.has_shaped_links = shaped
        self.num_ranks = 2
        self.engine = "x"
        self.is_main_process = True


def make_data(site, hosts=("a", "a"), load=0.0, kind="cpu"):
    around = [RankNodeInfo((0, 1), host, 2, 1 << 30, load, "gloo", "", "2026-01-01") for host in hosts]
    device = DeviceThroughput(kind, 0, 1, {"fp32": 1e9}, 1e9, 1e9, 0.0, 0.0)
    return CalibrationData(site, around, [device, device], None)


def test_single_host_and_loopback_detection():
    assert make_data(FakeRunner()).is_loopback
    assert (
        not make_data(FakeRunner(), kind="accelerator").is_loopback
        and make_data(FakeRunner(), kind="accelerator").is_single_node
    )
    assert not make_data(FakeRunner(shaped=True)).is_loopback and make_data(FakeRunner(shaped=True)).is_single_node
    assert (
        make_data(FakeRunner(here=False)).is_loopback
        and not make_data(FakeRunner(here=False), hosts=("a", "b")).is_single_node
    )
    assert not make_data(FakeRunner(exact=True, shaped=True)).is_single_node


def test_busy_host_adds_warning():
    assert any("load 1.5 on 2 cores" in note for note in make_data(FakeRunner(), load=1.5).measurement_notes())
    assert not any("busy" in note for note in make_data(FakeRunner(), load=0.9).measurement_notes())
    assert not any("busy" in note for note in make_data(FakeRunner(exact=True), load=9.0).measurement_notes())


def test_loopback_always_fits_uniform_star():
    pairs = star_links([1e9, 1e8, 3e9], [1e9, 3e9, 1e8], [1e-4, 3e-4, 1e-4])
    fit = fit_single_device_nodes(pairs, 3, INFINITE_TOLERANCE, identity)
    assert fit.topology.kind == "star" and fit.link_overrides == () and fit.residual[0] > 1
