"""Test sweeps on a model that is simple enough to derive its crossover points by hand."""

import re

import pytest

from geartrain.common.errors import StrategyError
from geartrain.common.units import format_bandwidth
from geartrain.planning.sweep.axis import parse_sweep_axis
from geartrain.planning.sweep.grid import SINGLE_NODE_LABEL
from geartrain.planning.sweep.runner import run_sweep
from geartrain.planning.sweep.summary import summarize_sweep
from geartrain.simulator.cluster.files import load_cluster
from tests.simulator.prediction.toy_setup import FLOPS, MEBI, cluster, make_job, workload

SIZE = 16 * MEBI
COMPUTE = 8 * 4 * 3e9 / FLOPS
PLAIN = "ddp:overlap=false,bucket_size=none"


def sweep_small_model(*vary, strategies=(PLAIN,), weak_scaling=True, **more):
    return run_sweep(
        [make_job(name, weak_scaling, **more) for name in strategies],
        [parse_sweep_axis(text) for text in vary],
    )


def test_each_point_matches_the_ring_formula():
    """On a ring of 4 ranks, step time = C + 1.5 S / r for compute time C, gradient size S and bandwidth r."""
    grid = sweep_small_model("links.bandwidth=1Gbit/s,10Gbit/s")
    times = [point.predictions[0].step_time for point in grid.points]
    assert times == pytest.approx([COMPUTE + 1.5 * SIZE / 1.25e8, COMPUTE + 1.5 * SIZE / 1.25e9])
    assert [dict(point.coords) for point in grid.points] == [{"links.bandwidth": 1.25e8}, {"links.bandwidth": 1.25e9}]


def test_weak_and_strong_scaling_set_the_batch_size():
    weak_scaling = [point.predictions[0].spec for point in sweep_small_model("ranks=2..8").points]
    assert [(item.ranks, item.batch) for item in weak_scaling] == [(2, 16), (4, 32), (8, 64)]
    strong = [point.predictions[0].spec for point in sweep_small_model("ranks=2..8", weak_scaling=False).points]
    assert [(item.ranks, item.batch) for item in strong] == [(2, 32), (4, 32), (8, 32)]
    both = [point.predictions[0].spec for point in sweep_small_model("batch_per_worker=1,2", "ranks=2,4").points]
    assert [(item.ranks, item.batch) for item in both] == [(2, 2), (4, 4), (2, 4), (4, 8)]


def test_break_even_bandwidth_with_one_node():
    """Four nodes break even with one when 4 / (C + 1.5 S / r) = 1 / C, so r = S / (2 C)."""
    crossovers = sweep_small_model("links.bandwidth=10Mbit/s..100Gbit/s:9").crossovers
    assert [(item.faster_below, item.faster_above) for item in crossovers] == [(SINGLE_NODE_LABEL, PLAIN)]
    assert crossovers[0].value == pytest.approx(SIZE / (2 * COMPUTE), rel=1e-3)


def test_crossover_between_two_strategies():
    """A period of 2 saves 0.75 S / r of communication, so the crossover is where its extra compute equals that."""
    names = ("local_sgd:period=2", PLAIN)
    grid = sweep_small_model(
        "links.bandwidth=1Mbit/s..1000Gbit/s:9", strategies=names, cluster=cluster(memory_bandwidth=1e9)
    )
    local, plain = (item.compute for item in grid.points[0].predictions)
    assert local > plain
    (crossover,) = [item for item in grid.crossovers if SINGLE_NODE_LABEL not in (item.faster_below, item.faster_above)]
    assert (crossover.faster_below, crossover.faster_above) == names
    assert crossover.value == pytest.approx(0.75 * SIZE / (local - plain), rel=1e-3)
    sentences = [line for line in summarize_sweep(grid) if line.startswith("fastest")]
    assert sentences[0].startswith(
        f"fastest: {names[0]} up to links.bandwidth {format_bandwidth(crossover.value)}, {grid.strategies[1]} beyond;"
    )


def test_integer_crossover_is_the_first_faster_value():
    """One worker beats four at small batch sizes b, because C grows with b and 1.5 S / r does not."""
    grid = sweep_small_model("batch_per_worker=1..1024", cluster=cluster(rate=1e8))
    (crossover,) = grid.crossovers
    assert (crossover.faster_below, crossover.faster_above) == (SINGLE_NODE_LABEL, PLAIN)
    # 4 b / (c b + W) > b / c  <=>  3 c b > W
    comm_time, sample_time = 1.5 * SIZE / 1e8, COMPUTE / 8
    assert crossover.value == int(comm_time / (3 * sample_time)) + 1


def test_invalid_points_record_errors():
    grid = sweep_small_model("batch=2,64", "ranks=2,4", strategies=(PLAIN, "single"))
    assert len(grid.points) == 4
    errors = [[isinstance(item, str) for item in point.predictions] for point in grid.points]
    assert errors == [[False, True], [True, True], [False, True], [False, True]]
    assert [point.fastest_strategy_index for point in grid.points] == [0, None, 0, 0]
    assert any(line.startswith("At ranks 2: ") for line in summarize_sweep(grid))


def test_fastest_strategy_does_not_win_if_none_fits():
    heavy = workload(activation=1e9)
    grid = sweep_small_model(
        "device.memory=1GiB,64GiB", strategies=("local_sgd:period=64", PLAIN), workload=heavy, cluster=cluster(rate=1e7)
    )
    assert [point.fastest_strategy_index for point in grid.points] == [0, 0]
    assert [point.winner_index for point in grid.points] == [None, 0]
    assert not grid.points[0].predictions[0].fits


def test_strategy_that_takes_more_samples_in_a_longer_step_is_ranked_by_throughput():
    (point,) = sweep_small_model("links.bandwidth=100Mbit/s", strategies=("local_sgd:period=2", "abs_sgd")).points
    fixed_batch, dynamic_batch = point.predictions
    assert dynamic_batch.step_time > fixed_batch.step_time and dynamic_batch.throughput > fixed_batch.throughput
    assert point.fastest_strategy_index == 1


def test_summary_of_an_integer_axis_names_the_last_value_at_which_a_strategy_wins():
    options = {"strategies": (PLAIN, "local_sgd:period=2"), "cluster": cluster(rate=1e9, memory_bandwidth=1e9)}
    grid = sweep_small_model("strategy.period=1..256", **options)
    last = int(re.search(r"strategy.period (\d+)", summarize_sweep(grid)[0])[1])
    around = sweep_small_model(f"strategy.period={last},{last + 1}", **options)
    assert [point.fastest_strategy_index for point in around.points] == [0, 1]


@pytest.mark.parametrize(("memory", "all_fit"), [("1GiB,2GiB", False), ("1GiB,64GiB", False), ("64GiB,80GiB", True)])
def test_first_line_says_if_the_fastest_strategy_does_not_fit(memory, all_fit):
    grid = sweep_small_model(f"device.memory={memory}", workload=workload(activation=1e9))
    assert (summarize_sweep(grid)[0] == "fits with device.memory at every value.") == all_fit


def test_break_even_does_not_depend_on_a_first_strategy_that_cannot_run():
    vary = "links.bandwidth=10Mbit/s..10000Gbit/s:3"
    options = {"cluster": load_cluster("dgx-a100"), "ranks": 16}
    (expected,) = sweep_small_model(vary, **options).crossovers
    assert sweep_small_model(vary, strategies=("single", PLAIN), **options).crossovers == (expected,)


def test_failed_baseline_does_not_shift_the_predictions(monkeypatch):
    def fail(spec):
        raise StrategyError("needs more ranks")

    monkeypatch.setattr("geartrain.planning.sweep.grid.predict", fail)
    grid = sweep_small_model("links.bandwidth=1Gbit/s", strategies=(PLAIN, "dear"))
    assert tuple(str(prediction.spec.strategy) for prediction in grid.points[0].predictions) == grid.strategies
