"""The buffers of a plain delay, as in `pipe_sgd`: gradients are exchanged during the next step, and applied after."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from torch import Tensor

from geartrain.comm.averaging.flat_tensors import flat_tensors
from geartrain.common.errors import StrategyError
from geartrain.core.gradients.backward import match_parameter_strides
from geartrain.core.gradients.buckets import BucketLayout, trainable_parameters
from geartrain.core.hooks import TaskLoop, TrainingLoop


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


class GradientDelay:
    """Two copies of the gradients, which alternate: one receives this step's while the other is being reduced.

    Args:
        bucket_numel: If given, the copies are in host memory; see `OffloadedTensors`.

    Attributes:
        current: Receives the gradients of this step.
        previous: Those of the step before. Wait for the reducer before reading them.
        in_flight: Whether `previous` has yet to be applied.
        has_update: Whether `.grad` holds a result that this step applies.

    Raises:
        StrategyError: If the loop has `skip_unused`.
    """

    def __init__(self, loop: TrainingLoop, layouts: Sequence[BucketLayout], bucket_numel: int | None) -> None:
        if loop.skip_unused:
            raise StrategyError("a delay gives parameters that no rank used a gradient of zero; leave out skip_unused")
        self._loop = loop
        self._parameters = trainable_parameters(loop.model)
        self.previous = _GradientCopy(layouts, bucket_numel)
        self.current = _GradientCopy(layouts, bucket_numel)
        self.in_flight = False
        self.has_update = False

    def swap(self) -> None:
        """Put the previous step's result into `.grad`. Call once the reduction of `current` has started."""
        # The first step gets zeros, because a user's loop may read or unscale its gradients.
        if self.in_flight or not isinstance(self._loop, TaskLoop):
            self.previous.unpack()
        self.has_update = self.in_flight
        self.previous, self.current = self.current, self.previous
        self.in_flight = True

    def clear_gradients(self) -> None:
        """Make the optimizer skip all parameters in this step."""
        for parameter in self._parameters:
            parameter.grad = None

    def apply_last(self) -> None:
        """Apply the last gradients of a task. A user's loop drops them, since it can no longer clip or unscale them."""
        if self.in_flight and isinstance(self._loop, TaskLoop):
            self.previous.unpack()
            self.in_flight = False
            self._loop.clip_gradients()
            match_parameter_strides(self._loop.optimizer)
            self._loop.optimizer.step()

    def state_dict(self) -> dict[str, Any]:
        return {"sum": self.previous.flats if self.in_flight else None}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.in_flight = state["sum"] is not None
        if self.in_flight:
            for flat, saved in zip(self.previous.flats, state["sum"], strict=True):
                flat.copy_(saved)
