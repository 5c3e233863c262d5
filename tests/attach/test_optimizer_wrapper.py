"""Tests of the optimizer wrapper used by strategies that control the optimizer step."""

import itertools
from dataclasses import dataclass
from typing import ClassVar

import torch

import geartrain
from geartrain.core.hooks import StepHooks
from geartrain.core.strategy import Requirements, Strategy
from tests.trainer.loops import make_linear_model, rank_inputs, run


class SkippingHooks(StepHooks):
    """Hooks that record their calls and skip every other optimizer step."""

    owns_step = True

    def __init__(self):
        self.calls = []

    def after_backward(self):
        self.calls.append("gradients")

    def before_step(self):
        self.calls.append("before")

    def step(self, optimizer_step):
        if self.calls.count("before") % 2 == 0:
            optimizer_step()
            self.calls.append("taken")

    def after_step(self):
        self.calls.append("after")

    def finish(self):
        self.calls.append("finish")

    def close(self):
        self.calls.append("close")

    def state_dict(self):
        return {"calls": list(self.calls)}


@dataclass(frozen=True, kw_only=True)
class SkippingStrategy(Strategy):
    name: ClassVar[str] = "halts"
    requirements = Requirements(attachable=True)

    def bind(self, ctx, task):
        raise NotImplementedError

    def attach(self, ctx, loop):
        return SkippingHooks()


def test_wrapper_routes_step_through_strategy():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        before = optimizer.state_dict()
        early = torch.optim.lr_scheduler.StepLR(optimizer, 10)
        with geartrain.attach(model, optimizer, strategy=SkippingStrategy(), ctx=ctx) as job:
            scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
            weights, running = [], job.step_hooks
            for _ in range(4):
                optimizer.zero_grad()
                model(rank_inputs(ctx)).sum().backward()
                optimizer.step()
                scheduler.step()
                weights.append(model.weight.detach().clone())
            assert [group["lr"] for group in optimizer.param_groups] == [0.5 / 16]
            assert optimizer.state_dict().keys() == before.keys()
            optimizer.load_state_dict({**before, "param_groups": [{**before["param_groups"][0], "lr": 0.125}]})
            assert optimizer.param_groups[0]["lr"] == 0.125
            assert running.state_dict()["calls"][:4] == ["gradients", "before", "after", "gradients"]
            optimizer.step(lambda: torch.ones(()))
        assert early.optimizer is optimizer
        return [torch.equal(a, b) for a, b in itertools.pairwise(weights)], running.calls[-2:]

    assert run(main, 1) == [([False, True, False], ["finish", "close"])]


def test_wrapper_works_with_grad_scaler():
    def main(ctx):
        model, optimizer = make_linear_model(ctx)
        scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
        with geartrain.attach(model, optimizer, strategy=SkippingStrategy(), ctx=ctx) as job:
            for _ in range(2):
                optimizer.zero_grad()
                scaler.scale(model(rank_inputs(ctx)).sum()).backward()
                scaler.unscale_(optimizer)
                scaler.step(optimizer)
                scaler.update()
            return job.step_hooks.calls.count("taken"), model.weight.grad.tolist()

    assert run(main, 1) == [(1, [[2.0] * 3])]
