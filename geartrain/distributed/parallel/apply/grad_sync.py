"""Device meshes, and gradient all-reduce over DP replicas and tied parameters."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh

from geartrain.perf.graph.schedule_actions import PipelineLayout
from geartrain.training.core.context import Context


def make_tp_mesh(ctx: Context, size: int) -> DeviceMesh:
    """Return the `(replica, tensor)` mesh with `size` consecutive ranks per TP group."""
    return ctx.mesh(("replica", ctx.num_workers // size), ("tensor", size))


def make_pipeline_mesh(ctx: Context, layout: PipelineLayout) -> DeviceMesh:
    """Return the `(stage, replica, tensor)` mesh. With FSDP, the middle dimension is named "shard"."""
    dp = ctx.num_workers // (layout.pp * layout.tp)
    name = "shard" if layout.fsdp else "replica"
    return ctx.mesh(("stage", layout.pp), (name, dp), ("tensor", layout.tp))


class ReplicaGradSync:
    """Sums all gradients over DP replicas, if there are any, in one all-reduce after backward."""

    def __init__(self, mesh: DeviceMesh) -> None:
        has_replicas = "replica" in (mesh.mesh_dim_names or ()) and mesh["replica"].size() > 1
        self._group = mesh.get_group("replica") if has_replicas else None

    def all_reduce(self, gradients: Sequence[Tensor], flag: Tensor) -> None:
        """Sum `gradients` and `flag` in place over the DP replicas."""
        if self._group is not None:
            all_reduce_flattened([*gradients, flag], self._group)


class TiedGradSync:
    """Sums the gradients of parameters tied across stages, such as an embedding and an LM head.

    Args:
        names_by_stages: Names of tied parameters, keyed by the stages that hold them.
    """

    def __init__(
        self, ctx: Context, layout: PipelineLayout, names_by_stages: Mapping[tuple[int, ...], Sequence[str]]
    ) -> None:
        ranks_per_stage = ctx.num_workers // layout.pp
        self._groups = list[tuple[dist.ProcessGroup, Sequence[str]]]()
        for stages, names in names_by_stages.items():
            for offset in range(ranks_per_stage):
                group = ctx.group([stage * ranks_per_stage + offset for stage in stages])
                if group is not None:
                    self._groups.append((group, names))

    def all_reduce(self, gradients: Callable[[Sequence[str]], Sequence[Tensor]]) -> None:
        """Sum tied gradients in place. Call after the DP all-reduce, so that stages agree bitwise.

        Args:
            gradients: Maps parameter names to their gradients.
        """
        for group, names in self._groups:
            all_reduce_flattened(gradients(names), group)


@torch.no_grad()
def all_reduce_flattened(tensors: Sequence[Tensor], group: dist.ProcessGroup) -> None:
    """Sum tensors over a group, in place and as one flat tensor."""
    flat = torch.cat([tensor.reshape(-1) for tensor in tensors])
    dist.all_reduce(flat, group=group)
    for tensor, summed in zip(tensors, flat.split([tensor.numel() for tensor in tensors]), strict=True):
        tensor.copy_(summed.view(tensor.shape))
