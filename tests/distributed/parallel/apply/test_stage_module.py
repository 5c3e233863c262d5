"""Tests that stages extracted from unmodified models compose to the full model."""

import pytest
import torch
from torch import nn

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.apply.stage_check import verify_stage_split
from geartrain.distributed.parallel.apply.stage_module import StageModule
from geartrain.models.tracing.meta_device import copy_to_meta
from geartrain.models.tracing.tracer import module_blocks
from geartrain.perf.workload.stages import merge_multi_output_blocks
from tests.distributed.parallel.pipelines import NonSequentialModel, TiedWeightsTask


class Layer(nn.Module):
    """Returns a tuple, as layers with caches do, and has an attribute that the model looks at."""

    def __init__(self, width):
        super().__init__()
        self.kind, self.map = "causal", nn.Linear(width, width)

    def forward(self, x, mask, places=None):
        return mask @ torch.tanh(self.map(x)) + places, None


class Decoder(nn.Module):
    """Decoder that builds positions and masks between blocks and ties its LM head to the embedding."""

    def __init__(self, width=4):
        super().__init__()
        self.token, self.place, self.drop = nn.Embedding(7, width), nn.Embedding(5, width), nn.Dropout(0.0)
        self.layers = nn.ModuleList(Layer(width) for _ in range(4))
        self.angles, self.norm = nn.Flatten(0), nn.LayerNorm(width)
        self.scores = nn.Linear(width, 7, bias=False)
        self.scores.weight = self.token.weight

    def forward(self, tokens):
        places = torch.arange(tokens.shape[1])
        x = self.drop(self.token(tokens) + self.place(places))
        masks = {"causal": torch.ones(len(places), len(places)).tril()}
        angles = self.angles(places / 10.0)[:, None]
        for layer in self.layers:
            x, _ = layer(x, masks[layer.kind], places=angles)
        return self.scores(self.norm(x))


class Residual(Decoder):
    """Decoder with residual additions between blocks, which prevent a split there."""

    def forward(self, tokens):
        x = self.drop(self.token(tokens))
        for layer in self.layers[:2]:
            x = x + layer(x, torch.eye(5), places=0.0)[0]
        for layer in self.layers[2:]:
            x, _ = layer(x, torch.eye(5), places=0.0)
        return self.norm(x)


class RepeatedBlockDecoder(Decoder):
    """The first block runs once more at the end."""

    def forward(self, tokens):
        x = self.drop(self.token(tokens))
        for layer in (*self.layers, self.layers[0]):
            x, _ = layer(x, torch.eye(5), places=0.0)
        return x


def trace_blocks(model):
    return merge_multi_output_blocks(module_blocks(model, [torch.zeros(1, 5, dtype=torch.long)]))


@pytest.mark.parametrize(("kind", "count"), [(Decoder, 8), (Residual, 4), (RepeatedBlockDecoder, 2)])
def test_chained_stages_match_full_model(kind, count):
    torch.manual_seed(0)
    model, tokens = kind(), torch.randint(7, (3, 5))
    parts, shapes = trace_blocks(model), copy_to_meta(model)
    assert len(parts) == count
    whole = model(tokens)
    whole.square().sum().backward()
    expected = [p.grad for p in model.parameters()]
    for place in range(1, count):
        model.zero_grad()
        names = [[name for part in some for name in part.modules] for some in (parts[:place], parts[place:])]
        first, second = (StageModule(model, shapes, mine) for mine in names)
        first.prepare(tokens)
        second.prepare(tokens)
        between = first(tokens)
        assert between.shape[1:] == parts[place - 1].shape
        result = second(between, inputs=tokens)
        result.square().sum().backward()
        assert result.equal(whole)
        for parameter, gradient in zip(model.parameters(), expected, strict=True):
            assert parameter.grad is gradient is None or parameter.grad.allclose(gradient, atol=1e-7)


class FunctionalHeadDecoder(Decoder):
    """Decoder that computes logits directly from the embedding weight."""

    def forward(self, tokens):
        x = self.token(tokens)
        for layer in self.layers:
            x, _ = layer(x, torch.eye(5), places=0.0)
        return x @ self.token.weight.T


def test_using_parameter_of_another_stage_raises():
    model, tokens = FunctionalHeadDecoder(), torch.zeros(3, 5, dtype=torch.long)
    parts = trace_blocks(model)
    last = StageModule(model, copy_to_meta(model), [name for part in parts[2:] for name in part.modules])
    last.prepare(tokens)
    with pytest.raises(StrategyError, match=r"uses what another stage has .*'weight'"):
        last(torch.zeros(3, 5, 4), inputs=tokens)


class NoisyModel(NonSequentialModel):
    """Adds noise before the first block and takes it off after the last one."""

    def forward(self, x):
        noise = torch.rand_like(x)
        return super().forward(x + noise) - noise


class NoisyTask(TiedWeightsTask):
    def build_model(self, seed):
        return NoisyModel(super().build_model(seed).blocks)


class WeightPenaltyTask(TiedWeightsTask):
    """Its loss looks at weights that the last stage does not have."""

    def batch_loss(self, model, batch):
        return super().batch_loss(model, batch) + sum(p.square().sum() for p in model.parameters())


@pytest.mark.parametrize("kind", [NoisyTask, WeightPenaltyTask])
def test_split_that_changes_loss_or_gradients_raises(kind):
    task = kind(width=3)
    model = task.build_model(0)
    parts, shapes = merge_multi_output_blocks(module_blocks(model, [torch.zeros(1, 3).double()])), copy_to_meta(model)
    pieces = [StageModule(model, shapes, part.modules) for part in parts]
    with pytest.raises(StrategyError, match="cannot cut deep into stages: its stages have a loss of"):
        verify_stage_split(task, model, pieces, parts)
    verify_stage_split(
        TiedWeightsTask(width=3), (whole := TiedWeightsTask(width=3).build_model(0)), [whole], parts[-1:]
    )
    assert all(parameter.grad is None for parameter in model.parameters())
