"""Pipeline stages of unchanged models either match the unsplit model or are rejected."""

from dataclasses import replace

import pytest
import torch
from torch import nn
from torch.utils.checkpoint import checkpoint
from torch.utils.data import default_collate

import geartrain as gt
from geartrain.common.errors import StrategyError
from tests.strategies.model_parallel.reference import Recipe, mlp_recipe, residual_mlp


class Wired(nn.Module):
    """Four blocks, connected by a given function."""

    def __init__(self, function):
        super().__init__()
        self.layers, self.function = residual_mlp(), function
        self.register_buffer("count", torch.zeros(()))

    def forward(self, x):
        return self.function(self, x)


def residuals_between_blocks(model, x):
    for layer in model.layers:
        x = x + layer(x)
    return x


def repeated_block(model, x):
    return model.layers[0](model.layers(x))


def weight_penalty(model, x):
    return model.layers(x) + sum(parameter.square().mean() for parameter in model.parameters())


@pytest.mark.parametrize("function", [residuals_between_blocks, repeated_block, weight_penalty])
@pytest.mark.skipif(torch.__version__ < "2.13", reason="older releases need as many micro-batches as stages")
def test_code_between_blocks(function):
    mlp_recipe(lambda: Wired(function)).check("pipeline:num_microbatches=2", 3)


def test_stages_draw_the_same_numbers_between_blocks():
    def shuffled(model, x):
        order = torch.randperm(len(x))
        return model.layers(x[order])[order.argsort()]

    mlp_recipe(lambda: Wired(shuffled)).check("pipeline:num_microbatches=2", 2)


def counts_calls(model, x):
    model.count += 1
    return model.layers(x)


def reads_a_value(model, x):
    x = model.layers[0](x)
    return model.layers[1:](x) * (2.0 if x.abs().sum() > 0 else 1.0)


def leaks_an_activation(model, x):
    leaked = []
    with model.layers[0].up.register_forward_hook(lambda module, args, output: leaked.append(output)):
        return model.layers(x) + leaked[0].mean()


def checkpoints_everything(model, x):
    return checkpoint(model.layers, x, use_reentrant=False)


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (counts_calls, "the buffer count changes"),
        (reads_a_value, "the loss differs"),
        (leaks_an_activation, "a tensor that layers.0 does not return"),
        (checkpoints_everything, "[Cc]heckpoint"),
    ],
)
def test_wrong_split_is_rejected_before_the_start(function, message):
    with pytest.raises(StrategyError, match=message):
        gt.Pipeline().check_task(mlp_recipe(lambda: Wired(function)).task(), 2)


def test_frozen_stage_trains_with_1f1b_and_is_rejected_by_zero_bubble():
    recipe = mlp_recipe(lambda: nn.Sequential(residual_mlp(2).requires_grad_(False), residual_mlp(2)))
    recipe.check("pipeline:num_microbatches=2", 2)
    with pytest.raises(StrategyError, match="under zero_bubble"):
        gt.Pipeline(schedule="zero_bubble").check_task(recipe.task(), 2)


def pad_to_longest(samples):
    batch = default_collate(samples)
    return {key: value[:, : batch["attention_mask"].sum(1).max()].contiguous() for key, value in batch.items()}


@pytest.mark.parametrize("name", ["gpt2", pytest.param("t5", marks=pytest.mark.extended)])
@pytest.mark.skipif(torch.__version__ < "2.13", reason="older releases need as many micro-batches as stages")
def test_sequence_length_and_microbatch_size_may_vary(name):
    recipe = Recipe.of(name, steps=3, batch=3)
    samples = sorted(recipe.samples, key=lambda sample: sample["attention_mask"].sum())
    replace(recipe, samples=samples, collate=pad_to_longest).check("parallel:pp=3,num_microbatches=2", 3)
