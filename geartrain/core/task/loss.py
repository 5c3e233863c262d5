"""`BatchLoss`, the mean loss of a batch together with its weight in the global mean."""

from __future__ import annotations

import math
import reprlib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from numbers import Real
from typing import Any

import torch
from torch import Tensor

from geartrain.common.compute_accounting import inspecting
from geartrain.common.errors import TaskError
from geartrain.common.sharing import Weighting
from geartrain.common.torch_compat.autograd_graph import loss_denominator
from geartrain.core.task.batch import Batch

_SCALING_NODES = ("DivBackward", "MulBackward")
_SUMMING_NODES = ("AddBackward", "SubBackward", "NegBackward", "SumBackward", "MeanBackward", "ToCopyBackward")
_RESHAPING_NODES = ("ViewBackward", "SqueezeBackward", "StackBackward")


@dataclass(frozen=True)
class PartWeighting:
    """How the losses of the parts of a global batch of `batch` samples combine, as the split test has found.

    Attributes:
        on_loss: Called with each, as the task has returned it.
    """

    weighting: Weighting
    batch: int
    on_loss: Callable[[Tensor], None] | None = None


_PART_WEIGHTING: ContextVar[PartWeighting | None] = ContextVar("part_weighting", default=None)


@contextmanager
def weighting_parts(weighting: PartWeighting | None) -> Iterator[None]:
    """Declare that the losses of this block are those of parts of a batch. With None, they are taken as they are."""
    token = _PART_WEIGHTING.set(weighting)
    try:
        yield
    finally:
        _PART_WEIGHTING.reset(token)


@dataclass(frozen=True)
class BatchLoss:
    """The loss of one batch or micro-batch.

        global mean loss = sum(weight * mean) / sum(weight)     over micro-batches and data-parallel ranks

    Attributes:
        mean: The mean loss, a scalar. It is 0, with zero gradients, if there are no items. A summed loss is scaled
            to the size of the global batch.
        weight: The number of items divided by the number of samples in the global batch. Without an item count, each
            sample is one item, so the weights sum to 1.
        items: The number of items, such as tokens, that `mean` averages. None if the task does not count them.

    `weight` and `items` are floats, unless a caller asked for `count_on_device`.
    """

    mean: Tensor
    weight: float | Tensor
    items: float | Tensor | None = None

    @classmethod
    def from_output(cls, output: Any, batch: Batch, *, count_on_device: bool = False) -> BatchLoss:
        """Interpret the result of a task's loss function. Raises `TaskError` if it has the wrong form.

        With `count_on_device`, an item count becomes a scalar on the device of the loss, and the host does not read it.
        """
        mean = output
        count = None
        if isinstance(output, tuple) and len(output) == 2:
            mean, count = output
        if not isinstance(mean, Tensor) or mean.numel() != 1:
            raise TaskError(
                f"loss returned {_describe_value(mean)}; return the mean loss as a scalar tensor, or "
                "(mean loss, item count)"
            )
        if mean.dim() > 0:
            mean = mean.reshape(())
        parts = _PART_WEIGHTING.get()
        if parts is not None and parts.on_loss is not None:
            parts.on_loss(mean)
        if parts is not None and parts.weighting is Weighting.SUM:
            return cls(mean * (parts.batch / batch.num_samples), batch.weight)
        if parts is not None and parts.weighting is Weighting.DENOMINATOR and count is None:
            count = _read_denominator(mean, batch)
        if count is None:
            return cls(mean, batch.weight)
        items: float | Tensor
        dtype = torch.promote_types(mean.dtype, torch.float32)
        if mean.is_meta:  # the count has no value, so assume one item per sample
            items = float(batch.num_samples)
        elif count_on_device and isinstance(count, Tensor) and count.numel() == 1 and count.device == mean.device:
            items = count.detach().reshape(()).to(dtype)
            items = items.masked_fill(items < 0, math.nan)  # stops the run, as a loss that is not finite does
            mean = _zero_loss_if_empty(mean, items == 0)
        else:
            items = _validate_loss_item_count(count)
            if items == 0:
                mean = zero_loss_for_empty_batch(mean)
            if count_on_device:
                items = mean.new_full((), items, dtype=dtype)
        return cls(mean, batch.weight * items / batch.num_samples, items)

    def detach(self) -> BatchLoss:
        """Return this loss without its autograd graph."""
        return BatchLoss(self.mean.detach(), self.weight, self.items)

    @classmethod
    def combine(cls, losses: Sequence[BatchLoss]) -> BatchLoss:
        """Return the detached loss of a batch, given those of its micro-batches."""
        if len(losses) == 1:
            return losses[0].detach()
        weight = sum(loss.weight for loss in losses)
        divisor = one_if_zero(weight)  # the weight is 0 if no micro-batch has an item
        mean = torch.stack([loss.mean.detach() * (loss.weight / divisor) for loss in losses]).sum()
        counts = [loss.items for loss in losses if loss.items is not None]
        items = sum(counts) if counts else None
        return cls(mean, weight, items)


def one_if_zero(divisor: float | Tensor) -> float | Tensor:
    """Return `divisor or 1.0`, without reading a tensor on the host."""
    if isinstance(divisor, Tensor):
        return divisor.masked_fill(divisor == 0, 1.0)
    return divisor or 1.0


def _read_denominator(mean: Tensor, batch: Batch) -> float:
    if mean.is_meta or not torch.is_grad_enabled():
        return batch.num_samples
    with inspecting():
        count = loss_denominator(mean)
        if count is None and mean.item() != 0:  # zero is what a loss returns when it has nothing to average
            raise TaskError(
                "the loss is a mean over a varying number of items, but does not show that number in this batch.\n"
                "  return (mean loss, number of items), such as (loss, (labels != -100).sum())"
            )
    return count or 0.0


def _describe_value(value: Any) -> str:
    if isinstance(value, Tensor):
        return f"a tensor of shape {tuple(value.shape)}"
    return f"{reprlib.repr(value)}, of type {type(value).__name__}"


def _validate_loss_item_count(count: Any) -> float:
    number = count
    if isinstance(count, Tensor) and count.numel() == 1:
        number = count.item()
    if not isinstance(number, Real) or not 0 <= float(number) < math.inf:
        raise TaskError(
            f"the item count that loss returned is {_describe_value(number)}; "
            "return (mean loss, number of items that it averages), such as (loss, (labels != -100).sum())"
        )
    return float(number)


def zero_loss_for_empty_batch(mean: Tensor) -> Tensor:
    """Turn the NaN mean loss of a batch with nothing to average, such as only padding, into a differentiable zero.

    Backward must still run, because it triggers communication. A zero weight would leave the gradients NaN, so they
    are cleared wherever they arise.
    """
    pending: list[Any] = [mean.grad_fn]
    visited = set()
    while pending:
        node = pending.pop()
        if node is not None and node not in visited and node.next_functions:  # leaf nodes outlive this step
            visited.add(node)
            node.register_hook(_replace_nan_gradients)
            pending.extend(child for child, _ in node.next_functions)
    return mean.nan_to_num() * 0


def _zero_loss_if_empty(mean: Tensor, is_empty: Tensor) -> Tensor:
    """Like `zero_loss_for_empty_batch`, but the device decides whether the batch is empty.

    This runs in every step, so it cannot afford a pass over every gradient. It clears only those of the arithmetic
    that ends the loss, which is where a masked mean divides by its count of zero.
    """

    def clear_gradients(grads: Sequence[Tensor | None], _: Any) -> tuple[Tensor | None, ...]:
        return tuple(None if grad is None else grad.masked_fill(is_empty, 0) for grad in grads)

    pending: list[Any] = [mean.grad_fn]
    visited = set()
    while pending:
        node = pending.pop()
        if node is None or node in visited:
            continue
        visited.add(node)
        if node.name().startswith(_SCALING_NODES):
            node.register_hook(clear_gradients)
        if node.name().startswith(_SCALING_NODES + _SUMMING_NODES + _RESHAPING_NODES):
            pending.extend(child for child, _ in node.next_functions)
    return mean.masked_fill(is_empty, 0)


def _replace_nan_gradients(grads: Sequence[Tensor | None], _: Any) -> tuple[Tensor | None, ...]:
    replaced = []
    for grad in grads:
        if grad is not None and not grad.is_sparse:
            grad = grad.nan_to_num()
        replaced.append(grad)
    return tuple(replaced)
