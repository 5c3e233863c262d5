"""Tests of ABS-SGD: its update rule, adaptive batch sizes and cost model."""

from dataclasses import dataclass

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import NonFiniteLossError, StrategyError
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.papers.abs_sgd.method import ABSSGD
from geartrain.simulator.cluster import Cluster, Device, LinkSpec, NodeGroup, Star
from geartrain.simulator.cluster.overrides import NodeOverride, Overrides
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ConstantCompute
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.engine import RealEngineAdapter
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.simulated import run_on_meta_tensors
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.harness import train
from tests.conformance.tasks import InfiniteLossTask, IntegerGradTask
from tests.strategies import quadratic

ENGINE = SimulatedEngine(compute=DEFAULT_COMPUTE)


def cluster(rate="400 Mbit/s", speeds=()):
    """Devices of 2 GFLOP/s; the first of them at the speeds given."""
    device = Device(name="slow", flops={"fp32": 2e9, "fp64": 2e9}, memory=2**33, memory_bandwidth=1e12, source="chosen")
    return Cluster(
        name="bench",
        source="chosen",
        nodes=(NodeGroup(count=8, device=device),),
        topology=Star(link=LinkSpec(bandwidth=rate, latency="50 us")),
        overrides=Overrides(nodes=tuple(NodeOverride(node=i, speed=s) for i, s in enumerate(speeds) if s != 1)),
    )


@dataclass(frozen=True)
class QuadraticTask(Task):
    """curvature/2 |x - b|^2 with the sample b: the gradient is curvature * (x - b)."""

    curvature: float = 1.0
    rate: float = 0.25
    name = "bowl"
    source = "made for tests"

    def build_model(self, seed):
        model = nn.Module()
        model.x = nn.Parameter(torch.ones(3, dtype=torch.float64))
        return model

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=self.rate)

    def batch_loss(self, model, batch):
        return self.curvature / 2 * (model.x - batch.inputs).square().sum(1).mean()

    def batches(self, rank, num_workers, batch, seed):
        return CountingBatches(rank, batch)


class CountingBatches:
    """Batches in which every element of worker r's sample k is r + (k/8 mod 2)."""

    def __init__(self, rank, batch):
        self.rank = rank
        self.batch = batch
        self.next = 0

    def take(self, num_samples=None):
        first = torch.arange(self.next, self.next + num_samples, dtype=torch.float64) / 8 % 2 + self.rank
        self.next += num_samples
        inputs = first[:, None].expand(-1, 3)
        return Batch.pair(inputs, inputs, num_samples / self.batch)

    def state_dict(self):
        return {"next": self.next}

    def load_state_dict(self, state):
        self.next = state["next"]


def run_rounds(strategy, task, workers, steps, place):
    """Samples of each worker in each round, and x after each round, on every worker."""

    def main(ctx):
        worker = strategy.bind(ctx, task)
        batches = task.batches(ctx.rank, ctx.num_workers, 8, 0)
        points = [worker.model.x.detach().clone()]
        samples = []
        for step in range(steps):
            ctx.mark_step(step, "begin")
            samples.append(worker.step(batches).samples)
            ctx.mark_step(step, "end", loss=0.0, samples=samples[-1])
            points.append(worker.model.x.detach().clone())
        worker.finish()
        points.append(worker.model.x.detach().clone())
        worker.close()
        return samples, points

    return ENGINE.run(main, place, workers=workers)


def mean_gradients(task, counts, points):
    """The mean gradient over the union of all workers' samples in each round, at the weights of that round."""
    taken = [0] * len(counts)
    found = []
    for t in range(len(counts[0])):
        rows = []
        for rank, count in enumerate(counts):
            numbers = torch.arange(taken[rank], taken[rank] + count[t], dtype=torch.float64) / 8 % 2 + rank
            rows += [task.curvature * (points[t] - number) for number in numbers]
            taken[rank] += count[t]
        found.append(torch.stack(rows).mean(0))
    return found


@pytest.mark.parametrize("speeds", [(), (0.5,)])
def test_update_is_previous_rounds_mean_gradient(speeds):
    task = QuadraticTask()
    strategy = ABSSGD(microbatch_size=2, max_microbatches=5)
    record = run_rounds(strategy, task, 3, 6, cluster("10 Mbit/s", speeds))
    counts = [result[0] for result in record.results]
    points = record.results[0][1]
    for result in record.results:
        assert all(map(torch.equal, result[1], points)), "the same weights on all workers"
    gradients = mean_gradients(task, counts, points)
    torch.testing.assert_close(points[1], points[0])  # nothing to apply yet
    for t in range(1, 6):
        torch.testing.assert_close(points[t + 1], points[t] - task.rate * gradients[t - 1])
    torch.testing.assert_close(points[7], points[6] - task.rate * gradients[5])  # nothing is dropped at the end


def test_one_worker_with_one_microbatch_is_delayed_sgd():
    task = QuadraticTask()
    points = run_rounds(ABSSGD(microbatch_size=4, max_microbatches=1), task, 1, 5, cluster()).results[0][1]
    gradients = mean_gradients(task, [[4] * 5], points)
    for t in range(1, 5):
        torch.testing.assert_close(points[t + 1], points[t] - task.rate * gradients[t - 1], rtol=0, atol=1e-15)


def count_samples(strategy, place, workers=4, steps=8):
    training = Trainer(strategy=strategy, task=Digits(), steps=steps, batch=64, evaluate=False)
    record = ENGINE.run(training, place, workers=workers)
    return record, [sum(step.values["samples"] for step in log.steps[2:]) for log in record.logs]


@pytest.mark.extended
def test_sample_counts_are_proportional_to_speed():
    _, samples = count_samples(ABSSGD(microbatch_size=4, min_microbatches=1), cluster())
    assert len(set(samples)) == 1
    _, (slow, *fast) = count_samples(ABSSGD(microbatch_size=4, min_microbatches=1), cluster(speeds=(0.5,)))
    assert len(set(fast)) == 1 and fast[0] / slow == pytest.approx(2, abs=0.35)


@pytest.mark.parametrize("rate", ["10 Mbit/s", "3 Mbit/s"])
def test_default_batches_follow_speed_on_slow_networks(rate):
    workload = task_workload(Digits())
    spec = RunSpec(workload=workload, cluster=cluster(rate, (0.5,)), strategy=ABSSGD(), ranks=2, batch=16)
    record = run_on_meta_tensors(spec, steps=2)
    slow, fast = (log.steps[-1].values["samples"] for log in record.logs)
    assert fast / slow == pytest.approx(2, abs=0.3)

    last_step = record.logs[0].steps[-1]
    predicted = CostModel.of(ABSSGD()).step_cost(workload, spec.placement(), 16)
    assert predicted.step_time == pytest.approx(last_step.end - last_step.begin, rel=0.1)
    assert predicted.compute > 0.85 * predicted.step_time


def test_a_round_reads_the_data_at_most_once():
    _, samples = count_samples(ABSSGD(microbatch_size=32), cluster("1 Mbit/s"), steps=3)
    assert 0 <= sum(samples) - Digits().num_train_samples() < 4 * 32


def test_rounds_end_if_compute_takes_no_time():
    training = Trainer(strategy=ABSSGD(microbatch_size=2), task=QuadraticTask(), steps=3, batch=8, evaluate=False)
    record = SimulatedEngine(compute=ConstantCompute(0.0)).run(training, cluster(), workers=2)
    assert [step.values["samples"] for step in record.logs[0].steps] == [4, 4, 4]


@pytest.mark.extended
def test_unequal_workers_hardly_wait():
    """The devices have speeds 1, 1 and 0.5."""
    for micro_batch, most in ((1, 0.03), (4, 0.12)):
        record, _ = count_samples(ABSSGD(microbatch_size=micro_batch), cluster(speeds=(0.5,)), workers=3)
        for rank in compute_run_time_breakdown(record).ranks:
            idle = sum(step.times.wait + step.times.exposed_communication for step in rank.steps[2:])
            assert idle <= most * sum(step.times.time for step in rank.steps[2:])


def test_one_step_delay_halves_stable_learning_rate():
    def end(rate):
        points = run_rounds(
            ABSSGD(microbatch_size=2, max_microbatches=1), QuadraticTask(rate=rate), 1, 80, cluster()
        ).results[0][1]
        return (points[-1] - 1).abs().max().item()

    assert end(0.9) < 2 and end(1.1) > 10


@pytest.mark.extended
@pytest.mark.parametrize(
    ("rate", "lr_scale", "is_stable"), [(0.05, "1", True), (0.15, "1", False), (0.15, "none", True)]
)
def test_delay_with_momentum_is_stable_only_below_one_minus_momentum(rate, lr_scale, is_stable):
    task = quadratic.Quadratic(weights=(1.0,), rate=rate, momentum=0.9, spread=0.0)
    (models,) = quadratic.history(f"abs_sgd:microbatch_size=1,lr_scale={lr_scale}", task, 60).x
    assert (max(model.norm() for model in models[-20:]) < models[0].norm()) == is_stable


def test_a_round_has_at_least_the_global_batch():
    record, _ = count_samples(ABSSGD(microbatch_size=2), cluster("10 Gbit/s", speeds=(0.5,)), steps=3)
    for log in record.logs:
        assert all(step.values["samples"] >= 64 / 4 for step in log.steps)


@pytest.mark.extended
def test_cost_model_is_close_to_simulation():
    place = cluster("100 Mbit/s")
    strategy = ABSSGD(microbatch_size=4)
    record, _ = count_samples(strategy, place)
    steps = record.logs[0].steps
    measured = (steps[-1].end - steps[1].end) / (len(steps) - 2)
    form = CostModel.of(strategy).step_cost(task_workload(Digits()), Placement(place, 4), 64)
    assert form.step_time == pytest.approx(measured, rel=0.1)


@pytest.mark.extended
def test_throughput_counts_the_samples_of_a_round():
    """The workers never wait, so they process about as many samples per second as they would without a network."""
    options = {"task": "digits", "cluster": cluster("10 Mbit/s"), "batch": 16}
    alone = gt.Run(**options | {"batch": 8}, workers=1).predict()
    run = gt.Run(**options, strategy="abs_sgd", workers=2)
    trained = gt.train(**options, strategy="abs_sgd", workers=2, steps=3, engine="simulated", evaluate=False)
    assert trained.timing.measured_samples > 4 * trained.setup.batch
    for result in (run.predict(), run.predict(simulate=True), trained):
        assert result.throughput == pytest.approx(2 * alone.throughput, rel=0.2)
    assert run.predict().mfu == pytest.approx(alone.mfu, rel=0.2)


def test_nonfinite_loss_and_invalid_options_raise():
    training = Trainer(
        strategy=ABSSGD(microbatch_size=2, max_microbatches=2), task=InfiniteLossTask(rank=1, step=2), steps=5, batch=6
    )
    with pytest.raises(NonFiniteLossError) as caught:
        ENGINE.run(training, cluster(), workers=3)
    assert caught.value.rank == 1
    with pytest.raises(StrategyError, match="max_microbatches"):
        ABSSGD(min_microbatches=3, max_microbatches=2)
    for rate in (0.0, -0.5, float("nan")):
        with pytest.raises(StrategyError, match=f"lr_scale={rate}"):
            ABSSGD(lr_scale=rate)

    class Half(IntegerGradTask):
        def build_model(self, seed):
            return super().build_model(seed).half()

    with pytest.raises(StrategyError, match="float32"):
        train(ENGINE, ABSSGD(), Half(), 2)


def test_workers_agree_with_unused_frozen_and_tied_parameters():
    results = train(ENGINE, ABSSGD(microbatch_size=2, max_microbatches=2), IntegerGradTask(awkward=True), 3)
    assert all(map(torch.equal, results[0]["weights"], results[2]["weights"]))
    assert not torch.equal(results[0]["weights"][0], IntegerGradTask(awkward=True).build_model(0).tensors[0])


@pytest.mark.extended
@pytest.mark.multi
def test_loss_decreases_on_real_processes():
    from geartrain.runtime.real.engine import RealEngine

    strategy = ABSSGD(microbatch_size=8, max_microbatches=4, lr_scale=1.0)  # the default hardly moves in 60 steps
    training = Trainer(strategy=strategy, task=Digits(), steps=60, batch=64)
    record = RealEngineAdapter(RealEngine()).run(training, cluster(), workers=2)
    first, second = record.results[:2]
    assert first.losses[-1] < first.losses[0] and len(second.losses) == 60
