"""Tests of the fitting of collective curves and their use by clusters."""

import math

import pytest
import torch
import torch.distributed as dist

from geartrain.common.errors import ConfigurationError
from geartrain.simulator.calibration.measurement import simulate_collectives
from geartrain.simulator.cluster import Placement, load_cluster
from geartrain.simulator.cluster.measurements import CollectiveTime, CollectiveTimeCurve, Measurements, NodeContention
from geartrain.simulator.network.collective_fit import fit_collective_time_curve
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.simulated.engine import SimulatedEngine

SIZES = [1 << power for power in range(6, 27)]
CURVE = CollectiveTimeCurve(
    kind="all_reduce",
    ranks=2,
    overhead="100 us",
    size_flat="4 KiB",
    size_full="1 MiB",
    bandwidth="8 Gbit/s",
    sigmoid=(2.0, 14.0, 0.5, 7.0),
)


def times(seconds, kind="all_reduce"):
    return [CollectiveTime(kind=kind, size=size, time=seconds(size), min_time=seconds(size)) for size in SIZES]


def test_curve_segments_match_hand_calculation():
    """With two ranks the bus factor is 1. At its midpoint the sigmoid has half its height."""
    assert CURVE.seconds(1) == CURVE.seconds(4096) == 1e-4
    assert CURVE.seconds(1 << 14) == pytest.approx((1 << 14) / 10**8)
    assert CURVE.seconds(1 << 20) == pytest.approx((1 << 20) / 1e9 + 1e-4)
    assert CURVE.seconds(1 << 30) == pytest.approx((1 << 30) / 1e9 + 1e-4)


@pytest.mark.parametrize("sigmoid", [(2.0, 14.0, 0.5, 7.0), (9.0, 12.0, 3.0, 2.0), (0.0, 0.0, 1.0, 30.0)])
def test_curve_is_monotonic_at_segment_boundaries(sigmoid):
    curve = CURVE.model_copy(update={"sigmoid": sigmoid})
    for boundary in (4096, 1 << 20):
        assert curve.seconds(boundary - 1) <= curve.seconds(boundary) <= curve.seconds(boundary + 1)
        assert 1e-4 <= curve.seconds(boundary + 1) <= curve.seconds(1 << 21)


@pytest.mark.parametrize(
    ("kind", "ranks", "factor"), [("all_reduce", 4, 1.5), ("all_gather", 4, 0.75), ("reduce", 3, 1)]
)
def test_fit_recovers_linear_model(kind, ranks, factor):
    """For alpha + f s / bandwidth, the 10 % flat tolerance is the worst error; large sizes are exact."""
    curve = fit_collective_time_curve(kind, ranks, times(lambda size: 8e-5 + factor * size / 2e9, kind))
    errors = [abs(curve.seconds(size) / (8e-5 + factor * size / 2e9) - 1) for size in SIZES]
    assert max(errors) <= 0.12 and errors[-1] < 1e-9
    assert curve.bandwidth == pytest.approx(2e9, rel=1e-2)
    seconds = [curve.seconds(size) for size in range(1, 1 << 22, 4097)]
    assert seconds == sorted(seconds)


def test_fit_follows_protocol_switch():
    """A protocol switch above 64 KiB doubles the overhead, which no linear model captures."""

    def seconds(size):
        return 1e-4 + size / 1e9 + (1e-4 if size > 1 << 16 else 0.0)

    curve = fit_collective_time_curve("all_reduce", 2, times(seconds))
    errors = [abs(curve.seconds(size) / seconds(size) - 1) for size in SIZES]
    assert max(errors) <= 0.2 and sum(errors) / len(errors) <= 0.06


def test_fit_with_too_few_sizes_raises():
    with pytest.raises(ConfigurationError, match=r"all_reduce .* 2 rank.* 3 size.* 4"):
        fit_collective_time_curve("all_reduce", 2, times(lambda size: 1e-4)[:3])


def with_measured(**more):
    measured = Measurements(ranks=2, backend="gloo", **more)
    return load_cluster("ethernet-10g").model_copy(update={"measured": measured})


def test_measured_curve_sets_collective_time():
    place = Placement(with_measured(curves=(CURVE,)), 2)
    for nbytes in (4, 1 << 14):
        assert native_collective_cost(place, "all_reduce", nbytes)[0] == pytest.approx(CURVE.seconds(nbytes))
    plain = Placement(load_cluster("ethernet-10g"), 2)
    assert native_collective_cost(place, "all_gather", 4096) == native_collective_cost(plain, "all_gather", 4096)
    three = Placement(with_measured(curves=(CURVE,)), 3)
    assert native_collective_cost(three, "all_reduce", 4)[0] != CURVE.seconds(4)
    assert math.isclose(native_collective_cost(three, "all_reduce", 4, ranks=(0, 2))[0], CURVE.seconds(4))


def test_ranks_that_share_a_host_are_slower():
    cluster = with_measured(contention=(NodeContention(ranks=4, slowdown=2.5, overlap_slowdown=0.3),))
    assert [Placement(cluster, ranks).speed(0) for ranks in (2, 4)] == [1.0, 0.4]
    assert [Placement(cluster, ranks).overlap_slowdown for ranks in (2, 4)] == [0.0, 0.3]


def test_simulator_matches_analytical_model_with_curve():
    """Time a small, a medium and a large all-reduce from the arrival of both ranks."""
    sizes = (4, 1 << 14, 1 << 22)

    def program(ctx):
        ends = []
        for size in sizes:
            begin = ctx.clock.now()
            dist.all_reduce(torch.zeros(size // 4, device=ctx.device), group=ctx.workers)
            ends.append(ctx.clock.now() - begin)
        return ends

    cluster = with_measured(curves=(CURVE,))
    found = SimulatedEngine().run(program, cluster, workers=2, meta=True).results[0]
    place = Placement(cluster, 2)
    assert found == pytest.approx([native_collective_cost(place, "all_reduce", size, 4)[0] for size in sizes])
    assert found == pytest.approx([CURVE.seconds(size) for size in sizes])


def test_calibration_predictions_ignore_curves():
    """A curve models the time an all-reduce adds to compute, not its time after a barrier."""
    times = (CollectiveTime(kind="all_reduce", size=1 << 14, time=1.0, min_time=1.0),)
    (plain,) = simulate_collectives(with_measured(collectives=times))
    (curved,) = simulate_collectives(with_measured(collectives=times, curves=(CURVE,)))
    assert curved == plain and plain.simulated_seconds != CURVE.seconds(1 << 14)
