"""Builds the `Reducer` of a model's gradient buckets, and saves its state, for `ddp` with or without a delay."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

from torch import Tensor

from geartrain.comm.codecs.base import BucketSpec
from geartrain.comm.exchange.parts import ExchangeParts
from geartrain.comm.exchange.reducer import Reducer
from geartrain.comm.offload_plan import offload_bucket_numel
from geartrain.core.context import Context
from geartrain.core.gradients.buckets import BucketLayout, bucket_layouts
from geartrain.core.sync.gradient_sync import BucketExchange

if TYPE_CHECKING:
    from geartrain.comm.gradients.momentum import CompressedMomentum


def plan_offloading(
    layouts: Sequence[BucketLayout], bucket_size: int | None, *, may_offload: bool
) -> tuple[Sequence[BucketLayout], int | None]:
    """Return the layouts to use, and the most values in a bucket, which is None unless the state is offloaded.

    A tensor with more values than that has a layout of its own.
    """
    bucket_numel = offload_bucket_numel(sum(layout.numel for layout in layouts)) if may_offload else None
    if bucket_numel is None:
        return layouts, None
    parameters = [parameter for layout in layouts for parameter in layout.parameters]
    max_size = bucket_numel * min(parameter.element_size() for parameter in parameters)
    return bucket_layouts(parameters[::-1], bucket_size, max_size), bucket_numel


def create_reducer(
    parts: ExchangeParts,
    ctx: Context,
    specs: Sequence[BucketSpec],
    bucket_numel: int | None,
    *,
    background: bool,
    overlap: bool = False,
    momentum: float | None = None,
) -> Reducer:
    """Return a reducer, which offloads its state if `plan_offloading` has given a `bucket_numel`.

    Args:
        background: Whether it reduces copies of the gradients during the next step. Those are offloaded too.
    """
    if bucket_numel is None:
        return Reducer(parts, ctx, specs, background=background, overlap=overlap, momentum=momentum)
    from geartrain.comm.exchange.offloaded_reducer import OffloadedReducer

    return OffloadedReducer(
        parts,
        ctx,
        specs,
        bucket_numel=bucket_numel,
        values_on_host=background,
        background=background,
        overlap=overlap,
        momentum=momentum,
    )


class ExchangeState(BucketExchange):
    """The state of a reducer and of the momenta that pass through it.

    Args:
        is_saved: False if nothing depends on earlier steps. Checkpoints then suit every layout.
    """

    def __init__(self, reducer: Reducer, momentum: CompressedMomentum | None, *, is_saved: bool) -> None:
        self._reducer = reducer
        self._velocities = momentum.velocities if momentum else []
        self._sums = momentum.sums if momentum else []
        self._is_saved = is_saved

    def gradient_history(self) -> list[Tensor]:
        return [*self._reducer.residuals(), *self._velocities, *self._sums]

    def state_dict(self) -> dict[str, Any]:
        if not self._is_saved:
            return {}
        state = self._reducer.state_dict()
        # Like residuals, velocities must keep their sum when the number of workers changes.
        state["residuals"] = {"reducer": state["residuals"], "velocities": self._velocities}
        state["sums"] = self._sums
        return state

    def load_state_dict(self, state: dict[str, Any]) -> None:
        if not self._is_saved:
            return
        residuals = state["residuals"]
        self._reducer.load_state_dict({**state, "residuals": residuals["reducer"]})
        for tensor, saved in zip(self._velocities + self._sums, residuals["velocities"] + state["sums"], strict=True):
            tensor.copy_(saved)
