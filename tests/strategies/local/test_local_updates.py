"""Tests of local SGD, FedAvg, post-local SGD, DiLoCo, and behaviour common to local strategies."""

import os
import threading
from dataclasses import dataclass
from itertools import pairwise

import pytest
import torch
from torch import nn

import geartrain
from geartrain.common.errors import NonFiniteLossError, StrategyError
from geartrain.runtime.real.engine import RealEngine
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.engine import RealEngineAdapter
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.harness import (
    StepRunner,
    assert_resumes_after_every_step,
    assert_resumes_from_any_step,
    run,
    train,
)
from tests.conformance.tasks import CurveFitTask, InfiniteLossTask, IntegerGradTask
from tests.strategies.quadratic import Quadratic, history, plain_trajectory, target
from tests.strategies.round_timing import BATCH, cluster, local_step_time, round_time, workload
from tests.tiers import slow
from tests.trainer.loops import CLUSTER

ALL = [
    "local_sgd:period=2",
    "cocod_sgd:period=2",
    "dasgd:period=2,local_weight=0.5",
    "diloco:period=2,outer_lr=0.5",
    "streaming_diloco:period=6,fragments=2,delay=2,outer_lr=0.5",
    "sparta:density=0.3",
    "daso:period=2",
    "dreamddp:period=2,schedule=even",
    "diloco:period=2,delay=1,codec=int8,block_size=4,error_feedback=true",
    "daso:period=2,codec=bf16,outer_optimizer=adam",
    "dreamddp:period=2,schedule=even,codec=fp16,exchange=all_to_all,outer_optimizer=nesterov",
]
UNEQUAL = Quadratic(weights=(1 / 4, 3 / 4))
EXACT = {"rtol": 1e-13, "atol": 1e-13}


# The rules


def local_steps(x, task, worker, begin, steps):
    """The model of a worker that begins at x and takes plain steps alone."""
    for t in range(begin, begin + steps):
        x = x - task.rate * (x - target(task, worker, t))
    return x


@pytest.mark.parametrize(("weights", "shares"), [("samples", (1 / 4, 3 / 4)), ("equal", (1 / 2, 1 / 2))])
def test_local_sgd_and_fedavg_weight_models_correctly(weights, shares):
    x = history(f"local_sgd:period=3,weights={weights}", UNEQUAL, 7).x
    for begin in (0, 3):
        ends = [local_steps(x[worker][begin], UNEQUAL, worker, begin, 3) for worker in (0, 1)]
        for worker in (0, 1):
            torch.testing.assert_close(x[worker][begin + 3], sum(map(torch.mul, ends, torch.tensor(shares))), **EXACT)


def test_post_local_sgd_is_synchronous_during_warmup():
    task = Quadratic(weights=(1 / 2, 1 / 2), momentum=0.5)
    result = history("local_sgd:period=3,warmup=4", task, 8)
    ddp = history("ddp", task, 8)
    for t in range(5):
        assert all(torch.equal(result.x[worker][t], ddp.x[worker][t]) for worker in (0, 1))
    differs = [not torch.equal(result.x[0][t], result.x[1][t]) for t in range(9)]
    assert differs == [False] * 5 + [True, True, False, True]


def test_the_models_are_averaged_once_more_at_the_end():
    for text in ALL[:3]:
        run = history(text, UNEQUAL, 5)
        assert torch.equal(*run.end)
        torch.testing.assert_close(run.end[0], run.mean(5), **EXACT)


@pytest.mark.parametrize("warmup", [0, 2, 3])
def test_diloco_outer_step_matches_nesterov_sgd(warmup):
    """The outer step is that of torch's own SGD with Nesterov momentum, from the model that DDP has after warm-up."""
    x = history(f"diloco:period=3,warmup={warmup}", UNEQUAL, 12).x
    theta = nn.Parameter(history("ddp", UNEQUAL, 3).x[0][warmup].clone())
    outer = torch.optim.SGD([theta], lr=0.7, momentum=0.9, nesterov=True)
    for begin, end in pairwise(range(warmup, 13, 3)):
        ends = [local_steps(theta.detach().clone(), UNEQUAL, worker, begin, end - begin) for worker in (0, 1)]
        theta.grad = theta.detach() - (ends[0] / 4 + 3 * ends[1] / 4)
        outer.step()
        for worker in (0, 1):
            torch.testing.assert_close(x[worker][end], theta.detach(), **EXACT)


def test_diloco_takes_final_outer_step_for_partial_period():
    run = history("diloco:period=3,outer_lr=1.0,outer_momentum=0.0", UNEQUAL, 4)
    assert torch.equal(*run.end)
    torch.testing.assert_close(run.end[0], run.mean(4), **EXACT)


@pytest.mark.parametrize("text", ["local_sgd:period=4", "local_sgd:period=2,warmup=1", "diloco:period=4"])
def test_round_time_is_compute_plus_all_reduce(text):
    network = cluster(1.5)
    strategy = parse(text)
    expected = (strategy.steps_per_period + 1.5) * local_step_time(network)
    assert round_time(text, network) == pytest.approx(expected, rel=1e-3)
    cost = CostModel.of(strategy).step_cost(workload(), Placement(network, 4), BATCH)
    assert strategy.steps_per_period * cost.step_time == pytest.approx(round_time(text, network), rel=1e-6)


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ("local_sgd:period=0", "period=0"),
        ("local_sgd:weights=some", "samples or equal"),
        ("dasgd:period=2,delay=3", "delay=3.*period=2"),
        ("dasgd:local_weight=1.5", "local_weight=1.5"),
        ("streaming_diloco:period=3,fragments=4,delay=0", "fragments=4"),
        ("streaming_diloco:period=8,fragments=4,delay=3", "delay=3"),
        ("diloco:codec=sign", "outer_lr"),
        ("diloco:density=0.1", "density=0.1"),
        ("sparta:outer_momentum=0.9", "outer optimizer"),
        ("sparta:codec=int8,error_feedback=true", "error feedback"),
        ("daso:fragments=2", "fragments=2"),
        ("daso:local_weight=0.5", "local_weight=0.5"),
        ("daso:local_epochs=1", "local_epochs=1"),
        ("daso:exchange=server", "exchange=server"),
        ("dreamddp:delay=1", "delay=1"),
        ("dreamddp:reset_optimizer=true", "reset_optimizer"),
        ("diloco:outer_lr=0.0", "outer_lr=0.0"),
        ("diloco:outer_momentum=1.0", "outer_momentum=1.0"),
    ],
)
def test_invalid_options_raise(text, expected_text):
    with pytest.raises(StrategyError, match=expected_text):
        parse(text)


# Behaviour common to all local strategies


def rank_specific_values(size):
    """Numbers that differ between threads and between processes."""
    return torch.rand(size, generator=torch.Generator().manual_seed(threading.get_ident() ^ os.getpid()))


class DifferentInitTask(CurveFitTask):
    """Task whose initial weights differ on every worker."""

    def build_model(self, seed):
        model = super().build_model(seed)
        with torch.no_grad():
            model[0].bias.copy_(rank_specific_values(7))
        return model


@pytest.mark.parametrize("text", [*ALL, "dpsgd", "adpsgd", "streams:rounds=1"])
def test_different_weights_at_the_start_are_detected(text):
    with pytest.raises(StrategyError, match=r"1, 2 .*different weights"):
        run(SimulatedEngine(), StepRunner(parse(text), DifferentInitTask(), 2, 9), 3)


class DifferentBufferTask(CurveFitTask):
    """Equal parameters, and a buffer that differs on every worker."""

    def build_model(self, seed):
        model = super().build_model(seed)
        model.register_buffer("drawn", rank_specific_values(1))
        return model


def test_different_buffers_at_the_start_are_detected():
    with pytest.raises(StrategyError, match="different weights"):
        run(SimulatedEngine(), StepRunner(parse(ALL[0]), DifferentBufferTask(), 2, 8), 2)


def test_several_models_are_checked_one_by_one():
    def main(ctx):
        for text in ALL:
            parse(text).bind(ctx, CurveFitTask()).close()
        return ctx.rank

    assert SimulatedEngine().run(main, CLUSTER, workers=3).results == [0, 1, 2]


class BatchNormTask(CurveFitTask):
    """With batch-norm, whose statistics differ between workers."""

    def build_model(self, seed):
        layers = super().build_model(seed)
        return nn.Sequential(layers[0], nn.BatchNorm1d(7), layers[2])


@pytest.mark.parametrize("text", ALL)
def test_batch_norm_statistics_and_optimizer_state_stay_local(text):
    def main(ctx):
        worker = parse(text).bind(ctx, BatchNormTask())
        batches = BatchNormTask().batches(ctx.rank, 2, 16, 0)
        for _ in range(4):
            worker.step(batches)
        worker.finish()
        state = worker.state_dict()
        worker.close()
        return state["model"], next(iter(state["optimizer"]["state"].values()))["exp_avg"]

    (first, moment), (second, other) = SimulatedEngine().run(main, CLUSTER, workers=2).results
    assert torch.equal(first["0.weight"], second["0.weight"])
    assert not torch.equal(first["1.running_mean"], second["1.running_mean"])
    assert not torch.equal(moment, other)


class SomeUnused(IntegerGradTask):
    """A parameter that only worker 0 uses, in odd steps, beside frozen, tied and unused ones."""

    def batch_loss(self, model, batch):
        loss = super().batch_loss(model, batch)
        return loss + model.unused.sum() if batch.inputs[0] > 0 else loss


@pytest.mark.parametrize("text", [*ALL, "local_sgd:period=2,warmup=2", "diloco:period=2,warmup=3"])
def test_unused_frozen_and_tied_parameters(text):
    results = train(SimulatedEngine(), parse(text), SomeUnused(awkward=True), 2, steps=4)
    for one, other in zip(*(result["weights"] for result in results), strict=True):
        assert torch.equal(one, other)
    model = IntegerGradTask(awkward=True).build_model(0)
    names = [name for name, _ in model.named_parameters()]
    weights = dict(zip(names, results[0]["weights"], strict=True))
    assert torch.equal(weights["frozen"], torch.ones(5))
    assert not torch.equal(weights["unused"], torch.ones(4))
    assert not torch.equal(weights["tied"], torch.zeros(7))


@pytest.mark.parametrize("text", ALL)
def test_nonfinite_loss_raises(text):
    training = Trainer(strategy=parse(text), task=InfiniteLossTask(rank=1, step=2), steps=9, batch=6)
    with pytest.raises(NonFiniteLossError) as caught:
        run(SimulatedEngine(), training, 3)
    assert (caught.value.rank, caught.value.step) == (1, 2)


@pytest.mark.multi
def test_nonfinite_loss_raises_on_real_processes():
    training = Trainer(strategy=parse("cocod_sgd:period=2"), task=InfiniteLossTask(rank=1, step=2), steps=9, batch=6)
    with pytest.raises(NonFiniteLossError, match=r"worker 1 .*step 2"):
        RealEngineAdapter(RealEngine("cpu")).run(training, CLUSTER, workers=3)


@pytest.mark.extended
@pytest.mark.multi
def test_real_processes_start_from_the_weights_of_the_first():
    def initial_bias(ctx):
        own = DifferentInitTask().build_model(ctx.seed)[0].bias.tolist()
        return own, parse("local_sgd").bind(ctx, DifferentInitTask()).model[0].bias.tolist()

    first, second = RealEngineAdapter(RealEngine("cpu")).run(initial_bias, CLUSTER, workers=2).results
    assert second[0] != first[0] == first[1] == second[1]


@pytest.mark.extended
@pytest.mark.parametrize("text", [*ALL, "local_sgd:period=3,warmup=2", "dasgd:period=4,delay=3"])
@pytest.mark.parametrize("assert_resumes", [assert_resumes_after_every_step, slow(assert_resumes_from_any_step)])
def test_counters_survive_a_restart_in_mid_period(text, assert_resumes):
    """Saved after every number of steps: averages come when they would have come."""
    assert_resumes(SimulatedEngine(), parse(text), CurveFitTask(), 2, steps=9)


@dataclass(frozen=True)
class SequentialRuns:
    """`main(ctx)`: several trainings, one after another, in the same processes."""

    texts: tuple[str, ...]

    def __call__(self, ctx):
        return [StepRunner(parse(text), CurveFitTask(), 5, 8)(ctx) for text in self.texts]


@pytest.mark.extended
@pytest.mark.multi
@pytest.mark.filterwarnings("ignore:.*no compute rate for bf16")  # Muon, on the cluster's V100s
def test_real_run_matches_simulation():
    """Two workers, so that sums have one order only; with averages in flight when the state is taken, after 5 steps."""
    main = SequentialRuns((*ALL, "muloco:period=2", "local_sgd:period=2,warmup=3", "dasgd:period=4,delay=3"))
    real = RealEngineAdapter(RealEngine("cpu")).run(main, CLUSTER, workers=2).results
    simulated = SimulatedEngine().run(main, CLUSTER, workers=2).results
    for rank in (0, 1):
        for text, actual, other in zip(main.texts, real[rank], simulated[rank], strict=True):
            assert actual["losses"] == other["losses"], text
            assert all(map(torch.equal, actual["weights"], other["weights"])), text


# In a loop


def attached(text, steps=6, optimizer=torch.optim.SGD, **settings):
    """Return each worker's weights after a training loop with `attach`."""

    def main(ctx):
        model = CurveFitTask().build_model(ctx.rank)  # other weights everywhere: those of worker 0 are taken
        batches = CurveFitTask().batches(ctx.rank, 2, 8, seed=3)
        stepper = optimizer(model.parameters(), lr=0.1)
        with geartrain.attach(model, stepper, strategy=parse(text), ctx=ctx, **settings):
            for _ in range(steps):
                stepper.zero_grad()
                CurveFitTask().batch_loss(model, batches.take()).backward()
                stepper.step()
        return [p.detach().clone() for p in model.parameters()]

    return SimulatedEngine().run(main, CLUSTER, workers=2).results


def test_attached_local_sgd_of_period_1_is_attached_synchronous():
    result = attached("local_sgd:period=1")
    ddp = attached("ddp")
    for worker in (0, 1):
        torch.testing.assert_close(result[worker], ddp[worker], rtol=1e-6, atol=1e-6)


def test_attached_post_local_sgd_equals_synchronous_during_warmup():
    result = attached("local_sgd:warmup=6")
    ddp = attached("ddp")
    assert all(map(torch.equal, result[1], ddp[1]))


@pytest.mark.parametrize("text", ALL)
def test_attached_workers_end_with_one_model(text):
    first, second = attached(text, steps=5, optimizer=torch.optim.AdamW)
    assert all(map(torch.equal, first, second))


def test_post_local_sgd_rejects_skip_unused():
    with pytest.raises(StrategyError, match="skip_unused"):
        attached("local_sgd:warmup=2", skip_unused=True)


def test_single_worker_equals_plain_loop():
    task = Quadratic(weights=(1.0,), momentum=0.9)
    assert all(map(torch.equal, history("local_sgd:period=2,warmup=1", task, 5).x[0], plain_trajectory(task, 5)))


@pytest.mark.parametrize("text", [*(text.replace("period=2", "period=1") for text in ALL), "adascale"])
def test_step_before_first_backward_is_no_op(text):
    """Loops do this for a scheduler. At that point there are no sample counts to weight models by."""

    def main(ctx):
        results = []
        for early in (False, True):
            model = CurveFitTask().build_model(0)
            batches = CurveFitTask().batches(ctx.rank, 2, 8, seed=3)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            with geartrain.attach(model, optimizer, strategy=parse(text), ctx=ctx) as job:
                if early:
                    optimizer.step()
                for _ in range(3):
                    optimizer.zero_grad()
                    CurveFitTask().batch_loss(model, batches.take()).backward()
                    optimizer.step()
                progress = getattr(job.step_hooks, "progress", None)
            results.append(([p.detach().clone() for p in model.parameters()], progress))
        return results

    for (plain_weights, plain_progress), (weights, progress) in SimulatedEngine().run(main, CLUSTER, workers=2).results:
        assert all(map(torch.equal, weights, plain_weights)) and progress == plain_progress
