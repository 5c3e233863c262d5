"""Finds out how a task's batches may be divided without changing what it learns."""

from __future__ import annotations

from torch import nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import TaskError
from geartrain.common.sharing import Division
from geartrain.common.torch_compat import RankView
from geartrain.core.task.batch import check_can_slice, shared_list_lengths
from geartrain.core.task.definition import Task
from geartrain.core.task.dry_run import has_batch_norm
from geartrain.core.task.evaluation import isolated_evaluation
from geartrain.core.task.loss_group import loss_group
from geartrain.core.task.sharing import MIN_TESTED_SAMPLES, declared_sharing, fixed_sharing_of_model

_NUM_PROBE_SAMPLES = 2


def min_microbatch_size(model: nn.Module) -> int:
    """Return the fewest samples on which `model` can train."""
    return 2 if has_batch_norm(model) else 1


def can_accumulate(task: Task) -> bool:
    """Return whether a batch of any size can be sliced into micro-batches."""
    try:
        with untimed():
            small = task.example_batch(2)
            large = task.example_batch(3)
            check_can_slice(small, large)
    except TaskError:
        return False
    return not shared_list_lengths(small, large)


def may_communicate(task: Task, model: nn.Module) -> bool:
    """Return whether the loss may call a collective, so that all workers need the same number of micro-batches."""
    device = next(model.parameters()).device
    try:
        with isolated_evaluation(model), loss_group(RankView(0, 2, refusal="the loss communicates")):
            model.train()  # a collective may run only in training; the modes and buffers are restored
            task.compute_loss(model, task.example_batch(_NUM_PROBE_SAMPLES).to(device))
    except Exception:  # after any other error, it is not known either
        return True
    return False


def has_coupled_loss(task: Task, model: nn.Module) -> bool:
    """Return whether a sample's loss depends on the others in its batch. The untrained `model` may be changed."""
    sharing = declared_sharing(task) or task.tested_sharing or fixed_sharing_of_model(task, MIN_TESTED_SAMPLES, model)
    return sharing.division is Division.WHOLE
