"""Tests of CoCoD-SGD (IJCAI 2019, arXiv 1906.12043): identities, timing and convergence."""

import pytest
import torch

import geartrain as gt
from geartrain.core.splits import split_proportionally
from geartrain.simulator.cluster import Overrides
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import set_node_speeds
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from tests.strategies.non_iid import train
from tests.strategies.quadratic import Quadratic, history, plain_trajectory
from tests.strategies.round_timing import BATCH, cluster, local_step_time, round_time, wait_times, workload

UNEQUAL = Quadratic(weights=(1 / 6, 2 / 6, 3 / 6))
EXACT = {"rtol": 1e-13, "atol": 1e-13}


@pytest.mark.parametrize(("period", "task"), [(4, UNEQUAL), (1, UNEQUAL), (3, Quadratic())])
def test_model_is_earlier_average_plus_local_steps(period, task):
    run = history(f"cocod_sgd:period={period}", task, 4 * period + 2)
    for t in range(period, 4 * period + 2):
        period_start = (t // period - 1) * period
        for worker, x in enumerate(run.x):
            own = sum(run.gradient(worker, step) for step in range(period_start, t))
            torch.testing.assert_close(x[t], run.mean(period_start) - task.rate * own, **EXACT)


def test_weighted_mean_model_follows_sgd():
    run = history("cocod_sgd:period=4", UNEQUAL, 18)
    for t in range(18):
        torch.testing.assert_close(run.mean(t + 1), run.mean(t) - UNEQUAL.rate * run.mean_gradient(t), **EXACT)
    assert all(torch.equal(end, run.end[0]) for end in run.end)
    torch.testing.assert_close(run.end[0], run.mean(18), **EXACT)


def test_period_one_averages_with_one_step_delay():
    run = history("cocod_sgd:period=1", UNEQUAL, 6)
    ddp = history("ddp", UNEQUAL, 6)
    for t in range(1, 7):
        for worker, x in enumerate(run.x):
            late = run.mean(t - 1) - UNEQUAL.rate * run.gradient(worker, t - 1)
            torch.testing.assert_close(x[t], late, **EXACT)
    assert not torch.allclose(run.x[0][6], ddp.x[0][6], atol=1e-3)


def test_one_worker_equals_plain_sgd():
    task = Quadratic(weights=(1.0,))
    assert all(map(torch.equal, history("cocod_sgd:period=2", task, 9).x[0], plain_trajectory(task, 9)))


@pytest.mark.parametrize("workers", [2, 4])
def test_identical_data_equals_one_worker(workers):
    task = Quadratic(weights=(1 / workers,) * workers, same=True)
    run = history("cocod_sgd:period=3", task, 10)
    for x in run.x:
        assert all(map(torch.equal, x, plain_trajectory(task, 10)))


@pytest.mark.parametrize("ratio", [0.5, 3.0, 6.0])
def test_round_time_is_max_of_compute_and_all_reduce(ratio):
    network = cluster(ratio)
    t_c = local_step_time(network)
    assert round_time("cocod_sgd:period=4", network) == pytest.approx(max(4.0, ratio) * t_c, rel=1e-3)
    assert round_time("local_sgd:period=4", network) == pytest.approx((4 + ratio) * t_c, rel=1e-3)
    assert round_time("ddp:overlap=false", network) == pytest.approx((1 + ratio) * t_c, rel=1e-3)


@pytest.mark.slow
def test_matches_local_sgd_on_iid_data():
    """With momentum 0.9 and models up to two periods apart: within 0.1 of a loss that fell from 2.3."""
    _, late = train("cocod_sgd:period=4", Digits())
    _, at_once = train("local_sgd:period=4", Digits())
    assert sum(late[-20:]) / 20 == pytest.approx(sum(at_once[-20:]) / 20, abs=0.1)


HALF_SPEED = [{"node": 0, "speed": 0.5}]


@pytest.mark.extended
def test_proportional_batches_remove_waiting():
    """One of two workers at half speed: the other one waits half of its time, unless it takes twice as much."""
    slow = cluster(0.5, 2, HALF_SPEED)
    t_c = local_step_time(cluster(0.5, 2), 2)
    still = wait_times("cocod_sgd:period=4", slow, 2)
    # The copies that are merged and sent take a thousandth of a step.
    assert still[0] == 0 and still[1] == pytest.approx((2 - 1) * 4 * t_c - 0.5 * t_c, rel=1e-3)
    overrides = Overrides.model_validate({"nodes": HALF_SPEED})
    half = load_cluster("ethernet-10g").model_copy(update={"overrides": overrides})
    options = {"strategy": "cocod_sgd:period=4", "workers": 2, "batch": 64, "steps": 12, "engine": "simulated"}
    by_speed = gt.train("digits", cluster=half, batch_split="speed", **options)
    assert any("21 + 43" in note for note in by_speed.notes)


def test_proportional_split_uses_largest_remainder():
    assert split_proportionally(64, [1.0, 2.0]) == [21, 43]
    assert split_proportionally(10, [1.0, 1.0, 1.0]) == [4, 3, 3]
    assert split_proportionally(4, [1e-9, 1.0, 1e-9]) == [1, 2, 1]  # every worker gets a sample


def test_cost_model_uses_proportional_batch_sizes():
    equal = CostModel.of(parse("cocod_sgd")).step_cost(workload(), Placement(cluster(0.5, 2, HALF_SPEED), 2), BATCH)
    by_speed = Placement(cluster(0.5, 2, HALF_SPEED).model_copy(update={"batch_split": "speed"}), 2)
    set_node_speeds(by_speed, workload(), BATCH, DEFAULT_COMPUTE)
    proportional = CostModel.of(parse("cocod_sgd")).step_cost(workload(), by_speed, BATCH)
    # 64 samples at speeds 1 and 2: 21 and 43 in place of 32 and 32; the slower one decides, at half speed.
    assert proportional.compute / equal.compute == pytest.approx(43 / 64, rel=0.05)
