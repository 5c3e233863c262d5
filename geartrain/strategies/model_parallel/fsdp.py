"""FSDP: each worker stores a shard of every parameter, and all-gathers a block to compute with it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import ClassVar, Literal

import torch

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.graph.fsdp import fsdp_cost
from geartrain.distributed.parallel.layout import FSDPLayout
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute import ROOFLINE, ComputeModel
from geartrain.perf.step_cost import Cost
from geartrain.perf.workload.spec import Workload
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.core.context import Context
from geartrain.training.core.options import Count
from geartrain.training.core.strategy import Equivalence, OnResize, Paper, Roles, SearchSpace, Strategy
from geartrain.training.core.worker import Worker
from geartrain.training.task.definition import Task

CommDtype = Literal["own", "bf16", "fp16"]

_COMM_DTYPES: Mapping[CommDtype, torch.dtype | None] = {"own": None, "bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True, kw_only=True)
class FSDP(Strategy):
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
        comm_dtype: dtype used for communication; "own": the model's. Storage and compute dtypes do not change.
        tp: tensor-parallel degree, as in `tensor_parallel`; FSDP further shards each TP shard. 1: off.
        num_microbatches: number of gradient accumulation steps; saves memory. Each one all-gathers the blocks and
            reduce-scatters the gradients.
        cpu_offload: keep the shards of parameters, gradients and optimizer state in host memory and step the optimizer
            on the CPU, with PyTorch's `CPUOffloadPolicy`. It has no effect when training on CPUs.

    Costs, per worker and step, for M bytes of parameters sharded across S workers: 2 M (S - 1)/S for all-gathers, M (S
    - 1)/S for reduce-scatters, and 2 M/S (C - 1)/C between C replicas. Mixed-precision workloads gather two bytes per
    element, their compute dtype. Memory for model state: (parameters + gradients + optimizer)/S, plus the unsharded
    blocks.

        cycle = the event loop of `geartrain.distributed.parallel.graph.fsdp` over the blocks + update/S

    With `cpu_offload`, the device holds only unsharded blocks and activations. Each all-gather starts with a copy from
    the host, and each reduce-scatter ends with a copy to it. The cost model treats these copies as blocking, while
    PyTorch partly hides them.

    Use it if the model and optimizer state do not fit on one device. If they do, `synchronous` sends a third less. Do
    not use it if a block's forward reads another block's parameters, or if the model is called through methods other
    than forward.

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
    on_resize: ClassVar[OnResize] = "parts"
    attach_unsupported_reason: ClassVar[str] = (
        "it shards the model before training; a loop has its own model, for PyTorch's `fully_shard`"
    )
    search_space: ClassVar[SearchSpace] = {
        "tp": ("4", "8"),
        "dp_shard": ("4", "8", "16", "32"),
        "reshard_after_forward": ("true", "false"),
        "cpu_offload": ("true",),
    }

    dp_shard: int = 0
    reshard_after_forward: bool = True
    prefetch: Count = 1
    comm_dtype: CommDtype = "own"
    tp: Count = 1
    num_microbatches: Count = 1
    cpu_offload: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.dp_shard == 1:
            raise StrategyError(
                "fsdp: dp_shard=1 shares nothing, and every worker has the whole model; use synchronous"
            )

    def roles(self, num_workers: int) -> Roles:
        if num_workers == 1:
            return Roles()
        if num_workers == self.tp:
            raise StrategyError(
                f"fsdp: with tp={self.tp} each of {num_workers} workers has a part of its own, so nothing is "
                "left to shard; use tensor_parallel, or more workers"
            )
        if num_workers % (max(self.dp_shard, 1) * self.tp):
            tp_text = f" and tp={self.tp}" if self.tp > 1 else ""
            raise StrategyError(
                f"fsdp: {num_workers} workers make no whole copies of "
                f"the model with dp_shard={self.dp_shard}{tp_text}; "
                "give a divisor of their number, or dp_shard=0 for all"
            )
        return Roles()

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        tp = min(self.tp, num_workers)
        return rank // tp, num_workers // tp

    def _layout(self, num_workers: int) -> FSDPLayout:
        self.roles(num_workers)
        return FSDPLayout(
            dp_shard=self.dp_shard or num_workers // self.tp,
            reshard=self.reshard_after_forward,
            prefetch=self.prefetch,
            comm_dtype=_COMM_DTYPES[self.comm_dtype],
            tp=self.tp,
            cpu_offload=self.cpu_offload,
            num_microbatches=self.num_microbatches,
        )

    def bind(self, ctx: Context, task: Task) -> Worker:
        if ctx.num_workers == 1 and not self.cpu_offload:
            return Single(num_microbatches=self.num_microbatches).bind(ctx, task)
        # Import lazily: PyTorch's FSDP takes a second to load, and predictions do not need it.
        if ctx.meta:
            from geartrain.distributed.parallel.replay.fsdp import ShardedShapes

            return ShardedShapes(ctx, task, self._layout(ctx.num_workers))
        from geartrain.distributed.parallel.apply.fsdp import FSDPWorker

        return FSDPWorker(ctx, task, self._layout(ctx.num_workers))

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(FSDP(), "equals", Single(), num_workers=1),
            Equivalence(FSDP(), "close", Synchronous()),
            Equivalence(FSDP(reshard_after_forward=False), "equals", FSDP()),
            Equivalence(FSDP(cpu_offload=True), "equals", FSDP()),
            Equivalence(FSDP(num_microbatches=2), "close", FSDP()),
        )

    def cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = ROOFLINE
    ) -> Cost:
        if placement.num_workers == 1 and not self.cpu_offload:
            return Single(num_microbatches=self.num_microbatches).cost(workload, placement, batch, compute_model)
        return fsdp_cost(workload, placement, batch, compute_model, self._layout(placement.num_workers))
