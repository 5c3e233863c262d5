"""Tests of Pipe-SGD (Li and others, 2018, recalled): update rule, timing and use with `attach`."""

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
from tests.conformance.harness import StepRunner, run, train
from tests.conformance.tasks import CurveFitTask, InfiniteLossTask, IntegerGradTask
from tests.engines import real_engine
from tests.strategies.local.test_local_updates import SomeUnused
from tests.strategies.quadratic import Quadratic, history
from tests.strategies.round_timing import BATCH, cluster, local_step_time, round_time, workload
from tests.trainer.loops import CLUSTER

UNEQUAL = Quadratic(weights=(1 / 6, 2 / 6, 3 / 6), momentum=0.5, decay=0.01)


def test_a_mean_gradient_is_applied_one_step_late_and_none_is_lost():
    """Against torch's own optimizer, fed by hand; the workers' shares differ."""
    run = history("pipe_sgd", UNEQUAL, 7)
    steps = 7
    for x in run.x:
        assert all(map(torch.equal, x, run.x[0])), "the same weights on all workers"
    assert torch.equal(run.x[0][1], run.x[0][0]), "nothing has come yet"
    point = nn.Parameter(run.x[0][0].clone())
    optimizer = UNEQUAL.build_optimizer(torch.nn.ParameterList([point]))
    for t in range(steps):
        point.grad = run.mean_gradient(t)
        optimizer.step()
        after = run.x[0][t + 2] if t + 2 <= steps else run.end[0]
        torch.testing.assert_close(after, point.detach(), rtol=1e-13, atol=1e-13)


def test_the_median_of_rounded_gradients_is_applied_one_step_late():
    task = CurveFitTask()
    model = task.build_model(0)
    parameters = list(model.parameters())
    optimizer = task.build_optimizer(model)
    loaders = [task.batches(rank, 3, 8, seed=3) for rank in range(3)]
    late = [None] * len(parameters)
    for _ in range(5):  # the fifth applies the last gradients of four steps
        gradients = [torch.autograd.grad(task.batch_loss(model, loader.take()), parameters) for loader in loaders]
        for parameter, gradient in zip(parameters, late, strict=True):
            parameter.grad = gradient
        optimizer.step()
        late = [torch.stack(own).bfloat16().float().median(dim=0).values for own in zip(*gradients, strict=True)]
    for result in train(SimulatedEngine(), parse("pipe_sgd:codec=bf16,aggregator=median"), task, 3, steps=4):
        torch.testing.assert_close(result["weights"], [parameter.detach() for parameter in parameters])


@pytest.mark.parametrize("options", ["overlap=false", "codec=top_k,momentum_correction=true"])
def test_options_without_a_meaning_under_a_delay_are_refused(options):
    with pytest.raises(geartrain.GeartrainError, match="delay=0"):
        parse(f"pipe_sgd:{options}")


@pytest.mark.parametrize("workers", [1, 2, 4])
def test_equals_abs_sgd_with_one_microbatch(workers):
    task = Quadratic(weights=(1 / workers,) * workers, momentum=0.5)
    result = history("pipe_sgd", task, 9)
    rounds = history("abs_sgd:microbatch_size=1,max_microbatches=1,lr_scale=1", task, 9)
    assert all(map(torch.equal, sum(result.x, result.end), sum(rounds.x, rounds.end)))


@pytest.mark.parametrize(("rate", "is_stable"), [(0.9, True), (1.1, False)])
def test_one_step_delay_halves_stable_learning_rate(rate, is_stable):
    distance = history("pipe_sgd", Quadratic(rate=rate, spread=0.0), 200).end[0].abs().max()
    assert distance < 1e-3 if is_stable else distance > 1e3


@pytest.mark.parametrize("ratio", [0.25, 0.9, 3.0])
def test_a_step_takes_the_longer_of_computing_and_the_all_reduce(ratio):
    place = cluster(ratio)
    assert round_time("pipe_sgd", place) == pytest.approx(max(1.0, ratio) * local_step_time(place), rel=2e-3)
    cost = CostModel.of(parse("pipe_sgd")).step_cost(workload(), Placement(place, 4), BATCH)
    assert cost.step_time == pytest.approx(round_time("pipe_sgd", place), rel=1e-6)


@pytest.mark.extended
def test_resumes_exactly_from_any_step():
    strategy = parse("pipe_sgd")
    task = CurveFitTask()
    whole = train(SimulatedEngine(), strategy, task, 3, steps=5)
    for before in range(5):
        saved = train(SimulatedEngine(), strategy, task, 3, steps=before)
        states = tuple(result["state"] for result in saved)
        rest = run(SimulatedEngine(), StepRunner(strategy, task, 5 - before, 8, states), 3).results
        for one, two, full in zip(saved, rest, whole, strict=True):
            assert one["losses"] + two["losses"] == full["losses"]
            assert all(map(torch.equal, two["weights"], full["weights"]))


class TwoTypes(CurveFitTask):
    """Layers of two data types, and a batch that does not divide among three workers."""

    def build_model(self, seed):
        model = super().build_model(seed)
        model[2].double()
        return model

    def batch_loss(self, model, batch):
        hidden = model[1](model[0](batch.inputs)).double()
        return nn.functional.mse_loss(model[2](hidden), batch.targets.double())


@pytest.mark.parametrize("task", [SomeUnused(awkward=True), TwoTypes()], ids=["unused", "two types"])
@pytest.mark.parametrize("workers", [2, 3, 16])
def test_handles_unused_parameters_and_mixed_dtypes(task, workers):
    results = train(SimulatedEngine(), parse("pipe_sgd"), task, workers, steps=3, batch=max(8, workers))
    start = [p for p in task.build_model(0).parameters()]
    for result in results:
        assert all(map(torch.equal, result["weights"], results[0]["weights"]))
    if isinstance(task, IntegerGradTask):
        name = [name for name, _ in task.build_model(0).named_parameters()].index("frozen")
        assert torch.equal(results[0]["weights"][name], start[name])
    else:
        assert not any(map(torch.equal, results[0]["weights"], start))


EXPLODING = Trainer(strategy=parse("pipe_sgd"), task=InfiniteLossTask(rank=1, step=2), steps=9, batch=6)


@pytest.mark.parametrize("engine", [SimulatedEngine, pytest.param(real_engine, marks=pytest.mark.multi)])
def test_nonfinite_loss_raises(engine):
    with pytest.raises(NonFiniteLossError) as caught:
        engine().run(EXPLODING, CLUSTER, workers=3)
    assert (caught.value.rank, caught.value.step) == (1, 2)


@pytest.mark.multi
def test_real_run_matches_simulation():
    main = StepRunner(parse("pipe_sgd"), IntegerGradTask(awkward=True), 5, 8)
    real, simulated = (
        engine.run(main, CLUSTER, workers=3).results for engine in (RealEngineAdapter(RealEngine()), SimulatedEngine())
    )
    for actual, other in zip(real, simulated, strict=True):
        assert actual["losses"] == other["losses"] and all(map(torch.equal, actual["weights"], other["weights"]))


# In a loop


def attached(steps, saved=(None, None), **settings):
    """Return both workers' weights and states after a loop with accumulation, clipping and a scheduler."""

    def main(ctx):
        model = CurveFitTask().build_model(0)
        batches = CurveFitTask().batches(ctx.rank, 2, 8, seed=3)
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
        schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
        parts = {"model": model, "optimizer": optimizer, "schedule": schedule, "batches": batches}
        with geartrain.attach(
            model, optimizer, strategy=parse("pipe_sgd"), ctx=ctx, num_microbatches=2, **settings
        ) as job:
            parts["strategy"] = job
            for name, state in (saved[ctx.rank] or {}).items():
                parts[name].load_state_dict(state)
            for _ in range(steps):
                for _ in range(2):
                    (CurveFitTask().batch_loss(model, batches.take()) / 2).backward()
                nn.utils.clip_grad_norm_(model.parameters(), 0.05)
                optimizer.step()
                schedule.step()
                optimizer.zero_grad()
                with torch.no_grad():
                    model(torch.ones(1, 3))
            states = {name: clone(part.state_dict()) for name, part in parts.items()}
        return [p.detach().clone() for p in model.parameters()], states

    return SimulatedEngine().run(main, CLUSTER, workers=2).results


def clone(state):
    if isinstance(state, dict):
        return {key: clone(value) for key, value in state.items()}
    if isinstance(state, list):
        return [clone(value) for value in state]
    return state.clone() if isinstance(state, torch.Tensor) else state


def reference_loop(steps):
    """Train in one process, applying each clipped gradient a step later."""
    model = CurveFitTask().build_model(0)
    batches = [CurveFitTask().batches(rank, 2, 8, seed=3) for rank in (0, 1)]
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    schedule = torch.optim.lr_scheduler.StepLR(optimizer, 2, 0.5)
    parameters = list(model.parameters())
    last = [None] * 4
    for t in range(steps):
        for part in (*batches, *batches):
            (CurveFitTask().batch_loss(model, part.take()) / 4).backward()
        now = [p.grad for p in parameters]
        for parameter, gradient in zip(parameters, last, strict=True):
            parameter.grad = gradient
        if t > 0:
            nn.utils.clip_grad_norm_(parameters, 0.05)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
        last = now
    return [p.detach() for p in parameters]


def test_attached_loop_with_accumulation_and_clipping_matches_reference():
    (first, _), (second, _) = attached(5)
    assert all(map(torch.equal, first, second))
    torch.testing.assert_close(first, reference_loop(5))


def test_attached_loop_resumes_exactly():
    whole = attached(5)
    for before in (0, 1, 3):
        rest = attached(5 - before, [states for _, states in attached(before)])
        for (actual, _), (full, _) in zip(rest, whole, strict=True):
            assert all(map(torch.equal, actual, full))


def test_skip_unused_raises():
    with pytest.raises(StrategyError, match="skip_unused"):
        attached(1, skip_unused=True)
