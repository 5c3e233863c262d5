"""Exchanges that sum flat tensors of gradients over workers, in place: by the backend, or by a function of ours."""

from __future__ import annotations

import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.collectives.lane import CollectiveLane
from geartrain.distributed.collectives.messages import wait_all
from geartrain.distributed.collectives.registry import Collective, collective
from geartrain.distributed.exchange.all_reduce import begin_all_reduce
from geartrain.training.authoring import BucketExchange, Context


class GroupSum(BucketExchange):
    """The backend's all-reduces over a group, which travel while backward goes on."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group
        self._works: list[dist.Work] = []

    def start(self, flat: Tensor) -> None:
        self._works.append(begin_all_reduce(flat, self._group, dist.ReduceOp.SUM))

    def wait(self) -> None:
        wait_all(self._works)
        self._works.clear()


class FunctionSum(BucketExchange):
    """Sums by a function that blocks: where it is started, or in a lane of its own.

    Args:
        group: the workers; with a lane, used by nothing else.
        lane: its name; "": there is none.
    """

    def __init__(self, ctx: Context, function: Collective, group: dist.ProcessGroup, lane: str) -> None:
        self._function, self._group = function, group
        self._lane = CollectiveLane(ctx, group, function, lane) if lane else None

    def start(self, flat: Tensor) -> None:
        if self._lane is None:
            self._function(flat, self._group)
        else:
            self._lane.start(flat)

    def wait(self) -> None:
        if self._lane is not None:
            self._lane.wait()

    def close(self) -> None:
        if self._lane is not None:
            self._lane.close()


def gradient_sum(ctx: Context, exchange: str, *, overlap: bool) -> BucketExchange:
    """The sum over all workers in the way that is called `exchange`, see `synchronous`."""
    if exchange == "native":
        return GroupSum(ctx.workers) if overlap else FunctionSum(ctx, _native, ctx.workers, "")
    function = collective("all_reduce", exchange, ctx.nodes[: ctx.num_workers])
    if not overlap:
        return FunctionSum(ctx, function, ctx.workers, "")
    group = ctx.group(range(ctx.num_workers))
    assert group is not None, "every worker is in it"
    return FunctionSum(ctx, function, group, exchange)


def _native(flat: Tensor, group: dist.ProcessGroup) -> None:
    dist.all_reduce(flat, group=group)
