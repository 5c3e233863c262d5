"""Tests of DaSGD (arXiv 2006.00441): special cases, the merge rule, timing and convergence."""

import pytest
import torch

from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from tests.strategies.non_iid import train
from tests.strategies.quadratic import Quadratic, history, plain_trajectory
from tests.strategies.round_timing import BATCH, cluster, local_step_time, round_time, workload

THREE = Quadratic(weights=(1 / 4, 1 / 4, 1 / 2))
EXACT = {"rtol": 1e-13, "atol": 1e-13}


@pytest.mark.parametrize("momentum", [0.0, 0.9])
def test_averaging_every_step_equals_synchronous(momentum):
    task = Quadratic(weights=THREE.weights, momentum=momentum, decay=0.01)
    result = history("dasgd:period=1,delay=0,local_weight=0.0", task, 8)
    ddp = history("ddp", task, 8)
    for actual, other in zip(result.x, ddp.x, strict=True):
        torch.testing.assert_close(actual, other, **EXACT)


def test_zero_delay_and_local_weight_equals_local_sgd():
    result = history("dasgd:period=3,delay=0,local_weight=0.0", THREE, 8)
    local = history("local_sgd:period=3", THREE, 8)
    assert all(torch.equal(a, b) for a, b in zip(sum(result.x, result.end), sum(local.x, local.end), strict=True))


def test_local_weight_one_trains_independently():
    run = history("dasgd:period=2,local_weight=1.0", THREE, 7)
    for worker, x in enumerate(run.x):
        assert all(map(torch.equal, x, plain_trajectory(THREE, 7, worker)))


@pytest.mark.parametrize("kept", [0.0, 0.25, 0.5])
@pytest.mark.parametrize("delay", [0, 1, 3])
def test_single_worker_slowdown_matches_formula(kept, delay):
    task = Quadratic(weights=(1.0,), spread=0.0)
    period = 4
    x = history(f"dasgd:period={period},delay={delay},local_weight={kept}", task, 4 * period).x[0]
    if delay == 0:
        torch.testing.assert_close(x, plain_trajectory(task, 4 * period), **EXACT)
    slow = 1 - task.rate
    factor = (kept * slow**delay + 1 - kept) * slow ** (period - delay)
    for begin in (period, 2 * period):
        torch.testing.assert_close(x[begin + period], factor * x[begin], **EXACT)


def blended(text, period, delay):
    """Yield (average sent, models before, models after) for each blend."""
    run = history(text, THREE, 5 * period)
    for sent in range(period, 5 * period - delay + 1, period):
        moment = sent + delay
        before = [x[moment - 1] - THREE.rate * run.gradient(worker, moment - 1) for worker, x in enumerate(run.x)]
        yield run.mean(sent), before, [x[moment] for x in run.x]


def mean(models):
    return sum(p * x for p, x in zip(THREE.weights, models, strict=True))


def test_blend_moves_mean_towards_sent_average():
    found = list(blended("dasgd:period=4,delay=2,local_weight=0.25", 4, 2))
    assert len(found) == 4
    for average, before, after in found:
        torch.testing.assert_close(mean(after), 0.25 * mean(before) + 0.75 * average, **EXACT)


def test_blend_shrinks_spread_by_local_weight():
    for _, before, after in blended("dasgd:period=4,delay=2,local_weight=0.25", 4, 2):
        spread = [max((x - mean(models)).norm() for x in models) for models in (before, after)]
        torch.testing.assert_close(spread[1], 0.25 * spread[0], **EXACT)


def test_a_displacement_keeps_all_progress_of_the_mean():
    run = history("dasgd:period=4,delay=2,local_weight=0.25,merge=displacement", THREE, 14)
    for t in range(14):
        torch.testing.assert_close(run.mean(t + 1), run.mean(t) - THREE.rate * run.mean_gradient(t), **EXACT)


@pytest.mark.slow
@pytest.mark.parametrize("delay", [1, 2, 3])
def test_round_time_is_flat_until_all_reduce_exceeds_delay(delay):
    for ratio in (0.5, 1.0, 1.5, 2.5, 3.0):
        network = cluster(ratio)
        expected = 4 + max(0.0, ratio - delay)
        text = f"dasgd:delay={delay}"
        assert round_time(text, network) == pytest.approx(expected * local_step_time(network), rel=1e-3)
        cost = CostModel.of(parse(text)).step_cost(workload(), Placement(network, 4), BATCH)
        assert 4 * cost.step_time == pytest.approx(round_time(text, network), rel=1e-9)
        assert 4 * cost.exposed_communication == pytest.approx(
            max(0.0, ratio - delay) * local_step_time(network), abs=1e-9
        )


def test_weak_scaling_is_perfect_while_all_reduce_is_hidden():
    """A tree, whose time grows with log M: 2 M log2(M) bytes one after another, whatever M."""
    network = cluster(0.5).model_copy(update={"collectives": cluster(0.5).collectives.model_copy(update=TREE)})
    times = {
        name: [
            CostModel.of(parse(name)).step_cost(workload(), Placement(network, workers), 16 * workers).step_time
            for workers in (2, 4, 16)
        ]
        for name in ("dasgd:delay=4", "ddp:overlap=false")
    }
    assert times["dasgd:delay=4"] == pytest.approx([times["dasgd:delay=4"][0]] * 3)
    first, second, last = times["ddp:overlap=false"]
    assert last > second > first


TREE = {"all_reduce": "tree"}


@pytest.mark.slow
def test_learns_like_local_sgd_and_slower_with_longer_delay():
    """Compared by the loss of the averaged model on held-out data, which falls from 2.3."""
    local, late, later = (train(text, Digits())[0]["loss"] for text in ("local_sgd:period=4", "dasgd", "dasgd:delay=3"))
    assert late == pytest.approx(local, abs=0.05)
    assert later > late
