"""Copies of a model that several workers share: who has which part, and the sum of gradients over copies."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor
from torch.distributed.device_mesh import DeviceMesh

from geartrain.distributed.parallel.schedule_actions import Staging
from geartrain.training.core.context import Context


def tensor_mesh(ctx: Context, size: int) -> DeviceMesh:
    """The workers, those that share a copy of the model next to each other."""
    return ctx.mesh(("replica", ctx.num_workers // size), ("tensor", size))


def staged_mesh(ctx: Context, staging: Staging) -> DeviceMesh:
    """The workers by stage; those of one stage next to each other, and nearest those that share its linear maps.

    Copies of a stage are called "shard" where they share its states.
    """
    copies = ctx.num_workers // (staging.stages * staging.tensor)
    name = "shard" if staging.shard else "replica"
    return ctx.mesh(("stage", staging.stages), (name, copies), ("tensor", staging.tensor))


class GradientCopies:
    """Sums gradients over the copies of a model, all at a time, after backward; there may be none."""

    def __init__(self, mesh: DeviceMesh) -> None:
        several = "replica" in (mesh.mesh_dim_names or ()) and mesh["replica"].size() > 1
        self._group = mesh.get_group("replica") if several else None

    def sum(self, gradients: Sequence[Tensor], flag: Tensor) -> None:
        """In place; `flag` is summed, too."""
        if self._group is not None:
            sum_flat([*gradients, flag], self._group)


class TiedGradients:
    """Sums gradients of parameters of which several stages have a copy, as where scores are the embedding.

    Args:
        homes: the stages -> names of such parameters.
    """

    def __init__(self, ctx: Context, staging: Staging, homes: Mapping[tuple[int, ...], Sequence[str]]) -> None:
        width = ctx.num_workers // staging.stages
        self._groups = list[tuple[dist.ProcessGroup, Sequence[str]]]()
        for stages, names in homes.items():
            for place in range(width):
                group = ctx.group([stage * width + place for stage in stages])
                if group is not None:
                    self._groups.append((group, names))

    def sum(self, gradients: Callable[[Sequence[str]], Sequence[Tensor]]) -> None:
        """In place, after the sum over copies: so all stages have the same to the last bit.

        Args:
            gradients: of the parameters of these names.
        """
        for group, names in self._groups:
            sum_flat(gradients(names), group)


@torch.no_grad()
def sum_flat(tensors: Sequence[Tensor], group: dist.ProcessGroup) -> None:
    """Sum tensors over a group, in place and as one flat tensor."""
    flat = torch.cat([tensor.reshape(-1) for tensor in tensors])
    dist.all_reduce(flat, group=group)
    for tensor, summed in zip(tensors, flat.split([tensor.numel() for tensor in tensors]), strict=True):
        tensor.copy_(summed.view(tensor.shape))
