"""Tests of AdaScale: the gain estimate, gradient accumulation and resizing."""

from dataclasses import dataclass

import numpy as np
import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.attach.attach import attach
from geartrain.checkpoint.files import latest_checkpoint
from geartrain.checkpoint.manager import CheckpointConfig
from geartrain.common.errors import NonFiniteLossError, StrategyError
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.papers.adascale.method import AdaScale, GainEstimator
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.engine import RealEngineAdapter
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.tasks.digits import Digits
from geartrain.trainer.loop.trainer import Trainer
from tests.conformance.harness import plain_loop, train
from tests.conformance.tasks import CurveFitTask, InfiniteLossTask, IntegerGradTask

ENGINE = SimulatedEngine()
CLUSTER = load_cluster("ethernet-10g")

GOLDEN = [  # inputs of two base batches of a linear layer 2 -> 2 with bias, loss the sum of outputs -> gain
    ([(1, 0), (0, 1)], 4 / 3),
    ([(1, 1), (1, 1)], 1.0),
    ([(-1, 1), (1, -1)], 2.0),
    ([(1, 4), (5, 0.5)], 1.46887967),
    ([(-0.2, 3), (5, 0.5)], 1.84728939),
]


@dataclass(frozen=True)
class OutputSumTask(Task):
    """The sum of a linear layer's outputs: its gradient is that of the inputs, whatever the weights."""

    rows: tuple[tuple[float, float], ...]
    name = "outputs"
    source = "made for tests"

    def build_model(self, seed):
        return nn.Linear(2, 2)

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def batch_loss(self, model, batch):
        return model(batch.inputs).sum(1).mean()

    def batches(self, rank, num_workers, batch, seed):
        return FixedBatches(self.rows[rank * batch // num_workers : (rank + 1) * batch // num_workers], 1 / num_workers)


@dataclass
class FixedBatches:
    rows: tuple[tuple[float, float], ...]
    weight: float

    def take(self, num_samples=None):
        inputs = torch.tensor(self.rows, dtype=torch.float32)
        return Batch.pair(inputs, inputs, self.weight)

    def state_dict(self):
        return {}

    def load_state_dict(self, state):
        return


def gains(strategy, task, workers, steps=3, batch=2):
    """The gain of each step."""
    training = Trainer(strategy=strategy, task=task, steps=steps, batch=batch)
    record = ENGINE.run(training, CLUSTER, workers=workers)
    gains = [[step.values["gain"] for step in log.steps] for log in record.logs]
    assert all(one == gains[0] for one in gains), "all ranks compute the same gain"
    return gains[0]


def test_scale_one_equals_plain_loop():
    for task in (IntegerGradTask(), CurveFitTask()):
        result = train(ENGINE, AdaScale(), task, 1)[0]
        assert all(map(torch.equal, result["weights"], plain_loop(task, steps=4, batch=8)))
    training = Trainer(strategy=AdaScale(), task=CurveFitTask(), steps=3, batch=8)
    log = ENGINE.run(training, CLUSTER, workers=1).logs[0]
    assert [step.values["progress"] for step in log.steps] == [1, 2, 3]


def test_gain_is_one_for_equal_and_maximal_for_opposite_gradients():
    assert gains(AdaScale(), OutputSumTask(((1.0, 1.0), (1.0, 1.0))), 2)[1:] == pytest.approx([1, 1], abs=1e-6)
    gain = GainEstimator()
    for _ in range(2):  # four gradients that cancel out
        gain.update(squares=8.0, mean_square=0.0, batches=4, scale=4.0)
    assert gain.value == 4.0


@pytest.mark.parametrize(("rows", "expected"), GOLDEN)
@pytest.mark.parametrize("passes", [1, 2])
def test_gains_match_reference_values(rows, expected, passes):
    found = gains(AdaScale(num_microbatches=passes), OutputSumTask(tuple(rows)), workers=2 // passes)
    assert found[0] == 1
    assert found[1:] == pytest.approx([expected, expected], rel=1e-6)


@dataclass(frozen=True)
class OneCycleTask(OutputSumTask):
    """Has a schedule of 12 steps, which raises if it is advanced any further."""

    def build_scheduler(self, optimizer):
        return torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.1, total_steps=12, cycle_momentum=False)

    def build_model(self, seed):
        model = super().build_model(seed)
        nn.init.zeros_(model.weight)
        nn.init.zeros_(model.bias)
        return model


@pytest.mark.extended
def test_schedule_and_end_of_training_follow_scale_invariant_steps(tmp_path):
    """The gain is FairScale's reference value, and the bias has gradient 1, so it sums the applied learning rates."""
    rows, gain = GOLDEN[-1]
    task = OneCycleTask(tuple(rows))
    optimizer = task.build_optimizer(task.build_model(0))
    scheduler = task.build_scheduler(optimizer)
    rates = []
    for _ in range(12):
        rates += scheduler.get_last_lr()
        optimizer.step()
        scheduler.step()
    expected = rates[0] + sum(gain * rates[int(1 + update * gain)] for update in range(6))
    options = {"strategy": "adascale", "workers": 2, "batch": 2, "engine": "simulated", "cluster": "ethernet-10g"}
    result = gt.train(task, steps=12, **options)
    assert result.steps == 7  # 1 + 5 * gain < 12 <= 1 + 6 * gain
    assert result.model.bias.tolist() == pytest.approx([-expected] * 2, rel=1e-5)
    assert any("gain" in note for note in result.notes)

    assert gt.train(task, steps=6, out=tmp_path, **options).steps == 4
    for resumed_from in (4, 7):
        resumed = gt.train(task, steps=12, out=tmp_path, resume=True, **options)
        assert (resumed.resumed_from, resumed.steps) == (resumed_from, 7)
        assert torch.equal(resumed.model.bias, result.model.bias)


@pytest.mark.extended
def test_gain_lies_between_one_and_scale():
    found = gains(AdaScale(), Digits(), 8, steps=40, batch=64)
    assert all(1 <= gain <= 8 for gain in found)
    assert max(found) > 1.5, "gradients of eight samples are noisy"


def test_variance_and_norm_estimators_are_unbiased():
    """Gaussian gradients of 50 elements: sigma^2 = 50 * 0.3^2, mu^2 = 50 * 0.2^2."""
    scale = 4
    generator = np.random.default_rng(0)
    found = []
    for _ in range(2000):
        base = generator.normal(0.2, 0.3, (scale, 50))
        gain = GainEstimator()
        gain.update(float((base**2).sum()), float((base.mean(0) ** 2).sum()), scale, scale)
        found.append((gain.variance, gain.square))
    assert np.mean(found, axis=0) == pytest.approx([50 * 0.3**2, 50 * 0.2**2], rel=0.02)


def test_ranks_and_microbatches_give_same_gain_and_weights():
    ranks = AdaScale()
    passes = AdaScale(num_microbatches=4)
    assert gains(ranks, CurveFitTask(), 4, batch=8) == pytest.approx(
        gains(passes, CurveFitTask(), 1, batch=8), rel=1e-5
    )
    for actual, other in zip(
        train(ENGINE, ranks, CurveFitTask(), 4)[0]["weights"],
        train(ENGINE, passes, CurveFitTask(), 1)[0]["weights"],
        strict=True,
    ):
        torch.testing.assert_close(actual, other)


@pytest.mark.extended
def test_larger_batch_reaches_same_accuracy_in_fewer_steps():
    small = Trainer(strategy=parse("single"), task=Digits(), steps=240, batch=16)
    expected = ENGINE.run(small, CLUSTER, workers=1).results[0].metrics["accuracy"]
    large = Trainer(strategy=AdaScale(), task=Digits(), steps=130, batch=64)
    record = ENGINE.run(large, CLUSTER, workers=4)
    assert record.logs[0].steps[-1].values["progress"] == pytest.approx(240, rel=0.1)
    assert record.results[0].metrics["accuracy"] >= expected - 0.01


def test_gain_rises_when_learning_rate_drops():
    """SGD on |w|^2/2 with noise: near the end the distance, and so mu^2, follows the rate."""
    generator = np.random.default_rng(0)
    scale = 500
    gain = GainEstimator()
    weights = np.ones(20)
    gains = []
    for step in range(400):
        base = weights + generator.normal(0, 10, (scale, 20))
        gain.update(float((base**2).sum()), float((base.mean(0) ** 2).sum()), scale, scale)
        weights = weights - (0.9 if step < 200 else 0.01) * base.mean(0)
        gains.append(gain.value)
    assert np.mean(gains[350:]) > 1.2 * np.mean(gains[150:200])


@pytest.mark.parametrize(("noise", "scale", "expected"), [(1, 8, 1.78), (1, 128, 1.98), (10, 2, 1.83), (10, 32, 8.38)])
def test_gain_matches_formula_for_noise_level(noise, scale, expected):
    gain = GainEstimator()
    for _ in range(2):  # |gbar|^2 = mu^2 + sigma^2/S
        gain.update(squares=scale * (noise + 1), mean_square=1 + noise / scale, batches=scale, scale=scale)
    assert gain.value == pytest.approx(expected, abs=0.005)


def test_the_scale_may_differ_from_the_number_of_batches():
    """sig2 = (S/n) Q/(n - 1) - S/(n - 1) p: with n = 2, S = 6, Q = 8, p = 3 it is 6, and mu2 = 2."""
    gain = GainEstimator()
    for _ in range(2):
        gain.update(squares=8.0, mean_square=3.0, batches=2, scale=6.0)
    assert gain.value == pytest.approx((6 + 2) / (1 + 2))
    assert gains(AdaScale(scale=6.0), OutputSumTask(((1.0, 0.0), (0.0, 1.0))), 2)[1] == pytest.approx(8 / 3)


@pytest.mark.parametrize("squares", [float("inf"), float("nan")])
def test_a_gradient_that_overflows_leaves_the_averages_alone(squares):
    """A gradient scaler skips such a step, and training continues."""
    gain = GainEstimator()
    for _ in range(2):
        gain.update(squares=8.0, mean_square=3.0, batches=2, scale=2.0)
    before = (gain.value, gain.variance, gain.square, gain.steps)
    gain.update(squares=squares, mean_square=3.0, batches=2, scale=2.0)
    assert (gain.value, gain.variance, gain.square, gain.steps) == before and gain.value > 1


@pytest.mark.extended
def test_resume_with_more_workers_keeps_progress(tmp_path):
    def run(workers, steps, resume=None):
        checkpoints = CheckpointConfig(folder=tmp_path, every=4, resume=resume)
        training = Trainer(strategy=AdaScale(), task=Digits(), steps=steps, batch=64, checkpoints=checkpoints)
        return ENGINE.run(training, CLUSTER, workers=workers).logs[0].steps

    before = run(2, 4)[-1].values
    after = [step.values for step in run(8, 8, latest_checkpoint(tmp_path))]
    assert after[0]["progress"] == pytest.approx(before["progress"] + after[0]["gain"]), "tau is kept"
    assert before["gain"] <= 2 < after[0]["gain"] <= 8, "the averages are kept, and the scale is the new one"


@pytest.mark.parametrize("accumulation", ["mean", "sum"])
def test_attached_loop_with_accumulation_matches_more_workers(accumulation):
    """Compare two workers with two micro-batches each against four workers."""

    def loop(ctx):
        task = CurveFitTask()
        model = task.build_model(0)
        optimizer = task.build_optimizer(model)
        batches = task.batches(2 * ctx.rank, 4, 8, 0), task.batches(2 * ctx.rank + 1, 4, 8, 0)
        strategy = AdaScale(accumulation=accumulation)
        with attach(model, optimizer, strategy=strategy, ctx=ctx, num_microbatches=2) as job:
            for _ in range(4):
                optimizer.zero_grad()
                for part in batches:
                    loss = task.batch_loss(model, part.take())
                    (loss / 2 if accumulation == "mean" else loss).backward()
                optimizer.step()
            hooks = job.step_hooks
            return (
                hooks.gain,
                hooks.progress,
                hooks.state_dict()["steps"],
                [p.detach().clone() for p in model.parameters()],
            )

    gain, progress, steps, weights = ENGINE.run(loop, CLUSTER, workers=2).results[0]
    expected = gains(AdaScale(), CurveFitTask(), 4, steps=4, batch=8)
    assert (gain, progress, steps) == (pytest.approx(expected[-1], rel=1e-4), pytest.approx(sum(expected), rel=1e-4), 4)
    assert all(parameter.requires_grad is False for parameter in weights)


def test_unusual_parameters_train_and_nonfinite_loss_raises():
    result = train(ENGINE, AdaScale(), IntegerGradTask(awkward=True), 3)
    assert all(map(torch.equal, result[0]["weights"], result[2]["weights"]))
    training = Trainer(strategy=AdaScale(num_microbatches=2), task=InfiniteLossTask(rank=1, step=2), steps=5, batch=6)
    with pytest.raises(NonFiniteLossError) as caught:
        ENGINE.run(training, CLUSTER, workers=3)
    assert (caught.value.rank, caught.value.step) == (1, 2)


@pytest.mark.multi
def test_real_run_matches_simulation():
    from geartrain.runtime.real.engine import RealEngine

    strategy = AdaScale(exchange="ring", bucket_size=64)
    real, simulated = (
        train(engine, strategy, IntegerGradTask(), 3)[0]["weights"]
        for engine in (RealEngineAdapter(RealEngine()), ENGINE)
    )
    assert all(map(torch.equal, real, simulated))


def test_invalid_options_raise():
    with pytest.raises(StrategyError, match="8 micro-batches"):
        train(ENGINE, AdaScale(num_microbatches=8), IntegerGradTask(), 4)
    with pytest.raises(StrategyError, match="scale=0"):
        AdaScale(scale=0.0)
    with pytest.raises(StrategyError, match="variance"):
        train(ENGINE, AdaScale(scale=6.0), IntegerGradTask(), 1)
