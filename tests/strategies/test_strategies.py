"""Tests of strategy-specific errors, and of `ddp` against PyTorch's DDP."""

import pytest
import torch
from torch import nn

from geartrain.common.errors import StrategyError
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.models.tracing.tracer import task_workload
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from tests.conformance.harness import StepRunner, run
from tests.conformance.tasks import CurveFitTask, IntegerGradTask

CLUSTER = load_cluster("ethernet-10g")


class WithOptimizer(IntegerGradTask):
    """The golden task with another optimizer."""

    def __init__(self, kind):
        super().__init__()
        object.__setattr__(self, "kind", kind)

    def build_optimizer(self, model):
        return self.kind(model.parameters())


class TwoTypes(IntegerGradTask):
    """The golden task with a second data type."""

    def build_model(self, seed):
        model = super().build_model(seed)
        model.extra = nn.Parameter(torch.zeros(3, dtype=torch.float64))
        return model


def ddp_loop(task, steps):
    """A `main(ctx)` in which DDP does the work of `ddp`."""

    def main(ctx):
        model = nn.parallel.DistributedDataParallel(task.build_model(0), process_group=ctx.workers)
        optimizer = task.build_optimizer(model)
        batches = task.batches(ctx.rank, ctx.num_workers, 8, seed=3)
        for _ in range(steps):
            optimizer.zero_grad()
            task.batch_loss(model, batches.take()).backward()
            optimizer.step()
        return [p.detach().clone() for p in model.module.parameters()]

    return main


def test_synchronous_equals_ddp_with_two_workers():
    task, engine = CurveFitTask(), SimulatedEngine()
    theirs = engine.run(ddp_loop(task, 5), CLUSTER, workers=2).results[0]
    ours = run(engine, StepRunner(parse("ddp"), task, 5, 8), 2).results[0]["weights"]
    assert all(torch.equal(a, b) for a, b in zip(ours, theirs, strict=True))


def test_single_rejects_several_workers():
    with pytest.raises(StrategyError, match="not in 2"):
        parse("single").roles(2)
    with pytest.raises(StrategyError, match="not in 2"):
        CostModel.of(parse("single")).step_cost(task_workload(IntegerGradTask()), Placement(CLUSTER, 2), 8)


@pytest.mark.parametrize("text", ["parameter_server:servers=2", "peer_to_peer"])
def test_flat_shards_reject_non_elementwise_optimizers(text):
    with pytest.raises(StrategyError, match="Adafactor does not update element by element"):
        run(SimulatedEngine(), StepRunner(parse(text), WithOptimizer(torch.optim.Adafactor), 1, 8), 2)


@pytest.mark.parametrize("text", ["parameter_server", "parameter_server:partition=tensors"])
def test_servers_reject_lbfgs(text):
    with pytest.raises(StrategyError, match="LBFGS evaluates the loss several times"):
        run(SimulatedEngine(), StepRunner(parse(text), WithOptimizer(torch.optim.LBFGS), 1, 8), 2)


@pytest.mark.parametrize("text", ["fsdp", "parameter_server"])
def test_lbfgs_error_does_not_suggest_another_strategy(text):
    with pytest.raises(StrategyError, match=r"use a first-order optimizer$"):
        parse(text).check_task(WithOptimizer(torch.optim.LBFGS), 2)


@pytest.mark.parametrize("text", ["parameter_server", "parameter_server:servers=2,partition=tensors"])
def test_per_tensor_partition_supports_adafactor(text):
    strategy, task = parse(text), WithOptimizer(torch.optim.Adafactor)
    served = run(SimulatedEngine(), StepRunner(strategy, task, 2, 8), 2).results[0]["weights"]
    plain = run(SimulatedEngine(), StepRunner(parse("ddp"), task, 2, 8), 2).results[0]["weights"]
    assert all(torch.equal(a, b) for a, b in zip(served, plain, strict=True))


@pytest.mark.parametrize("text", ["parameter_server", "peer_to_peer", "peer_to_peer:kind=broadcast"])
def test_flat_shards_reject_mixed_dtypes(text):
    with pytest.raises(StrategyError, match=r"float32 on cpu, torch.float64 on cpu"):
        run(SimulatedEngine(), StepRunner(parse(text), TwoTypes(), 1, 8), 2)


def test_placement_without_servers_raises():
    with pytest.raises(StrategyError, match=r"needs 2 service\(s\)"):
        CostModel.of(parse("parameter_server:servers=2")).step_cost(
            task_workload(IntegerGradTask()), Placement(CLUSTER, 2), 8
        )


def test_slowest_worker_determines_cost():
    slow = CLUSTER.model_validate({**CLUSTER.model_dump(), "overrides": {"nodes": [{"node": 1, "speed": 0.5}]}})
    workload = task_workload(CurveFitTask())
    usual, slower = (
        CostModel.of(parse("ddp")).step_cost(workload, Placement(cluster, 2), 8).compute for cluster in (CLUSTER, slow)
    )
    assert slower == pytest.approx(2 * usual)
