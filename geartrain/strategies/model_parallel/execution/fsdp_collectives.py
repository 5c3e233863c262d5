"""The parameter all-gathers and gradient reductions of an FSDP unit.

These replace the collectives of `fully_shard`, for two reasons.

First, `fully_shard` shards parameters, gradients and optimizer state over the same ranks. Here it is given the axes of
the optimizer state. Parameters or gradients that are sharded over fewer axes are gathered or reduced in two levels, of
which the outer one runs only once per step. Plain FSDP has no outer level.

Second, CPU backends have no streams, so `fully_shard` would block in every collective. These are asynchronous on any
device, so that CPU runs and simulations overlap communication with compute as a GPU does.

Source: Rajbhandari et al., ZeRO (2019, arXiv 1910.02054); Wu et al., PaRO (2023, arXiv 2310.06003).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.comm.collectives.background import BackgroundCollectives
from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import all_gather_single
from geartrain.core.layout import BlockPlan, CollectiveKind, MeshAxes, exclude_axes
from geartrain.core.model.local_shards import local_tensor, set_local_grad
from geartrain.strategies.model_parallel.execution.mesh_collectives import CallbackWork, MeshAxisCollective
from geartrain.strategies.model_parallel.execution.mesh_groups import MeshProcessGroups


class GradientReductionQueue:
    """Tracks one rank's gradient reductions. As on a GPU, one reduce-scatter is in flight, which bounds memory.

    Attributes:
        is_last_backward: Whether the current backward pass completes the step's gradients.
        dtype: Dtype in which gradients are sent, or None for their own.
    """

    def __init__(self, mesh: MeshProcessGroups, dtype: torch.dtype | None) -> None:
        self.is_last_backward = True
        self.dtype = dtype
        self._ctx = mesh.ctx
        self._in_flight = deque[Callable[[], object]]()
        self._background: dict[str, BackgroundCollectives] = {}

    def submit(self, work: Any, finish: Callable[[], None], *, communicates: bool) -> None:
        """Call `finish` once `work` has completed, without stalling the backward pass.

        Args:
            communicates: Whether `finish` runs further collectives.
        """
        if self._ctx.has_own_gpu:
            work.wait()  # only FSDP's side stream waits
            finish()
        elif communicates:
            self._finish_in_background(work, finish)
        else:
            self._in_flight.append(work.wait)
            self._in_flight.append(finish)

    def _finish_in_background(self, work: Any, finish: Callable[[], None]) -> None:
        # There are two tasks, so that one unit's all-reduce over the replicas overlaps with the next reduce-scatter.
        if not self._background:
            for task in ("reduce-scatter", "replicas"):
                self._background[task] = BackgroundCollectives(self._ctx, self._ctx.workers, dist.all_reduce, task)
        works = [work]
        arrived = self._ctx.queue()

        def wait_then_finish(_: object) -> None:
            works.pop().wait()  # popped, because it keeps the unsharded gradients alive
            self._background["replicas"].start(function=lambda _: finish())
            arrived.put(None)

        self._background["reduce-scatter"].start(function=wait_then_finish)
        self._in_flight.append(arrived.get)

    def wait_for_reduce_scatter(self) -> None:
        """Block until no reduce-scatter is in flight."""
        while self._in_flight:
            wait = self._in_flight.popleft()
            wait()

    def wait(self) -> None:
        """Block until all reductions have completed."""
        self.wait_for_reduce_scatter()
        for task in self._background.values():
            task.wait()

    def close(self) -> None:
        """Stop the background tasks."""
        for task in self._background.values():
            task.close()


class _TwoLevelCollective:
    """Base class for FSDP collectives that run in two levels, such as within nodes and across nodes.

    Of the mesh axes that shard the optimizer state, `inner` forms one level and the rest form the other. If `inner`
    is empty, there is a single level over all of them.
    """

    def __init__(
        self, mesh: MeshProcessGroups, plan: BlockPlan, kind: CollectiveKind, inner: MeshAxes, outer_purpose: str
    ) -> None:
        self._axes = plan.optim_shard
        self._offload = plan.cpu_offload
        self._sizes = dict(mesh.layout.mesh)
        inner = inner or self._axes
        outer = exclude_axes(self._axes, inner)
        self._by_level = (*inner, *outer)
        self._inner = MeshAxisCollective(mesh, kind, inner)
        self._outer: MeshAxisCollective | None = None
        if outer:
            self._outer = MeshAxisCollective(mesh, kind, outer, outer_purpose)

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Allocate a buffer for the collective. This and `__call__` are the interface that `fully_shard` expects."""
        return torch.empty(*size, dtype=dtype, device=device)

    def _reorder_rank_slices(self, flat: Tensor, source: MeshAxes, target: MeshAxes) -> Tensor:
        """Reorder the per-rank slices of `flat` from the mesh-axis order `source` to the order `target`."""
        if source == target:
            return flat
        sizes = [self._sizes[axis] for axis in source]
        order = [source.index(axis) for axis in target]
        return flat.view(*sizes, -1).permute(*order, -1).flatten()


class FSDPUnitAllGather(_TwoLevelCollective):
    """Asynchronous, optionally two-level replacement for the parameter all-gather of one `fully_shard` module."""

    def __init__(self, mesh: MeshProcessGroups, plan: BlockPlan) -> None:
        super().__init__(mesh, plan, "all_gather", plan.param_shard, "")
        self._param_shard: Tensor | None = None

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> Any:
        if self._outer is None:
            return self._inner.start(output_tensor, input_tensor)
        # The weights change only in the optimizer step, so the outer level serves all passes of a step.
        if self._param_shard is None:
            self._param_shard = input_tensor.new_empty(input_tensor.numel() * self._outer.group.size())
            all_gather_single(self._param_shard, input_tensor, group=self._outer.group)
        work = self._inner.start(output_tensor, self._param_shard)

        def restore_rank_order() -> None:
            output_tensor.copy_(self._reorder_rank_slices(output_tensor, self._by_level, self._axes))

        return CallbackWork(work.wait, restore_rank_order)

    def end_step(self) -> None:
        """Drop the cached, partly gathered parameters, which the optimizer step is about to make stale."""
        self._param_shard = None


class FSDPUnitReduceScatter(_TwoLevelCollective):
    """The custom reduce-scatter of an FSDP unit, followed by an all-reduce over `replicas` once per step.

    It accumulates micro-batches itself, because `fully_shard` would read each result before it has arrived.

    Attributes:
        parameters: The unit's sharded parameters.
    """

    def __init__(
        self, mesh: MeshProcessGroups, plan: BlockPlan, replicas: MeshAxes, queue: GradientReductionQueue
    ) -> None:
        super().__init__(mesh, plan, "reduce_scatter", plan.grad_shard, "reduce")
        self._replicas: MeshAxisCollective | None = None
        if replicas:
            self._replicas = MeshAxisCollective(mesh, "all_reduce", replicas, "reduce")
        self._queue = queue
        self.parameters: Sequence[nn.Parameter] = ()
        self._sum: Tensor | None = None  # of the step's earlier micro-batches

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        # Waiting here, before the next buffer exists, lets the previous unit's unsharded gradients be freed first.
        self._queue.wait_for_reduce_scatter()
        return super().allocate(size, dtype=dtype, device=device)

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False
    ) -> None:
        """Start summing the unit's flat gradients `input_tensor`. `output_tensor` is valid after `queue.wait()`."""
        # Without earlier gradients to add to, `fully_shard` makes the new ones views of `output_tensor`, and does not
        # read it. The result can thus arrive after this call has returned.
        for parameter in self.parameters:
            parameter.grad = None
        sent = self._reorder_rank_slices(input_tensor, self._axes, self._by_level)
        sent = sent.to(self._queue.dtype or input_tensor.dtype)
        if self._outer is None and sent.dtype == output_tensor.dtype:
            received = output_tensor
        else:
            received = sent.new_empty(sent.numel() // self._inner.group.size())
        work = self._inner.start(received, sent)

        is_last = self._queue.is_last_backward
        has_further_collectives = self._outer is not None or self._replicas is not None
        finish = partial(self._accumulate_and_reduce_replicas, received, output_tensor, is_last)
        self._queue.submit(work, finish, communicates=is_last and has_further_collectives)

    def _accumulate_and_reduce_replicas(self, received: Tensor, output: Tensor, is_last: bool) -> None:
        """Add a micro-batch's shard to the earlier ones. After the last, complete the reduction into `output`."""
        total = received.to(output.dtype)
        if self._sum is not None:
            total += self._sum.to(total.device)
        if not is_last:
            self._sum = total.cpu() if self._offload else total
            return
        self._sum = None
        if self._outer is not None:
            sent = total.to(received.dtype)
            total = received.new_empty(output.shape)
            self._outer.start(total, sent).wait()
        if self._replicas is not None:
            total = total.to(received.dtype)
            self._replicas.start(total, total).wait()
        if total is not output:
            output.copy_(total)


@dataclass(frozen=True)
class _GradientBucket:
    """Parameters whose gradients are all-reduced together: during backward if `overlap`, and otherwise after it."""

    parameters: Sequence[nn.Parameter]
    group: MeshAxisCollective
    overlap: bool


class ReplicatedGradReducer:
    """All-reduces gradients that are not sharded, one bucket per group of layers, during the last backward pass."""

    def __init__(self, queue: GradientReductionQueue) -> None:
        self._queue = queue
        self._buckets: list[_GradientBucket] = []
        self._started: list[Callable[[], None]] = []  # waits for each of the first buckets
        self._ready = set[Tensor]()

    def add_bucket(self, parameters: Sequence[nn.Parameter], group: MeshAxisCollective, *, overlap: bool) -> None:
        """Register `parameters` as one gradient bucket. Buckets are all-reduced in reverse order of registration."""
        self._buckets.insert(0, _GradientBucket(parameters, group, overlap))
        if overlap:
            for parameter in parameters:
                parameter.register_post_accumulate_grad_hook(self._all_reduce_ready_buckets)

    def _all_reduce_ready_buckets(self, parameter: Tensor) -> None:
        if not self._queue.is_last_backward:
            return
        if parameter in self._ready:
            raise StrategyError("a parameter got two gradients in one backward.\n  checkpoint with use_reentrant=False")
        self._ready.add(parameter)
        # Buckets start strictly in order, because another rank may complete them in another order, or not at all.
        for bucket in self._buckets[len(self._started) :]:
            if not (bucket.overlap and self._ready.issuperset(bucket.parameters)):
                break
            self._start(bucket)

    def _start(self, bucket: _GradientBucket) -> None:
        self._started.append(start_all_reduce(bucket.parameters, bucket.group, self._queue.dtype))

    def wait(self) -> None:
        """Start the remaining buckets, and block until all have been reduced."""
        for bucket in self._buckets[len(self._started) :]:
            self._start(bucket)
        while self._started:
            wait = self._started.pop(0)
            wait()
        self._ready.clear()


def start_all_reduce(
    parameters: Sequence[nn.Parameter], group: dist.ProcessGroup | MeshAxisCollective, dtype: torch.dtype | None
) -> Callable[[], None]:
    """Start summing local gradient shards in one buffer, with zeros for missing ones. Returns a function that waits."""
    shards = [local_tensor(parameter) for parameter in parameters]
    flat = torch.cat([_flat_local_gradient(parameter) for parameter in parameters])
    flat = flat.to(dtype or flat.dtype)
    for parameter in parameters:
        parameter.grad = None  # frees it, now that it has been copied
    if isinstance(group, MeshAxisCollective):
        work = group.start(flat, flat)
    else:
        work = dist.all_reduce(flat, group=group, async_op=True)

    def wait() -> None:
        work.wait()
        gradients = flat.split([shard.numel() for shard in shards])
        for parameter, shard, gradient in zip(parameters, shards, gradients, strict=True):
            set_local_grad(parameter, gradient.view(shard.shape).to(shard.dtype))

    return wait


def _flat_local_gradient(parameter: nn.Parameter) -> Tensor:
    if parameter.grad is None:
        return torch.zeros_like(local_tensor(parameter)).reshape(-1)
    return local_tensor(parameter.grad).to_dense().reshape(-1)
