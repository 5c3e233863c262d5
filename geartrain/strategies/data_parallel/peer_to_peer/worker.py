"""The two ways in which workers send their gradients to each other: in shards, or whole."""

from __future__ import annotations

from collections.abc import Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.collectives.p2p import post_batched_send_recv, wait_all
from geartrain.distributed.gradient_exchange.sharded_optimizer import (
    FlatShardOptimizer,
    shard_layout,
    sum_in_fixed_order,
)
from geartrain.training.core.buckets import BucketLayout, GradientBuckets, flatten_parameters
from geartrain.training.core.task_backward import TaskBackward
from geartrain.training.core.worker import FULL_ACCESS
from geartrain.training.strategy_api import Batches, BucketExchange, Context, Stateful, StepResult, Task, Worker


def _exchange(
    one_at_a_time: bool, group: dist.ProcessGroup, outgoing: Sequence[Tensor], incoming: Sequence[Tensor]
) -> None:
    """Send outgoing[j] to each other worker j and receive incoming[j] from it."""
    rank = group.rank()
    size = group.size()
    receives = []
    sends = []
    # In each round, every worker has a different target, so that no link receives two messages.
    for distance in range(1, size):
        source = (rank - distance) % size
        target = (rank + distance) % size
        receives.append((incoming[source], source))
        sends.append((outgoing[target], target))
    if one_at_a_time:
        for receive, send in zip(receives, sends, strict=True):
            wait_all(post_batched_send_recv([receive], [send], group))
    else:
        wait_all(post_batched_send_recv(receives, sends, group))


class ShardedWorker(Stateful, Worker):
    """Worker that owns one shard of the parameters: it sums their gradients, updates them and sends them to all."""

    saved = ("model", "_optimizer", "_backward")
    parameter_access = FULL_ACCESS

    def __init__(self, one_at_a_time: bool, ctx: Context, task: Task, num_microbatches: int) -> None:
        self._one_at_a_time = one_at_a_time
        self._ctx = ctx
        self.model = task.build_model(ctx.seed).to(ctx.device)
        self._backward = TaskBackward(task, self.model, ctx.workers, num_microbatches=num_microbatches)
        layout = shard_layout(self.model, ctx.num_workers, "even")
        flat = flatten_parameters(layout)
        self._shards = [flat[part] for part in layout.slices()]
        local_shard = self._shards[ctx.rank]
        # Gradients are exchanged only after backward, so the bucket callback does nothing.
        self._buckets = GradientBuckets([layout], lambda bucket: None, overlap=False)
        self._gradients = [bucket.flat for bucket in self._buckets.buckets]
        self._received = [torch.empty_like(local_shard) for _ in range(ctx.num_workers)]
        self._received[ctx.rank] = self._gradients[ctx.rank]
        shards = {ctx.rank: (local_shard, self._received[ctx.rank])}
        self._optimizer = FlatShardOptimizer(task, self.model, layout, shards, "element", ctx.workers)

    def step(self, batches: Batches) -> StepResult:
        ctx = self._ctx
        batch = batches.take().to(ctx.device)
        loss = self._backward.backward_into_buckets(self._buckets, batch)

        # Reduce-scatter the gradients, update the local shard, and all-gather the parameters.
        _exchange(self._one_at_a_time, ctx.workers, self._gradients, self._received)
        sum_in_fixed_order(self._received, into=ctx.rank)
        self._optimizer.clip_and_step()
        self._optimizer.advance_lr_schedule()
        outgoing = [self._shards[ctx.rank]] * ctx.num_workers
        _exchange(self._one_at_a_time, ctx.workers, outgoing, self._shards)

        mean_loss = None if ctx.uses_meta_tensors else loss.mean.item()
        return StepResult(mean_loss, batch.num_samples, items=loss.items)

    def close(self) -> None:
        self._buckets.close()
        self._backward.close()


class BroadcastExchange(BucketExchange):
    """Sends the full gradient, as one flat tensor, to every other worker and sums the results."""

    def __init__(self, one_at_a_time: bool, ctx: Context, layout: BucketLayout) -> None:
        self._one_at_a_time = one_at_a_time
        self._group = ctx.workers
        first = layout.parameters[0]
        self._gradients = []
        for _ in range(ctx.num_workers):
            self._gradients.append(torch.empty(layout.numel, dtype=first.dtype, device=first.device))

    def start(self, flat: Tensor) -> None:
        rank = self._group.rank()
        gradients = self._gradients
        gradients[rank] = flat
        _exchange(self._one_at_a_time, self._group, [flat] * len(gradients), gradients)
        # All workers add in the same order, so their models stay bitwise identical.
        sum_in_fixed_order(gradients, into=rank)
