"""Replaces the optimizer of a task with `MuonWithAdamW`, for DiLoCo's option `inner_optimizer`.

Optimizers belong to tasks, but a comparison has one task, and DiLoCo with AdamW and with Muon must fit in one table.
"""

from __future__ import annotations

import copy
from typing import TYPE_CHECKING

from torch import nn
from torch.optim import Adam, AdamW, Optimizer

from geartrain.common.errors import StrategyError
from geartrain.core.gradients.sparse_gradients import reject_sparse_gradients
from geartrain.core.optim.muon import MuonWithAdamW

if TYPE_CHECKING:
    from geartrain.core.task.definition import Task


def _has_transferable_options(optimizer: Optimizer) -> bool:
    return isinstance(optimizer, Adam | AdamW | MuonWithAdamW)


def task_with_muon(task: Task) -> Task:
    """Return a copy of `task` that trains the same parameters with `MuonWithAdamW`, on the same schedule."""

    def build_optimizer(model: nn.Module) -> Optimizer:
        original = task.build_optimizer(model)
        if isinstance(original, MuonWithAdamW):
            return original
        keys = ["params"]
        if _has_transferable_options(original):
            keys += ["lr", "weight_decay", "betas", "eps"]
        groups = []
        for group in original.param_groups:
            groups.append({key: group[key] for key in keys})
        return MuonWithAdamW(model, groups)

    changed = copy.copy(task)
    object.__setattr__(changed, "build_optimizer", build_optimizer)  # a subclass may be frozen
    return changed


def check_muon_fits(task: Task, strategy: str) -> None:
    """Raise `StrategyError` if Muon would update nothing, or the task cannot train with it."""
    if task.is_timing_only:
        return
    model = task.build_model(0)
    reject_sparse_gradients(model, strategy)
    optimizer = task_with_muon(task).build_optimizer(model)
    matrices: list[nn.Parameter] = []
    for group in optimizer.param_groups:
        if group["use_muon"]:
            matrices += group["params"]
    if not any(parameter.requires_grad for parameter in matrices):
        raise StrategyError(
            f"{strategy}: the model trains no matrices besides embeddings and its output layer, so Muon would update "
            "nothing.\n  leave out inner_optimizer"
        )
    try:
        task.build_scheduler(optimizer)
    except ValueError as error:
        raise StrategyError(
            f"{strategy} splits the optimizer's parameter groups, and the task's schedule does not fit them: {error}\n"
            "  give all groups one schedule, or give the task a geartrain.MuonWithAdamW as its optimizer"
        ) from error


def muon_warnings(task: Task) -> tuple[str, ...]:
    """Return a warning if Muon cannot take over the task's learning rate."""
    original = task.build_optimizer(task.build_model(0))
    if _has_transferable_options(original):
        return ()
    return (f"the learning rate of the task's {type(original).__name__} does not suit Muon, which uses 0.001 instead",)
