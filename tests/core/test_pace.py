"""Tests of periods that end by time, with a second worker that is three times slower."""

import copy
import os
import statistics
import time

import pytest
import torch
from torch import nn
from torch.nn import functional as F
from torch.utils.data import IterableDataset, TensorDataset

import geartrain as gt
from geartrain.common.errors import GeartrainError, StrategyError
from geartrain.integrations.loop_adapter import TrainingLoopAdapter
from geartrain.simulator.cluster import NodeOverride, Overrides, load_cluster
from geartrain.simulator.compute.models import ConstantCompute
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.trainer.loop.trainer import Trainer

ENGINE = SimulatedEngine(ConstantCompute(0.01))
INPUTS = torch.randn(400, 3, generator=torch.Generator().manual_seed(0), dtype=torch.float64)
TARGETS = INPUTS.sum(1, keepdim=True).sin()


def cluster(slowdown=3):
    overrides = Overrides(nodes=(NodeOverride(node=1, speed=1 / slowdown),))
    return load_cluster("ethernet-25g").model_copy(update={"overrides": overrides})


def build():
    model = nn.Linear(3, 1, dtype=torch.float64)
    nn.init.constant_(model.weight, 0.1)
    nn.init.zeros_(model.bias)
    return model


def weights(model):
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def make_task(**changes):
    options = {
        "model": build,
        "train_data": TensorDataset(INPUTS, TARGETS),
        "loss": lambda model, batch: F.mse_loss(model(batch[0]), batch[1]),
        "optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=0.05),
        "shuffle": False,
    }
    return gt.Task(**options | changes)


def run(text, steps):
    return ENGINE.run(Trainer(strategy=parse(text), task=make_task(), steps=steps, batch=8), cluster(), workers=2)


@pytest.fixture(scope="module")
def step_seconds():
    """Of the fast worker."""
    entry = run("local_sgd", 2).logs[0].steps[1]
    return entry.end - entry.begin


def train(task, strategy, steps, slowdown=3, **options):
    where = {"engine": "simulated", "cluster": cluster(slowdown), "workers": 2, "batch": 8}
    return gt.train(task, strategy=strategy, steps=steps, progress=False, **where | options)


@pytest.fixture(scope="module")
def train_step_seconds():
    """Of the fast worker, with the compute model of `train`."""
    return train(make_task(), "local_sgd:period=100", 4, slowdown=1).timing.compute


def pattern(result):
    return "".join("." if loss is None else "x" for loss in result.losses)


def test_a_slow_worker_spreads_its_steps_and_the_fast_one_hardly_waits(step_seconds):
    record = run(f"local_sgd:period=12,period_seconds={12 * step_seconds}", 36)
    assert pattern(record.results[0]) == "x" * 36
    assert pattern(record.results[1])[12:] == "x..x..x....x" * 2
    steps = record.logs[0].steps
    untimed = run("local_sgd:period=12", 36).logs[0].steps
    assert steps[-1].end - steps[11].end < 0.4 * (untimed[-1].end - untimed[11].end)


@pytest.mark.parametrize("normalizes", [False, True])
def test_the_model_is_that_of_a_plain_loop_that_passes_over_no_data(step_seconds, normalizes):
    class Recording(Trainer):
        def __call__(self, ctx):
            worker = ctx.bind(self.strategy, self.task)
            return super().__call__(ctx, worker), weights(worker.model)

    options = ",weights=equal" if normalizes else ""
    strategy = parse(f"local_sgd:period=12,period_seconds={12 * step_seconds}{options}")
    task = make_task(lr_scheduler=lambda optimizer: torch.optim.lr_scheduler.LambdaLR(optimizer, lambda t: 0.9**t))
    results = ENGINE.run(Recording(strategy=strategy, task=task, steps=29, batch=8), cluster(), workers=2).results

    shared = weights(build())
    batches = [iter(zip(INPUTS.split(4)[rank::2], TARGETS.split(4)[rank::2], strict=True)) for rank in range(2)]
    for start in range(0, 29, 12):
        changes = []
        counts = []
        for rank, (result, _) in enumerate(results):
            model = build()
            nn.utils.vector_to_parameters(shared.clone(), model.parameters())
            taken = [step for step in range(start, min(start + 12, 29)) if result.losses[step] is not None]
            for step in taken:
                inputs, targets = next(batches[rank])
                model.zero_grad()
                F.mse_loss(model(inputs), targets).backward()
                torch.optim.SGD(model.parameters(), lr=0.05 * 0.9**step).step()
            changes.append(weights(model) - shared)
            counts.append(len(taken))
        assert counts[1] < counts[0]
        if normalizes:
            changes = [change * statistics.fmean(counts) / count for change, count in zip(changes, counts, strict=True)]
        shared = shared + sum(changes) / 2
    for _, final in results:
        torch.testing.assert_close(final, shared, rtol=1e-6, atol=1e-7)


def two_clients(lr):
    """The optimum of the bias is 0 for the first, and 1 for the second."""
    return make_task(
        train_data=None,
        partition=lambda client: TensorDataset(torch.zeros(8, 3).double(), torch.full((8, 1), client).double()),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=lr),
    )


@pytest.mark.extended
def test_a_slow_client_keeps_its_weight(train_step_seconds):
    """The plain mean of the changes would end near 0.25."""
    result = train(two_clients(0.01), f"local_sgd:period=12,period_seconds={12 * train_step_seconds}", 300)
    assert result.model.bias.item() == pytest.approx(0.5, abs=0.03)


@pytest.mark.extended
def test_normalized_changes_are_stable_where_the_clients_converge_within_a_period(train_step_seconds):
    """With 24 and 2 steps, FedNova's own factors sum to 3.5, and each round would multiply the error by 2.5."""
    result = train(two_clients(0.5), f"local_sgd:period=24,period_seconds={24 * train_step_seconds}", 144, slowdown=12)
    assert 0.5 <= result.model.bias.item() <= 1


@pytest.mark.parametrize(
    "text",
    [
        pytest.param("diloco:period=8", marks=pytest.mark.extended),
        pytest.param("streaming_diloco:period=8,fragments=2,delay=1,weights=equal", marks=pytest.mark.slow),
        pytest.param("cocod_sgd:period=8,codec=int8,warmup=3", marks=pytest.mark.slow),
        pytest.param("fedavg:period=8,weights=equal", marks=pytest.mark.slow),
        pytest.param("sparta:period=8,density=0.5", marks=pytest.mark.slow),
    ],
)
def test_a_run_evaluates_saves_and_resumes_within_a_period(train_step_seconds, text, tmp_path):
    strategy = f"{text},period_seconds={8 * train_step_seconds}"
    task = make_task(eval_data=TensorDataset(INPUTS, TARGETS))
    whole = train(task, strategy, 29, evaluate_every=5)
    train(task, strategy, 13, evaluate_every=5, checkpoint_every=3, out=tmp_path)
    resumed = train(task, strategy, 29, evaluate_every=5, out=tmp_path, resume=True)
    assert (resumed.steps, resumed.resumed_from) == (29, 13)
    assert whole.timing.measured_samples < 8
    assert not [warning for warning in resumed.warnings if "resum" in warning]
    torch.testing.assert_close(weights(resumed.model), weights(whole.model), rtol=0, atol=0)


@pytest.mark.slow
def test_real_workers_evaluate_save_and_resume_a_stream(tmp_path):
    class Stream(IterableDataset):
        def __iter__(self):
            return zip(INPUTS, TARGETS, strict=True)

    def pause(model, step):
        time.sleep(0.09 if os.environ.get("RANK") == "1" else 0.03)

    task = make_task(train_data=Stream(), eval_data=TensorDataset(INPUTS, TARGETS), after_step=pause)
    options = {"strategy": "diloco:period=12,period_seconds=0.4", "workers": 2, "batch": 8, "device": "cpu"}
    options |= {"out": tmp_path, "resume": True, "checkpoint_every": 5, "evaluate_every": 12}
    gt.train(task, steps=17, **options)
    result = gt.train(task, steps=41, **options)
    assert (result.steps, result.resumed_from) == (41, 17)
    assert {12, 24, 36} <= result.quality.evaluations.keys()
    assert result.timing.measured_samples < 8


@pytest.mark.extended
def test_a_prediction_counts_the_steps_that_are_taken():
    def predict(strategy):
        return gt.Run(workload="alexnet", cluster=cluster(), workers=2, strategy=strategy).predict()

    untimed = predict("local_sgd:period=12,offload_state=false")
    timed = predict(f"local_sgd:period=12,offload_state=false,period_seconds={4 * untimed.compute}")
    assert timed.throughput > untimed.throughput
    assert timed.throughput * timed.step_time < 64


def test_a_loss_that_communicates_is_refused():
    def loss(model, batch):
        torch.distributed.all_reduce(torch.ones(1))
        return model(batch[0]).sum()

    trainer = Trainer(strategy=parse("local_sgd:period_seconds=1"), task=make_task(loss=loss), steps=2, batch=8)
    with pytest.raises(GeartrainError, match="with period_seconds"):
        ENGINE.run(trainer, cluster(), workers=2)


# --- in a user's loop: a step takes one second on the first worker, and three on the second ---


def own_loop(ctx, text, steps, *, stop=None, saved=None, shares=True, **attach_options):
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=steps, cycle_momentum=False)
    rates = {}
    state = None
    with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx, **attach_options) as job:
        parts = [model, optimizer, scheduler, job]
        if shares:
            job.register(schedulers=[scheduler])
        if saved:
            for part, part_state in zip(parts, saved[ctx.rank], strict=True):
                part.load_state_dict(part_state)
        for step in job.steps(stop or steps):
            optimizer.zero_grad()
            F.mse_loss(model(INPUTS[2 * step + ctx.rank]), TARGETS[2 * step + ctx.rank]).backward()
            ctx.clock.sleep(1 + 2 * ctx.rank)
            optimizer.step()
            rates[step] = optimizer.param_groups[0]["lr"]
            scheduler.step()
        if stop:
            state = copy.deepcopy([part.state_dict() for part in parts])
    return weights(model), rates, state


def run_loops(*args, **options):
    return SimulatedEngine().run(lambda ctx: own_loop(ctx, *args, **options), cluster(), workers=2).results


@pytest.mark.parametrize("steps", [24, 29, 30, 32])
@pytest.mark.parametrize("text", ["local_sgd", "streaming_diloco:fragments=2,delay=1,weights=equal"])
def test_own_loops_skip_steps_with_their_schedule_and_end_together(text, steps):
    separator = "," if ":" in text else ":"
    (first, fast, _), (second, slow, _) = run_loops(f"{text}{separator}period=12,period_seconds=12", steps)
    assert torch.equal(first, second)
    assert len(slow) < 0.6 * steps < len(fast) == steps
    assert slow == {step: fast[step] for step in slow}
    assert {0, 11, 12, 23} <= slow.keys()


def test_own_loops_resume_after_skipped_steps():
    text = "diloco:period=12,period_seconds=12"
    whole = run_loops(text, 36)
    saved = [state for _, _, state in run_loops(text, 36, stop=20)]
    for (final, rates, _), (expected, all_rates, _) in zip(run_loops(text, 36, saved=saved), whole, strict=True):
        assert rates.items() <= all_rates.items()
        assert torch.equal(final, expected)


def test_own_loops_that_would_hang_or_lose_their_schedule_are_refused():
    text = "local_sgd:period_seconds=1"

    def counting_loop(ctx):
        model = build()
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
            for _ in range(3):
                model(INPUTS).sum().backward()
                optimizer.step()

    with pytest.raises(GeartrainError, match=r"job\.steps"):
        SimulatedEngine().run(counting_loop, cluster(), workers=2)
    with pytest.raises(GeartrainError, match="schedulers="):
        run_loops(text, 8, shares=False)
    with pytest.raises(GeartrainError, match="leave out batch_weight"):
        run_loops(text, 8, batch_weight=lambda: 0.5)
    with pytest.raises(StrategyError, match="leave out period_seconds"):
        TrainingLoopAdapter(text)


@pytest.mark.parametrize(
    "text",
    [
        "local_sgd:period_seconds=0",
        "fedavg:period_seconds=1,local_epochs=1",
        "daso:period_seconds=1",
        "parallel:dp_shard=2,replicate=diloco:period_seconds=1",
    ],
)
def test_what_cannot_skip_steps_is_refused(text):
    with pytest.raises(StrategyError, match="period_seconds"):
        parse(text)
