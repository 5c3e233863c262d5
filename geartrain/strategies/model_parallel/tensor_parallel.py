"""Tensor parallelism: a group of ranks shards each large matmul and all-reduces the results."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import ClassVar

from geartrain.common.errors import StrategyError
from geartrain.distributed import cost_terms
from geartrain.distributed.parallel.graph.tensor import group_sum, sent_size, splits_note
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.comm.transfer_times import concurrent_collectives_cost
from geartrain.perf.compute.compute import ROOFLINE, ComputeModel, OpCost
from geartrain.perf.step_cost import Cost, sum_traffic
from geartrain.perf.workload.spec import Workload
from geartrain.perf.workload.tp_sharding import sequence_parallel_parameters, shard_workload, tp_collectives
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.core.context import Context
from geartrain.training.core.options import Count
from geartrain.training.core.strategy import Equivalence, OnResize, Paper, Roles, SearchSpace, Strategy
from geartrain.training.core.worker import Worker
from geartrain.training.task.definition import Task


@dataclass(frozen=True, kw_only=True)
class TensorParallel(Strategy):
    """Shards each pair of linear layers across a group of workers that process the same samples.

        forward     y = f(x W1) W2:  each worker has columns of W1 and rows of W2;  all-reduce y
        backward    all-reduce dx
        sequence    all-gather x, reduce-scatter y along the sequence       with `sequence_parallel`; backward likewise
        replicas    g <- all-reduce over the TP groups                      after backward, if there are several
        w <- w - lr * g                                                     on each worker's shard

    Attention is such a pair, sharded by heads: the query, key and value projections, then the output projection. Norms,
    embeddings and the LM head are replicated. With `sequence_parallel`, each worker computes the blocks' norms,
    residual additions and dropout for 1/S of the sequence. Differs from the papers: they also shard the embedding and
    LM head, and repeat the all-gather in backward instead of saving its result.

    Args:
        tp: number of workers that one replica is sharded across; 0: all. They should have fast links.
        sequence_parallel: shard activations along the sequence between the pairs of linear layers: same traffic, less
            memory and time. For transformers whose sequence length is a multiple of S.
        num_microbatches: number of gradient accumulation steps, each on a part of the group's batch; saves memory.

    Costs, per worker and step: four all-reduces of the hidden states per transformer block, none of them overlapped.
    With `sequence_parallel`, each becomes an all-gather and a reduce-scatter, and two all-gathers and a small
    all-reduce are added. Between C groups: 2 M/S (C - 1)/C for M bytes of gradients sharded across S workers. Sharded
    layers and their activations take 1/S of the memory.

        cycle = t_f + t_b of a worker's part + 2 sum over pairs of T_all-reduce + T_all-reduce(M/S) + t_u/S

    Use it within a node, for a model whose individual blocks are too large or too slow for one device. Do not use it
    over slow links.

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
        venue="arXiv 1909.08053",
        section="section 3",
    )
    on_resize: ClassVar[OnResize] = "equal"
    attach_unsupported_reason: ClassVar[str] = (
        "it splits the model, and gives the workers of a group the same samples; a loop has both"
    )
    search_space: ClassVar[SearchSpace] = {"tp": ("2", "4", "8"), "sequence_parallel": ("false",)}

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

    def _tp_size(self, num_workers: int) -> int:
        self.roles(num_workers)
        return min(self.tp or num_workers, num_workers)

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        size = self._tp_size(num_workers)
        return rank // size, num_workers // size

    def bind(self, ctx: Context, task: Task) -> Worker:
        if ctx.num_workers == 1:
            return Single(num_microbatches=self.num_microbatches).bind(ctx, task)
        # Import lazily: PyTorch's tensor parallelism takes a second to load, and predictions do not need it.
        if ctx.meta:
            from geartrain.distributed.parallel.replay.tensor import SplitShapes

            return SplitShapes(ctx, task, self._tp_size(ctx.num_workers), self.sequence_parallel, self.num_microbatches)
        from geartrain.distributed.parallel.apply.tensor import TPWorker

        return TPWorker(ctx, task, self._tp_size(ctx.num_workers), self.sequence_parallel, self.num_microbatches)

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(TensorParallel(), "equals", Single(), num_workers=1),
            Equivalence(TensorParallel(), "close", Synchronous()),
            Equivalence(TensorParallel(num_microbatches=2), "close", TensorParallel()),
        )

    def cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = ROOFLINE
    ) -> Cost:
        workers = placement.num_workers
        if workers == 1:
            return Single(num_microbatches=self.num_microbatches).cost(workload, placement, batch, compute_model)
        tp_size = self._tp_size(workers)
        local_workload, num_replicas = shard_workload(workload, tp_size, self.sequence_parallel), workers // tp_size
        groups = cost_terms.split_microbatches(placement, batch, self.num_microbatches, self.data_shard)
        microbatches = [
            (repeats, [samples for samples in shares for _ in range(tp_size)]) for repeats, shares in groups
        ]
        compute = cost_terms.slowest_worker_compute(
            local_workload, placement, batch, compute_model, buckets=False, batch_sizes=microbatches[-1][1]
        )
        accumulation_seconds = cost_terms.accumulation_time(local_workload, placement, microbatches, compute_model)
        collectives = [
            group_sum(placement, workload, tp_size, item.numel, shares, kind=item.kind)
            for repeats, shares in groups
            for item in tp_collectives(workload, tp_size, self.sequence_parallel) * repeats
        ]
        copied_bytes = list[float]()  # into and out of communication buffers
        if self.sequence_parallel:
            element = sent_size(workload)
            sp_numels = [item.numel for item in tp_collectives(workload, tp_size, True) if item.kind != "all_reduce"]
            copied_bytes += [
                2.0 * repeats * max(shares) * numel * element for repeats, shares in groups for numel in sp_numels
            ]
            names = {*sequence_parallel_parameters(workload, tp_size)}
            flat_bytes = sum(item.numel for item in workload.parameters if item.name in names) * workload.element_size
            rank_groups = [range(first, first + tp_size) for first in range(0, workers, tp_size)]
            collectives.append(
                concurrent_collectives_cost(
                    placement, "all_reduce", [flat_bytes] * num_replicas, rank_groups, workload.element_size
                )
            )
            copied_bytes += [2.0 * flat_bytes] * 2
        if num_replicas > 1:
            flat_bytes = (local_workload.num_parameters + 1) * workload.element_size
            rank_groups = [range(first, workers, tp_size) for first in range(tp_size)]
            collectives.append(
                concurrent_collectives_cost(
                    placement, "all_reduce", [flat_bytes] * tp_size, rank_groups, workload.element_size
                )
            )
            copied_bytes += [2.0 * flat_bytes] * 2
        works = (OpCost("copy", 0.0, nbytes, workload.dtype) for nbytes in copied_bytes)
        copy_seconds = sum(cost_terms.slowest_op_time(work, placement, compute_model) for work in works)
        return Cost(
            compute=accumulation_seconds + compute.forward_backward + compute.update + copy_seconds,
            exposed_communication=sum(seconds for seconds, _ in collectives),
            sent=sum_traffic((sent for _, sent in collectives), placement.num_ranks),
            memory=cost_terms.worker_memory(
                local_workload, max(groups[0][1]), gradients="kept" if self.num_microbatches > 1 else "fresh"
            ),
            notes=(f"{splits_note(workload, tp_size, self.sequence_parallel)}; {num_replicas} group(s)",),
        )
