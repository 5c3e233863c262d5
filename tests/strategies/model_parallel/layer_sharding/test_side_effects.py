"""Blocks that do more than map inputs to outputs train as in a plain loop, or are rejected."""

import pytest
import torch
from torch import nn
from torch.nn import functional as F

from geartrain.common.errors import StrategyError
from geartrain.strategies import parse
from geartrain.strategies.model_parallel.execution.model_analysis import ModelAnalysis, build_meta_model
from tests.strategies.model_parallel.reference import Recipe, ResidualMLP

LENGTH, WIDTH = 4, 6
SAMPLES = list(torch.randn(2 * LENGTH, LENGTH, WIDTH, generator=torch.Generator().manual_seed(0)))


class Layer(nn.Module):
    def __init__(self, mlp):
        super().__init__()
        self.mlp = mlp(WIDTH)

    def forward(self, x, positions):
        if positions is not None:
            heads = (x + positions[: x.shape[1]]).unsqueeze(1)
            x = x + F.scaled_dot_product_attention(heads, heads, heads).squeeze(1)
        return self.mlp(x)


class Stack(nn.Module):
    def __init__(self, mlp, attention):
        super().__init__()
        self.layers = nn.ModuleList([Layer(mlp), Layer(mlp)])
        self.register_buffer("positions", torch.randn(LENGTH, WIDTH) if attention else None)

    def forward(self, x):
        for layer in self.layers:
            x = layer(x, self.positions)
        return x


def recipe(mlp=ResidualMLP, attention=False, penalty=lambda mlp: 0):
    return Recipe(lambda: Stack(mlp, attention), SAMPLES, lambda m, x: m(x).sin().mean() + penalty(m.layers[1].mlp))


class SoftmaxInTraining(ResidualMLP):
    def __init__(self, width):
        super().__init__(width)
        self.dropout = nn.Dropout(1e-12)

    def forward(self, x):
        return x + self.down(self.dropout(self.up(x).softmax(-1) if self.training else self.up(x).tanh()))


class FunctionalDropout(ResidualMLP):
    def forward(self, x):
        return x + self.down(F.dropout(self.up(x).softmax(-1)) if self.training else self.up(x).tanh())


class RunningPeak(ResidualMLP):
    def __init__(self, width):
        super().__init__(width)
        self.register_buffer("peak", torch.zeros(()))

    def forward(self, x):
        hidden = self.up(x)
        self.peak.clamp_(min=hidden.detach().max())
        return x + self.down(hidden)


class GrowingScale(RunningPeak):
    def forward(self, x):
        self.peak += 1
        return ResidualMLP.forward(self, x * self.peak.clone())


class StoresPenalty(ResidualMLP):
    def forward(self, x):
        self.penalty = x.square().mean()
        return self.down(self.up(x).tanh())


STORED_PENALTY = recipe(StoresPenalty, penalty=lambda mlp: mlp.penalty)
MAX_NORM = Recipe(
    model=lambda: nn.Sequential(nn.Embedding(8, WIDTH, max_norm=1.0), ResidualMLP(WIDTH)),
    samples=list(torch.arange(8)),
    loss=lambda model, ids: model(ids).mean(),
)


@pytest.mark.parametrize(
    ("case", "options"),
    [
        pytest.param(recipe(SoftmaxInTraining), "tp=2", id="training-only-code"),
        pytest.param(recipe(GrowingScale), "dp_shard=2,activation_checkpoint=full", id="recomputed-buffer"),
        pytest.param(recipe(attention=True), "cp=2", id="batch-equals-length"),
        pytest.param(recipe(attention=True), "tp=2,overrides=layers.0:tensor=off", id="scattered-batch-equals-length"),
        pytest.param(STORED_PENALTY, "tp=2", id="stored-activation"),
    ],
)
def test_matches_plain_loop(case, options):
    case.check(f"parallel:{options}", 2)


@pytest.mark.parametrize(
    ("case", "options", "reason"),
    [
        (recipe(RunningPeak, attention=True), "cp=2", "buffer mlp.peak"),
        (STORED_PENALTY, "tp=2,sequence_parallel=true", "does not return"),
        (recipe(penalty=lambda mlp: mlp.up.weight.norm()), "tp=2,overrides=layers.1:tensor=off", "outside its block"),
        (recipe(FunctionalDropout), "tp=2", "loss in training mode"),
        (MAX_NORM, "dp_shard=2", "modifies 0.weight in place"),
    ],
)
def test_layout_that_would_change_the_result_is_rejected(case, options, reason):
    with pytest.raises(StrategyError, match=reason):
        parse(f"parallel:{options}").check_task(case.task(), 2)


class CountsCalls(ResidualMLP):
    calls = 0

    def forward(self, x):
        self.calls += 1
        return super().forward(x)


@pytest.mark.parametrize("options", ["tp=2", "pp=2"])
def test_verification_does_not_advance_counters(options):
    task, layout, device = recipe(CountsCalls).task(), parse(f"parallel:{options}").layout(2), torch.device("cpu")
    analysis = ModelAnalysis(task, build_meta_model(task, 0, device), layout, layout.pp, device)
    analysis.verify_stages()
    assert [layer.mlp.calls for layer in analysis.model.layers] == [0, 0]
