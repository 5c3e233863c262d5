"""A strategy's `activation_checkpoint` in an attached loop."""

import copy
import pickle

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.strategies import parse
from tests.trainer.loops import data, run


class Layer(nn.Module):
    """Reads a buffer that it updates, has batch-norm statistics, and counts its forward passes."""

    def __init__(self):
        super().__init__()
        self.linear = nn.Linear(3, 3)
        self.norm = nn.BatchNorm1d(3)
        self.register_buffer("gain", torch.ones(3))
        self.calls = 0

    def forward(self, inputs):
        self.calls += 1
        self.gain.data.mul_(1.1)
        return self.norm(self.linear(inputs) * self.gain.clone()).tanh()


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(Layer(), Layer(), nn.Linear(3, 2))


def train(ctx, text):
    model = make_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx):
        for step in range(3):
            inputs, targets = data(ctx.rank, step, samples=8)
            optimizer.zero_grad()
            nn.functional.mse_loss(model(inputs), targets).backward()
            optimizer.step()
    assert "forward" not in vars(model[1])
    return model.state_dict(), model[1].calls


@pytest.mark.parametrize("mode", ["full", "selective"])
@pytest.mark.parametrize("text", ["ddp:codec=int8", "diloco:period=2", "dpsgd:period=1", "dear:codec=none"])
def test_layers_are_recomputed_and_the_weights_and_buffers_stay_the_same(text, mode):
    plain, plain_calls = run(lambda ctx: train(ctx, text))[0]
    checkpointed, calls = run(lambda ctx: train(ctx, f"{text},activation_checkpoint={mode}"))[0]
    torch.testing.assert_close(checkpointed, plain, rtol=0, atol=0)
    assert (plain_calls, calls) == (3, 6)


@pytest.mark.parametrize("duplicate", [copy.deepcopy, lambda model: pickle.loads(pickle.dumps(model))])
def test_a_copy_made_inside_the_block_runs_its_own_layers(duplicate):
    def calls(ctx):
        model = make_model()
        with gt.attach(
            model, torch.optim.SGD(model.parameters()), strategy=gt.DDP(activation_checkpoint="full"), ctx=ctx
        ):
            other = duplicate(model)
            other(torch.ones(2, 3))
        return model[0].calls, other[0].calls

    assert run(calls)[0] == (0, 1)


@pytest.mark.slow
def test_compilation_is_refused():
    def compile_and_run(ctx):
        model = make_model()
        block = gt.attach(
            model, torch.optim.SGD(model.parameters()), strategy=gt.DDP(activation_checkpoint="full"), ctx=ctx
        )
        with block, pytest.raises(gt.StrategyError, match="compile"):
            torch.compile(model, backend="eager")(torch.ones(2, 3))

    run(compile_and_run)
