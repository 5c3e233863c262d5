"""`TaskBackward`, which produces correctly weighted, unscaled gradients for a strategy to exchange.

Item counts and the loss scale are dealt with before any gradient leaves the rank. Compression, error feedback and
parameter servers therefore need to know about neither.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, SupportsFloat

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from geartrain.common.compute_accounting import repeatable_hook, trace_forward
from geartrain.common.torch_compat import scale_tensors_in_place
from geartrain.core.deferred_read import read_later
from geartrain.core.gradients.backward import weighted_backward
from geartrain.core.gradients.buckets import GradientBuckets, find_nonfinite_flag_param, trainable_parameters
from geartrain.core.gradients.loss_scaler import LossScaler
from geartrain.core.stateful import Stateful
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.core.task.loss import BatchLoss, one_if_zero


class TaskBackward(Stateful):
    """Runs the backward passes of a task on one rank.

    If the loss counts its items, each pass is weighted by its items per sample, relative to the mean over all passes
    and ranks of `group`. The summed gradient is then that of the mean loss over all their items.

    Args:
        group: The ranks whose gradients are summed, or None if this rank's gradient is applied alone. They all-reduce
            two numbers per step for a counted loss, and two for float16. Also an attribute.
        scaler: The loss scaler of this rank's `OptimizerStep`, if they share one.
        num_microbatches: The number of parts in which `accumulate` runs a batch.

    Attributes:
        on_rescale: Called with the factor when the gradients of earlier micro-batches are corrected.
        after_microbatch: Called by `accumulate` after each backward pass, with the factor that scaled its loss.
        min_loss_scale: At this scale and below, a non-finite gradient is no overflow, and reaches the strategy.
        in_last_microbatch: False while gradients only accumulate, and so must not be sent.
        is_extra_pass: True during a pass of a test, whose loss is not scaled, and whose gradients are never sent.
        microbatch_sizes: If set, they replace `num_microbatches`.
        allows_fewer_microbatches: Whether a batch may have fewer samples than `num_microbatches`.
        waiting: Returns the context in which a step waits for the group's item count.
    """

    saved = ("scaler",)

    def __init__(
        self,
        task: Task,
        model: nn.Module,
        group: dist.ProcessGroup | None = None,
        scaler: LossScaler | None = None,
        num_microbatches: int = 1,
    ) -> None:
        self._task = task
        self._model = model
        self.group = group
        self._parameters: list[nn.Parameter] = []
        self._nonfinite_flag_param = find_nonfinite_flag_param(model)
        self.scaler = scaler or LossScaler.for_task(task)
        self.on_rescale: Callable[[float | Tensor], None] = lambda factor: None
        self.after_microbatch: Callable[[float | Tensor], None] = lambda weight: None
        self.min_loss_scale = 0.0
        self.in_last_microbatch = True
        self.is_extra_pass = False
        self.microbatch_sizes: Sequence[int] | None = None
        self.allows_fewer_microbatches = False
        self.waiting: Callable[[], AbstractContextManager[None]] = nullcontext
        self._num_microbatches = num_microbatches
        self._items: float | Tensor = 0.0
        self._samples = 0
        self._items_per_sample: float | Tensor = 1.0
        self._own_items: tuple[float | Tensor, int] = (1.0, 1)
        self._item_reads: tuple[SupportsFloat, SupportsFloat] = (1.0, 1.0)  # own items, and the group's per sample
        self._has_counted_items = False
        self._finite_flags: list[Tensor] = []
        self._loss: Tensor | None = None
        self._finite: tuple[int, bool, bool] | None = None  # the last `_read_finite`, and the flags that it has seen
        self._overflow_counts: tuple[float, ...] | None = None
        self._hooks: list[RemovableHandle] = []
        self.add_parameters(trainable_parameters(model))

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if self.scaler and state["scaler"]:  # the saved run may have had another precision
            super().load_state_dict(state)

    def add_parameters(self, parameters: Sequence[nn.Parameter]) -> None:
        """Weight and unscale the gradients of `parameters` too."""
        self._parameters.extend(parameters)
        if self.scaler:
            # A tensor hook runs before the gradient is accumulated, and so before any strategy sees it.
            for parameter in parameters:
                self._hooks.append(parameter.register_hook(self._unscale_gradient))

    def count_loss_items(self, loss: BatchLoss, batch: Batch, *, last: bool = True) -> None:
        """Count a micro-batch's loss items, such as tokens, before backward. The `last` one all-reduces the count."""
        if loss.items is None:
            return
        self._has_counted_items = True
        is_first = not self._samples
        estimate = self._items_per_sample
        self._items += loss.items
        self._samples += batch.num_samples
        if is_first:  # an estimate until all items are known
            self._items_per_sample = one_if_zero(self._items / self._samples)
        if not last:
            return
        with self.waiting():
            self._items_per_sample = one_if_zero(self._items_per_sample_of_group())
        self._own_items = (self._items, self._samples)
        self._item_reads = (read_later(self._items), read_later(self._items_per_sample))
        self._items = 0.0
        self._samples = 0
        if not is_first:
            # The earlier micro-batches were divided by the estimate.
            correction = estimate / self._items_per_sample
            scale_tensors_in_place([p.grad for p in self._parameters if p.grad is not None], correction)
            self.on_rescale(correction)

    def count_no_items(self) -> None:
        """Take part in the group's count of loss items, in a step without a batch."""
        if not self._has_counted_items or self.group is None or self.group.size() == 1:
            return
        items, _ = self._own_items
        if isinstance(items, Tensor):
            dist.all_reduce(items.new_zeros(2), group=self.group)
        else:
            self._all_reduce(self.group, 0.0, 0.0)

    def items_per_sample(self) -> tuple[float, float]:
        """Return the items per sample of this rank and of its group, once the step's last loss is counted."""
        items, samples = self._own_items
        if isinstance(items, Tensor) and items.is_meta:
            return 1.0, 1.0
        own, of_group = self._item_reads
        return float(own) / samples, float(of_group)

    def _items_per_sample_of_group(self) -> float | Tensor:
        if not isinstance(self._items, Tensor):
            items, samples = self._all_reduce(self.group, self._items, self._samples)
            return items / samples
        sums = torch.stack([self._items, torch.full_like(self._items, self._samples)])
        if self.group is not None and self.group.size() > 1:
            dist.all_reduce(sums, group=self.group)
        return sums[0] / sums[1]

    def backward(self, loss: BatchLoss, batch: Batch, weight: float | Tensor) -> float | Tensor:
        """Backpropagate `weight * loss.mean`, and return the weight that was actually applied.

        If the loss averages over items such as tokens, the weight is adjusted so that every item counts equally across
        micro-batches and ranks.
        """
        if loss.items is not None:
            weight = weight * (loss.items / batch.num_samples / self._items_per_sample)
        loss_scale = self.scaler.scale if self.scaler else 1.0
        weighted_backward(loss.mean, weight * loss_scale)
        return weight

    def split(self, batch: Batch) -> list[Batch]:
        """Return the micro-batches of `batch`."""
        if self.microbatch_sizes is not None:
            return batch.split_into(self.microbatch_sizes)
        count = self._num_microbatches
        if self.allows_fewer_microbatches:
            count = min(count, batch.num_samples)
        return [batch] if count == 1 else batch.split(count)

    def accumulate(
        self,
        batch: Batch,
        forward: Callable[[Batch], BatchLoss],
        signal: Callable[[Tensor], None] | None,
        added: Sequence[Batch] = (),
    ) -> BatchLoss:
        """Add the gradient of `batch.weight` times the mean loss to `.grad`, and return the detached loss.

        Args:
            forward: Computes the loss of a micro-batch.
            signal: Called before the last backward pass with 0, or with NaN if the loss is not finite.
            added: Further micro-batches. Each of their items counts like one of `batch`, but the loss leaves them out.
        """
        losses = []
        microbatches = self.split(batch)
        for index, microbatch in enumerate(microbatches):
            is_last = index == len(microbatches) - 1
            self.in_last_microbatch = is_last and not added
            loss = forward(microbatch)
            losses.append(loss.detach())
            if is_last:
                total = losses[0] if len(losses) == 1 else BatchLoss.combine(losses)
                if signal is not None:
                    signal(total.mean - total.mean)  # unlike an `if`, this does not wait for the device
            self.count_loss_items(loss, microbatch, last=is_last)
            self.after_microbatch(self.backward(loss, microbatch, microbatch.weight))
        for microbatch in added:
            self.in_last_microbatch = microbatch is added[-1]
            self.backward(forward(microbatch), microbatch, batch.weight * microbatch.num_samples / batch.num_samples)
        if self.scaler:
            self._loss = total.mean
            self._finite = None
        return total

    @repeatable_hook
    def _unscale_gradient(self, gradient: Tensor) -> Tensor:
        """Divide a gradient by the float16 loss scale."""
        assert self.scaler is not None, "the hook is only registered with a scaler"
        if self.is_extra_pass:
            return gradient
        if gradient.is_sparse:
            rows = gradient.coalesce()
            values = self._unscale_gradient(rows.values())
            return torch.sparse_coo_tensor(rows.indices(), values, rows.shape, check_invariants=False)
        if self.scaler.scale <= self.min_loss_scale:
            return gradient / self.scaler.scale
        is_finite = gradient.isfinite().all()
        self._finite_flags.append(is_finite)
        # An infinity would stay in a strategy's state, such as its residuals, even though the step is skipped.
        return torch.where(is_finite, gradient / self.scaler.scale, 0)

    def has_overflow(self) -> bool:
        """Return whether a finite loss has given infinite gradients, between `accumulate` and `check_overflow`."""
        if self._loss is None or not self._finite_flags:
            return False
        is_loss_finite, are_gradients_finite = self._read_finite(self._loss)
        return is_loss_finite and not are_gradients_finite

    def _read_finite(self, loss: Tensor) -> tuple[bool, bool]:
        """Return whether this step's loss is finite, and whether its gradients are. It waits for the device once."""
        flags = self._finite_flags
        if not flags:
            return math.isfinite(loss.item()), True
        if self._finite is None or self._finite[0] != len(flags) or loss is not self._loss:
            is_loss_finite, *others = torch.stack([loss.isfinite().to(flags[0].device), *flags]).tolist()
            self._finite = (len(flags), is_loss_finite, all(others))
        return self._finite[1:]

    def assume_overflow(self) -> None:
        """Make `check_overflow` report one, because another node has had it."""
        self._overflow_counts = (1, 0)

    def count_overflows(self, loss: Tensor, group: dist.ProcessGroup | None) -> None:
        """Count the ranks of `group` with a float16 overflow in this step. Otherwise `check_overflow` does."""
        if self.scaler is None or loss.is_meta:
            return
        is_loss_finite, are_gradients_finite = self._read_finite(loss)
        self._overflow_counts = self._all_reduce(group, not are_gradients_finite, not is_loss_finite)

    def check_overflow(self, loss: Tensor) -> bool:
        """Return whether a float16 gradient overflowed in the group, and adapt the scale. Call once per step."""
        if self._overflow_counts is None:
            self.count_overflows(loss, self.group)
        counts = self._overflow_counts
        self.clear_overflows()
        if self.scaler is None or counts is None:
            return False
        overflows, nonfinite_losses = counts
        # A non-finite loss must reach the weights, because that is what stops the other workers.
        self.scaler.update(overflowed=bool(overflows) and not nonfinite_losses)
        return self.scaler.overflowed

    def discard(self) -> None:
        """Forget a step that was interrupted, perhaps between two of its micro-batches."""
        self._items = 0.0
        self._samples = 0
        self.clear_overflows()

    def clear_overflows(self) -> None:
        """Forget the overflows of this step."""
        self._overflow_counts = None
        self._finite_flags = []
        self._loss = None
        self._finite = None

    def _all_reduce(self, group: dist.ProcessGroup | None, *values: float) -> tuple[float, ...]:
        if group is None or group.size() == 1:
            return values
        sums = torch.tensor(values, dtype=torch.float32, device=self._nonfinite_flag_param.device)
        dist.all_reduce(sums, group=group)
        if sums.is_meta:
            return values
        return tuple(sums.tolist())

    def backward_into_buckets(self, buckets: GradientBuckets, batch: Batch) -> BatchLoss:
        """Run forward and backward, leave this rank's weighted gradient in `buckets`, and return the detached loss.

        After an overflow all parameters are marked as unused, so whichever rank updates them skips the step. With
        float16, `buckets` must therefore not be dispatched during backward.
        """

        def forward(microbatch: Batch) -> BatchLoss:
            buckets.accumulates = not self.in_last_microbatch
            return self._task.compute_loss(self._model, microbatch)

        buckets.begin_step()
        with trace_forward(self._model, buckets):
            loss = self.accumulate(batch, forward, partial(buckets.signal_nonfinite_loss, self._nonfinite_flag_param))
        if self.check_overflow(loss.mean):
            buckets.begin_step()  # discards the gradients
        buckets.flush()
        return loss

    def close(self) -> None:
        """Remove the gradient hooks."""
        for hook in self._hooks:
            hook.remove()
