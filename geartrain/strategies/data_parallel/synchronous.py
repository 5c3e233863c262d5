"""Synchronous: bucketed all-reduce of gradients, beside backward."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal, get_args

from geartrain.distributed import cost_terms
from geartrain.distributed.cost_terms import ROOFLINE, ComputeModel, Cost, Placement, Traffic, Workload, summed
from geartrain.distributed.exchange.grad_reduce import gradient_sum
from geartrain.strategies import papers
from geartrain.training.authoring import (
    Attachment,
    BucketExchange,
    Context,
    Count,
    Equivalence,
    Loop,
    Needs,
    Size,
    Strategy,
    Task,
    TaskWorker,
    Worker,
    exchanged,
)
from geartrain.training.core.buckets import Layout

Exchange = Literal["native", "ring", "halving_doubling", "tree", "hierarchical"]


@dataclass(frozen=True, kw_only=True)
class Synchronous(Strategy):
    """All workers sum their gradients and take the same step.

        g <- sum_i weight_i * g_i          bucket by bucket, as soon as a bucket's gradients are there
        w <- w - lr * g                    on every worker, with the task's optimizer

    Differs from the paper: there Horovod fuses ready tensors within a time window; here the buckets are fixed before
    training.

    Args:
        overlap: start the all-reduce of a bucket during backward, as the paper's ring does; otherwise all buckets
            follow after backward.
        bucket_size: largest size of a bucket of gradients; none: one bucket for the whole model. The default is that of
            PyTorch's DDP; Horovod's is 64 MB.
        exchange: "native": the backend's all-reduce. The others are geartrain's own, in sends and receives, the same on
            every engine: "ring"; "halving_doubling" and "tree" for small buckets; "hierarchical" for nodes with several
            workers. Only the ring is in the paper.
        accumulate: forwards and backwards of a step, each on a part of a worker's samples, whose gradients are added up
            before they are exchanged; for less memory. In your own loop `attach(accumulate=...)` sets it.

    Costs, per worker and step, for M bytes of gradients on W workers: ring 2 M (W - 1)/W bytes in 2 (W - 1) messages
    per bucket, uneven chunks counted exactly; the others as `geartrain.distributed.collectives` says; native what the backend's
    algorithm for that size sends. One extra copy of the gradients.

        T_ring(M) = 2 (W - 1) alpha + 2 (W - 1)/W M/B + (W - 1)/W M gamma
        cycle     = max(t_f + t_b, end of the last bucket) + t_u,   buckets one after another from when each is ready

    Use it first: its traffic does not grow with W. If latency dominates (many small buckets, distant machines), use
    larger buckets. Batch-norm statistics stay local to each worker, and parameters without a gradient are updated with
    zero.

    Example:
        >>> str(Synchronous(bucket_size=None, exchange="ring"))
        'synchronous:bucket_size=none,exchange=ring'
    """

    name = "synchronous"
    paper = papers.PS_P2P_RING
    needs = Needs(lanes=True, attachable=True)
    on_resize = "equal"
    searched = {
        "bucket_size": ("5MiB", "25MiB", "50MiB", "100MiB", "200MiB"),
        "exchange": ("native", "ring", "hierarchical", "halving_doubling", "tree"),
    }

    overlap: bool = True
    bucket_size: Size | None = 25 * 2**20
    exchange: Exchange = "native"
    num_microbatches: Count = 1

    def bind(self, ctx: Context, task: Task) -> Worker:
        return TaskWorker(ctx, task, self.attach, passes=self.num_microbatches if self.num_microbatches > 1 else None)

    def attach(self, ctx: Context, loop: Loop) -> Attachment:
        def make(layouts: Sequence[Layout]) -> BucketExchange:
            return gradient_sum(ctx, self.exchange, overlap=self.overlap)

        return exchanged(ctx, loop, make, bucket_size=self.bucket_size, overlap=self.overlap)

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(Synchronous(bucket_size=None, overlap=False), "equals", Synchronous()),
            *(
                Equivalence(Synchronous(exchange=exchange), "equals", Synchronous())
                for exchange in get_args(Exchange)[1:]
            ),
            Equivalence(Synchronous(exchange="ring", overlap=False), "equals", Synchronous()),
            Equivalence(Synchronous(num_microbatches=2), "close", Synchronous()),
        )

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        passes = cost_terms.in_passes(place, batch, self.num_microbatches)
        compute = cost_terms.slowest(workload, place, batch, model, dealt=passes[-1][1])
        earlier = cost_terms.earlier_passes(workload, place, passes, model)
        groups, numels = cost_terms.buckets(workload, self.bucket_size)
        parts = [self._bucket_cost(numel, workload, place, model) for numel in numels]
        seconds = [part[0] for part in parts]
        exposed = cost_terms.exposed_time(compute, workload, groups, seconds, overlap=self.overlap)
        return Cost(
            compute=earlier + compute.gradient + compute.update,
            exposed_communication=exposed,
            hidden_communication=sum(seconds) - exposed,
            sent=summed((traffic for _, traffic in parts), place.num_ranks),
            memory=cost_terms.worker_memory(
                workload,
                max(passes[0][1]),
                gradients="kept" if self.overlap or self.num_microbatches > 1 else "moved",
                added=workload.gradient_bytes if self.num_microbatches > 1 else 0,
            ),
            notes=(f"{len(groups)} bucket(s), exchanged one after another",),
        )

    def _bucket_cost(
        self, numel: int, workload: Workload, place: Placement, model: ComputeModel
    ) -> tuple[float, Sequence[Traffic]]:
        """Seconds of one bucket's all-reduce, and what each rank sends in it."""
        if self.exchange != "native":
            return cost_terms.own_collective(place, "all_reduce", self.exchange, numel, workload, model)
        return cost_terms.native_all_reduce(place, numel, workload)


DDP = Synchronous
"""`Synchronous` under the name that PyTorch gives this algorithm."""
