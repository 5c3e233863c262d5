"""A `Reducer` that needs device memory for only one bucket at a time.

    for each bucket:   load its values and residuals,   encode, exchange, decode,   store them

With a delay or with overlap, all of this runs in the background, on a GPU on a side stream. An elastic job keeps a few
buckets in flight, and leaves the state on the devices that have room for it. All nodes still cut the same buckets.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace
from functools import partial

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm import host_memory
from geartrain.comm.codecs.base import BucketSpec, at_least_fp32
from geartrain.comm.codecs.error_feedback import ErrorFeedback
from geartrain.comm.exchange.parts import ExchangeParts
from geartrain.comm.exchange.pipeline import BucketSteps
from geartrain.comm.exchange.reducer import Reducer, StartedBucket
from geartrain.comm.offload_plan import split_into_buckets
from geartrain.common.compute_accounting import preempting_compute
from geartrain.core.context import Context
from geartrain.core.gradients.finite import is_finite
from geartrain.core.membership import Members


@dataclass(frozen=True)
class _Bucket:
    """A part of a flat tensor, with its index among all buckets."""

    index: int
    span: slice


@dataclass(frozen=True, eq=False)
class _Request:
    """The arguments of `OffloadedReducer.start`."""

    index: int
    flat: Tensor
    weight: float
    members: Members
    applied_weight: float


class OffloadedReducer(Reducer):
    """Cuts each flat tensor into buckets, and keeps residuals and the copies for `undo_round` in host memory.

    The indices of `start` and `bucket_residuals` are those of `specs`. Once `wait` has returned, the CPU may use the
    host tensors.

    Args:
        bucket_numel: The largest number of values in a bucket.
        values_on_host: Whether the flat tensors are in host memory too.
    """

    _is_sequential = True

    def __init__(
        self,
        parts: ExchangeParts,
        ctx: Context,
        specs: Sequence[BucketSpec],
        *,
        bucket_numel: int,
        values_on_host: bool,
        background: bool,
        overlap: bool = False,
        momentum: float | None = None,
    ) -> None:
        self._values_on_host = values_on_host
        self._momentum = momentum
        self._buckets: list[list[_Bucket]] = []
        self._residuals: list[dict[str, Tensor]] = []
        self._requests: list[_Request] = []  # A side stream needs their tensors to stay allocated.
        self._has_room: bool | None = None  # None until an elastic job's first exchange

        names = ErrorFeedback.tensor_names(momentum) if parts.error_feedback else ()
        bucket_specs: list[BucketSpec] = []
        for spec in specs:
            dtype = at_least_fp32(spec.dtype)
            residuals = {name: host_memory.host_zeros(spec.numel, dtype, spec.device) for name in names}
            buckets = []
            offset = 0
            for shapes in split_into_buckets(spec.shapes, bucket_numel):
                bucket_spec = replace(spec, shapes=shapes)
                span = slice(offset, offset + bucket_spec.numel)
                buckets.append(_Bucket(len(bucket_specs), span))
                bucket_specs.append(bucket_spec)
                offset = span.stop
            self._buckets.append(buckets)
            self._residuals.append(residuals)
        super().__init__(parts, ctx, bucket_specs, background=background, overlap=overlap)

    def _create_feedback(self, momentum: float | None) -> list[ErrorFeedback | None]:
        return [None] * len(self._specs)  # A bucket has one only while it is on the device.

    @torch.no_grad()
    def start(self, index: int, flat: Tensor, weight: float, members: Members, *, applied_weight: float = 1.0) -> None:
        self._open_round()
        for bucket in self._buckets[index]:
            if self._members_can_change:
                self._remember_state(bucket.index, [])
            self._count_round(bucket.index)
        request = _Request(index, flat, weight, members, applied_weight)
        if self._is_alone(members):
            self._reduce_alone(request)
            return
        if members.second_group is not None:
            self._use_room_on_device()
            for bucket in self._buckets[index]:
                self._start_in_pipeline(self._load_and_reduce(bucket, request))
            return
        self._requests.append(request)
        if self._task is not None:
            self._task.start(function=partial(self._reduce_in_task, len(self._requests) - 1))

    @torch.no_grad()
    def wait(self) -> None:
        self._is_round_open = False
        self._drain_pipeline()
        if self._task is not None:
            self._task.wait()
        else:
            for request in self._requests:
                self._reduce(request)
        if self._values_on_host or self._parts.error_feedback or self._members_can_change:
            for device in {spec.device for spec in self._specs}:
                host_memory.wait_for_copies(device)
        self._requests.clear()
        self._raise_if_failed()

    def _use_room_on_device(self) -> None:
        """Decide once whether the residuals and the copies for `undo_round` fit on the device, and move them."""
        if self._has_room is not None:
            return
        devices = {spec.device for spec in self._specs}
        value_bytes = sum(spec.numel * spec.dtype.itemsize for spec in self._specs)
        residual_bytes = sum(tensor.nbytes for tensor in self.residuals())
        self._has_room = all(host_memory.has_room(device, value_bytes + 2 * residual_bytes) for device in devices)
        if not self._has_room:
            return
        for residuals, buckets in zip(self._residuals, self._buckets, strict=True):
            if buckets:
                device = self._specs[buckets[0].index].device
                residuals.update({name: tensor.to(device) for name, tensor in residuals.items()})

    def _reduce_alone(self, request: _Request) -> None:
        flat = request.flat
        if request.weight == 0:
            self._back_up(flat, flat)
            flat.zero_()
            return
        if request.members.norms is not None:
            request.members.norms.add_contribution(flat)
        if request.applied_weight != 1:
            self._back_up(flat, flat)
            flat.div_(request.applied_weight)

    @torch.no_grad()
    def _reduce_in_task(self, position: int, group: dist.ProcessGroup) -> None:
        # The task keeps its last function. If that held the request, the gradients could not be freed.
        request = self._requests[position]
        with preempting_compute():
            self._reduce(replace(request, members=self._members_in_task(request.members, group)))

    def _reduce(self, request: _Request) -> None:
        for bucket in self._buckets[request.index]:
            if self._failure is None:
                self._reduce_bucket(bucket, request)

    def _reduce_bucket(self, bucket: _Bucket, request: _Request) -> None:
        with self._load(bucket, request) as (started, _):
            started.reduction.member_weights = self._member_weights
            self._advance(started)
            self._complete(started)
            if self._failure is None:
                self._finish(started)
            if self._members_can_change:  # It saves the later buckets a round trip.
                self._member_weights = started.reduction.member_weights

    def _load_and_reduce(self, bucket: _Bucket, request: _Request) -> BucketSteps:
        if self._failure is None:
            with self._load(bucket, request) as (started, loaded_bytes):
                yield from self._pipelined_steps(started, loaded_bytes)

    @contextmanager
    def _load(self, bucket: _Bucket, request: _Request) -> Iterator[tuple[StartedBucket, int]]:
        """Yield the bucket with its values and residuals on the device, and the bytes that were copied there."""
        spec = self._specs[bucket.index]
        members = request.members
        loaded_bytes = 0
        with ExitStack() as stack:
            stored = request.flat[bucket.span]
            values = stored
            if self._values_on_host:
                values = stack.enter_context(host_memory.on_device(stored, spec.device))
            self._back_up(stored, values)
            if values is not stored:
                loaded_bytes += values.nbytes
            residuals = {}
            for name, flat in self._residuals[request.index].items():
                stored = flat[bucket.span]
                residuals[name] = stack.enter_context(host_memory.on_device(stored, spec.device))
                self._back_up(stored, residuals[name])
                if residuals[name] is not stored:
                    loaded_bytes += stored.nbytes
            if members.norms is not None and request.weight != 0:
                members.norms.add_contribution(values)

            reduction = self.create_reduction(bucket.index, values, request.weight, members, request.applied_weight)
            if residuals:
                reduction.feedback = ErrorFeedback(spec, self._momentum, residuals)
            phases = reduction.run(self._parts.exchange)
            yield StartedBucket(bucket.index, reduction, members, phases), loaded_bytes

    def _back_up(self, tensor: Tensor, values: Tensor) -> None:
        """Let `undo_round` restore the current `values` of `tensor`."""
        if not self._members_can_change:
            return
        backup = values.clone() if self._has_room else host_memory.host_copy(values)

        def restore() -> None:
            tensor.copy_(backup)

        self._undo.append(restore)

    def bucket_residuals(self, index: int) -> list[Tensor]:
        return list(self._residuals[index].values())

    def residuals(self) -> list[Tensor]:
        return [tensor for tensors in self._residuals for tensor in tensors.values()]

    def clear_after_overflow(self, history: Sequence[Tensor], results: Sequence[Tensor]) -> None:
        if not self._ctx.uses_meta_tensors and not is_finite(results):
            for tensor in history:
                tensor.zero_()
