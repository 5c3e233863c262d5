"""APAM in shared memory against PyTorch's AMSGrad, and its cost model against the simulation."""

from dataclasses import dataclass

import pytest
import torch

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.papers.apam.method import APAM, AMSGradUpdateRule
from geartrain.papers.shared.cpu_clusters import xeon_machines
from geartrain.papers.shared.fingerprint import strategy_fingerprint
from geartrain.papers.shared.lab import FullSizeJob, Lab
from geartrain.papers.shared.setups import uniform_workload
from geartrain.simulator.cluster import load_cluster
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, Roofline
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance import harness
from tests.conformance.cases import real_engine
from tests.conformance.tasks import CurveFitTask
from tests.strategies.quadratic import Point, Quadratic, target

MACHINE = xeon_machines(cores=16, bandwidth="10 Gbit/s", latency="50 us")
LOCAL = load_cluster("local")
# PyTorch puts eps elsewhere, so only a tiny one gives the same rule.
SHARED = APAM(shared_memory=True, lr=0.1, eps=1e-30)


def torch_amsgrad(steps, gradient):
    """Return the final model. `gradient` maps the list of all models so far to the next gradient."""
    model = Point()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1, eps=1e-30, amsgrad=True)
    models = [model.x.detach().clone()]
    for _ in range(steps):
        model.x.grad = gradient(models)
        optimizer.step()
        models.append(model.x.detach().clone())
    return models[-1]


@pytest.mark.parametrize(("workers", "cluster"), [(1, MACHINE), (4, MACHINE), (2, LOCAL)])
def test_updates_are_torch_amsgrad_on_delayed_gradients(workers, cluster, monkeypatch):
    task = Quadratic(weights=(1 / workers,) * workers)
    rank_by_rule = {}
    order = []
    apply = AMSGradUpdateRule.apply

    def logged_apply(rule, lr_factor):
        order.append(rank_by_rule[rule])
        apply(rule, lr_factor)

    def main(ctx):
        worker = SHARED.bind(ctx, task)
        rank_by_rule[worker._optimizer.rule] = ctx.rank
        batches = task.batches(ctx.rank, workers, workers, 0)
        delays = [worker.step(batches).staleness for _ in range(6)]
        worker.finish()
        return delays, worker.model.x.detach()

    monkeypatch.setattr(AMSGradUpdateRule, "apply", logged_apply)
    results = SimulatedEngine(DEFAULT_COMPUTE).run(main, cluster, workers=workers).results

    def delayed_gradient(models):
        index = len(models) - 1
        rank = order[index]
        step = order[:index].count(rank)
        delays, _ = results[rank]
        return models[index - delays[step]] - target(task, rank, step)

    assert len(order) == 6 * workers
    assert (max(max(delays) for delays, _ in results) > 0) == (workers > 1)
    for _, final in results:
        torch.testing.assert_close(final, torch_amsgrad(len(order), delayed_gradient), rtol=1e-12, atol=1e-12)


def test_one_worker_equals_the_server_bit_for_bit():
    shared, served = (
        harness.train(SimulatedEngine(), APAM(shared_memory=value), CurveFitTask(), 1)[0]["weights"]
        for value in (True, False)
    )
    assert all(map(torch.equal, shared, served))


@dataclass(frozen=True)
class ConstantGradientTask(Quadratic):
    def batch_loss(self, model, batch):
        return model.x.sum()


@pytest.mark.extended
@pytest.mark.multi
def test_real_processes_lose_no_update():
    """All gradients are equal, so the result does not depend on their order, but on each change of the state."""
    runner = harness.StepRunner(SHARED, ConstantGradientTask(), steps=200, batch=2)
    expected = torch_amsgrad(400, lambda models: torch.ones_like(models[0]))
    for result in harness.run(real_engine(), runner, 2, cluster=LOCAL).results:
        torch.testing.assert_close(result["weights"][0], expected, rtol=1e-12, atol=1e-12)


@pytest.mark.extended
def test_resuming_changes_no_bit_and_may_add_workers(tmp_path):
    options = {"strategy": "apam:shared_memory=true", "cluster": MACHINE, "engine": "simulated", "batch": 12}
    options |= {"task": CurveFitTask(), "checkpoint_every": 3}
    whole = gt.train(workers=3, steps=6, out=tmp_path / "whole", **options)
    gt.train(workers=3, steps=3, out=tmp_path / "parts", **options)
    resumed = gt.train(workers=3, steps=6, out=tmp_path / "parts", resume=True, **options)
    assert all(map(torch.equal, resumed.model.parameters(), whole.model.parameters()))
    assert gt.train(workers=4, steps=8, out=tmp_path / "parts", resume=True, **options).resumed_from == 6


@pytest.mark.parametrize(("workers", "waits"), [(2, False), (12, True)])
def test_cost_model_matches_the_simulation(workers, waits):
    workload = uniform_workload("four megabytes", parameters=1_000_000, forward_flop=1e9)
    job = FullSizeJob(workload=workload, cluster=MACHINE, workers=workers, batch=workers, compute=Roofline())
    predicted = predict(job.spec(SHARED))
    assert predicted.step_time == pytest.approx(Lab("default").simulate(job, SHARED, steps=6).step_time, rel=0.05)
    assert (predicted.wait > 0) == waits
    assert predicted.bytes_per_rank == 0


@pytest.mark.extended
def test_the_fingerprint_is_taken_on_one_machine():
    assert strategy_fingerprint("apam:shared_memory=true")["bytes that a worker sends in a step"] == 0


def test_several_machines_and_injected_delays_are_refused():
    job = FullSizeJob(workload="alexnet", cluster=MACHINE, workers=17, batch=17)
    with pytest.raises(StrategyError, match="one machine, but they are on 2"):
        predict(job.spec(SHARED))
    with pytest.raises(StrategyError, match="one machine, but they are on 3"):
        harness.run(SimulatedEngine(), Trainer(strategy=SHARED, task=CurveFitTask(), steps=1, batch=6), 3)
    with pytest.raises(StrategyError, match="max_delay"):
        APAM(shared_memory=True, max_delay=2)
