"""Tensor parallelism: neighbours share every large product, and sum what comes out."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from geartrain.common.errors import StrategyError
from geartrain.distributed import cost_terms
from geartrain.distributed.parallel.graph.tensor import group_sum, sent_size, splits_note
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.comm.on_topology import native_groups
from geartrain.perf.compute.compute import ROOFLINE, ComputeModel, Work
from geartrain.perf.step_cost import Cost, summed
from geartrain.perf.workload.spec import Workload
from geartrain.perf.workload.split import exchanges, parameters_apart, split_workload
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.core.context import Context
from geartrain.training.core.options import Count
from geartrain.training.core.strategy import Equivalence, OnResize, Paper, Roles, Searched, Strategy
from geartrain.training.core.worker import Task, Worker


@dataclass(frozen=True, kw_only=True)
class TensorParallel(Strategy):
    """Workers of a group have the same samples, and each a part of every pair of linear maps.

        forward     y = f(x W1) W2:  each worker has columns of W1 and rows of W2;  y <- sum of their parts
        backward    dx <- sum of their parts
        sequence    x is gathered, and of y each worker gets its positions      between pairs; backward likewise
        copies      g <- sum over groups of their gradients             after backward, where there are several
        w <- w - lr * g                                                 on each worker's part

    Attention is such a pair, split by heads: queries, keys and values, then what follows them. Norms, embeddings and
    scores are whole on every worker; with `sequence` each computes norms, sums and dropout of the blocks for 1/S of the
    positions of a sample. Differs from the papers: there embedding and scores are split, too, and what was gathered is
    not kept for backward, but gathered again.

    Args:
        size: workers of a group, which share one copy of the model; 0: all. Take neighbours with fast wires.
        sequence: share out the positions of a sample between pairs (sequence parallelism): as many bytes, less memory
            and time. For transformers, whose samples have a multiple of S positions.
        accumulate: forwards and backwards of a step, each on a part of a group's samples; for less memory.

    Costs, per worker and step: four all-reduces for each block of a transformer, each of what the block hands on, which
    nothing hides; with `sequence` an all-gather and a reduce-scatter stand for each, and two gathers and a small sum
    come on top. Between C groups 2 M/S (C - 1)/C for M bytes of gradients shared by S workers. Memory of what is split,
    with its activations, is 1/S.

        cycle = t_f + t_b of a worker's part + 2 sum over pairs of T_all-reduce + T_all-reduce(M/S) + t_u/S

    Use it within a node, for a model whose single blocks are too large or too slow for one device. Not over slow wires.

    Example:
        >>> str(TensorParallel(tp=8, sequence_parallel=True))
        'tensor_parallel:tp=8,sequence_parallel=true'

    Source: Shoeybi and others, 2019, arXiv 1909.08053; for `sequence` Korthikanti and others, 2022, arXiv 2205.05198,
    section 4.2.2; runs on PyTorch's `parallelize_module`.
    """

    name: ClassVar[str] = "tensor_parallel"
    paper: ClassVar[Paper] = Paper(
        title="Megatron-LM: Training Multi-Billion Parameter Language Models Using Model Parallelism",
        authors="Mohammad Shoeybi and others",
        year=2019,
        where="arXiv 1909.08053",
        part="section 3",
    )
    on_resize: ClassVar[OnResize] = "equal"
    no_loop: ClassVar[str] = "it splits the model, and gives the workers of a group the same samples; a loop has both"
    searched: ClassVar[Searched] = {"tp": ("2", "4", "8"), "sequence_parallel": ("false",)}

    tp: int = 0
    sequence_parallel: bool = False
    num_microbatches: Count = 1

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.tp == 1:
            raise StrategyError("tensor_parallel: tp=1 splits nothing; use synchronous")

    def roles(self, num_workers: int) -> Roles:
        if num_workers > 1 and self.tp and num_workers % self.tp:
            raise StrategyError(
                f"tensor_parallel: {num_workers} workers make no whole groups of tp={self.tp}; "
                "give a divisor of their number, or tp=0 for all"
            )
        return Roles()

    def _size(self, num_workers: int) -> int:
        self.roles(num_workers)
        return min(self.tp or num_workers, num_workers)

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        size = self._size(num_workers)
        return rank // size, num_workers // size

    def bind(self, ctx: Context, task: Task) -> Worker:
        if ctx.num_workers == 1:
            return Single(num_microbatches=self.num_microbatches).bind(ctx, task)
        # PyTorch's tensor parallelism takes a second to load, which predictions do without.
        if ctx.meta:
            from geartrain.distributed.parallel.replay.tensor import SplitShapes

            return SplitShapes(ctx, task, self._size(ctx.num_workers), self.sequence_parallel, self.num_microbatches)
        from geartrain.distributed.parallel.apply.tensor import SplitWorker

        return SplitWorker(ctx, task, self._size(ctx.num_workers), self.sequence_parallel, self.num_microbatches)

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(TensorParallel(), "equals", Single(), num_workers=1),
            Equivalence(TensorParallel(), "close", Synchronous()),
            Equivalence(TensorParallel(num_microbatches=2), "close", TensorParallel()),
        )

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        workers = place.num_workers
        if workers == 1:
            return Single(num_microbatches=self.num_microbatches).cost(workload, place, batch, model)
        size = self._size(workers)
        mine, copies = split_workload(workload, size, self.sequence_parallel), workers // size
        groups = cost_terms.in_passes(place, batch, self.num_microbatches, self.data_shard)
        passes = [(times, [samples for samples in shares for _ in range(size)]) for times, shares in groups]
        compute = cost_terms.slowest(mine, place, batch, model, buckets=False, dealt=passes[-1][1])
        earlier = cost_terms.earlier_passes(mine, place, passes, model)
        sums = [
            group_sum(place, workload, size, one.numel, shares, kind=one.kind)
            for times, shares in groups
            for one in exchanges(workload, size, self.sequence_parallel) * times
        ]
        moved = list[float]()  # by copies into what is sent, and out of it
        if self.sequence_parallel:
            element = sent_size(workload)
            halves = [one.numel for one in exchanges(workload, size, True) if one.kind != "all_reduce"]
            moved += [2.0 * times * max(shares) * numel * element for times, shares in groups for numel in halves]
            names = {*parameters_apart(workload, size)}
            flat = sum(one.numel for one in workload.parameters if one.name in names) * workload.element_size
            alike = [range(first, first + size) for first in range(0, workers, size)]
            sums.append(native_groups(place, "all_reduce", [flat] * copies, alike, workload.element_size))
            moved += [2.0 * flat] * 2
        if copies > 1:
            flat = (mine.num_parameters + 1) * workload.element_size
            alike = [range(first, workers, size) for first in range(size)]
            sums.append(native_groups(place, "all_reduce", [flat] * size, alike, workload.element_size))
            moved += [2.0 * flat] * 2
        works = (Work("copy", 0.0, nbytes, workload.dtype) for nbytes in moved)
        moving = sum(cost_terms.slowest_time(work, place, model) for work in works)
        return Cost(
            compute=earlier + compute.gradient + compute.update + moving,
            exposed_communication=sum(seconds for seconds, _ in sums),
            sent=summed((sent for _, sent in sums), place.num_ranks),
            memory=cost_terms.worker_memory(
                mine, max(groups[0][1]), gradients="kept" if self.num_microbatches > 1 else "fresh"
            ),
            notes=(f"{splits_note(workload, size, self.sequence_parallel)}; {copies} group(s)",),
        )
