"""Checks that a task suits pipeline strategies that run the model as a plain sequence of blocks."""

from __future__ import annotations

import torch
from torch import nn

from geartrain.common.errors import StrategyError
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.training.task.batch import Batch
from geartrain.training.task.definition import BatchLoss, Task
from geartrain.training.task.rng import fork_rng

_USE_PIPELINE_HINT = "\n  use pipeline, which runs models and losses as they are written"


def check_sequential_task(task: Task, strategy_name: str) -> None:
    """Raise `StrategyError` unless the loss depends only on `model(inputs)` and the targets.

    The last stage calls the task's loss with its own blocks as the model, and with activations as the inputs.
    """
    batch = task.example_batch(2)
    if not batch.is_pair:
        raise StrategyError(
            f"{strategy_name} needs batches of two tensors, (inputs, targets), but got a "
            f"{type(batch.data).__name__}.{_USE_PIPELINE_HINT}"
        )
    if task.autocast is not None:
        raise StrategyError(f"{strategy_name} does not support autocast.{_USE_PIPELINE_HINT}")
    model = task.build_model(0).eval()
    if next(model.parameters()).is_meta:
        return
    expected = example_loss(task, model, batch)
    message = f"{strategy_name} needs a loss that depends only on model(inputs) and the targets.{_USE_PIPELINE_HINT}"
    try:
        actual = example_loss(task, nn.Identity(), Batch.pair(model(batch.inputs), batch.targets))
    except Exception as error:  # raised by the user's loss or model
        raise StrategyError(message) from error
    if actual.items != expected.items or not torch.allclose(actual.mean, expected.mean, equal_nan=True):
        raise StrategyError(message)


def example_loss(task: Task, model: nn.Module, batch: Batch) -> BatchLoss:
    """Return the loss of `batch` without affecting the RNG state or the simulated time."""
    with uncharged(), torch.no_grad(), fork_rng(0):
        return task.compute_loss(model, batch)
