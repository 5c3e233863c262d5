"""Hybrid sharding: FSDP within each node, and replication across nodes."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace

from geartrain.perf.cluster.placement import Placement
from geartrain.perf.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.perf.workload.spec import Workload
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.model_parallel.fsdp import FSDP
from geartrain.strategies.model_parallel.preset import ParallelPreset
from geartrain.training.core.context import Context
from geartrain.training.core.strategy import Equivalence
from geartrain.training.core.worker import Service, Worker
from geartrain.training.task.definition import Task


@dataclass(frozen=True, kw_only=True)
class HSDP(FSDP):
    """Shards the model within each node, and all-reduces gradient shards across nodes.

        w <- all-gather                             within the node
        g <- all-reduce(reduce-scatter(g))          within the node, then across nodes

    Differs from the paper: nothing.

    Args:
        dp_shard: number of workers that share one copy of the sharded state; 0: those of one node.
        reshard_after_forward: free a block after its forward and all-gather it again in backward.
        prefetch: number of blocks that are all-gathered ahead.
        param_dtype: dtype in which parameters are gathered and used; none: their own.
        reduce_dtype: dtype in which gradients are reduced; none: that of the master weights.
        tp: tensor-parallel degree, as in `tensor_parallel`.
        num_microbatches: number of gradient accumulation steps.
        cpu_offload: keep the shards in host memory and step the optimizer there.
        activation_offload: keep the inputs that `activation_checkpoint=full` saves in host memory.
        nvme_path: with `cpu_offload`, keep the optimizer state in memory-mapped files in this folder.
        delayed_update: with `cpu_offload`, step the optimizer during the next step, which changes the result.
        sequence_parallel: also split the sequence over `tp` between attention and MLP.
        vocab_parallel: also split the embedding, the LM head and the loss over `tp`.
        activation_checkpoint: recompute each layer in backward; "selective" keeps the outputs of matmuls.

    Costs, per worker and step: those of `fsdp` within a node of S workers, and 1/S of an all-reduce across nodes.

    Use it if the training state fits on one node, and links between nodes are slower than those inside.

    Example:
        >>> str(HSDP(dp_shard=8))
        'hsdp:dp_shard=8'

    Source: Zhao and others, 2023, arXiv 2304.11277, section 3.2.2.
    """

    name = "hsdp"

    def __post_init__(self) -> None:
        ParallelPreset.__post_init__(self)  # unlike in FSDP, dp_shard may be 1: a node may have a single device

    def resolve_options(
        self,
        workload: Workload | None,
        placement: Placement,
        batch: int,
        compute_model: ComputeModel = DEFAULT_COMPUTE,
        task: Task | None = None,
    ) -> ParallelPreset:
        resolved = self._with_intra_node_sharding(placement.nodes[: placement.num_workers])
        return FSDP.resolve_options(resolved, workload, placement, batch, compute_model)

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        return FSDP.bind(self._with_intra_node_sharding(ctx.nodes[: ctx.num_workers]), ctx, task)

    def _with_intra_node_sharding(self, nodes: Sequence[int]) -> HSDP:
        return replace(self, dp_shard=self.dp_shard or max(1, math.gcd(*Counter(nodes).values()) // self.tp))

    def equivalences(self) -> Sequence[Equivalence]:
        return (Equivalence(HSDP(dp_shard=2), "close", DDP(), num_workers=4),)
