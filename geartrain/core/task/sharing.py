"""The split test of a task, on an untrained model of its own: how may workers divide the task's batches?"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import torch
from torch import nn

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import describe_error
from geartrain.common.sharing import Division, Sharing, Weighting
from geartrain.common.torch_compat import RankView
from geartrain.core.task.definition import Task, has_clients
from geartrain.core.task.dry_run import is_builtin, is_too_large_for_dry_run
from geartrain.core.task.loss_group import loss_group
from geartrain.core.task.meta_model import build_meta_model
from geartrain.core.task.rng import fork_rng

logger = logging.getLogger(__name__)

BY_SAMPLES = Sharing(weightings=(Weighting.SAMPLES,))
"""A mean over independent samples, or over the items that the loss counts."""

MIN_TESTED_SAMPLES = 8

_UNTESTED = "the loss could not be tested on parts of a batch"

# A larger batch is more likely to hold a rare class, but the test should cost about as much for any model.
_MAX_TESTED_SAMPLES = 64
_TESTED_PARAMETERS_TIMES_SAMPLES = 2e8
_MAX_PARAMETERS_ON_CPU = 5_000_000  # a GPU is the second choice, because this process then keeps memory on it


def declared_sharing(task: Task) -> Sharing | None:
    """Return how the batches of `task` may be divided, if that is known without a test."""
    if task.coupled_loss:
        return Sharing(division=Division.WHOLE, weightings=(), reason="the task declares a coupled loss")
    # A client's batch is its own, and no part of a larger one.
    if task.coupled_loss is False or is_builtin(task) or task.kind is not None or has_clients(task):
        return BY_SAMPLES
    return None


def cheapest_weighting(sharing: Sharing) -> Weighting:
    """Return the weighting with which a task trains. Counting items costs a message and a wait in every step."""
    if Weighting.SAMPLES in sharing.weightings or not sharing.weightings:
        return Weighting.SAMPLES
    return sharing.weightings[0]


def tested_batch_size(model: nn.Module, limit: int) -> int:
    """Return how many samples to test at once, of at most `limit`."""
    affordable = _TESTED_PARAMETERS_TIMES_SAMPLES / max(1, _num_parameters(model))
    size = min(int(max(affordable, 4)), _MAX_TESTED_SAMPLES, limit)
    return max(2, size - size % 2)  # a loss may take its samples in pairs


def fixed_sharing(task: Task, limit: int, device: str | None = None) -> Sharing:
    """Return how a fixed set of workers may divide the batches of `task`. The test runs once for each run.

    The user has chosen the workers, so each keeps its own batch statistics and other state, as under DDP. If the test
    cannot tell, batches stay whole. Only for a model that is too large to test, this warns and allows any division.

    Args:
        limit: The most samples to compute at once.
        device: That of the workers, if it has room for the whole model.
    """
    if sharing := declared_sharing(task) or task.tested_sharing:
        return sharing
    sharing = _on_new_model(task, device, partial(fixed_sharing_of_model, task, limit))
    object.__setattr__(task, "tested_sharing", sharing)  # a subclass may be frozen
    return sharing


def fixed_sharing_of_model(task: Task, limit: int, model: nn.Module) -> Sharing:
    """Run the test of `fixed_sharing` on an untrained `model`, which it may change."""
    try:
        sharing = _first_test(task, model, limit, watches_state=False)
    except Exception as error:  # it may need other batch sizes, and training reports any other error
        sharing = failed_test(error)
    if sharing.division is Division.NOTHING:
        sharing = _untested(sharing.reason.partition(".\n")[0])
    if Weighting.SAMPLES not in sharing.weightings and _is_written_for_workers(task, model, limit):
        return BY_SAMPLES
    return sharing


def node_sharing(task: Task, limit: int, device: str | None, *, watches_state: bool) -> Sharing:
    """Return what the first test of a node of an elastic job allows. See `fixed_sharing` for the arguments.

    Args:
        watches_state: Whether to allow nothing if a step writes values from its batch into the model.
    """
    declared = declared_sharing(task)
    if declared and (is_builtin(task) or not watches_state):
        return declared

    def test(model: nn.Module) -> Sharing:
        try:
            found = _first_test(task, model, limit, watches_state=watches_state, divides=declared is None)
        except Exception as error:
            return declared or failed_test(error)
        if found.division is Division.NOTHING:
            return replace(found, weightings=declared.weightings) if declared else found
        return replace(
            declared or found, writes_in_each_pass=found.writes_in_each_pass, moved_tensors=found.moved_tensors
        )

    return _on_new_model(task, device, test)


def failed_test(error: Exception) -> Sharing:
    """Return what may be shared after a test has raised `error`, such as on a batch of another size."""
    return _untested(describe_error(error))


def _untested(reason: str) -> Sharing:
    return Sharing(division=Division.WHOLE, weightings=(), reason=f"{_UNTESTED} ({reason})")


def _on_new_model(task: Task, device: str | None, test: Callable[[nn.Module], Sharing]) -> Sharing:
    with untimed(), fork_rng(0):
        model = build_meta_model(task)
        if device is None and is_too_large_for_dry_run(model):
            return declared_sharing(task) or _assume_mean()
        if any(parameter.is_meta for parameter in model.parameters()):
            model = task.build_model(0)
        if device in (None, "cpu") or _num_parameters(model) <= _MAX_PARAMETERS_ON_CPU:
            sharing = test(model)
            device = device or ("cuda" if torch.cuda.is_available() else "cpu")
            if device == "cpu" or not sharing.reason.startswith(_UNTESTED):  # the loss may need its device
                return sharing
        sharing = test(model.to(device))
        del model
        torch.get_device_module(device).empty_cache()
        return sharing


def _first_test(task: Task, model: nn.Module, limit: int, *, watches_state: bool, divides: bool = True) -> Sharing:
    from geartrain.core.task.trials import TaskTrials  # most runs never need these
    from geartrain.core.task.verification.split import SplitTest

    _fill_zeros(model)
    trials = TaskTrials(task, model)
    size = tested_batch_size(model, limit)
    while True:
        try:
            found = trials.run(SplitTest(divides=divides).first_test(trials.steps(size)), watches_state=watches_state)
            return replace(found, writes_in_each_pass=bool(found.moved_tensors))
        except torch.OutOfMemoryError:
            if size == 2:
                raise
        size = tested_batch_size(model, size // 2)


@torch.no_grad()
def _fill_zeros(model: nn.Module) -> None:
    """A layer that starts at zero, as in LoRA, would hide how the loss behaves from the second step on."""
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters():
        if parameter.requires_grad and parameter.dim() > 1 and not parameter.any():
            values = torch.randn(parameter.shape, generator=generator, device="cpu")
            parameter.copy_(values / math.sqrt(max(1, parameter.shape[1:].numel())))


def _is_written_for_workers(task: Task, model: nn.Module, limit: int) -> bool:
    """Such a loss gathers the other samples or their count itself, and expects the mean of the workers' gradients."""
    view = RankView(0, 2)
    try:
        with untimed(), fork_rng(0), loss_group(view):
            batch = task.example_batch(tested_batch_size(model, limit))
            task.compute_loss(model, batch.to(next(model.parameters()).device))
    except Exception:  # it has just run alone, so it has tried to communicate
        return view.was_read
    return view.world_size_was_read


def _num_parameters(model: nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters())


def _assume_mean() -> Sharing:
    logger.warning(
        "The model is too large to test whether dividing a batch changes its gradient. If the loss is a mean over "
        "independent samples, or returns its item count, declare that with Task(coupled_loss=False)"
    )
    return BY_SAMPLES
