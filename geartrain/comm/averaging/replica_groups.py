"""Groups of workers that share one model in decentralized training: a single worker, or all workers of a node.

    gradient of a group = sum over its members of (n * weight_i) * g_i,   n groups
    mean over groups    = gradient of the global batch, if all models are equal

Members all-reduce their gradients. The first member is the leader, which exchanges models with other leaders and
broadcasts the result to its group.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import replace

import torch
import torch.distributed as dist
from torch import Tensor, nn

from geartrain.comm.averaging.node_groups import assign_replica_groups
from geartrain.common.compute_accounting import untimed
from geartrain.core.context import Context
from geartrain.core.task.batch import Batch


class ReplicaGroup:
    """The workers that keep the same model as this one. All workers must construct it at the same point.

    Args:
        ctx: This rank's context.
        hierarchical: Whether the workers of a node form one group.

    Attributes:
        index, count: Index of this group, and the number of groups.
        leader_ranks: Rank of each group's leader.
        is_leader: Whether this worker exchanges models for its group.
        leaders: Process group of the leaders, in group order. None on other workers.
        members: Process group of this replica group, or None if it has one worker.
    """

    def __init__(self, ctx: Context, *, hierarchical: bool) -> None:
        groups = assign_replica_groups(ctx.nodes[: ctx.num_workers], hierarchical=hierarchical)
        self.count = len(groups)
        for index, members in enumerate(groups):
            if ctx.rank in members:
                self.index = index
        self.leader_ranks = [members[0] for members in groups]
        self.is_leader = self.leader_ranks[self.index] == ctx.rank
        self.leaders = ctx.group(self.leader_ranks)
        self.members: dist.ProcessGroup | None = None
        # Every worker takes part in creating every group, but gets back only its own.
        for members in groups:
            if len(members) > 1:
                group = ctx.group(members)
                if group is not None:
                    self.members = group

    def reweight_batch(self, batch: Batch) -> Batch:
        """Scale the loss weight of `batch` so that averaging over replica groups gives the global-batch gradient."""
        return replace(batch, weight=batch.weight * self.count)

    def all_reduce(self, gradients: Iterable[Tensor]) -> None:
        """Sum `gradients` in place over the members of the replica group."""
        if self.members is not None:
            for flat in gradients:
                dist.all_reduce(flat, group=self.members)

    def broadcast(self, tensors: Iterable[Tensor]) -> None:
        """Broadcast `tensors` from the leading rank to the other workers that share its model."""
        if self.members is not None:
            for tensor in tensors:
                dist.broadcast(tensor, group=self.members, group_src=0)


def float_buffers(model: nn.Module) -> list[Tensor]:
    """Return the model's floating-point buffers, which are averaged at the end of a run."""
    return [buffer for buffer in model.buffers() if buffer.is_floating_point()]


@torch.no_grad()
def l2_distance(local: Sequence[Tensor], other: Sequence[Tensor]) -> float:
    """Return the L2 distance between two lists of tensors, without adding to the simulated compute time."""
    with untimed():
        norms = [float(torch.linalg.vector_norm(a - b)) for a, b in zip(local, other, strict=True)]
    return math.sqrt(sum(norm * norm for norm in norms))
