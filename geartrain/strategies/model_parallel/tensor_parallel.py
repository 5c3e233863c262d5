"""Tensor parallelism: a group of ranks shards each large matmul and all-reduces the results."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from geartrain.common.errors import StrategyError
from geartrain.core.options.fields import AccumulationOptions
from geartrain.core.strategy import Paper
from geartrain.strategies.model_parallel.preset import ParallelPreset


@dataclass(frozen=True, kw_only=True)
class TensorParallel(AccumulationOptions, ParallelPreset):
    """Shards each pair of linear layers across a group of workers that process the same samples.

        forward     y = f(x W1) W2:  each worker has columns of W1 and rows of W2;  all-reduce y
        backward    all-reduce dx
        sequence    all-gather x, reduce-scatter y along the sequence       with `sequence_parallel`; backward likewise
        replicas    g <- all-reduce over the TP groups                      during backward, if there are several
        w <- w - lr * g                                                     on each worker's shard

    Attention is such a pair, sharded by heads: the query, key and value projections, then the output projection. Norms,
    embeddings and the LM head are replicated. With `sequence_parallel`, each worker computes the blocks' norms,
    residual additions and dropout for 1/S of the sequence. Differs from the papers: they repeat the all-gather in
    backward instead of saving its result.

    Args:
        tp: number of workers that one replica is sharded across; 0: all. They should have fast links.

    Costs, per worker and step: four all-reduces of the hidden states per transformer block, none of them overlapped.
    With `sequence_parallel`, each becomes an all-gather and a reduce-scatter, and two all-gathers and a small
    all-reduce are added. Between C groups: 2 M/S (C - 1)/C for M bytes of gradients sharded across S workers. Sharded
    layers and their activations take 1/S of the memory.

        step = t_f + t_b of a worker's part + 2 sum over pairs of T_all-reduce + T_all-reduce(M/S) + t_u/S

    Here t_f is the forward time, t_b the backward time, and t_u the optimizer time.

    Use it within a node, for a model whose individual blocks are too large or too slow for one device. Do not use it
    over slow links.

    Example:
        >>> str(TensorParallel(tp=8, sequence_parallel=True))
        'tensor_parallel:tp=8,sequence_parallel=true'

    Source: Shoeybi and others, 2019, arXiv 1909.08053; for `sequence_parallel` Korthikanti and others, 2022, arXiv
    2205.05198, section 4.2.2.
    """

    name: ClassVar[str] = "tensor_parallel"
    summary = "linear layers sharded over the workers of a tensor-parallel group"
    paper: ClassVar[Paper] = Paper(
        title="Megatron-LM: Training Multi-Billion Parameter Language Models Using Model Parallelism",
        authors="Mohammad Shoeybi and others",
        year=2019,
        venue="arXiv 1909.08053",
        section="section 3",
    )

    tp: int = 0

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.tp == 1:
            raise StrategyError("tensor_parallel: tp=1 splits nothing; use ddp")

    def parallel_options(self, num_workers: int) -> dict[str, Any]:
        return {"tp": self.tp or num_workers}
