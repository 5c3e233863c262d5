"""How a model is sharded. Closed forms need no more than this; PyTorch's sharding takes long to load."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch.distributed.device_mesh import DeviceMesh

from geartrain.training.core.context import Context


@dataclass(frozen=True, kw_only=True)
class Sharding:
    """How parameters are sharded.

    Attributes:
        size: workers that share one copy of the model.
        reshard: give a unit back after its forward, and gather it again in backward.
        prefetch: units that are gathered ahead.
        wire: the type in which numbers travel; None: their own.
        tensor: neighbours that share the linear maps, so that each of them shards its part.
        passes: forwards and backwards of a step, whose gradients are added up.
        offload: parts of parameters, gradients and the optimizer's state lie in the memory of the host.
    """

    size: int
    reshard: bool
    prefetch: int
    wire: torch.dtype | None
    tensor: int = 1
    passes: int = 1
    offload: bool = False

    def mesh(self, ctx: Context) -> DeviceMesh:
        """The workers, those that share a copy next to each other, and nearest those that share linear maps."""
        copies = ctx.num_workers // (self.size * self.tensor)
        sizes = (("replica", copies), ("shard", self.size), ("tensor", self.tensor))
        return ctx.mesh(*((name, size) for name, size in sizes if size > 1 or name == "shard"))
