"""FSDP: each worker keeps a part of every parameter, and gathers a block when it computes with it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, ClassVar, Literal

import torch

from geartrain.common.errors import StrategyError
from geartrain.distributed.parallel.graph.fsdp import fsdp_cost
from geartrain.distributed.parallel.layout import Sharding
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.compute import ROOFLINE, ComputeModel
from geartrain.perf.step_cost import Cost
from geartrain.perf.workload.spec import Workload
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.core.context import Context
from geartrain.training.core.options import Count
from geartrain.training.core.strategy import Equivalence, OnResize, Paper, Roles, Searched, Strategy
from geartrain.training.core.worker import Task, Worker

Precision = Literal["own", "bf16", "fp16"]

_WIRES: Mapping[Precision, torch.dtype | None] = {"own": None, "bf16": torch.bfloat16, "fp16": torch.float16}


@dataclass(frozen=True, kw_only=True)
class FSDP(Strategy):
    """Parameters, gradients and optimizer state are shared out; a block is whole only while it computes.

        forward     for each block: all-gather it, compute, give it back        the next one is gathered meanwhile
        backward    last to first: all-gather it again, compute,
                    reduce-scatter: each worker gets the sum of its part        beside the block before
        w <- w - lr * g                                                         on each worker's part

    Differs from the paper: nothing; it runs on PyTorch's `fully_shard`. A block is what the task's `cuts()` or the
    model's structure say; what blocks share, as an embedding that is also the scores, stays whole through a step.

    Args:
        shard: workers that share one copy of the model; 0: all. Fewer is hybrid sharding: gathers stay among
            neighbours, as within a node, and the parts of gradients are summed over the copies.
        reshard_after_forward: give a block back after its forward, and gather it again in backward; otherwise all
            blocks are whole from forward to backward, for a third less traffic.
        prefetch: blocks that are gathered ahead, 1 or more.
        precision: in which numbers travel. "own": as the model has them. They are kept and computed with as before.
        tensor: neighbours that share the linear maps, as in `tensor_parallel`; each shards its part. 1: nobody does.
        accumulate: forwards and backwards of a step, each on a part of a worker's samples; for less memory. Blocks are
            gathered and gradients summed in each.
        offload: keep the parts of parameters, gradients and the optimizer's state in the memory of the host, whose
            processors take the optimizer's step, by PyTorch's `CPUOffloadPolicy`. On CPUs nothing changes.

    Costs, per worker and step, for M bytes of parameters shared by S workers: 2 M (S - 1)/S for gathers, M (S - 1)/S
    for sums, and 2 M/S (C - 1)/C between C copies. A workload of mixed precision gathers two bytes a number, as it
    computes. Memory for states: (parameters + gradients + optimizer)/S, beside the blocks that are whole.

        cycle = the event loop of `geartrain.distributed.parallel.graph.fsdp` over the blocks + update/S

    With `offload` a device holds no states, only whole blocks and activations. Each gather begins with a copy from the
    host, and each sum ends with one to it; here computing waits for them, which PyTorch hides in part.

    Use it where a model with its optimizer does not fit into a device. Where it does, `synchronous` sends a third less.
    Not for models whose forward reads parameters of another block, or that are called by other methods than forward.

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
        where="arXiv 2304.11277",
        part="sections 3 and 4",
    )
    on_resize: ClassVar[OnResize] = "parts"
    no_loop: ClassVar[str] = (
        "it shards the model before training; a loop has its own model, for PyTorch's `fully_shard`"
    )
    searched: ClassVar[Searched] = {
        "tp": ("4", "8"),
        "dp_shard": ("4", "8", "16", "32"),
        "reshard_after_forward": ("true", "false"),
        "cpu_offload": ("true",),
    }

    dp_shard: int = 0
    reshard_after_forward: bool = True
    prefetch: Count = 1
    comm_dtype: Precision = "own"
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
            maps = f" and tp={self.tp}" if self.tp > 1 else ""
            raise StrategyError(
                f"fsdp: {num_workers} workers make no whole copies of the model with dp_shard={self.dp_shard}{maps}; "
                "give a divisor of their number, or dp_shard=0 for all"
            )
        return Roles()

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        tensor = min(self.tp, num_workers)
        return rank // tensor, num_workers // tensor

    def _sharding(self, num_workers: int) -> Sharding:
        self.roles(num_workers)
        return Sharding(
            size=self.dp_shard or num_workers // self.tp,
            reshard=self.reshard_after_forward,
            prefetch=self.prefetch,
            wire=_WIRES[self.comm_dtype],
            tensor=self.tp,
            offload=self.cpu_offload,
            passes=self.num_microbatches,
        )

    def bind(self, ctx: Context, task: Task) -> Worker:
        if ctx.num_workers == 1 and not self.cpu_offload:
            return Single(num_microbatches=self.num_microbatches).bind(ctx, task)
        # PyTorch's sharding takes a second to load, which predictions do without.
        if ctx.meta:
            from geartrain.distributed.parallel.replay.fsdp import ShardedShapes

            return ShardedShapes(ctx, task, self._sharding(ctx.num_workers))
        from geartrain.distributed.parallel.apply.fsdp import ShardedWorker

        return ShardedWorker(ctx, task, self._sharding(ctx.num_workers))

    def equivalences(self) -> Sequence[Equivalence]:
        return (
            Equivalence(FSDP(), "equals", Single(), num_workers=1),
            Equivalence(FSDP(), "close", Synchronous()),
            Equivalence(FSDP(reshard_after_forward=False), "equals", FSDP()),
            Equivalence(FSDP(cpu_offload=True), "equals", FSDP()),
            Equivalence(FSDP(num_microbatches=2), "close", FSDP()),
        )

    def cost(self, workload: Workload, place: Placement, batch: int, model: ComputeModel = ROOFLINE) -> Cost:
        if place.num_workers == 1 and not self.cpu_offload:
            return Single(num_microbatches=self.num_microbatches).cost(workload, place, batch, model)
        return fsdp_cost(workload, place, batch, model, self._sharding(place.num_workers))

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        from geartrain.distributed.parallel.apply.fsdp import cut_anew

        tensor, size = self.tp, self.dp_shard or num_workers // self.tp
        sharing = range(rank % tensor, len(states), tensor)[
            : self.dp_shard or None
        ]  # had the same parameters among them
        found: dict[str, Any] = cut_anew([states[worker] for worker in sharing], rank // tensor % size, size)
        return found
