"""Tests of D-PSGD (`dpsgd`) and AD-PSGD (`adpsgd`)."""

import os
import re
import signal
from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn

from geartrain.checkpoint.files import latest_checkpoint
from geartrain.comm.averaging import gossip_graphs
from geartrain.comm.averaging.mixing import Mixing
from geartrain.common.errors import NonFiniteLossError, RankFailed, StrategyError
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.papers.ad_psgd_spectral.method import ADPSGD, exchange_time
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.overrides import NodeOverride, Overrides, Straggler
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ConstantCompute
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.strategies.decentralized.dpsgd import DPSGD, MixingSchedule
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import CLUSTER, StepRunner, plain_loop, run, train
from tests.conformance.resuming import DropoutTask, history
from tests.conformance.resuming import train as train_saved
from tests.conformance.tasks import CurveFitTask, InfiniteLossTask, IntegerGradTask
from tests.tiers import matrix_case, slow

NODES_OF_8 = load_cluster("v100x8-25g")
GRAPHS = ("ring", "random_ring", "exponential", "uniform")
ORDERS = ("combine_then_adapt", "adapt_then_combine")
RATE = 0.125


@dataclass(frozen=True)
class QuadraticTask(Task):
    """A quadratic in double precision under SGD without momentum; `pull=0` takes the gradients away."""

    name = "plain"
    source = "made for tests"

    size: int = 6
    curvature: float = 1.0

    def build_model(self, seed):
        return nn.ParameterList([nn.Parameter(torch.ones(self.size, dtype=torch.float64))])

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=RATE)

    def batch_loss(self, model, batch: Batch):
        return self.curvature * ((model[0] - batch.targets) ** 2).sum(1).mean() / 2

    def batches(self, rank, num_workers, batch, seed):
        return Targets(rank, num_workers, batch, self.size)


class Targets:
    """Batches of random targets that differ between workers."""

    def __init__(self, rank, num_workers, batch, size):
        self._random = torch.Generator().manual_seed(rank)
        self._shape = (batch // num_workers, size)
        self._weight = 1 / num_workers

    def take(self, num_samples=None):
        targets = torch.randn(self._shape, generator=self._random, dtype=torch.float64)
        return Batch.pair(torch.zeros(len(targets), 1), targets, self._weight)


def histories(strategy, task, workers, steps, start=None, cluster=CLUSTER):
    """Models [step, worker, element] and gradients [step, worker, element] of a D-PSGD run, simulated."""
    models = np.zeros((steps + 1, workers, task.size))
    gradients = np.zeros((steps, workers, task.size))

    def main(ctx):
        worker = strategy.bind(ctx, task)
        parameter = next(iter(worker.model.parameters()))
        if start is not None:
            parameter.data.copy_(torch.from_numpy(start[ctx.rank]))
        models[0, ctx.rank] = parameter.detach().numpy()
        batches = task.batches(ctx.rank, workers, workers, 0)
        for step in range(steps):
            worker.step(batches)
            models[step + 1, ctx.rank] = parameter.detach().numpy()
            gradients[step, ctx.rank] = parameter.grad.numpy()
        worker.finish()
        worker.close()

    SIMULATED.run(main, cluster, workers=workers)
    return models, gradients


def spread(models):
    """Squared consensus distance: mean over workers of ||x_i - mean x||^2, for each step."""
    return ((models - models.mean(axis=-2, keepdims=True)) ** 2).sum(axis=-1).mean(axis=-1)


# 1. Limits


@pytest.mark.parametrize("workers", [2, 3, 5])
def test_uniform_mixing_from_an_equal_start_is_synchronous_sgd(workers):
    task = CurveFitTask(torch.float64, linear=True)
    actual = train(SIMULATED, parse("dpsgd:graph=uniform,order=adapt_then_combine"), task, workers, steps=8, batch=10)
    other = train(SIMULATED, parse("ddp"), task, workers, steps=8, batch=10)
    torch.testing.assert_close(actual[0]["weights"], other[0]["weights"], rtol=1e-12, atol=1e-12)


@pytest.mark.parametrize("order", ORDERS)
def test_workers_without_neighbors_train_independently(order, monkeypatch):
    monkeypatch.setattr(MixingSchedule, "mixing", lambda self, index: Mixing.with_equal_weights(((),) * 3))
    models, gradients = histories(DPSGD(order=order), QuadraticTask(), 3, 4)
    for step in range(4):
        np.testing.assert_array_equal(models[step + 1], models[step] - RATE * gradients[step])
    assert spread(models)[-1] > 0


# 2. The mean


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("order", ORDERS)
def test_the_mean_moves_by_the_mean_gradient(graph, order):
    models, gradients = histories(DPSGD(graph=graph, order=order), QuadraticTask(), 5, 6)
    expected = models[:-1].mean(axis=1) - RATE * gradients.mean(axis=1)
    np.testing.assert_allclose(models[1:].mean(axis=1), expected, rtol=0, atol=1e-14)


@pytest.mark.parametrize("graph", GRAPHS)
def test_step_matches_mixing_matrix(graph):
    models, gradients = histories(DPSGD(graph=graph), QuadraticTask(), 6, 4)
    for step in range(4):
        matrix = gossip_graphs.mixing_matrix(gossip_graphs.in_neighbors(graph, 6, 0, step))
        np.testing.assert_allclose(models[step + 1], matrix.T @ models[step] - RATE * gradients[step], atol=1e-14)
    models, gradients = histories(DPSGD(graph=graph, order="adapt_then_combine"), QuadraticTask(), 6, 4)
    for step in range(4):
        matrix = gossip_graphs.mixing_matrix(gossip_graphs.in_neighbors(graph, 6, 0, step))
        np.testing.assert_allclose(models[step + 1], matrix.T @ (models[step] - RATE * gradients[step]), atol=1e-14)


@pytest.mark.extended
@pytest.mark.parametrize("text", ["adpsgd", "adpsgd:graph=ring", "adpsgd:graph=exponential"])
@pytest.mark.parametrize("workers", [2, 5, slow(6)])
def test_exchanges_of_pairs_keep_the_sum_of_the_models(text, workers):
    """Also when gradients come in between: on small integers nothing is rounded, so the sum is exact."""
    sums = {}
    strategy = parse(text)
    task = QuadraticTask(size=4, curvature=0.0)

    def main(ctx):
        worker = strategy.bind(ctx, task)
        state = worker.state_dict()
        state["shared"] = torch.arange(4, dtype=torch.float64) + 64.0 * ctx.rank
        worker.load_state_dict(state)
        batches = task.batches(ctx.rank, workers, workers, 0)
        for _ in range(20):
            ctx.clock.sleep(20e-6 * (1 + ctx.rank))
            worker.step(batches)
        sums[ctx.rank] = worker.state_dict()["shared"].clone()
        worker.finish()
        worker.close()
        return next(iter(worker.model.parameters())).detach().clone()

    record = SIMULATED.run(main, CLUSTER, workers=workers)
    total = torch.stack(list(sums.values())).sum(0)
    start = workers * torch.arange(4, dtype=torch.float64) + 64.0 * sum(range(workers))
    assert sum(log.counts.get("exchanges", 0) for log in record.logs) > workers
    assert torch.equal(total, start)
    for result in record.results:
        torch.testing.assert_close(result, start / workers, rtol=1e-15, atol=0)


# 3. How fast models agree


@pytest.mark.parametrize("workers", [8, 16, 32])
def test_a_fixed_ring_contracts_by_its_second_eigenvalue(workers):
    eigenvalue = (1 + 2 * np.cos(2 * np.pi / workers)) / 3
    angles = 2 * np.pi * np.arange(workers) / workers
    start = np.stack([np.cos(angles), np.sin(angles)], axis=1)  # its slowest eigenvectors
    left = spread(histories(DPSGD(), QuadraticTask(size=2, curvature=0.0), workers, 4, start)[0])
    np.testing.assert_allclose(left[1:] / left[:-1], eigenvalue**2, rtol=1e-12)
    assert gossip_graphs.squared_consensus_rate(graph="ring", ranks=workers) == pytest.approx(eigenvalue**2)
    anywhere = np.random.default_rng(1).standard_normal((workers, 2))
    left = spread(histories(DPSGD(), QuadraticTask(size=2, curvature=0.0), workers, 4, anywhere)[0])
    assert (left[1:] / left[:-1] <= eigenvalue**2 + 1e-12).all()


@pytest.mark.parametrize("workers", [8, 16, 32])
def test_a_random_ring_contracts_by_a_third_on_average(workers):
    start = np.random.default_rng(2).standard_normal((workers, 64))
    left = spread(histories(DPSGD(graph="random_ring"), QuadraticTask(size=64, curvature=0.0), workers, 3, start)[0])
    drawn = [
        gossip_graphs.mixing_matrix(gossip_graphs.in_neighbors("random_ring", workers, 0, step)).T
        for step in range(800)
    ]
    np.testing.assert_allclose(left[3], spread(drawn[2] @ drawn[1] @ drawn[0] @ start), rtol=1e-9)
    expected = 1 / 3 - 2 / (3 * (workers - 1))
    assert np.mean([spread(matrix @ start) for matrix in drawn]) / left[0] == pytest.approx(expected, rel=0.02)
    assert gossip_graphs.squared_consensus_rate(graph="random_ring", ranks=workers) == pytest.approx(expected)


def test_cost_notes_report_spectral_gap():
    for text, pattern in (
        ("dpsgd", " 0.05075 .* 16 "),
        ("dpsgd:graph=random_ring", " 0.2889"),
        ("adpsgd", " 0.0625 .* 16 .*random"),
        ("dpsgd:hierarchical=true", "gap 1 .* 2 "),
    ):
        cluster = NODES_OF_8 if "hier" in text else CLUSTER
        cost = CostModel.of(parse(text)).step_cost(task_workload(IntegerGradTask()), Placement(cluster, 16), 32)
        assert any(re.search(pattern, note) for note in cost.notes), cost.notes


# 4. AD-PSGD does not block


def cluster_with(node, **override):
    return CLUSTER.model_copy(update={"overrides": Overrides(nodes=(NodeOverride(node=node, **override),))})


@pytest.mark.extended
# CI runs each variant on a pair and on an odd ring, and the default on more workers.
@pytest.mark.parametrize(
    ("workers", "text"),
    [
        matrix_case(workers, text, in_ci=workers <= 3 or (workers, text) == (6, "adpsgd"))
        for workers in (2, 3, 6, 7)
        for text in ("adpsgd", "adpsgd:graph=ring", "adpsgd:graph=exponential", "adpsgd:averages_per_step=1")
    ],
)
def test_random_delays_do_not_deadlock(text, workers):
    jittery_cluster = cluster_with("all", jitter=0.5, straggler=Straggler(probability=0.2, factor=20))
    main = Trainer(strategy=parse(text), task=CurveFitTask(), steps=15, batch=14)
    record = SimulatedEngine(ConstantCompute(20e-6)).run(main, jittery_cluster, workers=workers, seed=workers)
    assert [len(result.losses) for result in record.results] == [15] * workers
    assert sum(log.counts.get("exchanges", 0) for log in record.logs) > workers


@pytest.mark.extended
def test_other_workers_take_over_the_steps_of_a_straggler():
    workers = 8
    steps = 12
    ends = {}
    for text in ("dpsgd", "adpsgd"):
        for cluster in (CLUSTER, cluster_with("node-3", speed=0.1)):
            main = Trainer(strategy=parse(text), task=CurveFitTask(), steps=steps, batch=workers)
            record = SimulatedEngine(ConstantCompute(20e-6)).run(main, cluster, workers=workers)
            # From the first step on: before it, all workers wait for each other to compare their initial weights.
            ends.setdefault(text, []).append([log.steps[-1].end - log.steps[0].begin for log in record.logs])
    equal, unequal = (np.array(times) for times in ends["adpsgd"])
    assert np.delete(unequal, 3).max() == pytest.approx(equal.max() * workers / 7.1, rel=0.1)
    equal, unequal = (np.array(times) for times in ends["dpsgd"])
    assert unequal.min() > 5 * equal.max()  # the delay has reached all workers


def test_gradient_uses_snapshot_and_applies_to_current_model():
    """An exchange ends while gradients are computed: x <- (x_0 + x_1)/2 - lr * g(x as it was read)."""
    task = QuadraticTask(size=1)
    found = {}

    def main(ctx):
        worker = ADPSGD(averages_per_step=1).bind(ctx, task)
        state = worker.state_dict()
        state["shared"] = torch.tensor([8.0 * ctx.rank], dtype=torch.float64)
        worker.load_state_dict(state)
        target = task.batches(ctx.rank, 2, 2, 0).take().targets.item()
        worker.step(task.batches(ctx.rank, 2, 2, 0))
        found[ctx.rank] = worker.state_dict()["shared"].item(), target
        worker.finish()
        worker.close()

    record = SimulatedEngine(ConstantCompute(100e-6)).run(main, CLUSTER, workers=2)
    assert record.logs[0].counts["exchanges"] == 1
    for after, target in found.values():
        assert after == pytest.approx((0 + 8) / 2 - RATE * (1 - target))  # all have read 1 at the start


# 5. Delay by one


def test_delay_by_one_model_spread_follows_last_gradients():
    models, gradients = histories(DPSGD(graph="uniform"), QuadraticTask(), 5, 6)
    np.testing.assert_allclose(spread(models)[1:], RATE**2 * spread(gradients), rtol=1e-9)


@pytest.mark.parametrize("rate", ["1 Mbit/s", "100 Gbit/s"])
def test_delay_by_one_takes_the_longer_of_computing_and_averaging(rate):
    cluster = CLUSTER.model_copy(
        update={
            "topology": CLUSTER.topology.model_validate(
                {"link": {"bandwidth": rate, "latency": "1 us"}, "kind": "star"}
            )
        }
    )
    main = Trainer(strategy=DPSGD(graph="uniform"), task=CurveFitTask(), steps=4, batch=4)
    engine = SimulatedEngine(ConstantCompute(20e-6))
    record = engine.run(main, cluster, workers=4)
    alone = engine.run(Trainer(strategy=parse("single"), task=CurveFitTask(), steps=4, batch=1), cluster, workers=1)
    times = [log.steps[-1].end - log.steps[-1].begin for log in (record.logs[0], alone.logs[0])]
    averaging = [op for op in record.logs[0].ops if op.kind == "all_reduce"][2]
    whole = averaging.done - averaging.posted
    if whole > times[1]:
        assert times[0] == pytest.approx(whole, abs=20e-6 * 40)  # a copy before it, the update after it
    else:
        assert times[0] == pytest.approx(times[1], abs=20e-6 * 12)  # moving gradients, a copy, a product


def test_the_consensus_distance_is_traced():
    main = Trainer(strategy=DPSGD(consensus_every=2), task=CurveFitTask(), steps=6, batch=10)
    record = SIMULATED.run(main, CLUSTER, workers=5)
    for log in record.logs:
        traced = ["consensus_distance" in step_record.values for step_record in log.steps]
        assert traced == [False, True] * 3
    assert all(step_record.values["consensus_distance"] > 0 for step_record in record.logs[0].steps[1::2])
    models, _ = histories(DPSGD(consensus_every=2), QuadraticTask(), 3, 4)
    main = Trainer(strategy=DPSGD(consensus_every=2), task=QuadraticTask(), steps=4, batch=3)
    logs = SIMULATED.run(main, CLUSTER, workers=3).logs
    for step in (1, 3):
        distances = [log.steps[step].values["consensus_distance"] for log in logs]
        center = models[step + 1].mean(axis=0)
        np.testing.assert_allclose(distances, np.linalg.norm(models[step + 1] - center, axis=1), rtol=1e-9)


# 6. The trend


class Linear(Digits):
    """Softmax regression on the pixels, which is cheap enough for many workers."""

    def build_model(self, seed):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return nn.Sequential(nn.Flatten(), nn.Linear(64, 10))

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=2.0)


@pytest.mark.extended
def test_random_ring_beats_fixed_ring_at_32_workers():
    """Compare the workers' own losses at equal steps and bytes; the mean model would hide their spread."""
    found = {}
    for graph in ("ring", "random_ring"):
        main = Trainer(strategy=DPSGD(graph=graph), task=Linear(), steps=24, batch=256)
        record = SIMULATED.run(main, CLUSTER, workers=32)
        losses = np.array([result.losses for result in record.results])[:, -4:].mean()
        found[graph] = losses, sum(op.nbytes for log in record.logs for op in log.ops)
    assert found["random_ring"][0] < 0.8 * found["ring"][0]
    assert found["random_ring"][1] == found["ring"][1]


# Costs


@pytest.mark.parametrize("text", ["adpsgd", "adpsgd:graph=ring,averages_per_step=1"])
@pytest.mark.parametrize("workers", [2, 3, 6])
def test_an_exchange_sends_the_model_once_each_way(text, workers):
    engine = SimulatedEngine(ConstantCompute(20e-6))
    task = IntegerGradTask()
    record = engine.run(StepRunner(parse(text), task, steps=8, batch=8), CLUSTER, workers=workers)
    sends = [
        (log.rank, op) for log in record.logs for op in log.ops if op.task_name == "averaging" and op.kind == "send"
    ]
    exchanges = [log.counts.get("exchanges", 0) for log in record.logs]
    assert {op.nbytes for _, op in sends} == {31 * 4}
    assert [sum(rank == other for other, _ in sends) for rank in range(0, workers, 2)] == exchanges[::2]
    assert len(sends) == 2 * sum(exchanges) > 0


def test_exchange_time_matches_formula_and_simulation():
    placement = Placement(CLUSTER, 2)
    workload = task_workload(Digits())
    nbytes = workload.gradient_bytes
    assert exchange_time(placement, [0, 1], nbytes) == pytest.approx(2 * 50e-6 + 2 * nbytes / 1.25e9)
    main = StepRunner(ADPSGD(), Digits(), 6, 8)
    record = SimulatedEngine(ConstantCompute(20e-6)).run(main, CLUSTER, workers=2)
    ops = record.logs[0].ops
    starts = [op.posted for op in ops if op.task_name == "averaging" and op.kind == "send"]
    # Each side copies, subtracts and adds once per exchange.
    assert min(np.diff(starts)) == pytest.approx(exchange_time(placement, [0, 1], nbytes) + 6 * 20e-6, rel=1e-6)


def test_exchange_time_is_averaged_over_pairs():
    """Nine workers on two nodes: four active workers share a node with the passive ones, one does not."""
    placement = Placement(NODES_OF_8, 9)
    nbytes = 1 << 20
    inside = exchange_time(placement, [0, 1], nbytes)
    between = exchange_time(placement, [8, 1], nbytes)
    assert between > 5 * inside
    assert exchange_time(placement, range(9), nbytes) == pytest.approx((4 * inside + between) / 5)
    assert exchange_time(placement, range(9), nbytes, "ring") == pytest.approx((7 * inside + between) / 8)
    assert exchange_time(placement, [3], nbytes) == 0


@pytest.mark.parametrize(
    "text", ["dpsgd", "dpsgd:order=adapt_then_combine", "dpsgd:graph=exponential", "dpsgd:graph=uniform"]
)
def test_cost_model_matches_simulation(text):
    strategy = parse(text)
    workload = task_workload(Digits())
    engine = SimulatedEngine(ConstantCompute(1e-6))
    record = engine.run(Trainer(strategy=strategy, task=Digits(), steps=4, batch=16), CLUSTER, workers=8)
    cost = CostModel.of(strategy).step_cost(workload, Placement(CLUSTER, 8), 16, ConstantCompute(1e-6))
    step_records = record.logs[0].steps
    assert cost.step_time == pytest.approx((step_records[-1].end - step_records[0].end) / 3, rel=0.03)


# Hierarchical


@pytest.mark.parametrize("text", ["dpsgd:hierarchical=true", "dpsgd:hierarchical=true,order=adapt_then_combine"])
def test_hierarchical_dpsgd_on_one_node_equals_plain_loop(text):
    """Gradients are all-reduced within the node, and there is no other node to average with."""
    record = SIMULATED.run(StepRunner(parse(text), IntegerGradTask(), steps=4, batch=8), NODES_OF_8, workers=4)
    for result in record.results:
        assert all(map(torch.equal, result["weights"], plain_loop(IntegerGradTask(), steps=4, batch=8)))


def test_hierarchical_adpsgd_on_one_node_equals_plain_loop():
    record = SIMULATED.run(
        StepRunner(ADPSGD(hierarchical=True), IntegerGradTask(), steps=4, batch=8), NODES_OF_8, workers=4
    )
    for result in record.results:
        assert all(map(torch.equal, result["weights"], plain_loop(IntegerGradTask(), steps=4, batch=8)))


@pytest.mark.parametrize("text", ["dpsgd:hierarchical=true", "adpsgd:hierarchical=true,averages_per_step=1"])
def test_node_shares_model_and_only_leaders_use_inter_node_links(text):
    models = {}
    task = QuadraticTask()
    strategy = parse(text)

    def main(ctx):
        worker = strategy.bind(ctx, task)
        batches = task.batches(ctx.rank, 20, 20, 0)
        for _ in range(3):
            worker.step(batches)
        models[ctx.rank] = next(iter(worker.model.parameters())).detach().clone()
        worker.finish()
        worker.close()

    record = SimulatedEngine(ConstantCompute(20e-6)).run(main, NODES_OF_8, workers=20)
    nodes = Placement(NODES_OF_8, 20).nodes
    for rank in range(20):
        assert torch.equal(models[rank], models[nodes.index(nodes[rank])])
    assert not torch.equal(models[0], models[8])
    between = {op.peers for log in record.logs for op in log.ops if op.kind in ("send", "recv")}
    assert {rank for peers in between for rank in peers} == {0, 8, 16}


@pytest.mark.parametrize("graph", GRAPHS)
def test_hierarchical_traffic_matches_cost_model(graph):
    strategy = DPSGD(graph=graph, hierarchical=True)
    task = IntegerGradTask()
    record = SIMULATED.run(StepRunner(strategy, task, steps=2, batch=16), NODES_OF_8, workers=12)
    cost = CostModel.of(strategy).step_cost(task_workload(task), Placement(NODES_OF_8, 12), 16)
    for log, sent in zip(record.logs, cost.sent, strict=True):
        ops = [op for op in log.ops if log.steps[0].begin <= op.posted < log.steps[-1].end]
        assert (sum(op.nbytes for op in ops) / 2, sum(op.messages for op in ops) / 2) == (sent.nbytes, sent.messages)


# Remaining conformance checks


@pytest.mark.parametrize("text", ["dpsgd", "dpsgd:graph=uniform", "adpsgd"])
@pytest.mark.parametrize("workers", [2, 3, 5])
def test_unused_frozen_and_tied_parameters(text, workers):
    """The gradients of this task do not depend on the model, so the mean of all models is that of one process."""
    results = train(SIMULATED, parse(text), IntegerGradTask(awkward=True), workers)
    for result in results:
        torch.testing.assert_close(result["weights"], plain_loop(IntegerGradTask(awkward=True), steps=4, batch=8))


@pytest.mark.parametrize("text", ["dpsgd", "dpsgd:graph=uniform,hierarchical=true", "adpsgd"])
def test_nonfinite_loss_raises(text):
    main = Trainer(strategy=parse(text), task=InfiniteLossTask(rank=1, step=2), steps=5, batch=6)
    with pytest.raises(NonFiniteLossError) as caught:
        SimulatedEngine(ConstantCompute(20e-6)).run(main, CLUSTER, workers=3)
    assert (caught.value.rank, caught.value.step) == (1, 2)


@pytest.mark.parametrize("order", ["combine_then_adapt", "adapt_then_combine"])
def test_nonfinite_loss_ends_the_run_before_it_reaches_distant_workers(order):
    main = Trainer(strategy=DPSGD(order=order), task=InfiniteLossTask(rank=1, step=2), steps=8, batch=10)
    with pytest.raises(NonFiniteLossError) as caught:
        SimulatedEngine(ConstantCompute(20e-6)).run(main, CLUSTER, workers=5)
    assert (caught.value.rank, caught.value.step) == (1, 2)


def test_statistics_in_buffers_are_averaged_at_the_end():
    class Counting(CurveFitTask):
        def build_model(self, seed):
            model = super().build_model(seed)
            model.append(nn.BatchNorm1d(2))
            return model

    for text in ("dpsgd", "adpsgd"):
        found = []

        def main(ctx, text=text, found=found):
            worker = parse(text).bind(ctx, Counting())
            batches = Counting().batches(ctx.rank, 3, 12, 3)
            for _ in range(3):
                worker.step(batches)
            before = worker.model[-1].running_mean.clone()
            worker.finish()
            worker.close()
            found.append((before, worker.model[-1].running_mean.clone()))

        SIMULATED.run(main, CLUSTER, workers=3)
        mean = torch.stack([before for before, _ in found]).mean(0)
        assert not torch.equal(found[0][0], found[1][0])
        for _, after in found:
            torch.testing.assert_close(after, mean)


# In CI, the conformance suite resumes these options on three workers.
@pytest.mark.extended
@pytest.mark.parametrize(
    ("text", "workers"),
    [("adpsgd", 2), slow("adpsgd", 5), slow("adpsgd:graph=ring", 3), slow("adpsgd:averages_per_step=1", 5)],
)
def test_resume_between_exchanges_is_exact(text, workers, tmp_path):
    """Compute takes time, so each checkpoint catches the background exchange at a different point."""
    run_options = {"workers": workers, "task": DropoutTask(), "engine": SimulatedEngine(ConstantCompute(20e-6))}
    whole = train_saved(text, tmp_path / "whole", 8, **run_options)
    averaged = [op.posted for log in whole.logs for op in log.ops if op.task_name == "averaging" and op.kind == "send"]
    for ended in (3, 5, 7):
        folder = tmp_path / str(ended)
        train_saved(text, folder, ended, **run_options)
        resumed = train_saved(text, folder, 8, **run_options, resume=latest_checkpoint(folder))
        assert min(averaged) < whole.logs[0].steps[ended - 1].begin < max(averaged)
        assert history(resumed) == history(whole)


def test_invalid_options_and_mixed_dtypes_raise():
    for text in ("dpsgd:graph=torus", "dpsgd:consensus_every=-1", "adpsgd:averages_per_step=0", "adpsgd:graph=uniform"):
        with pytest.raises(StrategyError):
            parse(text)

    class Mixed(CurveFitTask):
        def build_model(self, seed):
            model = super().build_model(seed)
            model[2].double()
            return model

    with pytest.raises(StrategyError, match="one dtype"):
        run(SIMULATED, StepRunner(ADPSGD(), Mixed(), 1, 4), 2)


# Real processes


@dataclass(frozen=True, kw_only=True)
class CrashingDigits(Digits):
    """Digits, on which some workers' processes are killed in some step."""

    victims: tuple[int, ...] = (2,)
    step: int = 6

    def batches(self, rank, num_workers, batch, seed):
        batches = super().batches(rank, num_workers, batch, seed)
        return CrashingBatches(batches, self.step) if rank in self.victims else batches


class CrashingBatches:
    def __init__(self, batches, step):
        self._batches = batches
        self._left = step

    def take(self, num_samples=None):
        if self._left == 0:
            os.kill(os.getpid(), signal.SIGKILL)
        self._left -= 1
        return self._batches.take(num_samples)


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.parametrize(("text", "victim"), [slow("adpsgd", 1), ("adpsgd:graph=ring", 0)])
def test_a_dead_peer_ends_a_real_run(text, victim):
    main = Trainer(strategy=parse(text), task=CrashingDigits(victims=(victim,)), steps=10_000, batch=64)
    with pytest.raises(RankFailed, match="SIGKILL") as caught:
        real_engine().run(main, load_cluster("local"), workers=4)
    assert caught.value.rank == victim


@pytest.mark.extended
@pytest.mark.multi
def test_workers_of_different_speed_exit_cleanly():
    main = Trainer(strategy=ADPSGD(), task=StragglerDigits(), steps=10, batch=32)
    record = real_engine().run(main, load_cluster("local"), workers=3)
    assert [len(result.losses) for result in record.results] == [10] * 3
    assert record.logs[0].counts["exchanges"] + record.logs[2].counts["exchanges"] > 0


class StragglerDigits(Digits):
    """Digits on which the last worker is slow."""

    def batches(self, rank, num_workers, batch, seed):
        import time

        batches = super().batches(rank, num_workers, batch, seed)
        take = batches.take

        def slowly(num_samples=None):
            time.sleep(0.05 * rank)
            return take(num_samples)

        batches.take = slowly
        return batches
