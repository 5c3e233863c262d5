"""Flat gradient buckets: gradients are views into the communication buffers.

The parameters of a `BucketLayout` are concatenated in one flat tensor, which is split into buckets. Each gradient is
copied there as soon as autograd produces it, and `p.grad` becomes a view. That is the only extra copy; nothing is
packed or unpacked later. (Zeroing the buffer and letting autograd accumulate into it would touch every gradient twice
as often.)

A bucket is ready once post-accumulate hooks have fired for all parameters that overlap it. The buckets of unused
parameters are flushed at the end of backward.

PyTorch's optimizers skip a parameter without a gradient, but apply weight decay and momentum to one with a zero
gradient. To tell them apart without another message, a missing gradient is stored as negative zeros, and real zeros are
made positive. In IEEE 754 a sum is negative zero only if all its terms are; see `is_gradient_unused`.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import pairwise
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from geartrain.common.compute_accounting import (
    call_outside_cached_costs,
    copy_or_simulate_copy,
    is_op_timing_active,
    repeatable_hook,
    run_with_cached_costs,
    untimed,
)
from geartrain.common.errors import RunError
from geartrain.core.gradients.bucket_plan import assign_buckets


@dataclass(frozen=True)
class BucketLayout:
    """The order of parameters in a flat tensor, and the bucket boundaries within it.

    Attributes:
        parameters: Parameters in order, all of one dtype and device.
        boundaries: Ascending element offsets, from 0 to at least the total number of elements. Any excess is zero
            padding. Two equal offsets make an empty bucket.
    """

    parameters: tuple[nn.Parameter, ...]
    boundaries: tuple[int, ...]

    @property
    def numel(self) -> int:
        return self.boundaries[-1]

    def slices(self) -> list[slice]:
        """Return each bucket's slice of the flat tensor."""
        return [slice(begin, end) for begin, end in pairwise(self.boundaries)]


@dataclass(eq=False)
class Bucket:
    """A slice of a flat gradient tensor that is communicated in one operation.

    Attributes:
        index: Position among all buckets.
        flat: The uncompressed gradients, 1-D.
        num_params: Number of parameters that overlap the bucket.
        num_pending: Number of those still without a gradient in this backward pass. Negative once the bucket has been
            dispatched.
    """

    index: int
    flat: Tensor
    num_params: int
    num_pending: int = 0


def trainable_parameters(model: nn.Module) -> list[nn.Parameter]:
    """Return the parameters that require gradients, in registration order. Tied parameters appear once."""
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


def find_nonfinite_flag_param(model: nn.Module) -> nn.Parameter:
    """Return the parameter whose gradient is set to NaN to tell all workers that one had a non-finite loss.

    It is the last non-empty trainable parameter. This traverses the model, so cache the result.
    """
    return [parameter for parameter in trainable_parameters(model) if parameter.numel()][-1]


def is_gradient_unused(gradient: Tensor) -> bool:
    """Return whether a reduced gradient is all negative zeros, which marks a parameter that no rank used."""
    if gradient.is_meta or gradient.is_complex() or gradient.is_sparse:
        return False
    with untimed():
        return bool((gradient.signbit() & (gradient == 0)).all())


def clear_unused_gradients(parameters: Sequence[Tensor]) -> None:
    """Set the reduced gradients of those `parameters` that no rank used to None."""
    for parameter in parameters:
        if parameter.grad is not None and is_gradient_unused(parameter.grad):
            parameter.grad = None


def bucket_layouts(
    parameters: Sequence[nn.Parameter], limit: int | None, max_size: int | None = None
) -> list[BucketLayout]:
    """Group `parameters` into gradient buckets, starting a new one after `limit` bytes; see `assign_buckets`."""
    sizes = [parameter.nbytes for parameter in parameters]
    keys = [(parameter.dtype, parameter.device) for parameter in parameters]
    layouts = []
    for indices in assign_buckets(sizes, keys, limit, max_size):
        members = tuple(parameters[index] for index in indices)
        numel = sum(parameter.numel() for parameter in members)
        layouts.append(BucketLayout(members, boundaries=(0, numel)))
    return layouts


def flatten_parameters(layout: BucketLayout, out: Tensor | None = None) -> Tensor:
    """Copy the parameters into one flat tensor, make them views of it, and return it.

    Args:
        out: The flat tensor to use. Allocated if None.
    """
    with torch.no_grad():
        flat = torch.cat([parameter.detach().reshape(-1) for parameter in layout.parameters], out=out)
        for parameter, view in zip(layout.parameters, _parameter_views(flat, layout), strict=True):
            parameter.data = view
    return flat


@dataclass(frozen=True, eq=False)
class _GradientSlot:
    """A parameter's gradient view in the flat tensor, and the buckets that it overlaps."""

    view: Tensor
    buckets: Sequence[Bucket]
    private_view: Tensor  # of the same memory; it never becomes a `.grad`


class GradientBuckets:
    """Stores one rank's gradients in buckets and reports each bucket when it is ready.

    In each step, call `begin_step()`, run backward, then call `flush()`. Callers with their own autograd hooks call
    `reset_pending()` instead of `begin_step()`, and then `move_grad_to_bucket(p)` and `mark_grad_ready(p)` for each
    gradient.

    Args:
        layouts: One layout per flat tensor. Buckets are numbered across all layouts.
        on_ready: Called exactly once per bucket and step. Runs inside backward, so it must not block.
        overlap: Dispatch buckets during backward rather than in `flush()`.
        in_order: Dispatch buckets in index order, so that collectives match even if ranks leave different parameters
            unused.
    """

    def __init__(
        self,
        layouts: Sequence[BucketLayout],
        on_ready: Callable[[Bucket], None],
        *,
        overlap: bool,
        in_order: bool = True,
    ) -> None:
        self._on_ready = on_ready
        self._in_order = in_order
        self._next_bucket = 0
        self.accumulates = False  # whether another backward pass follows in this step
        self._hooks: list[RemovableHandle] = []
        self.flat_buffers: list[Tensor] = []
        self.buckets: list[Bucket] = []
        self.locally_unused: list[nn.Parameter] = []  # had no gradient at the last flush
        self._slots: dict[nn.Parameter, _GradientSlot] = {}
        self._nonfinite_signal: tuple[nn.Parameter, Tensor] | None = None
        for layout in layouts:
            self._allocate_buckets(layout, overlap)

    def _allocate_buckets(self, layout: BucketLayout, overlap: bool) -> None:
        first = layout.parameters[0]
        flat = torch.zeros(layout.numel, dtype=first.dtype, device=first.device)
        slices = layout.slices()
        buckets: list[Bucket] = []
        for part in slices:
            buckets.append(Bucket(index=len(self.buckets) + len(buckets), flat=flat[part], num_params=0))
        offset = 0
        for parameter, view in zip(layout.parameters, _parameter_views(flat, layout), strict=True):
            end = offset + parameter.numel()
            overlapping = []
            for bucket, part in zip(buckets, slices, strict=True):
                if part.start < end and offset < part.stop:
                    bucket.num_params += 1
                    overlapping.append(bucket)
            self._slots[parameter] = _GradientSlot(view, overlapping, view.data)
            if overlap:
                self._hooks.append(parameter.register_post_accumulate_grad_hook(self._grad_hook))
            offset = end
        self.flat_buffers.append(flat)
        self.buckets += buckets

    def begin_step(self) -> None:
        """Clear the gradients and mark all buckets as pending. Call before forward."""
        for parameter in self._slots:
            parameter.grad = None
        self.reset_pending()

    def signal_nonfinite_loss(self, parameter: nn.Parameter, value: Tensor) -> None:
        """Signal a non-finite loss to the other workers through the next gradient of `parameter`.

        `value` is NaN if the loss is not finite, and 0 otherwise. It is merged into the gradient's first element.
        """
        self._nonfinite_signal = (parameter, value)

    def reset_pending(self) -> None:
        """Mark all buckets as pending without clearing their gradients."""
        for bucket in self.buckets:
            bucket.num_pending = bucket.num_params
        self._next_bucket = 0

    def move_grad_to_bucket(self, parameter: nn.Parameter) -> None:
        """Make `parameter.grad` a view into its bucket, copying its current value (zeros if it is None)."""
        slot = self._slots[parameter]
        view = slot.view
        gradient = parameter.grad
        if view.untyped_storage() is not slot.private_view.untyped_storage():
            # `parameter.grad.data = ...` has moved the view out of its bucket, where it would not be reduced.
            if gradient is view:
                gradient = view.data
            view.data = slot.private_view
        if gradient is view:  # autograd has accumulated a later micro-batch in place
            return
        if gradient is None:
            view.fill_(-0.0)  # marks the parameter as unused
        elif gradient.layout is not torch.strided:
            raise RunError("sparse gradients cannot be bucketed; use sparse=False, or an nn.Embedding under ddp")
        elif gradient.is_meta or gradient.requires_grad:
            copy_or_simulate_copy(view, gradient)
        else:
            torch.add(gradient, 0, out=view)  # a copy that turns -0.0 into 0.0
        if self._nonfinite_signal is not None:
            flag_parameter, signal = self._nonfinite_signal
            if flag_parameter is parameter:
                view.view(-1)[0] -= signal  # subtracting zero preserves -0.0
        parameter.grad = view

    def move_all_grads_to_buckets(self) -> None:
        """Make every parameter's gradient a view into its bucket."""
        for parameter in self._slots:
            self.move_grad_to_bucket(parameter)

    @repeatable_hook
    def _grad_hook(self, parameter: Any) -> None:
        if not self.accumulates:
            self.move_grad_to_bucket(parameter)
            self.mark_grad_ready(parameter)

    def mark_grad_ready(self, parameter: nn.Parameter) -> None:
        """Mark a gradient as final and dispatch the buckets that become ready. Call once per parameter and step."""
        for bucket in self._slots[parameter].buckets:
            bucket.num_pending -= 1
            if bucket.num_pending == 0 and not self._in_order:
                self._dispatch_bucket(bucket)
        if self._in_order:
            # A complete bucket waits for all earlier ones, so this gradient may release several.
            while self._next_bucket < len(self.buckets) and self.buckets[self._next_bucket].num_pending == 0:
                self._dispatch_bucket(self.buckets[self._next_bucket])

    def _dispatch_bucket(self, bucket: Bucket) -> None:
        bucket.num_pending = -1
        self._next_bucket += 1
        call_outside_cached_costs(partial(self._on_ready, bucket))

    def flush(self) -> None:
        """Move the remaining gradients into their buckets and dispatch them. Call after backward."""
        self.locally_unused = [parameter for parameter in self._slots if parameter.grad is None]
        if is_op_timing_active():
            run_with_cached_costs(self.move_all_grads_to_buckets, self, self._pending_copies())
        else:
            self.move_all_grads_to_buckets()
        self._nonfinite_signal = None
        for bucket in self.buckets:
            if bucket.num_pending >= 0:
                self._dispatch_bucket(bucket)

    def clear_globally_unused(self, group: dist.ProcessGroup) -> None:
        """After `flush`, set the gradients that no rank of `group` computed to None. Call on all of its ranks."""
        locally_unused = set(self.locally_unused)
        used = [parameter not in locally_unused for parameter in self._slots]
        used_on_any_rank = torch.tensor(used, dtype=torch.uint8, device=self.flat_buffers[0].device)
        dist.all_reduce(used_on_any_rank, dist.ReduceOp.MAX, group=group)
        for parameter, flag in zip(self._slots, used_on_any_rank.tolist(), strict=True):
            if not flag:
                parameter.grad = None

    def _pending_copies(self) -> Hashable:
        """Return what determines the operators of `move_all_grads_to_buckets`."""
        states: list[Hashable] = [self._nonfinite_signal is None]
        for parameter, slot in self._slots.items():
            gradient = parameter.grad
            states += (gradient is None, gradient is slot.view)
        return tuple(states)

    def close(self) -> None:
        """Remove all hooks and set the gradients to None."""
        for hook in self._hooks:
            hook.remove()
        self._hooks.clear()
        for parameter in self._slots:
            parameter.grad = None


class TransientGradientBuckets(GradientBuckets):
    """Buckets that live only as long as their gradients, and so take no more memory than those of a plain loop.

    A bucket is allocated for its first gradient. A gradient that is alone in its bucket becomes that bucket. Each
    layout must be one bucket without padding, and the caller has its own autograd hooks.
    """

    def __init__(self, layouts: Sequence[BucketLayout], on_ready: Callable[[Bucket], None]) -> None:
        super().__init__([], on_ready, overlap=False)
        self._layouts = layouts
        self._allocated: set[Bucket] = set()
        for index, layout in enumerate(layouts):
            empty = layout.parameters[0].new_empty(0)
            self.buckets.append(Bucket(index=index, flat=empty, num_params=len(layout.parameters)))
        self.release()

    def release(self) -> None:
        """Drop the references to the buckets' memory, so that it is freed with the gradients. Call after reducing."""
        self._allocated.clear()
        for bucket, layout in zip(self.buckets, self._layouts, strict=True):
            bucket.flat = bucket.flat.new_empty(0)
            for parameter in layout.parameters:
                self._slots[parameter] = _GradientSlot(bucket.flat, [bucket], bucket.flat)
        self.flat_buffers = [bucket.flat for bucket in self.buckets]

    def move_grad_to_bucket(self, parameter: nn.Parameter) -> None:
        [bucket] = self._slots[parameter].buckets
        if bucket not in self._allocated:
            self._allocate(bucket, parameter.grad)
        super().move_grad_to_bucket(parameter)

    def _allocate(self, bucket: Bucket, gradient: Tensor | None) -> None:
        layout = self._layouts[bucket.index]
        if bucket.num_params == 1 and gradient is not None and not gradient.is_sparse and gradient.is_contiguous():
            bucket.flat = gradient.detach().view(-1)
        else:
            bucket.flat = bucket.flat.new_empty(layout.numel)
        self._allocated.add(bucket)
        self.flat_buffers[bucket.index] = bucket.flat
        for parameter, view in zip(layout.parameters, _parameter_views(bucket.flat, layout), strict=True):
            self._slots[parameter] = _GradientSlot(view, [bucket], view.data)


def _parameter_views(flat: Tensor, layout: BucketLayout) -> list[Tensor]:
    """Return a view of `flat` for each parameter, in that parameter's shape."""
    numels = [parameter.numel() for parameter in layout.parameters]
    parts = flat[: sum(numels)].split(numels)
    views = []
    for part, parameter in zip(parts, layout.parameters, strict=True):
        if parameter.dim() == 1:
            views.append(part)
        else:
            views.append(part.view(parameter.shape))
    return views


@contextmanager
def trainable(parameters: Sequence[nn.Parameter]) -> Iterator[None]:
    """Unfreeze `parameters` within the block, so that new hooks also cover those that are frozen for a while."""
    frozen = [parameter for parameter in parameters if not parameter.requires_grad]
    for parameter in frozen:
        parameter.requires_grad_(True)
    try:
        yield
    finally:
        for parameter in frozen:
            parameter.requires_grad_(False)
