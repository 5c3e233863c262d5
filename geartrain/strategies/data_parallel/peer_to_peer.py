"""PeerToPeer: every worker talks to every other one, without servers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed import cost_terms
from geartrain.distributed.collectives.messages import post_recv, post_send, wait_all
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Traffic, Workload
from geartrain.distributed.exchange.sharded_optimizer import (
    ShardUpdate,
    add_in_order,
    reshard_evenly,
    shard_layout,
    shard_sizes,
)
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.authoring import (
    Attachment,
    Batches,
    BucketExchange,
    Context,
    Equivalence,
    GradientAttachment,
    Loop,
    Needs,
    Stateful,
    StepResult,
    Strategy,
    StrategyError,
    Task,
    TaskWorker,
    Worker,
)
from geartrain.training.core.backward import backward, nonfinite_flag_of, on_device
from geartrain.training.core.buckets import GradientBuckets, Layout, flat_parameters

MOST_PAIRED = 1000
"""Workers whose messages to each other are priced one by one: a million, some seconds (chosen)."""

_GRADIENT, _PARAMETER = 1, 2


@dataclass(frozen=True, kw_only=True)
class PeerToPeer(Strategy):
    """Workers exchange gradients (and parameters) pairwise.

        sharded:    w_j <- w_j - lr * sum_i weight_i * g_i,j  on worker j, which owns 1/W of the parameters and sends
                                                              them to all
        broadcast:  w <- w - lr * sum_i weight_i * g_i        on every worker, from whole gradients

    The paper can be read both ways.

    Args:
        kind: "sharded": each worker is the server of a contiguous slice; "broadcast": whole gradients to everybody.
        sends: "one_at_a_time": W - 1 rounds one after another; in round k, worker i sends to i + k and receives from i
            - k (mod W); "all_at_once": all messages at the same time.

    Costs, per worker and step, for M bytes of parameters: sharded 2 M (W - 1)/W bytes in 2 (W - 1) messages; broadcast
    (W - 1) M bytes in W - 1 messages. Extra memory: sharded M, broadcast W M.

        T_sharded = 2 (W - 1) alpha + 2 (W - 1)/W M/B,   T_broadcast = (W - 1)(alpha + M/B)     one at a time
        T_sharded = 2 alpha + 2 (W - 1)/W M/B,           T_broadcast = alpha + (W - 1) M/B      all at once

    Use "sharded" to spread the optimizer's state over the workers; it sends as much as a ring. Use "broadcast" with a
    few workers only. No communication is hidden behind backward. "sharded" needs an optimizer that works element by
    element.

    Example:
        >>> str(PeerToPeer(kind="broadcast"))
        'peer_to_peer:kind=broadcast'
    """

    name = "peer_to_peer"
    paper = papers.PS_P2P_RING
    needs = Needs()
    no_loop = "each worker updates a part of the model with an optimizer of its own; yours would step with all of it"
    on_resize = "equal"
    searched = {
        "kind": ("sharded", "broadcast"),
        "sends": ("one_at_a_time", "all_at_once"),
    }

    kind: Literal["sharded", "broadcast"] = "sharded"
    sends: Literal["one_at_a_time", "all_at_once"] = "one_at_a_time"

    def bind(self, ctx: Context, task: Task) -> Worker:
        if self.kind == "sharded":
            return _ShardedWorker(self, ctx, task)
        return TaskWorker(ctx, task, self.attach)

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        """For kind=broadcast. With kind=sharded the optimizer is made for a part of the model, by the task."""
        layout = shard_layout(loop.model, 1, "even")
        return GradientAttachment(loop, [layout], _ToAll(self, ctx, layout), ctx.workers, overlap=False)

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(PeerToPeer(), "equals", Synchronous()),
            Equivalence(PeerToPeer(kind="broadcast"), "equals", Synchronous()),
            Equivalence(PeerToPeer(sends="all_at_once"), "equals", Synchronous()),
            Equivalence(PeerToPeer(kind="broadcast", sends="all_at_once"), "equals", Synchronous()),
            Equivalence(PeerToPeer(kind="broadcast"), "equals", Single(), num_workers=1),
        )

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        if self.kind == "broadcast":
            return states[0]
        found = list(states)
        update = reshard_evenly([state["update"] for state in found], rank, num_workers)
        return {"model": found[0]["model"], "update": update}

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        if self.kind == "sharded":
            return self._sharded_cost(workload, place, batch, model)
        return self._broadcast_cost(workload, place, batch, model)

    def _sharded_cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel) -> Cost:
        compute = cost_terms.slowest(workload, place, batch, model)
        workers, element = place.num_workers, workload.element_size
        shards = shard_sizes([workload.num_parameters], workers, "even")
        gradients = self._travel(place, lambda source, target: shards[target] * element)
        parameters = self._travel(place, lambda source, target: shards[source] * element)
        serving = max(
            (workers - 1) * cost_terms.reduce_time(place, rank, shard, workload, model)
            + cost_terms.update_time(place, rank, shard, 1, workload, model)
            for rank, shard in enumerate(shards)
        )
        total, filled = sum(shards), sum(shard > 0 for shard in shards)
        sent = tuple(
            Traffic(
                nbytes=(total - shard + (workers - 1) * shard) * element,
                messages=filled - 1 + workers - 1 if shard else filled,
            )
            for shard in shards
        )
        return Cost(
            compute=compute.gradient + serving,
            exposed_communication=gradients + parameters,
            sent=sent,
            memory=cost_terms.worker_memory(
                workload,
                compute.samples,
                optimizer=1 / workers,
                gradients="moved",
                received=(workers - 1) * max(shards) * element,
            ),
            notes=(self._reading("2 (W - 1)" if self.sends == "one_at_a_time" else "2"),),
        )

    def _broadcast_cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel) -> Cost:
        compute = cost_terms.slowest(workload, place, batch, model)
        workers, size = place.num_workers, workload.gradient_bytes
        numel = workload.num_parameters
        adding = max(cost_terms.reduce_time(place, rank, numel, workload, model) for rank in place.unlike)
        return Cost(
            compute=compute.gradient + (workers - 1) * adding + compute.update,
            exposed_communication=self._travel(place, lambda source, target: size),
            sent=(Traffic(nbytes=(workers - 1) * size, messages=workers - 1),) * workers,
            memory=cost_terms.worker_memory(
                workload, compute.samples, gradients="moved", received=(workers - 1) * size
            ),
            notes=(self._reading("W - 1" if self.sends == "one_at_a_time" else "1"),),
        )

    def _travel(self, place: Placement, nbytes: Callable[[int, int], int]) -> float:
        """Seconds in which every worker sends something to every other one, in the way of `sends`."""
        workers, alone = place.num_workers, self.sends == "one_at_a_time"

        def flows(k: int) -> list[tuple[int, int, int]]:
            return [(i, (i + k) % workers, nbytes(i, (i + k) % workers)) for i in range(workers)]

        if alone and place.alike and workers > 1:  # every round moves the same sizes, each over a wire of its own
            return sum([cost_terms.transfer_time(place, flows(1))] * (workers - 1))
        if workers > MOST_PAIRED:
            raise StrategyError(
                f"{self}: {workers:,} workers send {workers * (workers - 1):,} messages, too many to be priced one by "
                f"one; give {MOST_PAIRED:,} workers or fewer"
            )
        rounds = map(flows, range(1, workers))
        if alone:
            return sum(cost_terms.transfer_time(place, one) for one in rounds)
        return cost_terms.transfer_time(place, [flow for one in rounds for flow in one])

    def _reading(self, terms: str) -> str:
        return f"sends {self.sends}: {terms} sequential latency terms"


def _exchange(
    strategy: PeerToPeer, group: dist.ProcessGroup, outgoing: Sequence[Tensor], incoming: Sequence[Tensor], tag: int
) -> None:
    """Send outgoing[j] to each other worker j and receive incoming[j] from it."""
    rank, size = group.rank(), group.size()
    works: list[dist.Work] = []
    for k in range(1, size):
        source, target = (rank - k) % size, (rank + k) % size
        works += post_recv(incoming[source], source, group, tag)
        works += post_send(outgoing[target], target, group, tag)
        if strategy.sends == "one_at_a_time":
            wait_all(works)
            works.clear()
    wait_all(works)


class _ShardedWorker(Stateful, Worker):
    saved = ("model", "_update")

    def __init__(self, strategy: PeerToPeer, ctx: Context, task: Task) -> None:
        self._strategy, self._ctx, self._task = strategy, ctx, task
        self.model = task.model(ctx.seed).to(ctx.device)
        self._nonfinite_flag = nonfinite_flag_of(self.model)
        layout = shard_layout(self.model, ctx.num_workers, "even")
        flat = flat_parameters(layout)
        self._shards = [flat[part] for part in layout.slices()]
        mine = self._shards[ctx.rank]
        # The sum is made after all gradients are there: nothing is handed over during backward.
        self._buckets = GradientBuckets([layout], lambda bucket: None, overlap=False)
        self._gradients = [bucket.flat for bucket in self._buckets.buckets]
        self._pieces = [torch.empty_like(mine) for _ in range(ctx.num_workers)]
        self._pieces[ctx.rank] = self._gradients[ctx.rank]
        self._update = ShardUpdate(task, mine, self._pieces[ctx.rank]) if mine.numel() else None

    def step(self, batches: Batches) -> StepResult:
        ctx = self._ctx
        batch = on_device(batches.take(), ctx.device)
        loss = backward(self._task, self.model, batch, self._buckets, self._nonfinite_flag)
        _exchange(self._strategy, ctx.workers, self._gradients, self._pieces, _GRADIENT)
        if self._update is not None:
            add_in_order(self._pieces, into=ctx.rank)
            self._update.apply()
        mine = [self._shards[ctx.rank]] * ctx.num_workers
        _exchange(self._strategy, ctx.workers, mine, self._shards, _PARAMETER)
        return StepResult(None if ctx.meta else loss.item(), batch.num_samples)

    def close(self) -> None:
        self._buckets.close()


class _ToAll(BucketExchange):
    """Whole gradients, in one flat tensor, to everybody."""

    def __init__(self, strategy: PeerToPeer, ctx: Context, like: Layout) -> None:
        self._strategy, self._group, first = strategy, ctx.workers, like.parameters[0]
        self._gradients = [
            torch.empty(like.numel, dtype=first.dtype, device=first.device) for _ in range(ctx.num_workers)
        ]

    def start(self, flat: Tensor) -> None:
        rank, gradients = self._group.rank(), self._gradients
        gradients[rank] = flat
        _exchange(self._strategy, self._group, [flat] * len(gradients), gradients, _GRADIENT)
        add_in_order(gradients, into=rank)
