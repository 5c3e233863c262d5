"""The step hooks of `ddp:delay=1`: a step's gradients are exchanged during the next step, and applied at its end."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch.distributed as dist
from torch import Tensor

from geartrain.comm.averaging.flat_tensors import FlatTensors
from geartrain.comm.codecs.base import BucketSpec
from geartrain.comm.exchange.parts import ExchangeParts
from geartrain.comm.exchange.reducer import Reducer
from geartrain.common.errors import StrategyError
from geartrain.training.core.backward import match_parameter_strides
from geartrain.training.core.buckets import BucketLayout, bucket_layouts, trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import StepHooks, TaskLoop, TrainingLoop
from geartrain.training.core.membership import Members


class _GradientCopy:
    """A copy of all gradients, with one flat tensor per bucket."""

    def __init__(self, layouts: Sequence[BucketLayout]) -> None:
        self._buckets = [FlatTensors(layout.parameters[::-1]) for layout in layouts]  # which reverses them again
        self.flats: list[Tensor] = []
        self.specs: list[BucketSpec] = []
        for bucket in self._buckets:
            for flat, shapes in zip(bucket.flats, bucket.shapes, strict=True):
                self.flats.append(flat)
                self.specs.append(BucketSpec(shapes, flat.dtype, flat.device))

    def pack(self) -> None:
        for bucket in self._buckets:
            bucket.pack_gradients()

    def unpack(self) -> None:
        for bucket in self._buckets:
            bucket.unpack_gradients()


class DelayedHooks(StepHooks):
    """Passes the gradients through a `Reducer` in the background, and applies them one step late."""

    owns_step = True
    consumes_gradients = True

    def __init__(self, parts: ExchangeParts, ctx: Context, loop: TrainingLoop, *, bucket_size: int | None) -> None:
        if loop.skip_unused:
            raise StrategyError("a delay gives parameters that no rank used a gradient of zero; leave out skip_unused")
        self._parts = parts
        self._loop = loop
        self._parameters = trainable_parameters(loop.model)
        self._members = Members(group=ctx.workers, nodes=ctx.nodes[: ctx.num_workers])
        layouts = bucket_layouts(self._parameters, bucket_size)
        # Two copies alternate: one receives this step's gradients while the other is being exchanged.
        self._previous = _GradientCopy(layouts)
        self._current = _GradientCopy(layouts)
        self._reducer = Reducer(parts, ctx, self._current.specs, background=True)
        self._in_flight = False
        self._has_update = False  # whether `.grad` holds a result that this step applies

    def gradient_group(self, ctx: Context) -> dist.ProcessGroup | None:
        if self._parts.aggregator is not None:  # It needs each worker's own mean.
            return None
        # A new group, so that the all-reduce of token counts does not queue behind the gradients in flight.
        return ctx.group(range(ctx.num_workers))

    def after_backward(self) -> None:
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

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        if not self._has_update:
            for parameter in self._parameters:
                parameter.grad = None
        optimizer_step()

    def on_weights_loaded(self) -> None:
        self._has_update = False

    def on_loss_scale_changed(self, factor: float) -> None:
        self.wait_for_transfers()
        for tensor in [*self._previous.flats, *self._reducer.residuals()]:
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

    def wait_for_transfers(self) -> None:
        self._reducer.wait()
        if not isinstance(self._loop, TaskLoop):
            self._reducer.clear_residuals_after_overflow(self._previous.flats)

    def state_dict(self) -> dict[str, Any]:
        self.wait_for_transfers()
        state = {} if self._parts.is_lossless else self._reducer.state_dict()
        state["sum"] = self._previous.flats if self._in_flight else None
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.wait_for_transfers()
        if not self._parts.is_lossless:
            self._reducer.load_state_dict(state)
        self._in_flight = state["sum"] is not None
        if self._in_flight:
            for flat, saved in zip(self._previous.flats, state["sum"], strict=True):
                flat.copy_(saved)

    def close(self) -> None:
        self._reducer.close()
