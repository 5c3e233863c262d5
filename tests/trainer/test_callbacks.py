"""Tests of the values that callbacks receive, against a plain loop, and of how they steer a run."""

import os

import pytest
import torch
import torch.nn.functional as F
from torch import nn
from torch.utils.data import TensorDataset

import geartrain as gt
from geartrain.common.errors import ConfigurationError
from geartrain.simulator.cluster.files import load_cluster
from geartrain.strategies import general_strategies
from tests.conformance.cases import family_cases

INPUTS = torch.randn(96, 4, generator=torch.Generator().manual_seed(0))
BATCH = 8


def make_model():
    return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 4))


def masked_loss(model, batch):
    """The mean over the positive inputs, whose number differs between workers, as that of tokens does."""
    mask = batch[0] > 0
    return (F.mse_loss(model(batch[0]), batch[0].sin(), reduction="none") * mask).sum() / mask.sum(), mask.sum()


def make_task(**parts):
    defaults = {
        "model": make_model,
        "loss": masked_loss,
        "optimizer": lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
        "lr_scheduler": lambda optimizer: torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9),
        "split_points": ["0", "1", "2"],
    }
    data = TensorDataset(INPUTS)
    return gt.Task(train_data=data, eval_data=data, shuffle=False, **defaults | parts)


def train(task=None, **options):
    defaults = {"steps": 6, "workers": 2, "batch": BATCH, "engine": "simulated", "cluster": "ethernet-10g"}
    return gt.train(task or make_task(), **defaults | options)


def train_plain(steps, max_norm):
    """Return the loss, learning rate and gradient norm of each step."""
    torch.manual_seed(0)
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
    values = {}
    for step, inputs in enumerate(INPUTS.split(BATCH)[:steps], 1):
        loss, _ = masked_loss(model, [inputs])
        optimizer.zero_grad()
        loss.backward()
        norm = nn.utils.clip_grad_norm_(model.parameters(), max_norm or torch.inf)
        values[step] = (loss.item(), scheduler.get_last_lr()[0], norm.item())
        optimizer.step()
        scheduler.step()
    return values


class Recorder(gt.Callback):
    def __init__(self, actions=None):
        self.actions = actions or {}
        self.events = []
        self.logged = []

    def on_start(self, step):
        self.events.append(("start", step))

    def on_log(self, metrics):
        self.logged.append(metrics)
        return self.actions.get(metrics.step)

    def on_checkpoint(self, checkpoint):
        assert checkpoint.path.name.endswith(str(checkpoint.step))
        self.events.append(("checkpoint", checkpoint.step))

    def on_end(self, step, evaluation):
        self.events.append(("end", step))


@pytest.mark.parametrize(
    ("strategy", "max_norm"), [("ddp", None), ("fsdp", 0.1), ("fsdp", None), ("pipeline:num_microbatches=2", 0.1)]
)
def test_metrics_match_plain_loop(strategy, max_norm):
    logged = []
    train(make_task(max_grad_norm=max_norm), strategy=strategy, steps=5, log_every=3, callbacks=logged.append)
    expected = train_plain(5, max_norm)
    assert [metrics.step for metrics in logged] == [1, 3, 5]
    previous = 0
    for metrics in logged:
        loss, learning_rate, grad_norm = expected[metrics.step]
        assert (metrics.loss, metrics.learning_rate) == pytest.approx((loss, learning_rate), rel=1e-5)
        if strategy == "fsdp" and max_norm is None:
            assert metrics.grad_norm is None
        else:
            assert metrics.grad_norm == pytest.approx(grad_norm, rel=1e-4)
        assert metrics.peak_memory is None
        if previous:  # the stages of a pipeline take different times for their first step
            inputs = INPUTS[previous * BATCH : metrics.step * BATCH]
            seconds = metrics.step_time * (metrics.step - previous)
            assert metrics.samples_per_second == pytest.approx(len(inputs) / seconds, rel=0.05)
            assert metrics.tokens_per_second == pytest.approx((inputs > 0).sum().item() / seconds, rel=0.05)
        previous = metrics.step


@pytest.mark.extended
@pytest.mark.parametrize("name", family_cases(general_strategies()))
def test_callbacks_steer_every_strategy_without_changing_it(name, tmp_path):
    task = make_task(loss=lambda model, batch: F.mse_loss(model(batch[0]), batch[0].sin()), coupled_loss=False)
    options = {"strategy": name, "workers": 1 if name == "single" else 2, "batch": 32, "log_every": 1}
    recorder = Recorder({2: gt.Action.STOP})
    stopped = train(task, **options, steps=50, callbacks=recorder, out=tmp_path)
    assert recorder.events == [("start", 0), ("checkpoint", stopped.steps), ("end", stopped.steps)]
    if stopped.setup.effect == "exact" and name != "abs_sgd":
        assert stopped.steps == 2
    assert 2 <= stopped.steps < 8
    assert {metrics.step: metrics.loss for metrics in recorder.logged} == pytest.approx(stopped.quality.losses)
    unwatched = train(task, **options, steps=stopped.steps)
    assert stopped.quality.losses == unwatched.quality.losses


@pytest.mark.extended
def test_stopped_run_resumes_and_equals_an_uninterrupted_one(tmp_path):
    recorder = Recorder({1: gt.Action.CHECKPOINT, 4: gt.Action.STOP | gt.Action.CHECKPOINT})
    options = {"strategy": "parameter_server", "log_every": 2, "checkpoint_every": 0, "out": tmp_path}
    assert train(**options, callbacks=recorder).steps == 4
    resumed = train(**options, callbacks=recorder, resume=True)
    assert recorder.events == [("start", 0), ("checkpoint", 1), ("checkpoint", 4), ("end", 4), ("start", 4), ("end", 6)]
    assert resumed.quality.losses == train(strategy="parameter_server").quality.losses


def test_strategy_reports_its_own_metrics():
    logged = []
    train("digits", strategy="adascale", steps=3, log_every=1, callbacks=logged.append)
    assert 1 <= logged[-1].strategy_metrics["gain"] <= 2


def test_mfu_agrees_with_the_flops_of_linear_layers():
    def make_layers():
        return nn.Sequential(nn.Linear(4, 1000, bias=False), nn.Linear(1000, 4, bias=False))

    task = make_task(model=make_layers, optimizer=lambda model: torch.optim.SGD(model.parameters()), split_points=None)
    logged = []
    result = train(task, callbacks=logged.append)
    peak = 2 * load_cluster(result.setup.cluster).nodes[0].device.peak_flops_for_dtype("fp32")
    flop_per_sample = 5 * (2 * 4 * 1000)  # three products for each layer, but the input needs no gradient
    assert logged[-1].mfu == pytest.approx(logged[-1].samples_per_second * flop_per_sample / peak, rel=0.01)

    def pad_to_batch_size(samples):
        return [torch.ones(len(samples), len(samples), 4)]

    train(make_task(collate_fn=pad_to_batch_size), workers=1, callbacks=logged.append)
    assert logged[-1].mfu is None


@pytest.mark.extended
def test_early_stopping_keeps_its_patience_across_a_resume(tmp_path):
    """A growing loss counts as an improvement here, so only the first evaluation is one."""
    task = make_task(metrics=lambda model, batch: {"score": masked_loss(model, batch)[0]})
    train(task, steps=2, evaluate_every=1, callbacks=gt.EarlyStopping("score"), out=tmp_path)
    callback = gt.EarlyStopping("score")
    assert train(task, steps=10, evaluate_every=1, callbacks=callback, out=tmp_path, resume=True).steps == 4
    assert callback.best_step == 1
    assert train(task, evaluate_every=1, callbacks=gt.EarlyStopping("loss", patience=1)).steps == 6


def test_exception_of_a_callback_is_raised_after_saving(tmp_path):
    with pytest.raises(ZeroDivisionError):
        train(log_every=2, callbacks=lambda metrics: 1 / (metrics.step - 2), out=tmp_path)
    assert train(out=tmp_path, resume=True).resumed_from == 2


@pytest.mark.parametrize(
    "options",
    [
        {"callbacks": gt.EarlyStopping},
        {"callbacks": [gt.EarlyStopping()]},
        {"callbacks": "print"},
        {"callbacks": lambda metrics: True},
        {"callbacks": lambda metrics: gt.Action.CHECKPOINT},
        {"log_every": 0},
        {"progress": print},
    ],
)
def test_invalid_use_raises(options):
    with pytest.raises(ConfigurationError):
        train(**options)


@pytest.mark.extended
@pytest.mark.parametrize("strategy", ["ddp", "async_sgd"])
def test_callbacks_of_real_workers_run_in_the_calling_process(strategy, tmp_path):
    recorder = Recorder({2: gt.Action.CHECKPOINT, 4: gt.Action.STOP})
    processes = set()
    callbacks = [recorder, lambda metrics: processes.add(os.getpid())]
    options = {"engine": "real", "cluster": "local", "strategy": strategy, "steps": 10_000, "log_every": 2}
    result = train(**options, callbacks=callbacks, out=tmp_path)
    assert processes == {os.getpid()}
    assert recorder.events[-2:] == [("checkpoint", result.steps), ("end", result.steps)]
    if strategy == "ddp":
        assert recorder.events == [("start", 0), ("checkpoint", 2), ("checkpoint", 4), ("end", 4)]
    assert 4 <= result.steps < 10_000
    for metrics in recorder.logged:
        assert metrics.loss == pytest.approx(result.quality.losses[metrics.step])
        assert metrics.peak_memory > 2**20 and metrics.mfu is None


class LightningStyle(gt.Callback):
    def on_train_batch_end(self, *arguments):
        pass


@pytest.mark.parametrize("callback", [LightningStyle(), gt.EarlyStopping("acc")])
def test_callback_that_cannot_work_is_rejected_before_the_first_step(callback):
    logged = []
    with pytest.raises(ConfigurationError):
        train(evaluate_every=3, callbacks=[logged.append, callback])
    assert not logged
