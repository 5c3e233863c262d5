"""FSDP: each worker stores a shard of every parameter, and all-gathers a block to compute with it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar

from geartrain.common.errors import StrategyError
from geartrain.core.strategy import Paper
from geartrain.strategies.model_parallel.preset import ShardedPreset
from geartrain.strategies.options import ReshardOptions


@dataclass(frozen=True, kw_only=True)
class FSDP(ReshardOptions, ShardedPreset):
    """Shards parameters, gradients and optimizer state; a block is unsharded only while it runs.

        forward     for each block: all-gather it, compute, reshard             the next block is prefetched
        backward    last to first: all-gather it again, compute,
                    reduce-scatter: each worker gets its shard of the sum       overlapped with the preceding block
        w <- w - lr * g                                                         on each worker's shard

    Differs from the paper: it runs on PyTorch's `fully_shard`, but with our own all-gather and reduce-scatter, which
    also overlap with compute on a CPU. Gradients are summed and then divided by the number of samples or tokens, rather
    than averaged over workers; see `ParallelWorker`. Blocks come from the task's `split_points()` or the model's
    structure. Parameters shared between blocks, such as an embedding tied to the LM head, are gathered once per
    micro-batch and kept until its backward pass ends.

    Costs, per worker and micro-batch, for M bytes of parameters sharded across S workers: 2 M (S - 1)/S for all-gathers
    and M (S - 1)/S for reduce-scatters. Between C replicas: 2 M/S (C - 1)/C per step. Mixed-precision workloads gather
    two bytes per element, their compute dtype. Memory for model state: (parameters + gradients + optimizer)/S, plus the
    unsharded blocks.

        step time: predicted by scheduling the kernels and collectives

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
    summary = "fully sharded data parallel: parameters, gradients and optimizer state split over the workers"
    paper: ClassVar[Paper] = Paper(
        title="PyTorch FSDP: Experiences on Scaling Fully Sharded Data Parallel",
        authors="Yanli Zhao and others",
        year=2023,
        venue="arXiv 2304.11277",
        section="sections 3 and 4",
    )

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
