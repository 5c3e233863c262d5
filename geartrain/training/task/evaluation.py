"""Evaluation that leaves training unchanged."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn

from geartrain.common.errors import RunError
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.training.task.definition import Task
from geartrain.training.task.rng import fork_rng


def evaluate_metrics(task: Task, model: nn.Module) -> dict[str, float]:
    """Return `task.evaluate(model)`, computed in eval mode, without gradients and with a fixed seed.

    The modes of all submodules, the buffers and the global random state are restored afterwards.

    Raises:
        RunError: If the result is not a dict of numbers.
    """
    with isolated_evaluation(model):
        metrics: Any = task.evaluate(model)
    try:
        return {str(name): float(value) for name, value in metrics.items()}
    except (AttributeError, TypeError, ValueError) as error:
        raise RunError(
            f"the metric of task {task.name!r} returned {str(metrics)[:60]!r}\n"
            '  return a dict of numbers with the main metric first, like {"accuracy": 0.97}, or {} if there is none'
        ) from error


@contextmanager
def isolated_evaluation(model: nn.Module) -> Iterator[None]:
    """Put `model` in eval mode, with no effect on gradients, buffers, random state or simulated compute time."""
    with uncharged(), torch.no_grad(), fork_rng(0), _eval_mode(model):
        yield


@contextmanager
def _eval_mode(model: nn.Module) -> Iterator[None]:
    modes = [(module, module.training) for module in model.modules()]
    # Some modules, such as quantization observers, update their buffers even in eval mode.
    buffers = [(buffer, buffer.clone()) for buffer in model.buffers() if not buffer.is_meta]
    was_training = model.training
    try:
        model.eval()
        yield
    finally:
        model.train(was_training)  # an overridden train() may do more than set the flag
        for module, training in modes:
            module.training = training
        for buffer, saved in buffers:
            if buffer.layout == torch.strided and not torch.equal(buffer, saved):
                buffer.resize_as_(saved).copy_(saved)
