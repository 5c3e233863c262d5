"""The nine recipes as tasks: each strategy gives the weights of plain PyTorch, and warns only with reason."""

import functools
import math

import pytest
import torch
from torch.optim import swa_utils

import geartrain as gt
from geartrain.common.errors import TaskError
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from tests.recipes import recipes

DILOCO = f"diloco:period={recipes.DILOCO_PERIOD}"
PIPELINES = ("pipeline:num_microbatches=2", "gear:speeds=1-1")
STRATEGIES = ("ddp", "fsdp", DILOCO, "parameter_server", "dear", *PIPELINES)
REAL_RECIPES = ("simclr", "plateau", "diffusion")
STRATEGIES_IN_CI = {
    "resnet": (DILOCO, PIPELINES[0]),  # buffers, which differ between replicas and between micro-batches
    "nanogpt": ("fsdp",),  # a loss scale, on which shards must agree
    "plateau": ("parameter_server", "dear", PIPELINES[1]),  # a schedule that evaluates, for updates elsewhere or later
}
"""CI runs every recipe with `ddp`, and each other strategy with one recipe that is hard for it."""


def recipe_of(name, clips):
    recipe = recipes.RECIPES[name]()
    if recipe.max_grad_norm and not clips:
        recipe.max_grad_norm = math.inf
    return recipe


def task_of(name, clips=True):
    recipe = recipe_of(name, clips)
    arguments = {
        "model": recipe.model,
        "train_data": recipe.data(),
        "eval_data": recipe.data()[:32],
        "loss": recipe.loss,
        "optimizer": recipe.optimizer,
        "lr_scheduler": recipe.scheduler,
        "max_grad_norm": recipe.max_grad_norm,
        "collate_fn": recipe.collate,
    }
    if name in ("resnet", "diffusion"):
        arguments["ema_decay"] = recipes.EMA_DECAY
    if name == "t5":
        arguments["loss"] = lambda model, batch: (recipe.loss(model, batch), (batch["labels"] != -100).sum())
    if name == "detr":  # micro-batches cut the list of targets
        arguments["split_batch"] = lambda batch, start, stop: {key: value[start:stop] for key, value in batch.items()}
    if name in ("resnet", "detr"):  # mixup pairs the samples, and DETR divides by the boxes of its batch
        arguments["coupled_loss"] = False
    if name == "nanogpt":
        arguments["autocast"] = torch.float16
    return gt.Task(shuffle=False, **arguments)


@functools.cache
def plain_weights(name, way, clips):
    """Train with PyTorch alone: in "one process", in two "micro-batches", or on two ranks with a wrapper."""
    recipe = recipe_of(name, clips)
    if name == "resnet":  # its own average starts one step earlier than PyTorch's
        update = swa_utils.get_ema_multi_avg_fn(recipes.EMA_DECAY)
        recipe.moving_average = functools.partial(swa_utils.AveragedModel, multi_avg_fn=update)
    if way == "micro-batches":
        loss = recipe.loss

        def loss_in_halves(model, batch):
            halves = zip(*(tensor.chunk(2) for tensor in batch), strict=True)
            return sum(loss(model, half) for half in halves) / 2

        recipe.loss = loss_in_halves
    if callable(way):
        record = SimulatedEngine().run(
            lambda ctx: recipe.train(way, ctx.rank, 2), load_cluster("ethernet-10g"), workers=2
        )
        # A run's model is the mean of its replicas. Under DiLoCo, their moving averages differ.
        first, second = (weights.get("average", weights["model"]) for weights in record.results)
        return {key: (first[key] + second[key]) / 2 for key in first}
    weights = recipe.train()
    return weights.get("average", weights["model"])


def reference_way(name, strategy):
    if strategy == DILOCO:
        return recipes.plain_diloco
    if strategy == PIPELINES[0] and name in ("resnet", "simclr"):
        return "micro-batches"
    if name == "resnet" and strategy not in PIPELINES:  # batch norm and mixup see one worker's samples
        return recipes.torch_ddp
    return "one process"


def cells():
    for name in sorted(recipes.RECIPES.keys() - {"gan"}):
        for strategy in STRATEGIES:
            in_ci = strategy == "ddp" or strategy in STRATEGIES_IN_CI.get(name, ())
            yield pytest.param(name, strategy, "simulated", marks=pytest.mark.extended if in_ci else pytest.mark.slow)
            if name in REAL_RECIPES:
                yield pytest.param(name, strategy, "real", marks=[pytest.mark.slow, pytest.mark.multi])


@pytest.mark.preflight
@pytest.mark.filterwarnings("ignore:torch.distributed.nn.functional", "ignore:`broadcast_buffers`")
@pytest.mark.parametrize(("name", "strategy", "engine"), list(cells()))
def test_recipe_trains_as_in_plain_pytorch(name, strategy, engine):
    way = reference_way(name, strategy)
    if name == "nanogpt" and strategy not in PIPELINES:
        strategy += ",num_microbatches=2" if ":" in strategy else ":num_microbatches=2"
    clips = not strategy.startswith("gear")  # each gear clips by itself, which test_gear.py compares with a plain loop
    task = task_of(name, clips)
    result = gt.train(
        task,
        strategy=strategy,
        workers=2,
        batch=recipes.BATCH,
        steps=recipes.STEPS,
        evaluate_every=2 if name == "plateau" else 0,
        engine=engine,
        **({"cluster": "ethernet-10g"} if engine == "simulated" else {}),
    )

    initial = recipes.weights_of(task.build_model(0))
    error = recipes.relative_error(recipes.weights_of(result.model), plain_weights(name, way, clips), initial)
    assert error < (1e-2 if name == "nanogpt" else 1e-3)
    if task.max_grad_norm and not clips:
        assert any("max_grad_norm" in note for note in result.notes)
    depends_on_split = way == "micro-batches" or (name == "resnet" and callable(way))
    assert depends_on_split or not result.warnings


def test_two_optimizers_are_sent_to_attach():
    with pytest.raises(TaskError, match=r"geartrain\.attach"):
        gt.train(task_of("gan"), steps=1)
