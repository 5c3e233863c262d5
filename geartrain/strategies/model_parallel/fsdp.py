"""FSDP: each worker stores a shard of every parameter, and all-gathers a block to compute with it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, ClassVar

from geartrain.common.errors import StrategyError
from geartrain.perf.layout import ActivationCheckpoint, FloatDtype
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.model_parallel.preset import ParallelPreset
from geartrain.training.core.strategy import Equivalence, Paper
from geartrain.training.core.strategy_options import Count


@dataclass(frozen=True, kw_only=True)
class FSDP(ParallelPreset):
    """Shards parameters, gradients and optimizer state; a block is unsharded only while it runs.

        forward     for each block: all-gather it, compute, reshard             the next block is prefetched
        backward    last to first: all-gather it again, compute,
                    reduce-scatter: each worker gets its shard of the sum       overlapped with the preceding block
        w <- w - lr * g                                                         on each worker's shard

    Differs from the paper: nothing; it runs on PyTorch's `fully_shard`. Blocks come from the task's `split_points()` or
    the model's structure. Parameters shared between blocks, such as an embedding tied to the LM head, stay unsharded
    throughout a step.

    Args:
        dp_shard: number of workers that one replica is sharded across; 0: all. Fewer is hybrid sharding: all-gathers
            stay among adjacent ranks, such as a node, and gradient shards are all-reduced across replicas.
        reshard_after_forward: free a block after its forward and all-gather it again in backward; otherwise all blocks
            stay unsharded until backward, which saves a third of the traffic.
        prefetch: number of blocks that are all-gathered ahead, 1 or more.
        param_dtype: dtype in which parameters are gathered and used; none: their own.
        reduce_dtype: dtype in which gradients are reduced; none: that of the master weights.
        tp: tensor-parallel degree, as in `tensor_parallel`; FSDP further shards each TP shard. 1: off.
        num_microbatches: number of gradient accumulation steps; saves memory. Each one all-gathers the blocks and
            reduce-scatters the gradients.
        cpu_offload: keep the shards of parameters, gradients and optimizer state in host memory and step the optimizer
            on the CPU, with PyTorch's `CPUOffloadPolicy`. It has no effect when training on CPUs.
        activation_offload: keep the inputs that `activation_checkpoint=full` saves in host memory.
        nvme_path: with `cpu_offload`, keep the optimizer state in memory-mapped files in this folder.
        delayed_update: with `cpu_offload`, step the optimizer during the next step, which changes the result.
        sequence_parallel: also split the sequence over `tp` between attention and MLP.
        vocab_parallel: also split the embedding, the LM head and the loss over `tp`.
        activation_checkpoint: recompute each layer in backward; "selective" keeps the outputs of matmuls.

    Costs, per worker and step, for M bytes of parameters sharded across S workers: 2 M (S - 1)/S for all-gathers, M (S
    - 1)/S for reduce-scatters, and 2 M/S (C - 1)/C between C replicas. Mixed-precision workloads gather two bytes per
    element, their compute dtype. Memory for model state: (parameters + gradients + optimizer)/S, plus the unsharded
    blocks.

        step time: predicted by scheduling the kernels and collectives; see `geartrain.perf.graph`

    With `cpu_offload`, the device holds only unsharded blocks and activations. Each all-gather starts with a copy from
    the host, and each reduce-scatter ends with a copy to it. Both overlap with compute, except for gradients that
    the host accumulates.

    Use it if the model and optimizer state do not fit on one device. If they do, `ddp` sends a third less.

    Example:
        >>> str(FSDP(dp_shard=8))
        'fsdp:dp_shard=8'

    Source: Zhao and others, 2023, arXiv 2304.11277; Rajbhandari and others, 2019, arXiv 1910.02054 (stage 3); for
        `cpu_offload` Ren and others, 2021, arXiv 2101.06840.
    """

    name: ClassVar[str] = "fsdp"
    paper: ClassVar[Paper] = Paper(
        title="PyTorch FSDP: Experiences on Scaling Fully Sharded Data Parallel",
        authors="Yanli Zhao and others",
        year=2023,
        venue="arXiv 2304.11277",
        section="sections 3 and 4",
    )

    dp_shard: int = 0
    reshard_after_forward: bool = True
    prefetch: Count = 1
    param_dtype: FloatDtype | None = None
    reduce_dtype: FloatDtype | None = None
    tp: Count = 1
    num_microbatches: Count = 1
    cpu_offload: bool = False
    activation_offload: bool = False
    nvme_path: str | None = None
    delayed_update: bool = False
    sequence_parallel: bool = False
    vocab_parallel: bool = False
    activation_checkpoint: ActivationCheckpoint = "none"

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.dp_shard == 1:
            raise StrategyError(f"{self.name}: dp_shard=1 shards nothing, so every worker has the whole model; use ddp")

    def parallel_options(self, num_workers: int) -> dict[str, Any]:
        if 1 < num_workers == self.tp:
            raise StrategyError(
                f"{self.name}: tp={self.tp} uses all {num_workers} workers, so nothing is left to shard; "
                "use tensor_parallel, or more workers"
            )
        return {}

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(FSDP(), "equals", Single(), num_workers=1),
            Equivalence(FSDP(), "close", DDP()),
            Equivalence(FSDP(reshard_after_forward=False), "equals", FSDP()),
            Equivalence(FSDP(cpu_offload=True), "equals", FSDP()),
            Equivalence(FSDP(num_microbatches=2), "close", FSDP()),
        )
