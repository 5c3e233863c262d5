"""Evaluation that leaves training unchanged."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from itertools import islice
from typing import Any

import numpy as np
import torch
from torch import nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import RunError
from geartrain.common.metric_names import TRAINING_SET_LOSS
from geartrain.common.progress import note_progress
from geartrain.common.torch_compat.rank_view import GroupView
from geartrain.core.task.batch import Batch
from geartrain.core.task.clients import ClientData
from geartrain.core.task.definition import (
    BatchMetrics,
    Task,
    average_batch_metrics,
    eval_batch_size,
    evaluates_by_batches,
    sample_eval_batches,
)
from geartrain.core.task.rng import fork_rng
from geartrain.core.task.sharded_batches import ShardedBatches

_NUM_TRAINING_SAMPLES = 256
"""Size of the fixed set of training samples that stands in for evaluation data. A heuristic."""

_MAX_CHECKED_PAIRS = 16
_MAX_CHECKED_BATCHES = 8  # a single one may lack the rare class that has a weight
# Relative differences that rounding may explain; chosen.
_TOLERANCE = 1e-5
_LOW_PRECISION_TOLERANCE = 5e-2


def evaluate_metrics(task: Task, model: nn.Module) -> dict[str, float]:
    """Return `task.evaluate(model)`, computed in eval mode, without gradients and with a fixed seed.

    The modes of all submodules, the buffers and the global random state are restored afterwards.

    Raises:
        RunError: If the result is not a dict of numbers.
    """
    with isolated_evaluation(model), GroupView().applied():  # no other rank would join a collective
        metrics: Any = task.evaluate(model)
    try:
        return {str(name): float(value) for name, value in metrics.items()}
    except (AttributeError, TypeError, ValueError) as error:
        raise RunError(
            f"the metric of task {task.name!r} returned {str(metrics)[:60]!r}\n"
            '  return a dict of numbers with the main metric first, like {"accuracy": 0.97}, or {} if there is none'
        ) from error


def evaluate_client(task: Task, model: nn.Module, data: ClientData) -> dict[str, float]:
    """Return the task's metrics on one client's held-out data."""
    device = next(model.parameters()).device
    size = len(data.indices)
    results = []
    with isolated_evaluation(model):
        for start in range(0, size, eval_batch_size(task)):
            note_progress()
            positions = np.arange(start, min(start + eval_batch_size(task), size))
            results.append(task.evaluate_batch(model, Batch(data.load(positions), len(positions)).to(device)))
    return average_batch_metrics(results)


def with_loss(task: Task, model: nn.Module, metrics: dict[str, float]) -> dict[str, float]:
    """Return `metrics`. If they have no loss, add that on a fixed set of training samples as `TRAINING_SET_LOSS`.

    The samples depend on neither the seed nor the batch size of a run, so all runs are judged on the same ones.
    """
    if "loss" in metrics:
        return metrics
    num_samples = min(_NUM_TRAINING_SAMPLES, task.num_train_samples() or _NUM_TRAINING_SAMPLES)
    batch_size = min(task.batch_per_worker, num_samples)
    device = next(model.parameters()).device
    losses = []
    with isolated_evaluation(model):
        batches = task.batches(0, 1, batch_size, 0)
        if isinstance(batches, ShardedBatches) and not batches.source.shuffle and not batches.source.has_clients:
            # The first samples of sorted data may all be of one class, and they are the first to be learned.
            source = replace(batches.source, shuffle=True)
            batches = ShardedBatches(source, rank=0, num_workers=1, batch=batch_size, seed=0)
        for _ in range(num_samples // batch_size):
            batch = batches.take().to(device)
            loss = task.compute_loss(model, batch)
            items = batch.num_samples if loss.items is None else float(loss.items)
            losses.append({TRAINING_SET_LOSS: (loss.mean.item(), items)})
    return metrics | average_batch_metrics(losses)


def batch_dependence(task: Task, model: nn.Module) -> dict[str, bool | None]:
    """Return for each metric whether it changes with the batch size, as RMSE and F1 do. The main one comes first.

    A few held-out samples are evaluated together and in parts. None means that they cannot tell, because the metric is
    random, NaN or equal in all parts. The result is empty unless evaluation averages over several batches.
    """
    if not evaluates_by_batches(task):
        return {}
    parameter = next(model.parameters())

    def evaluate(num_samples: int, batch_size: int) -> list[BatchMetrics]:
        batches = sample_eval_batches(task, num_samples, batch_size)
        return [task.evaluate_batch(model, batch.to(parameter.device)) for batch in batches]

    with isolated_evaluation(model):
        sizes = [batch.num_samples for batch in islice(task.eval_batches(), _MAX_CHECKED_BATCHES)]
        if len(sizes) < 2:
            return {}
        num_pairs = min(math.ceil(sizes[0] / 2), _MAX_CHECKED_PAIRS)
        batch_size = 2 * num_pairs
        num_samples = batch_size * min(sum(sizes) // batch_size, _MAX_CHECKED_BATCHES)
        together = average_batch_metrics(evaluate(num_samples, batch_size))
        repeated = average_batch_metrics(evaluate(num_samples, batch_size))
        # Pairs where possible, because code that calls `squeeze()` breaks on single samples.
        parts = evaluate(num_samples, min(2, num_pairs))
    in_parts = average_batch_metrics(parts)

    tolerance = _TOLERANCE
    if task.autocast is not None or parameter.dtype in (torch.float16, torch.bfloat16):
        tolerance = _LOW_PRECISION_TOLERANCE
    dependence: dict[str, bool | None] = {}
    for name, value in together.items():
        if value != repeated.get(name):
            dependence[name] = None
        elif not math.isclose(value, in_parts.get(name, math.nan), rel_tol=tolerance):
            dependence[name] = True
        elif all(math.isclose(value, part[name][0], rel_tol=_TOLERANCE) for part in parts if name in part):
            dependence[name] = None  # as for a model that predicts one class: any kind of average gives this value
        else:
            dependence[name] = False
    return dependence


@contextmanager
def isolated_evaluation(model: nn.Module) -> Iterator[None]:
    """Put `model` in eval mode, with no effect on gradients, buffers, random state or simulated compute time."""
    with untimed(), torch.no_grad(), fork_rng(0), _eval_mode(model):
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
