"""One worker's forward and backward, as all methods that exchange gradients do it."""

from __future__ import annotations

import math
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Protocol

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.common.torch_compat import backward_with
from geartrain.perf.capture.accounting import charge, repeats, uncharged
from geartrain.perf.compute.hosts import update_work
from geartrain.training.core.buckets import GradientBuckets
from geartrain.training.core.buckets import nonfinite_flag_of as nonfinite_flag_of
from geartrain.training.core.worker import Batch, Task, in_passes


class StepBuckets(Protocol):
    """Where backward leaves the gradients: `GradientBuckets`, or who has them."""

    def flag_nonfinite(self, parameter: nn.Parameter, value: Tensor) -> None: ...

    def flush(self) -> None: ...


def on_device(batch: Batch, device: torch.device) -> Batch:
    """The batch with its tensors on `device`."""
    return Batch(batch.inputs.to(device), batch.targets.to(device), batch.weight)


def same_pass(task: Task, model: nn.Module, batch: Batch, which: str = "") -> AbstractContextManager[None]:
    """Around forward and backward: where the task says so, they are the same work each time; see `Task.steady`.

    Args:
        which: tells passes of a step apart that do not do the same.
    """
    return repeats(model, batch.inputs.shape, batch.targets.shape, which) if task.steady else nullcontext()


def update(task: Task, optimizer: Optimizer) -> None:
    """One step of the task's optimizer: the same work for the same gradients, once it has a state."""
    if not task.steady:
        optimizer.step()
        return
    used = tuple(parameter.grad is not None for group in optimizer.param_groups for parameter in group["params"])
    with repeats(optimizer, len(optimizer.state), used):
        optimizer.step()


def update_on_host(task: Task, optimizer: Optimizer, state: float | None = None) -> None:
    """The same where parameters lie in the memory of the host, whose processors take the step.

    Args:
        state: copies of the parameters that the optimizer keeps; None: they are counted.
    """
    with uncharged():
        update(task, optimizer)
    updated = [p for group in optimizer.param_groups for p in group["params"] if p.grad is not None]
    size = sum(parameter.nbytes for parameter in updated)
    if size and state is None:
        kept = (value for parameter in updated for value in optimizer.state[parameter].values())
        state = sum(value.nbytes for value in kept if isinstance(value, Tensor) and value.dim()) / size
    if size:
        charge(update_work(size, state or 0.0))


def backward(
    task: Task, model: nn.Module, batch: Batch, buckets: GradientBuckets, nonfinite_flag: nn.Parameter
) -> Tensor:
    """Leave this worker's share of the gradient of the global batch in the buckets.

        g_i = weight_i * d(mean loss of worker i)/dw,    so that sum_i g_i is the gradient of the mean over the global
        batch

    Args:
        nonfinite_flag: of the model, see `nonfinite_flag_of`; it carries a loss that is not finite to all workers.

    Returns:
        The mean loss over the worker's samples, a scalar without a graph.
    """
    buckets.begin()
    with same_pass(task, model, batch):
        return backward_from(task.loss(model, batch), batch.weight, buckets, nonfinite_flag)


def backward_from(loss: Tensor, weight: float, buckets: StepBuckets, nonfinite_flag: nn.Parameter) -> Tensor:
    """What `backward` does from the loss on, for methods that have something to do between forward and backward."""
    # loss - loss is 0, or NaN where the loss is NaN or infinite. It goes, without a look at the number, into the
    # gradient element that `is_nonfinite` looks at, so all workers stop in the same step; no message is needed for it.
    buckets.flag_nonfinite(nonfinite_flag, loss.detach() - loss.detach())
    weighted_backward(loss, weight)
    buckets.flush()
    return loss.detach()


def weighted_backward(loss: Tensor, weight: float) -> None:
    """Add the gradient of weight * loss to those of the parameters."""
    backward_with(loss, torch.full_like(loss, weight))


def gradients_of(task: Task, model: nn.Module, batch: Batch, passes: int = 1) -> Tensor:
    """Make the gradients of a batch, weighted, in so many passes; the mean loss over its samples, without a graph."""
    parts, losses = list(in_passes(batch, passes)), list[Tensor]()
    for part in parts:
        loss = task.loss(model, part)
        backward_with(loss, torch.full_like(loss, part.weight))
        losses.append(loss.detach())
    return mean_loss(parts, losses)


def mean_loss(parts: Sequence[Batch], losses: Sequence[Tensor]) -> Tensor:
    """Over the samples of a batch, from the mean loss of each of its parts."""
    if len(parts) == 1:
        return losses[0]
    whole = sum(part.weight for part in parts)
    return torch.stack([loss * (part.weight / whole) for part, loss in zip(parts, losses, strict=True)]).sum()


def is_nonfinite(nonfinite_flag: Tensor) -> bool:
    """Whether some worker's loss was not finite in the step that was just taken."""
    return not math.isfinite(nonfinite_flag.detach().view(-1)[0].item())
