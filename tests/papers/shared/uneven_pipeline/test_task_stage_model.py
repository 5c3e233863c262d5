"""Tests of unusual models and losses in pipelines whose stages have different numbers of replicas."""

import threading
from dataclasses import replace

import pytest
import torch
from torch import nn

import geartrain as gt
from geartrain.common.errors import StrategyError
from tests.strategies.model_parallel.execution.test_layouts import Irregular
from tests.strategies.model_parallel.reference import Recipe, assert_all_close, mlp_recipe, residual_mlp


class SequenceFirst(nn.Module):
    """Passes activations of shape (2, samples, 3) between its blocks."""

    def __init__(self):
        super().__init__()
        self.layers = residual_mlp(width=3)

    def forward(self, x):
        return self.layers(x.unflatten(1, (2, 3)).transpose(0, 1)).transpose(0, 1).flatten(1)


@pytest.mark.parametrize("model", [Irregular, SequenceFirst])
def test_skip_connections_tied_weights_and_transposed_activations_match_plain_loop(model):
    mlp_recipe(model).check("stanza:split_points=layers.2,dense_workers=2", 5)


@pytest.mark.extended
def test_position_bias_without_a_batch_dimension_crosses_stages():
    Recipe.of("t5", batch=4).check("stanza:split_points=decoder.block.1", 3)


def test_replicas_without_samples_match_plain_loop():
    mlp_recipe(residual_mlp, batch=2).check("stanza:split_points=2", 4)


def test_sequence_length_may_change_between_steps():
    recipe = mlp_recipe(residual_mlp)
    samples = [
        (x.repeat(1 + index // 8, 1), y.repeat(1 + index // 8, 1)) for index, (x, y) in enumerate(recipe.samples)
    ]
    replace(recipe, samples=samples).check("spp:num_microbatches=2", 3)


def train(recipe, strategy, **changes):
    options = {"workers": 3, "batch": 8, "steps": 2, "engine": "simulated", "cluster": "dgx-a100"}
    return gt.train(recipe.task(**changes), strategy=strategy, **options)


def test_stages_agree_on_noise_that_the_loss_draws_and_replicas_differ():
    drawn = set()

    def identity():
        model = nn.Sequential(nn.Linear(6, 6, bias=False), nn.Linear(6, 6, bias=False))
        for layer in model:
            nn.init.eye_(layer.weight)
        return model

    def denoising_loss(model, pair):
        noise = torch.randn_like(pair[0])
        loss = (model(noise) - noise).square().mean()
        is_trial_run = threading.current_thread() is threading.main_thread()  # simulated ranks are other threads
        if len(noise) == 4 and model.training and not noise.is_meta and not is_trial_run:
            drawn.add(noise.sum().item())
        return loss

    recipe = replace(mlp_recipe(identity), loss=denoising_loss)
    result = train(recipe, "stanza", optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1))
    assert list(result.quality.losses.values()) == [0, 0]
    assert len(drawn) == 4  # two replicas in two steps
    assert any("separate passes" in note for note in result.notes)


@pytest.mark.parametrize("strategy", ["gear:speeds=1-1", "stanza"])
def test_bfloat16_activations_are_rebatched_and_match_one_process(strategy):
    recipe = mlp_recipe(lambda: nn.Sequential(nn.Linear(6, 6), nn.Tanh(), nn.Linear(6, 6)))
    options = {"autocast": torch.bfloat16, "max_grad_norm": None}
    result = train(recipe, strategy, **options)
    assert result.quality.losses == pytest.approx(train(recipe, "ddp", **options).quality.losses, rel=2e-3)
    assert len(result.notes) == (1 if "gear" in strategy else 0)  # Gear describes its split


def test_sync_batch_norm_spans_the_replicas_of_each_stage():
    def model():
        return nn.Sequential(
            nn.Linear(6, 6, bias=False), nn.BatchNorm1d(6), nn.Tanh(), nn.Linear(6, 6, bias=False), nn.BatchNorm1d(6)
        )

    recipe, strategy = mlp_recipe(model), "stanza:split_points=3,dense_workers=2"
    assert_all_close(recipe.train(strategy, 5, sync_batch_norm=True), recipe.plain().state_dict())
    options = {"sync_batch_norm": True, "max_grad_norm": None}
    assert train(recipe, "gear:speeds=1-1", **options).quality.losses == pytest.approx(
        train(recipe, "ddp", **options).quality.losses
    )
    with pytest.raises(StrategyError, match="one pass per micro-batch"):
        mlp_recipe(model, batch=2).train(strategy, 5, sync_batch_norm=True)
