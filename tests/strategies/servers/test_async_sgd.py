"""Tests of asynchronous SGD: trajectories, staleness bounds, stability, timing and worker failure."""

import math
import signal
import statistics
from dataclasses import dataclass, replace

import pytest
import torch
from torch import nn

from geartrain.checkpoint.files import latest_checkpoint
from geartrain.common.errors import NonFiniteLossError, RankFailed, StrategyError
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.core.trace.time_breakdown import compute_run_time_breakdown
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.overrides import NodeOverride, Overrides
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, Roofline
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.engine import RealEngineAdapter
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies import parse
from geartrain.strategies.servers import asynchronous
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance import harness
from tests.conformance.resuming import DropoutTask, history
from tests.conformance.resuming import train as train_saved
from tests.conformance.tasks import CurveFitTask, InfiniteLossTask, IntegerGradTask
from tests.strategies import quadratic
from tests.strategies.crashing_task import CrashingTask

CLUSTER = load_cluster("ethernet-1g")
UNEQUAL = CLUSTER.model_copy(
    update={
        "overrides": Overrides(
            nodes=(NodeOverride(node="all", jitter=0.2), NodeOverride(node="node-1", speed=0.0001)),
        )
    }
)


def run(text, task, workers, steps, *, batch=12, cluster=CLUSTER, compute=None, meta=False):
    strategy = parse(text)
    main = Trainer(strategy=strategy, task=task, steps=steps, batch=batch)
    services = strategy.roles(workers).services
    return SimulatedEngine(compute).run(main, cluster, workers=workers, services=services, meta=meta)


def ages(record):
    return [age for mark in record.logs[-1].steps for age in mark.values["staleness"]]


def dropped(record):
    return [age for mark in record.logs[-1].steps for age in mark.values.get("dropped", ())]


def weights_of(text, task, workers, **options):
    return harness.train(SimulatedEngine(), parse(text), task, workers, **options)[0]["weights"]


# 1. W = 1 is serial, K = W synchronous


@pytest.mark.parametrize("step", ["constant", "static", "per_update"])
def test_one_worker_is_the_serial_trajectory(step):
    serial = harness.plain_loop(CurveFitTask(), steps=6, batch=8)
    actual = weights_of(f"async_sgd:lr_schedule={step}", CurveFitTask(), 1, steps=6)
    assert all(map(torch.equal, actual, serial))


@pytest.mark.parametrize("workers", [2, 3, 5])
def test_waiting_for_all_gradients_equals_parameter_server(workers):
    """The synchronous server sums in the same order, so the match is exact, even with unequal batches."""
    actual = weights_of("async_sgd:grads_per_update=none", CurveFitTask(), workers, steps=6)
    other = weights_of("parameter_server:partition=tensors", CurveFitTask(), workers, steps=6)
    assert all(map(torch.equal, actual, other))


def test_unused_frozen_and_tied_parameters():
    actual = weights_of("async_sgd", IntegerGradTask(awkward=True), 1)
    assert all(map(torch.equal, actual, harness.plain_loop(IntegerGradTask(awkward=True), steps=4, batch=8)))
    assert len(weights_of("async_sgd", IntegerGradTask(awkward=True), 3)) == len(actual)


# 2. A recorded schedule replayed gives the same trajectory


def test_replaying_the_schedule_of_delays_by_hand_gives_the_trajectory():
    """From the versions that gradients were computed at, all else follows: w_{t+1} = w_t - rate * g(w_{t - tau_t})."""
    record = run("async_sgd:lr_schedule=constant", ScalarQuadratic(), 3, 8, batch=3)
    path = [ScalarQuadratic.start]
    for delay in ages(record):
        path.append(path[-1] - ScalarQuadratic().rate * path[len(path) - 1 - delay])
    assert len(path) == 25
    assert record.results[0].metrics["x"] == pytest.approx(path[-1], rel=1e-5)


@pytest.fixture
def updates(monkeypatch):
    """The server's log: for each update, (worker, version of its model, gradient) of its gradients, and the model."""
    found = []
    update_with = asynchronous.AsyncServerService._apply_worker_gradients

    def logged(server, group):
        used = [(worker, server._worker_versions[worker], server._pushed_gradients[worker].clone()) for worker in group]
        update_with(server, group)
        found.append((used, server._flat.clone()))

    monkeypatch.setattr(asynchronous.AsyncServerService, "_apply_worker_gradients", logged)
    return found


def flat(tensors):
    return torch.cat([tensor.detach().reshape(-1) for tensor in tensors])


def load(parameters, values):
    parts = values.split([parameter.numel() for parameter in parameters])
    return [part.view_as(parameter).clone() for parameter, part in zip(parameters, parts, strict=True)]


@pytest.mark.parametrize(
    ("text", "factor"),
    [
        ("async_sgd:lr_schedule=constant", lambda t, tau: 1),
        ("async_sgd:grads_per_update=3,lr_schedule=decaying", lambda t, tau: 1 / (1 + 1) / t),
        ("async_sgd:grads_per_update=2,lr_schedule=per_update", lambda t, tau: 1 / max(1, tau)),
    ],
)
def test_replaying_gradient_log_reproduces_run_exactly(text, factor, updates, monkeypatch):
    """Gradients are recomputed at the model of the version they name, and applied by a loop without any server."""
    workers = 5
    batch = 17
    task = CurveFitTask()
    gather = parse(text).grads_per_update
    taken_by_rank = [[] for _ in range(workers)]
    take = ShardedBatches.take

    def logged_take(batches):
        taken = take(batches)
        taken_by_rank[batches._rank].append(taken)
        return taken

    monkeypatch.setattr(ShardedBatches, "take", logged_take)
    run(text, task, workers, 6, batch=batch, cluster=UNEQUAL, compute=DEFAULT_COMPUTE)
    model = task.build_model(0)
    parameters = list(model.parameters())
    optimizer = task.build_optimizer(torch.nn.ParameterList(parameters))
    worker = task.build_model(0)
    versions = [flat(parameters)]
    for t, (used, after) in enumerate(updates, start=1):
        for rank, version, gradient in used:
            for parameter, values in zip(worker.parameters(), load(parameters, versions[version]), strict=True):
                parameter.data = values
                parameter.grad = None
            taken = taken_by_rank[rank].pop(0)
            loss = task.batch_loss(worker, taken)
            loss.backward(gradient=torch.full_like(loss, taken.weight * workers / gather))
            assert torch.equal(flat(p.grad for p in worker.parameters()), gradient)
        total = used[0][2].clone()
        for _, _, gradient in used[1:]:
            total += gradient
        total *= gather / len(used)  # at the end fewer workers are left than are gathered
        for parameter, gradient in zip(parameters, load(parameters, total), strict=True):
            parameter.grad = gradient
        optimizer.param_groups[0]["lr"] = task.rate * factor(t, max(t - 1 - version for _, version, _ in used))
        optimizer.step()
        versions.append(flat(parameters))
        assert torch.equal(versions[-1], after)
    assert sum(len(used) for used, _ in updates) == 6 * workers


# 3. Mean staleness


@pytest.mark.extended
@pytest.mark.parametrize("cluster", [CLUSTER, UNEQUAL], ids=["equal", "unequal"])
@pytest.mark.parametrize("workers", [2, 4])
def test_mean_staleness_is_one_less_than_the_workers(cluster, workers):
    # With launch latencies, the slow worker would not finish a step before the others have ended.
    record = run("async_sgd", CurveFitTask(), workers, 40, cluster=cluster, compute=Roofline())
    found = ages(record)
    assert len(found) == 40 * workers
    # The first gradients are younger, and at the end, where fast workers have finished, so are those of slow ones.
    until = min(log.steps[-1].end for log in record.logs[:workers])
    training = [age for mark in record.logs[-1].steps if mark.end <= until for age in mark.values["staleness"]]
    updates = len(training)
    assert abs(statistics.fmean(training) - (workers - 1)) <= 2 * workers * (workers - 1) / updates
    if cluster is CLUSTER:
        assert set(found[workers:-workers]) == {workers - 1}


# 4. The boundary of stability on x^2 / 2


@dataclass(frozen=True)
class ScalarQuadratic(Task):
    """x^2 / 2 from x = 1, with the gradient x; constant delay W - 1 with equal workers."""

    name = "lined"
    source = "made for tests"
    start = 1.0

    rate: float = 0.1

    def build_model(self, seed):
        model = nn.Linear(1, 1, bias=False)
        nn.init.constant_(model.weight, self.start)
        return model

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=self.rate)

    def batch_loss(self, model, batch):
        return 0.5 * model(torch.ones(1)).pow(2).sum()

    def evaluate(self, model):
        return {"x": model.weight.item()}

    def batches(self, rank, num_workers, batch, seed):
        return _DummyBatches(1 / num_workers)


@dataclass(frozen=True)
class _DummyBatches:
    weight: float

    def take(self, num_samples=None):
        return Batch.pair(torch.zeros(1), torch.zeros(1), self.weight)

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        return


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 1, 3])
def test_stability_boundary_matches_theory(delay):
    boundary = 2 * math.sin(math.pi / (2 * (2 * delay + 1)))
    steps = 300
    below, above = (
        abs(
            run(
                "async_sgd:lr_schedule=constant",
                ScalarQuadratic(rate=share * boundary),
                delay + 1,
                steps,
                batch=delay + 1,
            )
            .results[0]
            .metrics["x"]
        )
        for share in (0.97, 1.03)
    )
    assert below < 0.5 < 1.5 < above


# Staleness bounds and backup workers


def test_dropping_enforces_staleness_bound():
    record = run("async_sgd:max_staleness=1", CurveFitTask(), 4, 10)
    assert max(ages(record)) <= 1 and min(dropped(record)) > 1
    assert len(ages(record)) + len(dropped(record)) == 40


@pytest.mark.extended
@pytest.mark.parametrize("gather", [1, 2])
def test_blocking_enforces_staleness_bound_without_drops(gather):
    bound = 3 if gather == 1 else 1
    loose = run(f"async_sgd:grads_per_update={gather}", CurveFitTask(), 4, 20, cluster=UNEQUAL, compute=DEFAULT_COMPUTE)
    record = run(
        f"async_sgd:grads_per_update={gather},max_staleness={bound},on_stale=block",
        CurveFitTask(),
        4,
        20,
        cluster=UNEQUAL,
        compute=DEFAULT_COMPUTE,
    )
    assert max(ages(loose)) > bound >= max(ages(record))
    assert not dropped(record) and len(ages(record)) == 80


def test_backup_workers_drop_slowest_gradient():
    """With W - 1 gradients per update and max_staleness = 0, the slow worker's gradients are dropped."""
    record = run(
        "async_sgd:grads_per_update=3,max_staleness=0", CurveFitTask(), 4, 10, cluster=UNEQUAL, compute=DEFAULT_COMPUTE
    )
    assert set(ages(record)) == {0} and dropped(record)


def test_invalid_options_raise():
    with pytest.raises(StrategyError, match="grads_per_update=4"):
        parse("async_sgd:grads_per_update=5").roles(4)
    with pytest.raises(StrategyError, match="max_staleness=3"):
        parse("async_sgd:max_staleness=2,on_stale=block").roles(4)
    with pytest.raises(StrategyError, match="max_staleness"):
        parse("async_sgd:on_stale=block")


@pytest.mark.extended
def test_lr_schedules_scale_with_staleness():
    """One update of size rate * factor on x: the first gradient is 1 everywhere."""
    for text, factor in [
        ("async_sgd:lr_schedule=constant", 1),
        ("async_sgd:lr_schedule=static", 1 / 4),
        ("async_sgd:lr_schedule=static,max_staleness=1", 1 / 2),
        ("async_sgd:lr_schedule=per_update", (1 + 1 + 1 / 2 + 1 / 3) / 4),
        ("async_sgd:lr_schedule=decaying", (1 + 1 / 2 + 1 / 3 + 1 / 4) / 16),
    ]:
        record = run(text, ScalarQuadratic(rate=0.01), 4, 1, batch=4)
        used = len(ages(record))
        assert record.results[0].metrics["x"] == pytest.approx(1 - 0.01 * factor * used, rel=1e-5)


@pytest.mark.parametrize(("momentum", "factor"), [(0.0, 1 / 4), (0.5, 1 / 7)])
def test_default_rate_falls_with_momentum(momentum, factor):
    task = quadratic.Quadratic(weights=(1 / 4,) * 4, momentum=momentum)
    expected = quadratic.history("async_sgd:lr_schedule=constant", replace(task, rate=factor * task.rate), 3)
    torch.testing.assert_close(quadratic.history("async_sgd", task, 3).end, expected.end)


# Cost


@pytest.mark.extended
@pytest.mark.parametrize(
    ("workload", "workers", "bound"),
    [("resnet50", 2, "computing"), ("resnet50", 12, "the link")],
)
@pytest.mark.parametrize("text", ["async_sgd", "apam"])
def test_cost_model_matches_simulation(text, workload, workers, bound):
    task = TimingOnlyTask(get_workload(workload))
    cluster = load_cluster("ethernet-10g")
    strategy = parse(text)
    batch = 32 * workers
    form = CostModel.of(strategy).step_cost(
        get_workload(workload), Placement(cluster, workers, strategy.roles(workers).services), batch
    )
    record = run(text, task, workers, 8, batch=batch, cluster=cluster, compute=DEFAULT_COMPUTE, meta=True)
    found = [
        step.times.time for rank in compute_run_time_breakdown(record).ranks[:workers] for step in rank.steps[2:-1]
    ]
    assert statistics.fmean(found) == pytest.approx(form.step_time, rel=0.03)
    alone = form.compute + 2 * 102.2e6 / 1.2e9
    assert (form.step_time > 1.5 * alone) == (bound == "the link")


def test_a_step_sends_eight_bytes_for_each_parameter():
    workload = get_workload("resnet50")
    strategy = parse("async_sgd")
    sent = CostModel.of(strategy).step_cost(workload, Placement(CLUSTER, 4, strategy.roles(4).services), 64).sent
    assert [(one.nbytes, one.messages) for one in sent[:4]] == [(4 * workload.num_parameters, 1)] * 4
    assert (sent[4].nbytes, sent[4].messages) == (16 * workload.num_parameters, 4)


# Termination and resuming


@pytest.mark.parametrize("text", ["async_sgd", "async_sgd:grads_per_update=2", "apam"])
def test_nonfinite_loss_stops_all_workers_within_two_steps(text):
    ends = {}
    training = Trainer(strategy=parse(text), task=InfiniteLossTask(rank=1, step=2), steps=9, batch=6)

    def main(ctx):
        try:
            ends[ctx.rank] = training(ctx)
        except NonFiniteLossError as error:
            ends[ctx.rank] = error

    SimulatedEngine().run(main, CLUSTER, workers=3, services=training.strategy.roles(3).services)
    assert (ends[1].rank, ends[1].step) == (1, 2)
    assert {ends[0].nonfinite_step, ends[2].nonfinite_step} <= {2, 3, 4}


def test_all_workers_end_with_final_model():
    results = harness.train(SimulatedEngine(), parse("async_sgd"), CurveFitTask(), 3)
    for other in results[1:3]:
        assert all(map(torch.equal, other["weights"], results[0]["weights"]))


@pytest.mark.extended
@pytest.mark.parametrize(
    "text",
    ["async_sgd:grads_per_update=2,max_staleness=1,on_stale=block", "async_sgd:grads_per_update=2,max_staleness=0"],
)
def test_resumes_exactly_with_several_gradients_per_update(text, tmp_path):
    whole = train_saved(text, tmp_path / "whole", 7, workers=3, task=DropoutTask())
    train_saved(text, tmp_path / "ended", 5, workers=3, task=DropoutTask())
    path = latest_checkpoint(tmp_path / "ended")
    resumed = train_saved(text, tmp_path / "ended", 7, workers=3, task=DropoutTask(), resume=path)
    assert history(resumed) == history(whole)


@pytest.mark.multi
@pytest.mark.parametrize(
    ("text", "number", "reason"),
    [
        ("async_sgd:grads_per_update=2", signal.SIGKILL, "was killed by SIGKILL in step"),
        ("apam", signal.SIGTERM, "was stopped by SIGTERM in step"),
    ],
)
def test_a_real_run_ends_when_a_worker_dies(text, number, reason):
    from geartrain.runtime.real.engine import RealEngine

    strategy = parse(text)
    main = Trainer(strategy=strategy, task=CrashingTask(number=number), steps=10_000, batch=12)
    with pytest.raises(RankFailed, match=reason) as caught:
        RealEngineAdapter(RealEngine(timeout=30)).run(main, CLUSTER, workers=3, services=strategy.roles(3).services)
    assert caught.value.rank == 1
