"""Tests of `TaskWorker` hook registration."""

import pytest
import torch
from torch import nn

from geartrain.core.hooks import StepHooks
from geartrain.core.task.batch import Batch
from geartrain.core.task_worker import TaskWorker
from geartrain.strategies import parse
from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER
from tests.conformance.tasks import CurveFitTask
from tests.core.task.parts import make_task
from tests.trainer.loops import run


@pytest.mark.parametrize(("text", "has_hooks"), [("ddp", True), ("ddp:overlap=false", False), ("local_sgd", False)])
def test_grad_hooks_are_registered_only_if_needed(text, has_hooks):
    def main(ctx):
        worker = parse(text).bind(ctx, CurveFitTask())
        hooks = [bool(parameter._post_accumulate_grad_hooks) for parameter in worker.model.parameters()]
        worker.close()
        return hooks

    assert SIMULATED.run(main, CLUSTER, workers=2).results == [[has_hooks] * 4] * 2


class CountingHooks(StepHooks):
    saved = ("num_ready",)

    def __init__(self, ctx, loop):
        self.loop = loop
        self.num_ready = 0

    def on_grad_ready(self, parameter, *, last):
        self.num_ready += last


def make_worker(ctx, hooks=CountingHooks, **options):
    """Return a worker whose weight starts at 0, and has the mean of the batch as its gradient."""
    task = make_task(
        model=lambda: nn.ParameterList([torch.zeros(1)]),
        loss=lambda model, batch: model[0].sum() * batch.mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=1, momentum=0.5),
        **options,
    )
    return TaskWorker(ctx, task, hooks, next_batch=lambda batch: batch, num_microbatches=2)


def take_step(worker, *samples, weight=1.0):
    return worker.step(Batch(torch.tensor(samples), len(samples), weight))


@pytest.mark.parametrize(("sums_gradients", "gradient", "batch_weight"), [(True, 0.5, 1), (False, 2, 0.25)])
def test_batch_weight_is_either_applied_or_left_to_the_strategy(sums_gradients, gradient, batch_weight):
    def main(ctx):
        worker = make_worker(ctx, type("Hooks", (CountingHooks,), {"sums_gradients": sums_gradients}))
        take_step(worker, 1.0, 3.0, weight=0.25)
        hooks = worker.step_hooks
        assert (worker.model[0].grad, hooks.loop.batch_weight()) == (gradient, batch_weight)
        assert hooks.num_ready == 1

    run(main, 1)


def test_recomputed_gradient_covers_all_microbatches():
    def main(ctx):
        worker = make_worker(ctx)
        take_step(worker, 1.0, 3.0)
        with torch.no_grad():
            worker.step_hooks.loop.recompute_gradients()
        return worker.model[0].grad.item()

    assert run(main, 1) == [4]


def test_resumed_worker_has_the_weights_momentum_loss_scale_and_state_of_the_hooks():
    def main(ctx):
        saved = make_worker(ctx, autocast=torch.float16)
        take_step(saved, 1.0, 3.0)
        take_step(saved, 1.0, 1e36)  # overflows
        worker = make_worker(ctx, autocast=torch.float16)
        worker.load_state_dict(saved.state_dict())
        assert take_step(worker, 4.0, 4.0).values == {"loss_scale": 2**15}
        assert worker.model[0].item() == -2 - (0.5 * 2 + 4)
        assert worker.step_hooks.num_ready == 3
        worker.load_state_dict({**saved.state_dict(), "hooks": {}})
        assert worker.step_hooks.num_ready == 3

    run(main, 1)


def test_parameter_that_no_worker_used_gets_no_weight_decay():
    task = make_task(
        model=lambda: nn.ParameterList([torch.ones(1), torch.ones(1), torch.ones(1)]),
        loss=lambda model, batch: 0 * model[int(batch)].sum(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=1, weight_decay=0.5),
    )

    def main(ctx):
        worker = TaskWorker(ctx, task, parse("ddp").attach, next_batch=lambda batch: batch)
        take_step(worker, ctx.rank + 1, weight=0.5)
        return [weight.item() for weight in worker.model]

    assert run(main) == [[1, 0.5, 0.5]] * 2
