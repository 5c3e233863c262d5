"""The collectives of sharded training: each begins at once, runs beside computing, and is waited for when needed.

    gather     parameters of a unit from the workers that share them
    reduce     its gradients: summed over those workers, each gets its part; then over the copies of that part

On the backend of a CPU, PyTorch's `fully_shard` waits in every collective, since there are no streams. These are handed
to it in place of its own, so that training overlaps on every engine as it does on a GPU.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh

from geartrain.common.torch_compat import all_gather_single, reduce_scatter_single
from geartrain.distributed.collectives.lane import CollectiveLane
from geartrain.perf.capture.accounting import charge
from geartrain.perf.compute.hosts import copy_work
from geartrain.training.core.context import Context


def lies_apart(ctx: Context) -> bool:
    """Whether the device has a memory of its own; a processor computes in that of the host."""
    return ctx.device.type not in ("cpu", "meta")


class ShardCollectives:
    """What one worker gathers and sums.

    Args:
        ctx: of the worker.
        mesh: with a dimension "shard", "replica" where parts have copies, and "tensor" where linear maps are shared.
        wire: the type in which numbers travel; None: their own.
        offload: parts lie in the memory of the host.
    """

    def __init__(self, ctx: Context, mesh: DeviceMesh, wire: torch.dtype | None, *, offload: bool = False) -> None:
        self._wire, self.offload = wire, offload
        self._in_order = offload and lies_apart(ctx)
        self._returned = 0  # bytes that go to the host when the last sum has ended
        self._shards = mesh.get_group("shard")
        names: Sequence[str] = mesh.mesh_dim_names or ()
        self._copies = mesh.get_group("replica") if "replica" in names else None
        self._lane: CollectiveLane | None = None
        if self._copies is not None and not self._in_order:
            self._lane = CollectiveLane(ctx, self._copies, _all_reduce, "replicas")
        self._neighbours = mesh.get_group("tensor") if "tensor" in names else None
        self._last: dist.Work | None = None
        self._kept: list[tuple[Tensor, ...]] = []  # until all has ended

    @property
    def size(self) -> int:
        """How many workers share the parameters."""
        return self._shards.size()

    @property
    def place(self) -> int:
        """Which of them this one is."""
        return self._shards.rank()

    def gather(self, whole: Tensor, mine: Tensor, *, exact: bool = False) -> dist.Work:
        """Begin to collect everybody's part of a flat tensor, with `exact` in its own type; wait before it is used."""
        if exact or self._wire is None or self._wire == whole.dtype:
            return _begun(all_gather_single(whole, mine, group=self._shards, async_op=True))
        given = mine.to(self._wire)
        got = whole.new_empty(whole.shape, dtype=self._wire)
        work = _begun(all_gather_single(got, given, group=self._shards, async_op=True))
        return _Then(work, lambda: whole.copy_(got), (given, got))

    def reduce(self, mine: Tensor, whole: Tensor) -> None:
        """Begin to sum a flat tensor over all workers; `mine` gets this worker's part, to be used after `wait`.

        One at a time is under way, as on a GPU: memory would fill up otherwise.
        """
        self._end_last()
        given, got = whole, mine
        if self._wire is not None and self._wire != whole.dtype:
            given, got = whole.to(self._wire), mine.new_empty(mine.shape, dtype=self._wire)
        self._last = work = _begun(reduce_scatter_single(got, given, group=self._shards, async_op=True))
        self._returned = mine.nbytes if self.offload else 0
        if self._in_order:
            self._finish_in_order(mine, got)
            return
        self._kept.append((mine, got))
        if self._lane is not None:
            self._lane.start(got, function=lambda part, group: _after(work, part, group))

    def _finish_in_order(self, mine: Tensor, got: Tensor) -> None:
        """What comes next in the device's stream copies the sum to the host, so it has to be there; no host waits."""
        self._end_last()
        if self._copies is not None:
            dist.all_reduce(got, group=self._copies)
        if got is not mine:
            mine.copy_(got)

    def _end_last(self) -> None:
        """Wait for the sum that is under way."""
        if self._last is None:
            return
        self._last.wait()
        self._last = None
        if self._returned:
            charge(copy_work(self._returned))

    def agree(self, flag: Tensor) -> None:
        """Sum one number over the workers that share parameters."""
        dist.all_reduce(flag, group=self._shards)

    def sum_maps(self, activations: Tensor) -> None:
        """Sum activations over the neighbours that share linear maps."""
        dist.all_reduce(activations, group=self._neighbours)

    def wait(self) -> None:
        """Until all sums are there."""
        self._end_last()
        if self._lane is not None:
            self._lane.wait()
        for mine, got in self._kept:
            if got is not mine:
                mine.copy_(got)
        self._kept.clear()

    def close(self) -> None:
        """End what runs beside."""
        if self._lane is not None:
            self._lane.close()


class _Then(dist.Work):
    """A work with something to do when it has ended; holds on to its tensors until then."""

    def __init__(self, work: dist.Work, then: Callable[[], object], tensors: tuple[Tensor, ...]) -> None:
        super().__init__()
        self._work, self._then, self._tensors = work, then, tensors

    def wait(self, timeout: Any = None) -> bool:
        self._work.wait()
        with torch.no_grad():
            self._then()
        self._tensors = ()
        return True


def _begun(work: dist.Work | None) -> dist.Work:
    assert work is not None, "this worker is in the group"
    return work


def _all_reduce(part: Tensor, group: dist.ProcessGroup) -> None:
    dist.all_reduce(part, group=group)


def _after(work: dist.Work, part: Tensor, group: dist.ProcessGroup) -> None:
    work.wait()
    dist.all_reduce(part, group=group)
