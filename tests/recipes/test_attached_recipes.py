"""Everyday loops train with an attached strategy as they do in plain PyTorch, on two simulated workers."""

import contextlib
import functools
import warnings

import pytest
import torch
import torch.distributed as dist

import geartrain as gt
from geartrain.strategies import parse
from tests.recipes.recipes import RECIPES, plain_diloco, relative_error, torch_ddp, weights_of
from tests.tiers import matrix_case
from tests.trainer.loops import ATTACHABLE, run

pytestmark = [
    pytest.mark.extended,
    pytest.mark.filterwarnings("ignore:.*deprecated:FutureWarning"),  # by PyTorch, about the plain loops
]


def average_weights(model):
    for parameter in model.parameters():
        dist.all_reduce(parameter.data)
        parameter.data /= dist.get_world_size()


@contextlib.contextmanager
def average_after_step(model, optimizer, num_microbatches=1):
    optimizer.register_step_post_hook(lambda *_: average_weights(model))
    yield model, optimizer


@contextlib.contextmanager
def average_before_step(model, optimizer, num_microbatches=1):
    optimizer.register_step_pre_hook(lambda *_: average_weights(model))
    yield model, optimizer
    average_weights(model)


# Each strategy that has options with which a few lines of PyTorch do the same.
REFERENCES = {
    "ddp": torch_ddp,
    "dear": torch_ddp,
    "bytescheduler": torch_ddp,
    "mg_wfbp": torch_ddp,
    "adascale:scale=1": torch_ddp,
    "ddp:exchange=all_to_all": torch_ddp,
    "top_k:density=1": torch_ddp,
    "gtop_k:density=1": torch_ddp,
    "powersgd:rank=128": torch_ddp,
    "diloco:period=4": plain_diloco,
    "streaming_diloco:period=4,fragments=1,delay=0,local_weight=0": plain_diloco,
    "local_sgd:period=1": average_after_step,
    "dasgd:period=1,delay=0,local_weight=0": average_after_step,
    "daso:period=1,delay=0": average_after_step,
    "dreamddp:period=1": average_after_step,
    "sparta:density=1": average_after_step,
    "kaldi_ng_sgd:period=1,natural_gradient=false": average_after_step,
    "gossipfl:density=1": average_after_step,
    "dpsgd": average_before_step,
    "pc_asgd:delay=0": average_before_step,
}
INEXACT = [text for text in ATTACHABLE if text not in REFERENCES]

WITH_EVERY_RECIPE = ("ddp", "diloco:period=4", "qsgd")
"""CI runs every recipe with an exchange of exact gradients, of weights, and of compressed gradients."""
WITH_EVERY_STRATEGY = "gan"
"""CI runs every strategy with the recipe that departs most from one backward pass and one step."""


def cells(texts):
    return [
        matrix_case(name, text, in_ci=name == WITH_EVERY_STRATEGY or text in WITH_EVERY_RECIPE)
        for name in RECIPES
        for text in texts
    ]


@functools.cache
def train_reference(name, wrap):
    return run(lambda ctx: RECIPES[name]().train(wrap, ctx.rank, ctx.num_workers))


def train_attached(name, text):
    """Return each worker's models, after checking the warnings."""
    keeps_gradients = []

    def main(ctx):
        @contextlib.contextmanager
        def wrap(model, optimizer, num_microbatches=1):
            with gt.attach(model, optimizer, strategy=parse(text), ctx=ctx, num_microbatches=num_microbatches) as job:
                keeps_gradients.append(job.step_hooks.consumes_gradients)
                yield model, optimizer

        return RECIPES[name]().train(wrap, ctx.rank, ctx.num_workers)

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        results = run(main)
    messages = [str(warning.message) for warning in caught if warning.category in (RuntimeWarning, UserWarning)]
    # The backward pass that the GAN discards, without saying so, enters the state of such a strategy.
    assert bool(messages) == (name == "gan" and any(keeps_gradients)), messages
    return results


@pytest.mark.parametrize(("name", "text"), cells(REFERENCES))
def test_a_recipe_trains_as_in_plain_pytorch(name, text):
    initial = weights_of(RECIPES[name]().model())
    for models, expected in zip(train_attached(name, text), train_reference(name, REFERENCES[text]), strict=True):
        for kind in expected:
            assert relative_error(models[kind], expected[kind], initial) < 1e-3, kind


@pytest.mark.parametrize(("name", "text"), cells(INEXACT))
def test_an_inexact_strategy_gives_one_model_that_moved_in_the_direction_of_ddp(name, text):
    initial = weights_of(RECIPES[name]().model())
    first, second = (models["model"] for models in train_attached(name, text))
    torch.testing.assert_close(first, second)
    exact = train_reference(name, torch_ddp)[0]["model"]
    progress = [torch.cat([(model[key] - initial[key]).flatten() for key in initial]) for model in (first, exact)]
    assert torch.cosine_similarity(*progress, dim=0) > 0.1
