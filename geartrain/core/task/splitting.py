"""Finds out how a task's batches may be divided without changing what it learns."""

from __future__ import annotations

import itertools

from torch import nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import TaskError
from geartrain.common.torch_compat import RankView
from geartrain.core.task.batch import Batch, check_can_slice, shared_list_lengths
from geartrain.core.task.definition import Task, data_sources
from geartrain.core.task.dry_run import has_batch_norm
from geartrain.core.task.evaluation import isolated_evaluation
from geartrain.core.task.loss_group import loss_group
from geartrain.core.task.rng import fork_rng

_NUM_PROBE_SAMPLES = 2
_TOLERANCE = 0.05  # relative; it covers bfloat16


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
    """Return whether a sample's loss depends on the others in its batch, as with in-batch negatives.

    Unless the task declares it, the loss is computed on a few samples, and on two copies of them. That leaves any mean
    over samples or tokens unchanged. A loss that is random or fails in eval mode cannot be tested, and gives False.
    """
    if task.coupled_loss is not None:
        return task.coupled_loss
    source = data_sources(task).get("train_data")
    if source is None:
        return False
    device = next(model.parameters()).device

    def read_samples() -> list[object]:
        with fork_rng(0):
            if source.size is None:
                return list(itertools.islice(source.copy_dataset(), _NUM_PROBE_SAMPLES))
            return [source.dataset[index % source.size] for index in range(_NUM_PROBE_SAMPLES)]

    def loss_of(samples: list[object], seed: int) -> float:
        with fork_rng(seed):
            batch = Batch(source.collate(samples), len(samples))
            return task.compute_loss(model, batch.to(device)).mean.item()

    try:
        with isolated_evaluation(model):
            single = loss_of(read_samples(), seed=0)
            doubled = loss_of(read_samples() + read_samples(), seed=0)
            has_changed = abs(doubled - single) > _TOLERANCE * abs(single)
            if not has_changed:
                return False
            reseeded = loss_of(read_samples(), seed=1)
    except Exception:  # the loss may need gradients or training mode, and training reports any other error
        return False
    return single == reseeded
