"""The arguments and the saved state of a user's `outer_optimizer`."""

import copy
from functools import partial

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.strategies import parse
from tests.trainer.loops import run


class DecaysItsRate(torch.optim.SGD):
    def step(self):
        super().step()
        self.param_groups[0]["lr"] /= 2


class CountsItsSteps(torch.optim.SGD):
    count = 0

    def step(self):
        for parameter in self.param_groups[0]["params"]:
            parameter.grad = parameter.grad / 2**self.count
        super().step()
        self.zero_grad()
        self.count += 1

    def state_dict(self):
        return {**super().state_dict(), "count": self.count}

    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict)
        self.count = state_dict["count"]


def descend(ctx, strategies):
    """Take one step with a change of 1 under each strategy, which resumes from the one before."""
    model = nn.Linear(1, 1, bias=False)
    nn.init.zeros_(model.weight)
    state = None
    for strategy in strategies:
        optimizer = torch.optim.SGD(model.parameters(), lr=1)
        with gt.attach(model, optimizer, strategy=strategy, ctx=ctx) as job:
            if state is not None:
                job.load_state_dict(state)
            optimizer.zero_grad()
            model.weight.sum().backward()
            optimizer.step()
            state = copy.deepcopy(job.state_dict())
    return model.weight.item()


@pytest.mark.parametrize("cls", [DecaysItsRate, CountsItsSteps])
def test_a_resume_restores_all_of_its_state_dict(cls):
    strategy = gt.LocalSGD(period=1, outer_optimizer=cls, outer_lr=1.0)
    assert run(lambda ctx: descend(ctx, [strategy] * 3))[0] == -(1 + 0.5 + 0.25)


def test_it_may_replace_or_clear_its_gradients():
    def train(ctx):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        strategy = gt.LocalSGD(period=1, outer_optimizer=CountsItsSteps, outer_lr=1.0)
        optimizer = torch.optim.SGD(model.parameters(), lr=1)
        with gt.attach(model, optimizer, strategy=strategy, ctx=ctx):
            for _ in range(2):
                optimizer.zero_grad()
                model.weight.sum().backward()
                optimizer.step()
        return model.weight.item()

    assert run(train)[0] == -1.5


def test_a_resumed_loop_may_have_another_rate():
    strategies = [gt.LocalSGD(period=1, outer_lr=rate) for rate in (0.5, 0.25)]
    assert run(lambda ctx: descend(ctx, strategies))[0] == -0.75


def test_a_partial_gives_its_arguments_and_prints_as_text_that_parses():
    strategy = gt.LocalSGD(period=1, outer_optimizer=partial(torch.optim.SGD, lr=0.5, momentum=0.5))
    assert run(lambda ctx: descend(ctx, [strategy] * 2))[0] == -(0.5 + 0.75)
    assert parse(str(strategy)) == strategy


@pytest.mark.parametrize(
    ("text", "advice"),
    [
        ("diloco:outer_optimizer=torch.optim.AdamW", "torch.optim:AdamW"),
        ("parallel:replicate=diloco:period=4,outer_lr=0.5", "replicate=diloco:period=4:KEY=VALUE"),
    ],
)
def test_errors_show_the_right_spelling(text, advice):
    with pytest.raises(gt.ConfigurationError, match=advice):
        parse(text)
