"""Gradients have the size that they have without geartrain: in an epoch's short last step, and after clipping."""

import importlib.util
from dataclasses import replace
from functools import partial

import pytest
import torch

from tests.conformance.cases import SIMULATED
from tests.conformance.harness import CLUSTER
from tests.integrations.gradient_scripts import (
    IgnoredItems,
    IgnoredTokens,
    PartlySummedItems,
    Recipe,
    Regression,
    SameGradients,
    SummedItems,
    lightning,
    own_loop,
    trainer,
)
from tests.job_server import start_server
from tests.script_nodes import run_nodes
from tests.tiers import slow
from tests.trainer.example_loops import flat_weights

HAS_LIBRARIES = all(importlib.util.find_spec(name) for name in ("accelerate", "lightning", "transformers"))
pytestmark = [
    pytest.mark.multi,
    pytest.mark.extended,
    pytest.mark.timeout(400),
    pytest.mark.skipif(not HAS_LIBRARIES, reason="the extra 'libraries' is not installed"),
]

SHORT_LAST_STEP = Recipe(accumulation=3)  # an epoch's steps have 3, 3 and 2 batches
BY_NORM = Recipe(clip_by="norm", limit=0.2)
BY_VALUE = Recipe(clip_by="value", limit=0.03)


def trained(script, recipe, model_class, strategy=None):
    model = model_class()
    script(recipe, model, strategy)
    return model


def on_two_nodes(main, folder):
    with start_server(folder / "server", min_nodes=2) as server:
        return [node.result for node in run_nodes(lambda node: main(), server, folder, join_step=None)]


@pytest.mark.parametrize(
    ("script", "model_class"),
    [
        (own_loop, Regression),
        (lightning, Regression),
        (trainer, Regression),
        slow(trainer, SummedItems),
        slow(trainer, IgnoredItems),
        (trainer, IgnoredTokens),
        (trainer, PartlySummedItems),
    ],
)
def test_a_short_last_accumulation_has_the_weight_of_the_plain_script(script, model_class, tmp_path):
    """Lightning divides that step's loss by three, and the Trainer by two or by its items."""

    def main():
        return [trained(script, SHORT_LAST_STEP, model_class, strategy) for strategy in (None, "ddp")]

    for plain, shared in on_two_nodes(main, tmp_path):
        assert 0 < shared.num_samples < plain.num_samples
        torch.testing.assert_close(flat_weights(shared), flat_weights(plain))
        torch.testing.assert_close(shared.batch_ends, plain.batch_ends)  # what a moving average in that hook sees


@pytest.mark.parametrize(
    ("script", "model_class"), [(lightning, Regression), slow(trainer, Regression), (trainer, PartlySummedItems)]
)
def test_a_script_sees_its_own_accumulation(script, model_class, tmp_path):
    recipe = replace(SHORT_LAST_STEP, reads_accumulation=True)

    def main():
        return [trained(script, recipe, model_class, strategy) for strategy in (None, "ddp")]

    for plain, shared in on_two_nodes(main, tmp_path):
        assert 0 < shared.num_samples < plain.num_samples
        torch.testing.assert_close(flat_weights(shared), flat_weights(plain))


@pytest.mark.parametrize(("coupled_loss", "first_share"), [(False, 0.5), (None, 1)])  # None begins with the split test
def test_a_short_last_accumulation_has_that_weight_on_a_fixed_cluster(coupled_loss, first_share):
    """`test_libraries.py` compares the Trainer and Lightning with their own DDP."""
    models = [Regression(), Regression()]  # here, since the workers share the global generator
    loop = partial(own_loop, SHORT_LAST_STEP, strategy="ddp", coupled_loss=coupled_loss)
    SIMULATED.run(lambda ctx: loop(models[ctx.rank]), CLUSTER, workers=2)
    plain = trained(own_loop, SHORT_LAST_STEP, Regression)
    assert models[0].num_samples == plain.num_samples * first_share
    for shared in models:
        torch.testing.assert_close(flat_weights(shared), flat_weights(plain))


@pytest.mark.parametrize(
    ("script", "recipe"), [(own_loop, BY_NORM), (trainer, BY_NORM), (lightning, BY_NORM), (lightning, BY_VALUE)]
)
def test_look_ahead_clips_as_the_plain_script_does(script, recipe, tmp_path):
    """If all nodes have the same gradient, a provisional step is the real one, whatever the shares and pauses are."""

    def main():
        other_limit = trained(script, replace(recipe, limit=1.1 * recipe.limit), SameGradients)
        return other_limit, *(trained(script, recipe, SameGradients, strategy) for strategy in (None, "ddp:delay=1"))

    for other_limit, plain, shared in on_two_nodes(main, tmp_path):
        assert (flat_weights(other_limit) - flat_weights(plain)).abs().max() > 1e-3
        torch.testing.assert_close(shared.history[4], plain.history[3])  # so it did look ahead
        torch.testing.assert_close(flat_weights(shared), flat_weights(plain))
