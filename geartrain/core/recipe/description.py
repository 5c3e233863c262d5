"""Assembles the recipe fingerprint of a task or of a user's loop."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from torch import nn
from torch.optim import Optimizer

from geartrain.common.errors import TaskError
from geartrain.common.recipe import Recipe, recipe_differences
from geartrain.common.torch_compat.rank_view import GroupView
from geartrain.core.optim.hyperparameters import format_setting
from geartrain.core.recipe.data import describe_fields, describe_length, describe_samples
from geartrain.core.recipe.model import describe_first_loss, describe_frozen_weights, describe_structure
from geartrain.core.recipe.optimizer import describe_optimizer, describe_scheduler
from geartrain.core.recipe.probe import probing
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task, data_sources
from geartrain.core.task.dry_run import is_builtin, is_too_large_for_dry_run
from geartrain.core.task.initial_model import initial_model
from geartrain.core.task.large_model import is_large_builtin, lazy_model, should_load_lazily
from geartrain.core.task.meta_model import build_meta_model
from geartrain.core.task.model_cache import cached_deferred_model, cached_meta_model
from geartrain.core.task.rng import fork_rng

_NUM_SAMPLES = 32
_NUM_WORKER_SAMPLES = 8


def describe_task(task: Task, *, seed: int, steps: int | None) -> Recipe:
    """Return what must be equal on all nodes of an elastic job. This may build the whole model on the CPU."""
    recipe = describe_training(task, seed=seed, steps=steps, builds_large_model=True)
    if not task.local_data:
        recipe |= describe_task_data(task, seed)
    return recipe


def describe_training(task: Task, *, seed: int, steps: int | None, builds_large_model: bool) -> Recipe:
    """Describe all of a task but its data.

    Args:
        builds_large_model: Whether to build a model that is too large for a dry run, to read its frozen weights.
            It implies that this node has memory for a whole replica.
    """
    model = cached_meta_model(task, seed)
    is_small = not is_too_large_for_dry_run(model)
    has_frozen = not all(parameter.requires_grad for parameter in model.parameters())
    is_meta = any(parameter.is_meta for parameter in model.parameters())
    if is_meta and (is_small or (has_frozen and builds_large_model)):
        if not is_small or is_large_builtin(task, model):
            if task.quantized and has_frozen and builds_large_model:  # a meta model may lack the packed shapes
                model = initial_model(task, seed)
            recipe = _describe_settings(task, model, steps)
            if has_frozen and is_builtin(task) and should_load_lazily(task, model):
                with lazy_model(cached_deferred_model(task, seed)) as model:
                    recipe |= describe_frozen_weights(model)
            elif has_frozen:
                recipe |= describe_frozen_weights(initial_model(task, seed))
            return recipe
        model = task.build_model(seed)
    recipe = _describe_settings(task, model, steps) | describe_frozen_weights(model)
    if is_small and task.kind is None:
        recipe |= describe_first_loss(task, model)
    return recipe


def describe_task_data(task: Task, seed: int) -> Recipe:
    """Describe the training and evaluation data of a task."""
    recipe: Recipe = {}
    sources = data_sources(task)
    for name, source in sources.items():
        recipe |= describe_length(name, source)
        if name == "train_data":
            recipe["shuffle of train_data"] = str(source.shuffle)
            recipe["partition of train_data"] = source.partition_name
            if source.size is not None:
                source.set_epoch(0, seed)  # an earlier run may have left it in another one
        recipe |= describe_samples(name, source, _NUM_SAMPLES)
    if "train_data" not in sources:  # the task makes its own batches
        recipe |= describe_fields("train_data", lambda: [task.example_batch(2).data])
    return recipe


def describe_for_workers(task: Task, *, seed: int, steps: int) -> Recipe:
    """Return what a local worker checks. It allocates no weights, calls no loss and opens no stream."""
    with GroupView().applied():  # a task may use the number of workers, which the calling process does not have
        recipe = _describe_settings(task, build_meta_model(task, seed), steps)
    source = data_sources(task).get("train_data")
    if source is not None and source.size is not None and not source.factory_reads_rank:
        recipe |= describe_length("train_data", source)
        if not hasattr(source.dataset, "set_epoch"):
            recipe |= describe_samples("train_data", source, _NUM_WORKER_SAMPLES)
    return recipe


def check_worker_recipe(expected: Recipe, task: Task, *, seed: int, steps: int, rank: int) -> None:
    """Raise `TaskError` unless this process has the task that `describe_for_workers` found in the calling one."""
    own = describe_for_workers(task, seed=seed, steps=steps)
    differences = recipe_differences(expected, own, "in your script", f"on rank {rank}")
    if differences:
        lines = "".join(f"\n  {difference}" for difference in differences)
        raise TaskError(
            f"the workers would train something else than your script describes:{lines}\n"
            "  they import your modules again; seed what is random there, and pass other values\n"
            "  to the task's functions as arguments, as with functools.partial"
        )


def _describe_settings(task: Task, model: nn.Module, steps: int | None) -> Recipe:
    recipe: Recipe = {}
    for name in ("max_grad_norm", "ema_decay", "sync_batch_norm", "lr_scale"):
        if getattr(task, name):
            recipe[name] = format_setting(getattr(task, name))
    # `validate_task` reports an error, unless its cause is that this model has no values or is not on a GPU.
    with probing("optimizer and schedule"), fork_rng(0):
        optimizer = task.build_optimizer(model)
        scheduler = task.build_scheduler(optimizer)
        recipe |= describe_optimizer("optimizer", optimizer)
        if scheduler is not None:
            recipe |= describe_scheduler("lr_scheduler", scheduler, steps)
    return describe_structure(model) | recipe


def describe_loop(
    model: nn.Module,
    optimizers: Sequence[Optimizer],
    schedulers: Sequence[Any],
    *,
    steps: int | None = None,
    max_grad_norm: float | None = None,
) -> Recipe:
    """Return what must be equal in the loops of all nodes of an elastic job. The arguments are left as they are.

    Args:
        steps: The length of the job, if it is known.
        max_grad_norm: The norm to which the loop clips gradients, if that is known.
    """
    recipe = describe_structure(model) | describe_frozen_weights(model)
    if max_grad_norm:
        recipe["max_grad_norm"] = format_setting(max_grad_norm)
    for index, optimizer in enumerate(optimizers):
        recipe |= describe_optimizer(_numbered("optimizer", index), optimizer)
    for index, scheduler in enumerate(schedulers):
        recipe |= describe_scheduler(_numbered("scheduler", index), scheduler, steps)
    return recipe


def describe_loop_data(dataset: Any) -> Recipe:
    """Describe the dataset of a loop's loader, unless it is local to the node."""
    recipe: Recipe = {}
    with probing("dataset"):  # a loader takes more kinds of datasets than a task
        source = DataSource(dataset)
        recipe |= describe_length("the dataset", source)
        recipe |= describe_samples("the dataset", source, _NUM_SAMPLES)
    return recipe


def find_changes(recipe: Recipe, model: nn.Module, optimizers: Sequence[Optimizer]) -> dict[str, str | None]:
    """Return the entries of a loop's `recipe` that its training has changed, such as a learning rate set by hand.

    A checkpoint keeps them, so that they do not get the resumed loop refused. The values are the original texts, or
    None for an entry to leave out.
    """
    current = describe_loop(model, optimizers, [])
    changes = {}
    for name in recipe | current:
        original = recipe.get(name)
        may_change = name in current or name.startswith(("model", "optimizer"))
        if may_change and original != current.get(name):
            changes[name] = original if isinstance(original, str) else None
    return changes


def undo_changes(recipe: Recipe, changes: Mapping[str, str | None]) -> Recipe:
    """Return the recipe of a resumed loop as it was before the changes that `find_changes` has found."""
    return {name: value for name, value in {**recipe, **changes}.items() if value is not None}


def _numbered(name: str, index: int) -> str:
    return f"{name} {index + 1}" if index else name
