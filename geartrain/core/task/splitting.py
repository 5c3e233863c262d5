"""Finds out how a task's batches may be divided without changing what it learns."""

from __future__ import annotations

import itertools
import logging

import torch
from torch import nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import TaskError
from geartrain.common.torch_compat import RankView
from geartrain.common.torch_compat.compiler import without_compilation
from geartrain.core.task.batch import Batch, check_can_slice, shared_list_lengths
from geartrain.core.task.definition import Task, data_sources
from geartrain.core.task.dry_run import has_batch_norm
from geartrain.core.task.evaluation import isolated_evaluation
from geartrain.core.task.loss_check import LossCheck
from geartrain.core.task.loss_group import loss_group

logger = logging.getLogger(__name__)

_NUM_PROBE_SAMPLES = 2
_CHECKED_BATCH_SIZES = (4, 6)  # even, for a loss that takes its samples in pairs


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

    Unless the task declares it, `LossCheck` examines the losses of two small batches. A summed loss counts too, because
    it changes with the size of the batch. If the loss cannot be computed, this warns and returns False.
    """
    if task.coupled_loss is not None:
        return task.coupled_loss
    source = data_sources(task).get("train_data")
    if source is None:
        return False
    device = next(model.parameters()).device

    def read_samples(count: int) -> list[object]:
        if source.size is None:
            return list(itertools.islice(source.copy_dataset(), count))
        return [source.dataset[index % source.size] for index in range(count)]

    check = LossCheck(model)
    try:
        # A compiled loss would hide its graph.
        with isolated_evaluation(model), torch.enable_grad(), without_compilation():
            model.train()  # many models return a loss only in training; the modes and buffers are restored
            for size in _CHECKED_BATCH_SIZES:
                samples = read_samples(size)
                batch = Batch(source.collate(samples), len(samples))
                loss = task.compute_loss(model, batch.to(device)).mean
                if check.is_sum(loss, len(samples)) or check.couples_samples(loss, len(samples)):
                    return True
                del loss  # frees the activations before the next batch
    except Exception as error:  # it may need larger batches, and training reports any other error
        logger.warning(
            "Could not test whether the loss couples its samples, so batches may be divided anywhere (%r); "
            "declare it with Task(coupled_loss=True) or Task(coupled_loss=False)",
            error,
        )
    return False
