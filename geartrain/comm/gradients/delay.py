"""The plain delay of papers such as `pipe_sgd`: gradients are exchanged during the next step, and applied after it.

The workers cannot change, because the gradients in flight belong to those of the step before.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.averaging.flat_tensors import flat_tensors
from geartrain.comm.exchange.parts import ExchangeParts
from geartrain.comm.exchange.reducer import bucket_specs
from geartrain.comm.gradients.bucket_reducer import ExchangeState, create_reducer, plan_offloading
from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.gradients.backward import match_parameter_strides
from geartrain.core.gradients.buckets import BucketLayout, bucket_layouts, trainable_parameters
from geartrain.core.hooks import StepHooks, TaskLoop, TrainingLoop, WorkerGroups
from geartrain.core.membership import Members


class _GradientCopy:
    """A copy of all gradients, with one flat tensor per bucket."""

    def __init__(self, layouts: Sequence[BucketLayout], bucket_numel: int | None) -> None:
        # `flat_tensors` reverses the parameters again.
        self._buckets = [flat_tensors(layout.parameters[::-1], bucket_numel) for layout in layouts]
        self.flats: list[Tensor] = []
        for bucket in self._buckets:
            self.flats.extend(bucket.flats)

    def pack(self) -> None:
        for bucket in self._buckets:
            bucket.pack_gradients()

    def unpack(self) -> None:
        for bucket in self._buckets:
            bucket.unpack_gradients()


class DelayHooks(StepHooks):
    """Alternates two copies of the gradients: one receives this step's while the other is being reduced.

    Args:
        bucket_size: The option of `DDP`.
        may_offload: Whether a large model keeps the copies and the reducer's state in host memory.

    Raises:
        StrategyError: If the loop has `skip_unused`.
    """

    owns_step = True
    consumes_gradients = True

    def __init__(
        self, parts: ExchangeParts, ctx: Context, loop: TrainingLoop, *, bucket_size: int | None, may_offload: bool
    ) -> None:
        if loop.skip_unused:
            raise StrategyError("a delay gives parameters that no rank used a gradient of zero; leave out skip_unused")
        self._parts = parts
        self._loop = loop
        self._members = Members(group=ctx.workers, nodes=ctx.nodes[: ctx.num_workers])
        self._parameters = trainable_parameters(loop.model)
        layouts, bucket_numel = plan_offloading(
            bucket_layouts(self._parameters, bucket_size), bucket_size, may_offload=may_offload
        )
        self._previous = _GradientCopy(layouts, bucket_numel)  # Wait for the reducer before reading it.
        self._current = _GradientCopy(layouts, bucket_numel)
        self._reducer = create_reducer(parts, ctx, bucket_specs(layouts), bucket_numel, background=True)
        self._exchange_state = ExchangeState(self._reducer, None, is_saved=not parts.is_lossless)
        self._in_flight = False  # whether `_previous` has yet to be applied
        self._has_update = False  # whether `.grad` holds a result that this step applies

    def gradient_group(self, ctx: WorkerGroups) -> dist.ProcessGroup | None:
        if self._parts.aggregator is not None:  # It needs each worker's own mean.
            return None
        # A new group, so that the all-reduce of token counts does not queue behind the gradients in flight.
        return ctx.group(range(ctx.num_workers))

    @torch.no_grad()
    def after_backward(self) -> None:
        """Start reducing this step's gradients, and put the previous step's result into `.grad`."""
        self._current.pack()
        self.wait_for_transfers()
        # Start before unpacking, so that the link is idle for as short a time as possible.
        weight = self._loop.batch_weight()
        for index, flat in enumerate(self._current.flats):
            self._reducer.start(index, flat, weight, self._members)
        # The first step gets zeros, because a user's loop may read or unscale its gradients.
        if self._in_flight or not isinstance(self._loop, TaskLoop):
            self._previous.unpack()
        self._has_update = self._in_flight
        self._previous, self._current = self._current, self._previous
        self._in_flight = True

    def wait_for_transfers(self) -> None:
        self._reducer.wait()
        if not isinstance(self._loop, TaskLoop):  # a task removes overflows before the exchange
            self._reducer.clear_residuals_after_overflow(self._previous.flats)

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        if not self._has_update:
            for parameter in self._parameters:
                parameter.grad = None  # The optimizer then skips it.
        optimizer_step()

    def on_weights_loaded(self) -> None:
        self._has_update = False

    def on_loss_scale_changed(self, factor: float) -> None:
        self.wait_for_transfers()
        for tensor in [*self._previous.flats, *self._exchange_state.gradient_history()]:
            tensor.mul_(factor)

    def finish(self) -> None:
        """Apply the last gradients of a task. A user's loop drops them, since it can no longer clip or unscale them."""
        self.wait_for_transfers()
        if self._in_flight and isinstance(self._loop, TaskLoop):
            self._previous.unpack()
            self._in_flight = False
            self._loop.clip_gradients()
            match_parameter_strides(self._loop.optimizer)
            self._loop.optimizer.step()

    def state_dict(self) -> dict[str, Any]:
        self.wait_for_transfers()
        return {**self._exchange_state.state_dict(), "sum": self._previous.flats if self._in_flight else None}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.wait_for_transfers()
        self._exchange_state.load_state_dict(state)
        self._in_flight = state["sum"] is not None
        if self._in_flight:
            for flat, saved in zip(self._previous.flats, state["sum"], strict=True):
                flat.copy_(saved)

    def close(self) -> None:
        self._reducer.close()
