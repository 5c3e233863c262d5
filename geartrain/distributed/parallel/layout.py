"""The FSDP layout, kept separate so that cost models avoid the slow import of PyTorch's FSDP."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch.distributed.device_mesh import DeviceMesh

from geartrain.training.core.context import Context


@dataclass(frozen=True, kw_only=True)
class FSDPLayout:
    """Parallel degrees and options of FSDP training.

    Attributes:
        dp_shard: Number of ranks that one replica is sharded over.
        reshard: Whether to reshard a unit after forward and all-gather it again in backward.
        prefetch: Number of units to all-gather ahead.
        comm_dtype: Dtype of the collectives, or None for the tensors' own.
        tp: Tensor-parallel degree. Each TP shard is sharded further by FSDP.
        num_microbatches: Gradient accumulation steps.
        cpu_offload: Whether parameter, gradient and optimizer shards live in host memory.
    """

    dp_shard: int
    reshard: bool
    prefetch: int
    comm_dtype: torch.dtype | None
    tp: int = 1
    num_microbatches: int = 1
    cpu_offload: bool = False

    def mesh(self, ctx: Context) -> DeviceMesh:
        """Return the `(replica, shard, tensor)` mesh, omitting size-1 dimensions other than "shard"."""
        dp_replicate = ctx.num_workers // (self.dp_shard * self.tp)
        sizes = (("replica", dp_replicate), ("shard", self.dp_shard), ("tensor", self.tp))
        return ctx.mesh(*((name, size) for name, size in sizes if size > 1 or name == "shard"))
