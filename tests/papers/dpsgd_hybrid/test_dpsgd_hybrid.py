"""Tests of hybrid DPSGD (arXiv 2210.02882) and of HOGWILD! (arXiv 1106.5730) within its machines."""

from dataclasses import dataclass
from itertools import pairwise

import pytest
import torch

from geartrain.core.task.batch import Batch
from geartrain.simulator.compute.models import DEFAULT_COMPUTE
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.workloads import get_workload
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.prediction.simulated import run_on_meta_tensors
from geartrain.strategies import parse
from tests.conformance.cases import SIMULATED, real_engine
from tests.conformance.harness import StepRunner, run, sent_per_step
from tests.conformance.tasks import CurveFitTask
from tests.papers.daso.test_daso import ONE_NODE, PAIRS
from tests.strategies.quadratic import Quadratic, QuadraticBatches, history, target

EXACT = {"rtol": 1e-12, "atol": 1e-12}
FOUR = (1 / 4,) * 4


def test_one_worker_per_machine_equals_async_sgd():
    task = Quadratic(weights=FOUR)
    result, server = (history(text, task, 6) for text in ("dpsgd_hybrid:period=1", "async_sgd:lr_schedule=static"))
    for actual, other in zip(result.end, server.end, strict=True):
        torch.testing.assert_close(actual, other, **EXACT)


def test_server_has_no_effect_on_one_machine():
    """The period then only determines when workers wait for each other."""
    synced, unsynced = (
        history(f"dpsgd_hybrid:period={n}", Quadratic(weights=FOUR), 6, ONE_NODE, DEFAULT_COMPUTE) for n in (1, 100)
    )
    torch.testing.assert_close(synced.end[0], unsynced.end[0], **EXACT)


@dataclass(frozen=True)
class ConstantGradientTask(Quadratic):
    """Task in which one step of all workers together lowers every weight by `rate`."""

    def batch_loss(self, model, batch):
        return model.x.sum()


@pytest.mark.parametrize("machines", [ONE_NODE, PAIRS], ids=["one", "pairs"])
def test_no_update_is_lost(machines):
    """Nothing is rounded, so the last model tells how many steps are in it."""
    run = history("dpsgd_hybrid:period=3", ConstantGradientTask(weights=FOUR), 7, machines)
    assert all(torch.equal(end, run.x[0][0] - 7 * run.task.rate) for end in run.end)


@pytest.mark.parametrize(("machines", "updates"), [(ONE_NODE, [1, 1.5, 1.75, 1.875]), (PAIRS, [1, 1.5, 1, 1.5])])
def test_momentum_restarts_in_each_round_only_with_several_machines(machines, updates):
    run = history("dpsgd_hybrid:period=2", ConstantGradientTask(weights=FOUR, momentum=0.5), 4, machines)
    assert torch.equal(run.end[0], run.x[0][0] - sum(updates) * run.task.rate)


@dataclass(frozen=True)
class DisjointCoordinatesTask(Quadratic):
    """Task in which worker i changes only coordinate i."""

    def batch_loss(self, model, batch):
        return (0.5 * (model.x - batch.inputs).square() * batch.targets).sum()

    def batches(self, rank, num_workers, batch, seed):
        return OneHotBatches(self, rank)


class OneHotBatches(QuadraticBatches):
    def take(self, num_samples=None):
        batch = super().take()
        return Batch.pair(batch.inputs, torch.eye(3, dtype=torch.float64)[self.rank : self.rank + 1], batch.weight)


def test_updates_of_disjoint_coordinates_do_not_interfere():
    task = DisjointCoordinatesTask(weights=(1 / 4, 1 / 4, 1 / 2))
    run = history("dpsgd_hybrid:period=2", task, 6, ONE_NODE)
    for worker, weight in enumerate(task.weights):
        alone = run.x[0][0][worker].clone()
        for step in range(6):
            alone -= task.rate * weight * (alone - target(task, worker, step)[worker])
        torch.testing.assert_close(run.end[0][worker], alone, **EXACT)


def test_push_staleness_equals_number_of_other_machines():
    record = run(SIMULATED, StepRunner(parse("dpsgd_hybrid:period=2"), CurveFitTask(), steps=24, batch=8), 4)
    ages = [age for step in record.logs[4].steps for age in step.values["staleness"]]
    assert sum(ages[8:]) / len(ages[8:]) == pytest.approx(3, abs=0.2)


def test_intra_node_staleness_is_at_most_number_of_other_workers():
    run = history("dpsgd_hybrid:period=8", ConstantGradientTask(weights=FOUR), 8, ONE_NODE, DEFAULT_COMPUTE)
    seen = [[4 * (run.x[0][0] - x)[0].item() / run.task.rate for x in steps] for steps in run.x]
    missed = [after - before - 1 for steps in seen for before, after in pairwise(steps)]
    assert 0 < sum(missed) / len(missed) <= 3


def test_longer_periods_send_less():
    def sent(period):
        main = StepRunner(parse(f"dpsgd_hybrid:period={period}"), CurveFitTask(), steps=12, batch=8)
        return sum(traffic.nbytes for traffic in sent_per_step(run(SIMULATED, main, 4, cluster=PAIRS), 12)[:4])

    size = sum(parameter.nbytes for parameter in CurveFitTask().build_model(0).parameters())
    assert [sent(period) for period in (1, 3)] == pytest.approx([2 * size, 2 * size / 3])


@pytest.mark.parametrize(("machines", "period"), [(PAIRS, 4), (ONE_NODE, 1)], ids=["pairs", "one"])
def test_round_time_matches_cost_model(machines, period):
    strategy = parse(f"dpsgd_hybrid:period={period}")
    workload = get_workload("alexnet")
    steps = 2 * period + 1
    spec = RunSpec(workload=workload, cluster=machines, strategy=strategy, ranks=4, batch=512)
    marks = run_on_meta_tensors(spec, steps).logs[0].steps
    cost = CostModel.of(strategy).step_cost(workload, spec.placement(), 512, spec.framework_compute_model)
    assert cost.step_time == pytest.approx((marks[2 * period].begin - marks[period].begin) / period, rel=0.01)
    assert (
        sum(sent.nbytes for sent in cost.sent[:4])
        == len({*spec.placement().nodes[:4]}) * workload.gradient_bytes / period
    )


@pytest.mark.multi
def test_real_processes_share_the_memory_of_their_machine():
    """All workers end with the same model, which differs from the initial one."""
    record = run(
        real_engine(), StepRunner(parse("dpsgd_hybrid:period=2"), CurveFitTask(), steps=5, batch=8), 4, cluster=PAIRS
    )
    first, *others = (result["weights"] for result in record.results[:4])
    assert all(torch.equal(actual, other) for weights in others for actual, other in zip(first, weights, strict=True))
    assert not torch.equal(first[0], next(CurveFitTask().build_model(0).parameters()))
