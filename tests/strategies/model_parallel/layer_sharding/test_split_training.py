"""Trains with splits through the real worker, and compares with a plain loop."""

from collections import OrderedDict

import pytest
import torch
from torch import nn
from torch.nn import functional as F

import geartrain as gt
from geartrain.tasks.models.dlrm import DLRM, DLRMSize
from tests.conformance.cases import real_engine
from tests.conformance.harness import CLUSTER
from tests.strategies.model_parallel.execution.test_layouts import InTurn
from tests.strategies.model_parallel.reference import Recipe, assert_all_close, mlp_recipe, residual_mlp
from tests.tiers import slow

MEGATRON = "tp=2,sequence_parallel=true,vocab_parallel=true"


class Gate(nn.Module):
    def forward(self, x):
        gate, value = x.chunk(2, -1)
        return F.silu(gate) * value


@pytest.mark.extended
def test_fused_gate_trains_correctly_and_users_see_the_note():
    recipe = mlp_recipe(lambda: nn.Sequential(nn.Linear(6, 16), Gate(), nn.Linear(8, 6)))
    options = {"batch": recipe.batch, "steps": recipe.steps, "engine": "simulated", "cluster": "ethernet-10g"}
    result = gt.train(recipe.task(), strategy="tensor_parallel", workers=2, **options)
    assert_all_close([result.model.state_dict()], recipe.plain().state_dict())
    assert "fused" in str(result)
    assert "fused" in str(gt.compare(task=recipe.task(), strategies=["tensor_parallel"], workers=2, **options))


def features_and_classifier():
    classifier = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 6))
    return nn.Sequential(OrderedDict(features=residual_mlp(3), classifier=classifier))


@pytest.mark.parametrize(
    "options",
    [
        "tp=2,overrides=features:tensor=off",
        "overrides=classifier:tensor=dp_replicate",
        "dp_shard=2,overrides=features.[12]:tensor=dp_replicate:activation_checkpoint=full",
        "tp=2,overrides=features.[01]:tensor=dp_replicate",
    ],
)
def test_batch_is_redistributed_between_blocks_with_different_plans(options):
    mlp_recipe(features_and_classifier).check(f"parallel:{options}", 4 if "=2" in options else 2)


def test_splits_are_verified_under_mixed_precision():
    recipe = mlp_recipe(residual_mlp)
    state, _ = recipe.train("parallel:tp=2,param_dtype=bf16", 2)
    torch.testing.assert_close(state, recipe.plain().state_dict(), rtol=0, atol=5e-3)


def test_sharded_embedding_table_matches_plain_loop():
    bags = list(torch.randint(12, (16, 3), generator=torch.Generator().manual_seed(0)))
    recipe = Recipe(
        lambda: nn.Sequential(nn.EmbeddingBag(12, 6), residual_mlp(1)), bags, lambda m, x: m(x).sin().mean()
    )
    recipe.check("parallel:dp_shard=4,ep=2", 4)


@pytest.mark.parametrize("ep", [4, pytest.param(2, marks=pytest.mark.extended)])
def test_dlrm_with_uneven_tables_matches_plain_loop(ep):
    size = DLRMSize(bottom_mlp_sizes=(5, 4), rows_per_table=(13, 3, 40), top_mlp_sizes=(6, 1), lookups=5)
    indices = torch.randint(13, (16, 3, 5), generator=torch.Generator().manual_seed(0))
    indices[:, 1] %= 3  # The last table's upper shards get no lookups at all.
    recipe = Recipe(
        lambda: DLRM(size), list(indices), lambda m, x: m(x[:, 0].to(m.top[0].weight.dtype) / 9, x).sin().mean()
    )
    recipe.check(f"parallel:dp_shard=4,ep={ep}", 4)


@pytest.mark.extended
@pytest.mark.parametrize("options", [slow("tp=2"), MEGATRON, "cp=2"])
def test_recomputation_repeats_the_dropout_masks(options):
    recipe = Recipe.of("bert", batch=2, dropout=0.2)
    expected, _ = recipe.train(f"parallel:{options}", 2)
    assert_all_close(recipe.train(f"parallel:{options},activation_checkpoint=full", 2), expected)


@pytest.mark.extended
def test_context_parallelism_is_causal_without_a_mask():
    padded = Recipe.of("llama", batch=2)
    tokens = [sample["input_ids"] for sample in padded.samples]
    Recipe(padded.model, tokens, lambda model, ids: model(ids, labels=ids).loss).check("parallel:cp=4", 4)


@pytest.mark.extended
@pytest.mark.multi
def test_real_processes_match_plain_loop():
    recipe = Recipe.of("mixtral", batch=4)
    mains = [recipe.main(f"parallel:{MEGATRON},{options}", 4) for options in ("cp=2", "dp_shard=2,ep=2")]
    for states in real_engine().run(InTurn(mains), CLUSTER, workers=4).results:
        assert_all_close(states, recipe.plain().state_dict())
