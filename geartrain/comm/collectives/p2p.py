"""Point-to-point helpers. Empty tensors are skipped, since both ends know the size.

Between workers on GPUs, NCCL carries the messages with tag 0. Two ranks must then post theirs in the same order, and
a send may block until it is received. A batched message matches only another batched one. Messages with another tag
have none of these limits, but go through host memory.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

import torch.distributed as dist
from torch import Tensor


def post_send(tensor: Tensor, dst: int, group: dist.ProcessGroup, tag: int = 0) -> list[dist.Work]:
    """Start sending `tensor` to group rank `dst` and return the work handles."""
    if tensor.numel() == 0:
        return []
    return _as_work_list(dist.isend(tensor, group=group, group_dst=dst, tag=tag))


def post_recv(tensor: Tensor, source: int, group: dist.ProcessGroup, tag: int = 0) -> list[dist.Work]:
    """Start receiving into contiguous `tensor` from group rank `source` and return the work handles."""
    if tensor.numel() == 0:
        return []
    return _as_work_list(dist.irecv(tensor, group=group, group_src=source, tag=tag))


def post_batched_send_recv(
    received: Iterable[tuple[Tensor, int]], sent: Iterable[tuple[Tensor, int]], group: dist.ProcessGroup, tag: int = 0
) -> list[dist.Work]:
    """Start a batch of receives and sends, each `(tensor, group rank)`, and return the work handles.

    NCCL runs unbatched operations in order, so two ranks that both began with a receive would deadlock.
    """
    ops = []
    # Post receives first so that each send finds a matching receive.
    for tensor, source in received:
        if tensor.numel():
            ops.append(dist.P2POp(dist.irecv, tensor, group=group, group_peer=source, tag=tag))
    for tensor, dst in sent:
        if tensor.numel():
            ops.append(dist.P2POp(dist.isend, tensor, group=group, group_peer=dst, tag=tag))
    if not ops:
        return []
    return dist.batch_isend_irecv(ops)


def _as_work_list(work: dist.Work | None) -> list[dist.Work]:
    assert work is not None, "only a rank outside the group gets no work"
    return [work]


def wait_all(works: Iterable[dist.Work]) -> None:
    """Wait for each work handle in order."""
    for work in works:
        work.wait()


@dataclass(frozen=True)
class Subgroup:
    """An ordered subset of a process group's ranks that needs no process group of its own.

    Attributes:
        group: Parent process group.
        ranks: Group ranks of the members, in order.
        index: Position of this rank in `ranks`.
        tag: The tag of all its messages.
    """

    group: dist.ProcessGroup
    ranks: Sequence[int]
    index: int
    tag: int = 0

    @property
    def size(self) -> int:
        return len(self.ranks)

    def send(self, tensor: Tensor, dst: int) -> None:
        """Send `tensor` to the member at index `dst`, blocking until the send completes."""
        wait_all(post_send(tensor, self.ranks[dst], self.group, self.tag))

    def recv(self, tensor: Tensor, source: int) -> None:
        """Receive into `tensor` from the member at index `source`."""
        wait_all(post_recv(tensor, self.ranks[source], self.group, self.tag))

    def exchange(self, outgoing: Tensor, dst: int, incoming: Tensor, source: int) -> None:
        """Send to member `dst` and receive from member `source` concurrently."""
        received = [(incoming, self.ranks[source])]
        sent = [(outgoing, self.ranks[dst])]
        wait_all(post_batched_send_recv(received, sent, self.group, self.tag))


def as_subgroup(group: dist.ProcessGroup, tag: int = 0) -> Subgroup:
    """Return a `Subgroup` of all ranks of `group`, in rank order."""
    return Subgroup(group, range(group.size()), group.rank(), tag)
