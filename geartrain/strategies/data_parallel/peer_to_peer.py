"""PeerToPeer: every worker exchanges gradients directly with every other, without servers."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.collectives.p2p import post_batched_send_recv, wait_all
from geartrain.comm.gradients.sharded_optimizer import (
    FlatShardOptimizer,
    merge_shard_states,
    shard_layout,
    sum_in_fixed_order,
)
from geartrain.core.gradients.buckets import BucketLayout, GradientBuckets, flatten_parameters
from geartrain.core.gradients.task_backward import TaskBackward
from geartrain.core.optim.optimizer_scope import OptimizerScope
from geartrain.core.options.fields import AccumulationOptions
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_api import (
    Batches,
    BucketExchange,
    Context,
    GradientSyncHooks,
    Service,
    Stateful,
    StepHooks,
    StepResult,
    Task,
    TrainingLoop,
    Worker,
)
from geartrain.core.task.initial_model import take_initial_model
from geartrain.core.worker import FULL_ACCESS
from geartrain.strategies.data_parallel.ddp import DDP

MAX_PAIRWISE_WORKERS = 1000
"""Largest worker count for which the cost model times the message of each worker pair separately.

The limit keeps predictions fast: estimating a million messages takes seconds.
"""


@dataclass(frozen=True, kw_only=True)
class PeerToPeer(AccumulationOptions, Strategy):
    """Workers exchange gradients (and parameters) pairwise.

        sharded:    w_j <- w_j - lr * sum_i weight_i * g_i,j  on worker j, which owns 1/W of the parameters and sends
                                                              them to all
        broadcast:  w <- w - lr * sum_i weight_i * g_i        on every worker, from whole gradients

    Here g_i is the gradient of worker i, and weight_i its fraction of the global batch.

    Alqahtani and Demirbas (2019) describe a peer-to-peer system in terms that fit either variant.

    Args:
        kind: "sharded": each worker is the server of a contiguous slice; "broadcast": every worker sends its full
            gradient to all others.
        sends: "one_at_a_time": W - 1 rounds one after another; in round k, worker i sends to i + k and receives from i
            - k (mod W); "all_at_once": all messages at the same time.

    Costs, per worker and step, for M bytes of parameters: sharded 2 M (W - 1)/W bytes in 2 (W - 1) messages; broadcast
    (W - 1) M bytes in W - 1 messages. Extra memory: sharded M, broadcast W M.

        T_sharded = 2 (W - 1) alpha + 2 (W - 1)/W M/B,   T_broadcast = (W - 1)(alpha + M/B)     one at a time
        T_sharded = 2 alpha + 2 (W - 1)/W M/B,           T_broadcast = alpha + (W - 1) M/B      all at once

    Here W is the number of workers, alpha the latency of a message, and B the link bandwidth.

    Use "sharded" to spread the optimizer's state over the workers; it sends as much as a ring. Use "broadcast" with a
    few workers only. No communication is hidden behind backward. "sharded" needs an element-wise optimizer.

    Example:
        >>> str(PeerToPeer(kind="broadcast"))
        'peer_to_peer:kind=broadcast'
    """

    name = "peer_to_peer"
    summary = "every worker sends its gradients to every other worker, in shards or whole"
    paper = DDP.paper
    needs_dense_gradients = True
    attach_unsupported_reason = (
        "with kind=sharded each worker updates one shard of the model, but your optimizer would update all of it; "
        "both kinds also order their messages in a way that NCCL does not support"
    )
    on_resize = "equal"  # except for the shards of the optimizer state, which `reshard_state` merges

    kind: Literal["sharded", "broadcast"] = "sharded"
    sends: Literal["one_at_a_time", "all_at_once"] = "one_at_a_time"

    @property
    def optimizer_split_granularity(self) -> OptimizerScope | None:
        return "element" if self.kind == "sharded" else None

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        if self.kind == "sharded":
            return ShardedWorker(self.sends == "one_at_a_time", ctx, task, num_microbatches=self.num_microbatches)
        return super().bind(ctx, task)

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        """Return step hooks that send the full gradient to every other worker (`kind="broadcast"`).

        `kind="sharded"` cannot use hooks, because it builds a separate optimizer for each parameter shard.
        """
        layout = shard_layout(loop.model, 1, "even")
        exchange = BroadcastExchange(self.sends == "one_at_a_time", ctx, layout)
        return GradientSyncHooks(loop, [layout], exchange, ctx.workers, overlap=False)

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        if self.kind == "broadcast":
            return states[0]
        optimizer_state = merge_shard_states([state["optimizer"] for state in states])
        return {**states[0], "optimizer": optimizer_state}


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
        self.model = take_initial_model(task, ctx.seed).to(ctx.device)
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
