"""Asynchronous all-gather and reduce-scatter for FSDP.

CPU backends have no streams, so `fully_shard` would block in every collective. These replacements overlap communication
with compute on every engine, as on a GPU.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh

from geartrain.common.torch_compat import all_gather_single, reduce_scatter_single
from geartrain.distributed.collectives.background import BackgroundCollectives
from geartrain.perf.capture.accounting import charge
from geartrain.perf.compute.offload import host_copy_cost
from geartrain.training.core.context import Context


def has_device_memory(ctx: Context) -> bool:
    """Return whether the rank's device has memory separate from the host's."""
    return ctx.device.type not in ("cpu", "meta")


class FSDPCollectives:
    """Runs one rank's FSDP collectives, overlapped with compute.

    Args:
        ctx: This worker's context.
        mesh: Mesh with a "shard" dimension, and optionally "replica" and "tensor".
        comm_dtype: Dtype of the collectives, or None for the tensors' own.
        offload: Whether shards live in host memory.
    """

    def __init__(
        self, ctx: Context, mesh: DeviceMesh, comm_dtype: torch.dtype | None, *, offload: bool = False
    ) -> None:
        self._comm_dtype, self.offload = comm_dtype, offload
        self._stream_ordered = offload and has_device_memory(ctx)
        self._offload_bytes = 0  # copied to the host after the last reduce-scatter
        self._shard_group = mesh.get_group("shard")
        names: Sequence[str] = mesh.mesh_dim_names or ()
        self._replica_group = mesh.get_group("replica") if "replica" in names else None
        self._background: BackgroundCollectives | None = None
        if self._replica_group is not None and not self._stream_ordered:
            self._background = BackgroundCollectives(ctx, self._replica_group, _all_reduce, "replicas")
        self._tp_group = mesh.get_group("tensor") if "tensor" in names else None
        self._last_reduce: dist.Work | None = None
        self._pending_outputs: list[tuple[Tensor, ...]] = []  # kept alive until `wait`

    @property
    def size(self) -> int:
        """Number of ranks in the shard group."""
        return self._shard_group.size()

    @property
    def place(self) -> int:
        """This worker's rank in the shard group."""
        return self._shard_group.rank()

    def gather(self, full: Tensor, shard: Tensor, *, exact: bool = False) -> dist.Work:
        """Start all-gathering `shard` into the flat tensor `full`. `exact` skips the `comm_dtype` cast."""
        if exact or self._comm_dtype is None or self._comm_dtype == full.dtype:
            return _require_work(all_gather_single(full, shard, group=self._shard_group, async_op=True))
        send_buffer = shard.to(self._comm_dtype)
        recv_buffer = full.new_empty(full.shape, dtype=self._comm_dtype)
        work = _require_work(all_gather_single(recv_buffer, send_buffer, group=self._shard_group, async_op=True))
        return _WorkWithCallback(work, lambda: full.copy_(recv_buffer), (send_buffer, recv_buffer))

    def reduce(self, shard: Tensor, full: Tensor) -> None:
        """Start reduce-scattering `full` into `shard` and all-reducing it over replicas.

        The result is valid after `wait`. As on a GPU, only one reduce-scatter is in flight, to bound memory.
        """
        self._wait_last_reduce()
        send_buffer, recv_buffer = full, shard
        if self._comm_dtype is not None and self._comm_dtype != full.dtype:
            send_buffer, recv_buffer = full.to(self._comm_dtype), shard.new_empty(shard.shape, dtype=self._comm_dtype)
        self._last_reduce = work = _require_work(
            reduce_scatter_single(recv_buffer, send_buffer, group=self._shard_group, async_op=True)
        )
        self._offload_bytes = shard.nbytes if self.offload else 0
        if self._stream_ordered:
            self._finish_in_order(shard, recv_buffer)
            return
        self._pending_outputs.append((shard, recv_buffer))
        if self._background is not None:
            self._background.start(recv_buffer, function=lambda tensor, group: _all_reduce_after(work, tensor, group))

    def _finish_in_order(self, shard: Tensor, recv_buffer: Tensor) -> None:
        """Complete the reduction in stream order, ahead of the copy to the host. The host does not block."""
        self._wait_last_reduce()
        if self._replica_group is not None:
            dist.all_reduce(recv_buffer, group=self._replica_group)
        if recv_buffer is not shard:
            shard.copy_(recv_buffer)

    def _wait_last_reduce(self) -> None:
        """Wait for the in-flight reduce-scatter, if any."""
        if self._last_reduce is None:
            return
        self._last_reduce.wait()
        self._last_reduce = None
        if self._offload_bytes:
            charge(host_copy_cost(self._offload_bytes))

    def agree(self, flag: Tensor) -> None:
        """All-reduce a scalar flag over the shard group."""
        dist.all_reduce(flag, group=self._shard_group)

    def sum_maps(self, activations: Tensor) -> None:
        """All-reduce activations over the TP group."""
        dist.all_reduce(activations, group=self._tp_group)

    def wait(self) -> None:
        """Block until all gradient reductions have completed."""
        self._wait_last_reduce()
        if self._background is not None:
            self._background.wait()
        for shard, recv_buffer in self._pending_outputs:
            if recv_buffer is not shard:
                shard.copy_(recv_buffer)
        self._pending_outputs.clear()

    def close(self) -> None:
        """Stop the background task."""
        if self._background is not None:
            self._background.close()


class _WorkWithCallback(dist.Work):
    """Work handle that keeps its tensors alive and runs a callback after completion."""

    def __init__(self, work: dist.Work, callback: Callable[[], object], tensors: tuple[Tensor, ...]) -> None:
        super().__init__()
        self._work, self._callback, self._tensors = work, callback, tensors

    def wait(self, timeout: Any = None) -> bool:
        self._work.wait()
        with torch.no_grad():
            self._callback()
        self._tensors = ()
        return True


def _require_work(work: dist.Work | None) -> dist.Work:
    assert work is not None, "this worker is in the group"
    return work


def _all_reduce(tensor: Tensor, group: dist.ProcessGroup) -> None:
    dist.all_reduce(tensor, group=group)


def _all_reduce_after(work: dist.Work, tensor: Tensor, group: dist.ProcessGroup) -> None:
    work.wait()
    dist.all_reduce(tensor, group=group)
