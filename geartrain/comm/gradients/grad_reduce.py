"""In-place all-reduce of uncompressed gradient buckets."""

from __future__ import annotations

import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.background import BackgroundCollectives
from geartrain.comm.collectives.groups import new_worker_group
from geartrain.comm.collectives.p2p import wait_all
from geartrain.comm.collectives.registry import NATIVE_ALGORITHM_NAME, Collective, get_all_reduce
from geartrain.comm.exchange.transfers import start_all_reduce
from geartrain.core.strategy_api import BucketExchange, Context


class AsyncGradReducer(BucketExchange):
    """Sums buckets with asynchronous backend all-reduces that overlap with backward."""

    def __init__(self, group: dist.ProcessGroup) -> None:
        self._group = group
        self._works: list[dist.Work] = []

    def start(self, flat: Tensor) -> None:
        self._works.append(start_all_reduce(flat, self._group, dist.ReduceOp.SUM))

    def wait(self) -> None:
        wait_all(self._works)
        self._works.clear()


class BlockingCollectiveGradReducer(BucketExchange):
    """Sums buckets with a blocking collective function, inline or in a background task.

    Args:
        group: The workers' process group. A background task requires a dedicated one.
        task_name: Name of the background task, or None to run inline.
    """

    def __init__(
        self, ctx: Context, function: Collective, group: dist.ProcessGroup, task_name: str | None = None
    ) -> None:
        self._function = function
        self._group = group
        self._background: BackgroundCollectives | None = None
        if task_name:
            self._background = BackgroundCollectives(ctx, group, function, task_name)

    def start(self, flat: Tensor) -> None:
        if self._background is None:
            self._function(flat, self._group)
        else:
            self._background.start(flat)

    def wait(self) -> None:
        if self._background is not None:
            self._background.wait()

    def close(self) -> None:
        if self._background is not None:
            self._background.close()


def make_grad_reducer(ctx: Context, exchange: str, *, overlap: bool) -> BucketExchange:
    """Return a reducer over all workers that uses the all-reduce algorithm named `exchange`."""
    function = get_all_reduce(exchange, ctx.nodes[: ctx.num_workers])
    if not overlap:
        return BlockingCollectiveGradReducer(ctx, function, ctx.workers)
    if exchange == NATIVE_ALGORITHM_NAME:
        return AsyncGradReducer(ctx.workers)
    # The other algorithms block, so they overlap with backward only in a background task with its own group.
    return BlockingCollectiveGradReducer(ctx, function, new_worker_group(ctx), task_name=exchange)
