"""Runs whose nodes share no storage.

Every disk then gets a checkpoint of its own, in the usual format: the whole model, and the state of the workers that
write to that disk. So any one disk is enough to resume, and all of them together resume exactly.

If a pipeline spans the nodes, each checkpoint is *partial*: it has only the layers of that node's stages. Resuming then
needs the same step from all disks, so no disk deletes a checkpoint until all have committed a newer one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from geartrain.checkpoint.barrier import CheckpointBarrier
from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.core.context import Context


@dataclass(frozen=True)
class Disks:
    """Which ranks see the same output folder. By default, all do.

    Attributes:
        leader_by_rank: The first rank that sees the same folder as each rank, or nothing if that is always rank 0.
        attempt: Identifies this start of the job, so that checkpoints of different starts are never combined.
        are_partial: Whether some disks get only a part of the model. Known once the workers have built their stages.
    """

    leader_by_rank: tuple[int, ...] = ()
    attempt: str = ""
    are_partial: bool = False

    @property
    def are_separate(self) -> bool:
        return bool(self.leader_by_rank)

    def leader(self, rank: int) -> int:
        """Return the rank that locks the folder of `rank`, and completes what is saved there."""
        return self.leader_by_rank[rank] if self.leader_by_rank else 0

    def is_leader(self, rank: int) -> bool:
        return self.leader(rank) == rank

    def ranks_sharing(self, rank: int, world_size: int) -> list[int]:
        """Return the ranks that see the same folder as `rank`, including itself."""
        return [other for other in range(world_size) if self.leader(other) == self.leader(rank)]

    def select(self, ranks: Sequence[int] | None) -> Disks:
        """Return the disks of a run on only `ranks`, which are numbered anew. None selects all."""
        if ranks is None:
            return self
        leaders = [self.leader(rank) for rank in ranks]
        if len(set(leaders)) == 1:
            return SHARED_DISK
        return Disks(tuple(leaders.index(leader) for leader in leaders), self.attempt)

    def open_barrier(self, ctx: Context, log_name: str, *, poll: bool = False) -> CheckpointBarrier:
        """Return a barrier of the ranks that see this rank's folder."""
        if not self.are_separate:
            return CheckpointBarrier(ctx, log_name, poll=poll)
        ranks = self.ranks_sharing(ctx.rank, ctx.world_size)
        return CheckpointBarrier(ctx, f"{log_name} on disk {self.leader(ctx.rank)}", poll=poll, ranks=ranks)


SHARED_DISK = Disks()


def shared_storage_error(reason: str) -> ConfigurationError:
    """Return the error for a run that needs shared storage and has none."""
    return ConfigurationError(
        "the nodes do not share a folder, and {}\n"
        "  give {} a bucket or a folder that all of them can access, or keep whole layers on each node, "
        "as ddp, diloco, hsdp and pipeline do",
        reason,
        Option("out"),
    )


def holds_partial_models(ctx: Context, disks: Disks, weights: Mapping[str, Any]) -> bool:
    """Return whether the workers of some disk lack some of the model's tensors. Call on all workers.

    Args:
        weights: This worker's `model_state_dict()`.

    Raises:
        ConfigurationError: If a single tensor is sharded across disks.
    """
    from geartrain.checkpoint.dcp import shard_offsets  # slow to import

    own_shards = {}
    for name, value in weights.items():
        if isinstance(value, Tensor):
            own_shards[name] = str(shard_offsets(value) or "")  # empty for a scalar, or a shard without elements
    shards_by_rank = CheckpointBarrier(ctx, "shards").arrive_and_wait("listed", 0, own_shards)
    all_shards: dict[str, set[str]] = {}
    shards_by_leader: dict[int, dict[str, set[str]]] = {}
    for rank, listed in shards_by_rank.items():
        held = shards_by_leader.setdefault(disks.leader(rank), {})
        for name, offsets in listed.items():
            held.setdefault(name, set()).add(offsets)
            all_shards.setdefault(name, set()).add(offsets)
    for leader, held in shards_by_leader.items():
        for name, shards in held.items():
            if any(all_shards[name] - shards):
                raise shared_storage_error(f"the node of rank {leader} holds only a part of {name}")
    return any(len(held) < len(all_shards) for held in shards_by_leader.values())
