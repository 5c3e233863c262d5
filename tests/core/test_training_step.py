"""Tests of the order in which the training step calls a strategy's hooks."""

import math
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from types import SimpleNamespace

import pytest
import torch
from torch import nn
from torch.optim import SGD
from torch.optim.lr_scheduler import ExponentialLR

import geartrain as gt
from geartrain.core import training_step
from geartrain.core.hooks import StepHooks
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.strategy import Requirements, Strategy
from geartrain.core.task.batch import Batch
from geartrain.core.training_step import BackwardResult, HookedWorker
from geartrain.core.worker import StepResult
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER
from tests.conformance.tasks import CurveFitTask
from tests.core.task.parts import make_task


class RecordingHooks(StepHooks):
    def __init__(self, calls):
        self.calls = calls

    def before_forward(self):
        self.calls.append("before_forward")

    def on_grad_ready(self, parameter, *, last):
        self.calls.append("on_grad_ready")

    def after_backward(self):
        self.calls.append("after_backward")

    def before_step(self):
        self.calls.append("before_step")

    def step(self, optimizer_step):
        self.calls.append("step")
        optimizer_step()

    def after_step(self):
        self.calls.append("after_step")

    def step_metrics(self):
        return {"calls": len(self.calls)}


@pytest.mark.parametrize("sharded", [False, True])
def test_whole_and_sharded_models_call_the_hooks_in_the_same_order(sharded):
    def main(ctx):
        calls = []

        @dataclass(frozen=True, kw_only=True)
        class Recording(Strategy):
            name = "recording"
            requirements = Requirements(attachable=True)

            def attach(self, ctx, loop):
                return RecordingHooks(calls)

        strategy = gt.Parallel(dp_shard=2, replicate=Recording()) if sharded else Recording()
        task = CurveFitTask()
        worker = strategy.bind(ctx, task)
        result = worker.step(task.batches(ctx.rank, ctx.num_workers, 8, seed=0))
        worker.close()
        assert result.values == {"calls": len(calls)}
        return [name for name, _ in groupby(calls)]

    expected = ["before_forward", "on_grad_ready", "after_backward", "before_step", "step", "after_step"]
    assert SIMULATED.run(main, CLUSTER, workers=4).results == [expected] * 4


class ScriptedWorker(HookedWorker):
    """The weights start at 0, and the exchange gives them the gradients 3, 4 and that of no rank."""

    state_dict = load_state_dict = None

    def __init__(self, loss=2.0, *, items=None, uses_meta_tensors=False, **options):
        self.model = nn.ParameterList(torch.zeros(1) for _ in range(3))
        self._ctx = SimpleNamespace(device="cpu", uses_meta_tensors=uses_meta_tensors)
        task = make_task(optimizer=lambda model: SGD(model.parameters(), lr=1), **options)
        self._optimizer = OptimizerStep(task, self.model)
        self.step_hooks = ExchangingHooks(self.model)
        self.calls = self.step_hooks.calls
        self._loss = loss
        self._items = items

    def _forward_backward(self, batch):
        assert all(weight.grad is None for weight in self.model)
        if self._loss is None:
            return None
        unused = self.model[1:]
        return BackwardResult(replica_loss=7, worker_loss=self._loss, items=self._items, unused_parameters=unused)

    def _check_overflow(self, loss):
        self.calls.append(("check_overflow", loss))

    def _after_update(self):
        self.calls.append(("after_update", self.optimizer_step.lr_factor))

    def take_step(self):
        return self.step(SimpleNamespace(take=lambda: Batch(torch.zeros(5), 5)))


class ExchangingHooks(RecordingHooks):
    def __init__(self, model):
        super().__init__([])
        self._model = model

    def observe(self, loss):
        self.calls.append(("observe", loss))

    def after_backward(self):
        super().after_backward()
        for weight, gradient in zip(self._model, (3.0, 4.0, -0.0), strict=True):
            weight.grad = torch.tensor([gradient])

    def apply_pending_updates(self):
        self.calls.append("apply_pending_updates")


def test_exchanged_gradients_are_checked_clipped_and_applied_before_the_schedule_advances():
    worker = ScriptedWorker(
        torch.tensor(2.0), items=9.0, max_grad_norm=1, lr_scheduler=partial(ExponentialLR, gamma=0.5)
    )
    assert worker.take_step() == StepResult(2.0, 5, items=9.0, values={"calls": 8})
    assert worker.calls == [
        "before_forward",
        ("observe", 7),
        "after_backward",
        ("check_overflow", 7),
        "before_step",
        "step",
        "after_step",
        ("after_update", 0.5),
    ]
    assert type(worker.take_step().loss) is float
    assert [weight.item() for weight in worker.model] == pytest.approx([-0.9, -1.2, 0])
    assert worker.model[2].grad is None
    worker.apply_pending_updates()
    assert worker.calls[-1] == "apply_pending_updates"


def test_schedule_advances_even_if_the_strategy_withholds_the_update():
    worker = ScriptedWorker(lr_scheduler=partial(ExponentialLR, gamma=0.5), autocast=torch.float16)
    worker.step_hooks.step = lambda update: None
    assert worker.take_step().values["loss_scale"] == 2**16
    assert worker.model[0] == 0
    assert worker.optimizer_step.lr_factor == 0.5


def test_abandoned_step_changes_nothing():
    worker = ScriptedWorker(None)
    assert worker.take_step() == StepResult(None, 5)
    assert worker.calls == ["before_forward"]


@pytest.mark.parametrize("loss", [math.inf, math.nan])
def test_worker_completes_its_exchange_before_it_reports_a_loss_that_is_not_finite(loss):
    worker = ScriptedWorker(loss)
    assert not math.isfinite(worker.take_step().loss)
    assert worker.calls[-1] == "apply_pending_updates"


def test_loss_is_not_read_on_meta_tensors():
    assert ScriptedWorker(torch.ones((), device="meta"), uses_meta_tensors=True).take_step().loss is None


def test_only_tensors_are_read_later(monkeypatch):
    monkeypatch.setattr(training_step, "DeferredRead", lambda tensor: ("later", tensor.item()))
    results = []
    for kind in (torch.tensor, float):
        worker = ScriptedWorker(kind(2.0), items=kind(9.0))
        worker.defers_reads = worker.can_defer_reads
        result = worker.take_step()
        results.append((result.loss, result.deferred_loss, result.items))
    assert results == [(None, ("later", 2), ("later", 9)), (2, None, 9)]
