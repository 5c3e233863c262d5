"""The parameter all-gathers and gradient reductions of an FSDP unit.

`fully_shard` shards master weights like the optimizer state. Parameters or gradients that are sharded over fewer axes
are gathered or reduced in two levels, of which the outer one runs once per step.

CPU backends have no streams, so `fully_shard` would block in every collective. These are asynchronous on any device.

Source: Rajbhandari et al., ZeRO (2019, arXiv 1910.02054); Wu et al., PaRO (2023, arXiv 2310.06003).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import all_gather_single
from geartrain.distributed.collectives.background import BackgroundCollectives
from geartrain.distributed.parallel.layout.mesh_collectives import CallbackWork, MeshAxisCollective
from geartrain.distributed.parallel.layout.mesh_groups import MeshProcessGroups
from geartrain.perf.graph.nodes import CollectiveKind
from geartrain.perf.layout import BlockPlan, MeshAxes, exclude_axes
from geartrain.training.core.context import Queue
from geartrain.training.core.local_shards import local_tensor, set_local_grad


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

        `work` is waited for exactly once: Gloo rewrites the output of a reduce-scatter in every `wait`.
        """
        if self._ctx.device.type != "cpu":
            work.wait()  # only FSDP's side stream waits
            finish()
        elif communicates:
            for task in () if self._background else ("reduce-scatter", "replicas"):
                self._background[task] = BackgroundCollectives(self._ctx, self._ctx.workers, dist.all_reduce, task)
            works = [work]
            arrived = self._ctx.queue()
            self._run_in_background("reduce-scatter", partial(self._wait_then_enqueue_callback, works, finish, arrived))
            self._in_flight.append(arrived.get)
        else:
            self._in_flight.extend((work.wait, finish))

    def _wait_then_enqueue_callback(self, works: list[Any], finish: Callable[[], None], arrived: Queue) -> None:
        works.pop().wait()  # popped, because it keeps the unsharded gradients alive
        self._run_in_background("replicas", finish)
        arrived.put(None)

    def _run_in_background(self, task: str, function: Callable[[], None]) -> None:
        self._background[task].start(function=lambda _: function())

    def wait_for_reduce_scatter(self) -> None:
        """Block until no reduce-scatter is in flight."""
        while self._in_flight:
            self._in_flight.popleft()()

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

    Of the mesh axes that shard the optimizer state, `inner` forms one level and the rest form the other.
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
        self._outer = MeshAxisCollective(mesh, kind, outer, outer_purpose) if outer else None

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        return torch.empty(*size, dtype=dtype, device=device)

    def _reorder_rank_slices(self, flat: Tensor, source: MeshAxes, target: MeshAxes) -> Tensor:
        """Reorder the per-rank slices of `flat` from the mesh-axis order `source` to the order `target`."""
        if source == target:
            return flat
        return flat.view(*(self._sizes[axis] for axis in source), -1).permute(*map(source.index, target), -1).flatten()


class FSDPUnitAllGather(_TwoLevelCollective):
    """Asynchronous, optionally two-level replacement for the parameter all-gather of one `fully_shard` module."""

    def __init__(self, mesh: MeshProcessGroups, plan: BlockPlan) -> None:
        super().__init__(mesh, plan, "all_gather", plan.param_shard, "")
        self._param_shard: Tensor | None = None

    def __call__(self, output_tensor: Tensor, input_tensor: Tensor, group: Any, async_op: bool = False) -> Any:
        if self._outer is None:
            return self._inner.start(output_tensor, input_tensor)
        if self._param_shard is None:
            self._param_shard = input_tensor.new_empty(input_tensor.numel() * self._outer.group.size())
            all_gather_single(self._param_shard, input_tensor, group=self._outer.group)
        work = self._inner.start(output_tensor, self._param_shard)
        return CallbackWork(
            work.wait, lambda: output_tensor.copy_(self._reorder_rank_slices(output_tensor, self._by_level, self._axes))
        )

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
        self._replicas = MeshAxisCollective(mesh, "all_reduce", replicas, "reduce") if replicas else None
        self._queue = queue
        self.parameters: Sequence[nn.Parameter] = ()
        self._sum: Tensor | None = None

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        self._queue.wait_for_reduce_scatter()
        return super().allocate(size, dtype=dtype, device=device)

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: Any, op: Any, async_op: bool = False
    ) -> None:
        for parameter in self.parameters:
            parameter.grad = None  # `fully_shard` then makes the gradients views of `output_tensor`
        sent = self._reorder_rank_slices(input_tensor, self._axes, self._by_level).to(
            self._queue.dtype or input_tensor.dtype
        )
        is_direct = self._outer is None and sent.dtype == output_tensor.dtype
        received = output_tensor if is_direct else sent.new_empty(sent.numel() // self._inner.group.size())
        work = self._inner.start(received, sent)
        is_last = self._queue.is_last_backward
        finish = partial(self._accumulate_and_reduce_replicas, received, output_tensor, is_last)
        self._queue.submit(work, finish, communicates=is_last and (self._outer, self._replicas) != (None, None))

    def _accumulate_and_reduce_replicas(self, received: Tensor, output: Tensor, is_last: bool) -> None:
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


class ReplicatedGradReducer:
    """All-reduces gradients that are not sharded, one bucket per group of layers, during the last backward pass."""

    def __init__(self, queue: GradientReductionQueue) -> None:
        self._queue = queue
        self._buckets: list[tuple[Sequence[nn.Parameter], MeshAxisCollective, bool]] = []
        self._started: list[Callable[[], None]] = []
        self._ready = set[Tensor]()

    def add_bucket(self, parameters: Sequence[nn.Parameter], group: MeshAxisCollective, *, overlap: bool) -> None:
        """Register `parameters` as one gradient bucket. Buckets are all-reduced in reverse order of registration."""
        self._buckets.insert(0, (parameters, group, overlap))
        for parameter in parameters if overlap else ():
            parameter.register_post_accumulate_grad_hook(self._all_reduce_ready_buckets)

    def _all_reduce_ready_buckets(self, parameter: Tensor) -> None:
        if not self._queue.is_last_backward:
            return
        if parameter in self._ready:
            raise StrategyError("a parameter got two gradients in one backward.\n  checkpoint with use_reentrant=False")
        self._ready.add(parameter)
        for parameters, group, overlap in self._buckets[len(self._started) :]:
            if not (overlap and self._ready.issuperset(parameters)):
                break
            self._started.append(start_all_reduce(parameters, group, self._queue.dtype))

    def wait(self) -> None:
        """Start the remaining buckets, and block until all have been reduced."""
        for parameters, group, _ in self._buckets[len(self._started) :]:
            self._started.append(start_all_reduce(parameters, group, self._queue.dtype))
        while self._started:
            self._started.pop(0)()
        self._ready.clear()


def start_all_reduce(
    parameters: Sequence[nn.Parameter], group: dist.ProcessGroup | MeshAxisCollective, dtype: torch.dtype | None
) -> Callable[[], None]:
    """Start summing local gradient shards in one buffer, with zeros for missing ones. Returns a function that waits."""
    shards = [local_tensor(parameter) for parameter in parameters]
    flat = torch.cat(
        [
            (torch.zeros_like(shard) if p.grad is None else local_tensor(p.grad).to_dense()).reshape(-1)
            for p, shard in zip(parameters, shards, strict=True)
        ]
    )
    flat = flat.to(dtype or flat.dtype)
    for parameter in parameters:
        parameter.grad = None
    if isinstance(group, MeshAxisCollective):
        work = group.start(flat, flat)
    else:
        work = dist.all_reduce(flat, group=group, async_op=True)

    def wait() -> None:
        work.wait()
        for parameter, shard, grad in zip(parameters, shards, flat.split([s.numel() for s in shards]), strict=True):
            set_local_grad(parameter, grad.view(shard.shape).to(shard.dtype))

    return wait
