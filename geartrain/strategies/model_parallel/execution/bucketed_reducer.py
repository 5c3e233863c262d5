"""The gradient all-reduce of an unsharded layout, which uses the buckets of `ddp`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.core.gradients.bucket_plan import DEFAULT_BUCKET_SIZE
from geartrain.core.gradients.buckets import Bucket, GradientBuckets, bucket_layouts
from geartrain.core.model.local_shards import LocalShards, local_tensor, set_local_grad
from geartrain.strategies.model_parallel.execution.fsdp_collectives import GradientReductionQueue
from geartrain.strategies.model_parallel.execution.mesh_collectives import MeshAxisCollective


class BucketedGradReducer:
    """Moves gradients into persistent buckets during the last backward pass, and all-reduces each full bucket.

    Args:
        parameters: The trainable parameters by name, in the model's order.
        all_reduce: Sums a bucket over the replicas.
        queue: Tells which backward pass is the last, and the dtype in which gradients are sent.
    """

    def __init__(
        self, parameters: Mapping[str, nn.Parameter], all_reduce: MeshAxisCollective, queue: GradientReductionQueue
    ) -> None:
        self._all_reduce = all_reduce
        self._queue = queue
        # With `param_dtype`, `fully_shard` casts the parameters and makes them DTensors. Buckets need plain tensors.
        self._local = LocalShards(parameters).local
        layouts = bucket_layouts(list(self._local.values()), DEFAULT_BUCKET_SIZE)
        self._buckets = GradientBuckets(layouts, self._start_all_reduce, overlap=False)
        self._buckets.reset_pending()
        self._moved: set[Tensor] = set()
        self._in_flight: list[tuple[Bucket, Tensor, Any]] = []
        for parameter in self._local:
            parameter.register_post_accumulate_grad_hook(self._on_grad_ready)

    def _on_grad_ready(self, parameter: Any) -> None:
        if not self._queue.is_last_backward:
            return
        if parameter in self._moved:
            raise StrategyError("a parameter got two gradients in one backward.\n  checkpoint with use_reentrant=False")
        self._move_to_bucket(parameter)
        self._buckets.mark_grad_ready(self._local[parameter])

    def _move_to_bucket(self, parameter: nn.Parameter) -> None:
        local = self._local[parameter]
        if local is not parameter:
            local.grad = None if parameter.grad is None else local_tensor(parameter.grad)
        self._buckets.move_grad_to_bucket(local)
        set_local_grad(parameter, local.grad)
        self._moved.add(parameter)

    def _start_all_reduce(self, bucket: Bucket) -> None:
        sent = bucket.flat.to(self._queue.dtype or bucket.flat.dtype)
        self._in_flight.append((bucket, sent, self._all_reduce.start(sent, sent)))

    def wait(self) -> None:
        """Start the buckets that still lack a gradient, and block until all have been reduced."""
        for parameter in self._local:
            if parameter not in self._moved:
                self._move_to_bucket(parameter)
        self._buckets.flush()
        for bucket, sent, work in self._in_flight:
            work.wait()
            if sent is not bucket.flat:
                bucket.flat.copy_(sent)
        self._in_flight.clear()
        self._moved.clear()
        self._buckets.reset_pending()
