"""Tests of what a strategy is told when an attached loop uses a `GradScaler`."""

import math
from dataclasses import dataclass

import pytest
import torch
from torch import nn
from torch.amp import GradScaler

import geartrain as gt
from geartrain.core.hooks import StepHooks
from geartrain.core.strategy import Requirements, Strategy
from tests.trainer.loops import run


class RecordingHooks(StepHooks):
    def __init__(self, loop, options):
        vars(self).update(options)
        self.loop = loop
        self.calls = []
        self.scales = []
        self.factors = []

    def after_backward(self):
        self.calls.append(("sync", self.loop.model.weight.grad.item()))
        self.scales.append(self.loop.loss_scale())

    def before_step(self):
        self.calls.append(("step", self.loop.model.weight.grad.item()))

    def after_step(self):
        self.calls.append(("done", self.loop.model.weight.item()))

    def on_loss_scale_changed(self, factor):
        self.factors.append(factor)


def recording(**options):
    @dataclass(frozen=True, kw_only=True)
    class Recording(Strategy):
        name = "recording"
        requirements = Requirements(attachable=True)

        def attach(self, ctx, loop):
            return RecordingHooks(loop, options)

    return Recording()


def train(gradients, *, scale=8, unscale=False, enabled=True, num_microbatches=1, load_before=None, **options):
    """Take steps of SGD with momentum 0.5 from the weight 0, and return the hooks."""

    def main(ctx):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        sgd = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
        scaler = GradScaler("cpu", init_scale=scale, growth_interval=2, enabled=enabled)
        with gt.attach(model, sgd, strategy=recording(**options), ctx=ctx, num_microbatches=num_microbatches) as job:
            for index, gradient in enumerate(gradients):
                if index == load_before:
                    job.load_state_dict(job.state_dict())
                sgd.zero_grad()
                scaler.scale(model.weight.sum() * gradient).backward()
                if unscale:
                    scaler.unscale_(sgd)
                scaler.step(sgd)
                scaler.update()
            return job.step_hooks

    return run(main, 1)[0]


@pytest.mark.parametrize("owns_step", [False, True])
@pytest.mark.parametrize("unscale", [False, True])
@pytest.mark.parametrize("num_microbatches", [1, 2])
def test_gradients_are_synchronized_once_and_then_unscaled_once(owns_step, unscale, num_microbatches):
    hooks = train([3], unscale=unscale, num_microbatches=num_microbatches, owns_step=owns_step)
    assert hooks.calls == [("sync", 24), ("step", 3), ("done", -3)]


@pytest.mark.parametrize(
    ("owns_step", "sums_gradients", "weight"),
    [(False, False, -2), (False, True, -2), (True, False, -2), (True, True, -3)],
)
def test_strategy_takes_a_skipped_step_with_zero_gradients(owns_step, sums_gradients, weight):
    hooks = train([2, math.inf], owns_step=owns_step, sums_gradients=sums_gradients)
    assert hooks.calls[3:] == [("sync", math.inf), ("step", 0), ("done", weight)]


@pytest.mark.parametrize(("consumes_gradients", "factors"), [(False, []), (True, [0.5, 2])])
def test_strategy_that_keeps_gradients_is_told_of_each_change_of_the_scale(consumes_gradients, factors):
    hooks = train([math.inf, 1, 1, 1, 1], consumes_gradients=consumes_gradients)
    assert hooks.scales == [8, 4, 4, 8, 8]
    assert hooks.factors == factors


def test_loaded_state_is_not_rescaled():
    assert train([math.inf, 1, 1, 1], consumes_gradients=True, load_before=1).factors == [2]


def test_disabled_scaler_changes_nothing():
    hooks = train([3], unscale=True, enabled=False, consumes_gradients=True)
    assert hooks.calls == [("sync", 3), ("step", 3), ("done", -3)]
    assert hooks.scales == [1]


def test_other_optimizers_are_stepped_as_usual_and_the_methods_are_restored():
    def main(ctx):
        model = nn.Linear(1, 1)
        other = nn.Parameter(torch.zeros(1))
        optimizer = torch.optim.SGD([other], lr=1)
        scaler = GradScaler("cpu")
        with gt.attach(model, torch.optim.SGD(model.parameters()), strategy=gt.DDP(), ctx=ctx):
            scaler.scale(3 * other.sum()).backward()
            scaler.step(optimizer)
        return other.item()

    methods = dict(vars(GradScaler))
    assert run(main, 1) == [-3]
    assert dict(vars(GradScaler)) == methods


def test_scaler_of_another_model_is_not_taken_for_that_of_the_loop():
    def main(ctx):
        model = nn.Linear(1, 1)
        own = GradScaler("cpu", init_scale=8)
        other = GradScaler("cpu", init_scale=32)
        for scaler in (own, None):
            optimizer = torch.optim.SGD(model.parameters())
            with gt.attach(model, optimizer, strategy=recording(), ctx=ctx) as job:
                for _ in range(2):
                    if scaler:
                        loss = scaler.scale(model.weight.sum())
                        other.scale(torch.ones(1))
                        loss.backward()
                        scaler.step(optimizer)
                        scaler.update()
                        other.scale(torch.ones(1))
                    else:
                        other.scale(torch.ones(1))
                        model.weight.sum().backward()
                        optimizer.step()
                model.weight.sum().backward()
                yield job.step_hooks.scales[1:]

    assert run(lambda ctx: list(main(ctx)), 1) == [[[8, 8], [1, 1]]]


def test_scale_that_fell_to_zero_does_not_rescale_the_state():
    assert train([math.inf, math.inf, 1], consumes_gradients=True, scale=2**-149).factors == []


def test_gradients_that_fired_no_hook_are_synchronized_before_the_step():
    def main(ctx):
        model = nn.Linear(1, 1)
        optimizer = torch.optim.SGD(model.parameters())
        with gt.attach(model, optimizer, strategy=recording(), ctx=ctx) as job:
            model.weight.grad = torch.ones(1, 1)
            optimizer.step()
            return job.step_hooks.calls[:2]

    assert run(main, 1) == [[("sync", 1), ("step", 1)]]
