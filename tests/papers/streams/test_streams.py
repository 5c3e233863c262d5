"""Tests of learning from streams (arXiv 2005.08854): averaging, dropped samples and PCA."""

from itertools import pairwise

import numpy as np
import pytest
import torch

import geartrain as gt
from geartrain.comm.averaging import gossip_graphs
from geartrain.common.errors import StrategyError
from geartrain.papers.streams.method import _GossipGradientExchange
from geartrain.papers.streams.task import KrasulinaPCATask
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import resume, train
from tests.conformance.tasks import CurveFitTask
from tests.strategies.quadratic import Quadratic, history, target
from tests.strategies.regression_task import Regression

CLUSTER = load_cluster("ethernet-1g")
FOUR = Quadratic(weights=(0.25,) * 4, rate=0.05)


def test_exact_averaging_depends_only_on_global_batch():
    one, four = (train(SIMULATED, parse("streams"), CurveFitTask(), workers, batch=12)[0] for workers in (1, 4))
    torch.testing.assert_close(one["weights"], four["weights"])


def test_cost_model_finds_smallest_lossless_batch():
    """No samples are dropped at or above that batch size."""
    placement = Placement(CLUSTER, 4)
    workload = get_workload("resnet50")
    free = parse("streams")
    rate = (
        0.5 * 64 / CostModel.of(free).step_cost(workload, placement, 64).step_time
        + 0.5 * 4096 / CostModel.of(free).step_cost(workload, placement, 4096).step_time
    )
    strategy = parse(f"streams:arrival_rate={rate!r}")
    min_batch = strategy.min_batch_without_dropped_samples(workload, placement)
    assert 64 < min_batch < 4096
    assert "%" not in CostModel.of(strategy).step_cost(workload, placement, min_batch).notes[-1]
    assert CostModel.of(strategy).step_cost(workload, placement, min_batch).step_time == pytest.approx(min_batch / rate)
    short = CostModel.of(strategy).step_cost(workload, placement, min_batch - 1)
    assert f" {min_batch:,} " in short.notes[-1]
    assert rate * short.step_time > min_batch - 1


def dropped(batch, rate):
    """Return the samples dropped in each step, and the seconds between steps."""
    main = Trainer(strategy=parse(f"streams:arrival_rate={rate!r}"), task=CurveFitTask(), steps=6, batch=batch)
    step_records = SimulatedEngine(DEFAULT_COMPUTE).run(main, CLUSTER, workers=4).logs[0].steps
    return [step_record.values["dropped"] for step_record in step_records], [
        b.begin - a.begin for a, b in pairwise(step_records)
    ]


def test_workers_count_dropped_samples_and_wait_for_missing_ones():
    counted, times = dropped(8, 1e6)
    assert counted[2:] == pytest.approx([1e6 * seconds - 8 for seconds in times[1:]], abs=1)
    assert min(counted[1:]) > 0
    counted, times = dropped(8, 100.0)
    assert counted == [0.0] * 6
    assert times[1:] == pytest.approx([0.08] * 4, rel=1e-3)


@pytest.mark.parametrize("option", ["accelerated", "average_iterates"])
def test_stream_resumes_exactly(option):
    strategy = parse(f"streams:arrival_rate=100.0,rounds=1,{option}=true")
    whole = train(SIMULATED, strategy, CurveFitTask(), 2, steps=5)
    rest = resume(
        SIMULATED, strategy, CurveFitTask(), 2, steps=3, saved=train(SIMULATED, strategy, CurveFitTask(), 2, steps=2)
    )
    for after, full in zip(rest, whole, strict=True):
        assert after["losses"] == full["losses"][2:]
        assert all(map(torch.equal, after["weights"], full["weights"]))


@pytest.mark.parametrize("graph", ["ring", "exponential"])
def test_gossip_rounds_preserve_mean_and_reduce_spread(graph):
    def main(ctx):
        flat = torch.arange(3.0).double() + ctx.rank**2
        _GossipGradientExchange(ctx, graph, 5).start(flat)
        return flat

    mixed = torch.stack(SIMULATED.run(main, CLUSTER, workers=6).results) / 6
    before = torch.arange(3.0).double() + torch.arange(6.0).double()[:, None] ** 2
    matrix = torch.from_numpy(
        np.linalg.matrix_power(gossip_graphs.mixing_matrix(gossip_graphs.in_neighbors(graph, 6)), 5)
    )
    torch.testing.assert_close(mixed, matrix.T @ before)
    torch.testing.assert_close(mixed.mean(0), before.mean(0))
    spread, left = ((x - x.mean(0)).norm() for x in (before, mixed))
    assert left <= spread * gossip_graphs.second_eigenvalue_magnitude(graph, 6) ** 5 * (1 + 1e-9)


def test_neighbors_mix_gradients_and_not_models():
    run = history("streams:rounds=2", FOUR, 5)
    matrix = torch.from_numpy(
        np.linalg.matrix_power(gossip_graphs.mixing_matrix(gossip_graphs.in_neighbors("ring", 4)), 2)
    )
    for step in range(5):
        gradients = torch.stack([run.gradient(worker, step) for worker in range(4)])
        for worker in range(4):
            expected = run.x[worker][step] - FOUR.rate * (matrix.T @ gradients)[worker]
            torch.testing.assert_close(run.x[worker][step + 1], expected)


def test_acceleration_matches_reference_rule():
    run = history("streams:accelerated=true", FOUR, 6)
    w = v = run.x[0][0]
    for step in range(1, 7):
        beta = (step + 1) / 2
        y = w / beta + (1 - 1 / beta) * v
        torch.testing.assert_close(run.x[0][step - 1], y)
        w = w - beta * FOUR.rate * (y - sum(target(FOUR, worker, step - 1) for worker in range(4)) / 4)
        v = w / beta + (1 - 1 / beta) * v
    torch.testing.assert_close(run.end[0], v)


@pytest.mark.parametrize("rounds", [0, 1])
def test_result_is_the_mean_of_the_iterates_of_a_plain_loop(rounds):
    """Gossip preserves the mean gradient, and the gradients are linear, so the mean model is the same with it."""
    run = history(f"streams:average_iterates=true,rounds={rounds}", FOUR, 6)
    w = run.x[0][0]
    iterates = []
    for step in range(6):
        w = w - FOUR.rate * (w - sum(target(FOUR, worker, step) for worker in range(4)) / 4)
        iterates.append(w)
    torch.testing.assert_close(run.mean(6), w)
    for result in run.end:
        torch.testing.assert_close(result, torch.stack(iterates).mean(0))


@pytest.mark.parametrize("rounds", [0, 1])
def test_mean_of_the_iterates_costs_time_and_a_copy_of_the_model(rounds):
    workload = get_workload("resnet50")
    last = CostModel.of(parse(f"streams:rounds={rounds}")).step_cost(workload, Placement(CLUSTER, 4), 64)
    mean = CostModel.of(parse(f"streams:rounds={rounds},average_iterates=true")).step_cost(
        workload, Placement(CLUSTER, 4), 64
    )
    assert sum(mean.memory.values()) - sum(last.memory.values()) == 4 * 25_557_032
    assert mean.compute > last.compute
    assert mean.sent == last.sent


def test_accelerated_iterates_cannot_be_averaged_again():
    with pytest.raises(StrategyError, match="average_iterates"):
        parse("streams:accelerated=true,average_iterates=true")


def test_krasulina_step_matches_formula():
    task = KrasulinaPCATask(c=2.0, samples=40)
    job = {"steps": 1, "batch": 40, "workers": 4, "engine": "simulated", "cluster": CLUSTER}
    after = gt.train(task, strategy="streams", **job).model.weight[0].detach()
    (x,) = task.example_batch(40).data
    v = task.build_model(0).weight[0].detach()
    along = x @ v
    step = (x * along[:, None]).mean(0) - along.square().mean() / v.square().sum() * v
    torch.testing.assert_close(after, v + 2.0 * step)


def error(strategy, task, batch, steps):
    main = Trainer(strategy=parse(strategy), task=task, steps=steps, batch=batch)
    return SIMULATED.run(main, CLUSTER, workers=2).results[0].metrics["error"]


def test_acceleration_allows_larger_batches():
    """For N samples, a batch above sqrt(N) learns less, unless acceleration is used."""
    task = Regression(rate=1.0, samples=16_384)  # of five rates the best one, each time
    root, large = (error("streams", task, batch, task.samples // batch) for batch in (128, 512))
    assert large > 2 * root
    assert error("streams:accelerated=true", task, 512, 32) < 1.5 * root


def test_zero_arrival_rate_raises():
    with pytest.raises(StrategyError, match="arrival_rate="):
        parse("streams:arrival_rate=0")
