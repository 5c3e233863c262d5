"""The exchanges of gossip, which continue without a lost worker if the run does.

Only a simulated run continues. In any other, an exchange with a lost worker raises as usual.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.checkpoint.barrier import CheckpointBarrier
from geartrain.comm.collectives.p2p import post_batched_send_recv, wait_all
from geartrain.comm.collectives.surviving_ranks import CONNECTION_ERRORS, average_over_survivors
from geartrain.core.context import Context


@dataclass(frozen=True)
class NeighborTransfer:
    """Sends and receives in flight. `peer` is the neighbor whose loss they tolerate, if any."""

    works: list[dist.Work]
    peer: int | None = None


class GossipGroup:
    """A process group whose ranks exchange with their neighbors, and sometimes with all.

    Args:
        ranks: The global ranks of `group`. Defaults to all workers.

    Attributes:
        lost_neighbors: The group ranks with which a transfer has failed. What was received from them is undefined.
        survivors: The process group for collectives.
    """

    def __init__(self, ctx: Context, group: dist.ProcessGroup, ranks: Sequence[int] = ()) -> None:
        self._ctx = ctx
        self._group = group
        self._ranks = ranks or range(ctx.num_workers)
        self._is_fault_tolerant = ctx.control_plane.elastic
        self.lost_neighbors: set[int] = set()
        self.survivors = group

    def start(
        self, receives: Sequence[tuple[Tensor, int]], sends: Sequence[tuple[Tensor, int]]
    ) -> list[NeighborTransfer]:
        """Start receives and sends, each `(tensor, group rank)`."""
        if not self._is_fault_tolerant:
            return [NeighborTransfer(post_batched_send_recv(receives, sends, self._group))]
        peers = {peer for _, peer in [*receives, *sends]}
        transfers = []
        for peer in sorted(peers - self.lost_neighbors):
            from_peer = [(tensor, source) for tensor, source in receives if source == peer]
            to_peer = [(tensor, target) for tensor, target in sends if target == peer]
            transfers.append(NeighborTransfer(post_batched_send_recv(from_peer, to_peer, self._group), peer))
        return transfers

    def wait(self, transfers: Iterable[NeighborTransfer]) -> None:
        """Wait for `transfers`, and update `lost_neighbors`."""
        for transfer in transfers:
            try:
                wait_all(transfer.works)
            except CONNECTION_ERRORS:
                if transfer.peer is None:
                    raise
                self.lost_neighbors.add(transfer.peer)

    def recover_from(self, error: Exception) -> None:
        """Replace `survivors` after a collective has failed, or raise its `error`. All live ranks call this."""
        if not self._is_fault_tolerant:
            raise error
        barrier = CheckpointBarrier(self._ctx, "gossip survivors", ranks=self._ranks)
        live_ranks = list(barrier.arrive_and_wait("failed", 0))
        if len(live_ranks) == self.survivors.size():  # it had another cause
            raise error
        group = self._ctx.group(live_ranks)
        assert group is not None, "this rank has arrived"
        self.survivors = group

    @torch.no_grad()
    def average(self, tensors: Iterable[Tensor]) -> None:
        """Average each tensor in place over the live ranks, which all call this."""
        for tensor in tensors:
            self._average_tensor(tensor)

    def _average_tensor(self, tensor: Tensor) -> None:
        try:
            average_over_survivors([tensor], self.survivors, range(self.survivors.size()))
        except CONNECTION_ERRORS as error:
            self.recover_from(error)
            self._average_tensor(tensor)

    def barrier(self) -> None:
        """Wait for all live ranks."""
        try:
            dist.barrier(group=self.survivors)
        except CONNECTION_ERRORS as error:
            self.recover_from(error)  # which waits for them too
