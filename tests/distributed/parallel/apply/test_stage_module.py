"""Stretches of models as people write them: one after another they compute what the whole model does."""

import pytest
import torch
from torch import nn

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.apply.stage_check import try_pieces
from geartrain.distributed.parallel.apply.stage_module import Stretch
from geartrain.models.tracing.meta_device import on_meta
from geartrain.models.tracing.tracer import module_parts
from geartrain.perf.workload.stages import linked
from tests.distributed.parallel.pipelines import Tied, Written


class Layer(nn.Module):
    """Returns a tuple, as layers with caches do, and has an attribute that the model looks at."""

    def __init__(self, width):
        super().__init__()
        self.kind, self.map = "causal", nn.Linear(width, width)

    def forward(self, x, mask, places=None):
        return mask @ torch.tanh(self.map(x)) + places, None


class Decoder(nn.Module):
    """Places and masks are made between blocks; the scores are the embedding."""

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
    """The sum is made between blocks, so that the model cannot be cut there."""

    def forward(self, tokens):
        x = self.drop(self.token(tokens))
        for layer in self.layers[:2]:
            x = x + layer(x, torch.eye(5), places=0.0)[0]
        for layer in self.layers[2:]:
            x, _ = layer(x, torch.eye(5), places=0.0)
        return self.norm(x)


class Again(Decoder):
    """The first block runs once more at the end."""

    def forward(self, tokens):
        x = self.drop(self.token(tokens))
        for layer in (*self.layers, self.layers[0]):
            x, _ = layer(x, torch.eye(5), places=0.0)
        return x


def parts_of(model):
    return linked(module_parts(model, [torch.zeros(1, 5, dtype=torch.long)]))


@pytest.mark.parametrize(("kind", "count"), [(Decoder, 8), (Residual, 4), (Again, 2)])
def test_one_after_another_they_are_the_whole_model(kind, count):
    torch.manual_seed(0)
    model, tokens = kind(), torch.randint(7, (3, 5))
    parts, shapes = parts_of(model), on_meta(model)
    assert len(parts) == count
    whole = model(tokens)
    whole.square().sum().backward()
    expected = [p.grad for p in model.parameters()]
    for place in range(1, count):
        model.zero_grad()
        names = [[name for part in some for name in part.modules] for some in (parts[:place], parts[place:])]
        first, second = (Stretch(model, shapes, mine) for mine in names)
        first.prepare(tokens)
        second.prepare(tokens)
        between = first(tokens)
        assert between.shape[1:] == parts[place - 1].shape
        result = second(between, inputs=tokens)
        result.square().sum().backward()
        assert result.equal(whole)
        for parameter, gradient in zip(model.parameters(), expected, strict=True):
            assert parameter.grad is gradient is None or parameter.grad.allclose(gradient, atol=1e-7)


class Borrowing(Decoder):
    """The scores are made with the weights of the embedding, and not by a module."""

    def forward(self, tokens):
        x = self.token(tokens)
        for layer in self.layers:
            x, _ = layer(x, torch.eye(5), places=0.0)
        return x @ self.token.weight.T


def test_what_another_stage_has_is_missed_loudly():
    model, tokens = Borrowing(), torch.zeros(3, 5, dtype=torch.long)
    parts = parts_of(model)
    last = Stretch(model, on_meta(model), [name for part in parts[2:] for name in part.modules])
    last.prepare(tokens)
    with pytest.raises(StrategyError, match=r"uses what another stage has .*'weight'"):
        last(torch.zeros(3, 5, 4), inputs=tokens)


class Shaken(Written):
    """Adds noise before the first block and takes it off after the last one."""

    def forward(self, x):
        noise = torch.rand_like(x)
        return super().forward(x + noise) - noise


class Noisy(Tied):
    def model(self, seed):
        return Shaken(super().model(seed).blocks)


class Penalised(Tied):
    """Its loss looks at weights that the last stage does not have."""

    def loss(self, model, batch):
        return super().loss(model, batch) + sum(p.square().sum() for p in model.parameters())


@pytest.mark.parametrize("kind", [Noisy, Penalised])
def test_what_stages_cannot_repeat_is_refused(kind):
    task = kind(width=3)
    model = task.model(0)
    parts, shapes = linked(module_parts(model, [torch.zeros(1, 3).double()])), on_meta(model)
    pieces = [Stretch(model, shapes, part.modules) for part in parts]
    with pytest.raises(StrategyError, match="cannot cut deep into stages: its stages have a loss of"):
        try_pieces(task, model, pieces, parts)
    try_pieces(Tied(width=3), (whole := Tied(width=3).model(0)), [whole], parts[-1:])
    assert all(parameter.grad is None for parameter in model.parameters())
