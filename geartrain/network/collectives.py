"""The algorithms of the collectives. All members get bitwise equal results.

A ring would cost a round trip per node, so members send to each other directly. In an all-reduce, a broadcast and an
all-gather, the first member on each node, its leader, reduces and forwards for the others, so that a tensor crosses a
node's link once however many workers it has.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Generator, Iterable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any

import torch
from torch import Tensor

from geartrain.network.chunks import MAX_REDUNDANT_BYTES
from geartrain.network.mailbox import Mailbox
from geartrain.network.operation import ChannelWork, Phases
from geartrain.network.tensor_bytes import (
    concatenate,
    from_message,
    reduce_messages,
    split,
    to_message,
    write_messages,
)

_Gathering = Generator[Sequence[Future[Any]], None, list[memoryview]]


class GroupLayout:
    """Where a group's members are, as one of them sees it. All other ranks in this module are positions in the group.

    Args:
        positions: Each member's position in the channel.
        nodes: Each member's node.
    """

    def __init__(self, rank: int, positions: Sequence[int], nodes: Sequence[int]) -> None:
        self.rank = rank
        self.size = len(positions)
        self.positions = positions
        self.leader_of = [nodes.index(node) for node in nodes]
        self.leader = self.leader_of[rank]
        self.leaders = sorted(set(self.leader_of))
        self.other_leaders = [other for other in self.leaders if other != self.leader]
        self.peers = [other for other in range(self.size) if other != rank]
        self.siblings = [other for other in self.peers if self.leader_of[other] == self.leader]


class TensorCollective:
    """One member's part in a collective of one tensor. Each algorithm copies its inputs before it first yields."""

    def __init__(self, mailbox: Mailbox, layout: GroupLayout, tag: int, work: ChannelWork) -> None:
        self._mailbox = mailbox
        self._layout = layout
        self._tag = tag
        self._work = work

    def all_reduce(self, tensor: Tensor, reduction: str) -> Phases:
        layout = self._layout
        if layout.size == 1:
            return
        dtype = tensor.dtype
        data = to_message(tensor)
        size = len(data)
        if layout.rank != layout.leader:
            self._send([layout.leader], data)
            result = self._receive(layout.leader, size)
            yield [result]
            self._set_output(tensor, result.result())
            return

        if layout.siblings:
            parts = yield from self._collect(data, dict.fromkeys(layout.siblings, size))
            data = reduce_messages(parts, data, dtype, reduction)
        if size * (len(layout.leaders) - 2) <= MAX_REDUNDANT_BYTES:
            # Each leader reduces the whole tensor. Between two nodes, that costs no additional bytes.
            self._send(layout.other_leaders, data)
            parts = yield from self._collect(data, dict.fromkeys(layout.other_leaders, size))
            pieces = [reduce_messages(parts, data, dtype, reduction, layout.size)]
        else:
            shards = dict(zip(layout.leaders, split(data, dtype, len(layout.leaders)), strict=True))
            sizes = {peer: len(shards[peer]) for peer in layout.other_leaders}
            for peer in layout.other_leaders:
                self._send([peer], shards[peer])
            own = shards[layout.rank]
            parts = yield from self._collect(own, dict.fromkeys(layout.other_leaders, len(own)))
            own = reduce_messages(parts, own, dtype, reduction, layout.size)
            del data, shards, parts  # free them before the second phase allocates
            self._send(layout.other_leaders, own)
            pieces = yield from self._collect(own, sizes)
        if layout.siblings:
            pieces = [concatenate(pieces)]
            self._send(layout.siblings, pieces[0])
        self._set_output(tensor, *pieces)

    def sum_sparse(self, tensor: Tensor) -> Phases:
        """All-reduce a sparse tensor, such as an embedding's gradient."""
        own = tensor.detach().coalesce()
        sparse_dim = own.sparse_dim()
        row_shape = tensor.shape[sparse_dim:]
        max_index_bytes = math.prod(tensor.shape[:sparse_dim]) * sparse_dim * torch.int64.itemsize
        max_sizes = (max_index_bytes, tensor.numel() * tensor.dtype.itemsize)
        messages = {self._layout.rank: [to_message(own.indices()), to_message(own.values())]}
        for data in messages[self._layout.rank]:
            self._send(self._layout.peers, data)
        futures = {peer: [self._receive(peer, size, exact=False) for size in max_sizes] for peer in self._layout.peers}
        yield list(itertools.chain(*futures.values()))
        messages |= {peer: [future.result() for future in pair] for peer, pair in futures.items()}
        indices = [from_message(messages[rank][0], torch.int64) for rank in sorted(messages)]
        indices = [part.view(sparse_dim, len(part) // sparse_dim) for part in indices]
        values = torch.cat([from_message(messages[rank][1], tensor.dtype) for rank in sorted(messages)])
        total = torch.sparse_coo_tensor(
            torch.cat(indices, dim=1), values.view(-1, *row_shape), tensor.shape, check_invariants=True
        )
        self._work.add_write(tensor.copy_, total.coalesce())

    def broadcast(self, tensor: Tensor, outputs: Mapping[int, Tensor]) -> Phases:
        """Broadcast `tensor` from each rank in `outputs`. With all ranks, that is an all-gather."""
        layout = self._layout
        if layout.rank in outputs:
            data = to_message(tensor)
            receivers = layout.siblings + layout.other_leaders
            if outputs[layout.rank] is not tensor:
                self._set_output(outputs[layout.rank], data)
            if len(outputs) == 1:
                yield self._send_one_way(receivers, data)
                return
            self._send(receivers, data)
        is_leader = layout.rank == layout.leader
        local_roots = [root for root in outputs if root in layout.siblings]
        remote_roots = [root for root in outputs if layout.leader_of[root] != layout.leader]
        # A leader sends its own tensor before those that it forwards, so the receives are posted in that order.
        messages = {root: self._receive(root, outputs[root].nbytes) for root in local_roots}
        for root in remote_roots:
            messages[root] = self._receive(root if is_leader else layout.leader, outputs[root].nbytes)
        yield list(messages.values())
        for root, message in messages.items():
            self._set_output(outputs[root], message.result())
        if is_leader:
            for root in remote_roots:
                self._send(layout.siblings, messages[root].result())

    def reduce(self, tensor: Tensor, root: int, reduction: str) -> Phases:
        data = to_message(tensor)
        if self._layout.rank != root:
            yield self._send_one_way([root], data)
            return
        parts = yield from self._collect(data, dict.fromkeys(self._layout.peers, len(data)))
        self._set_output(tensor, reduce_messages(parts, data, tensor.dtype, reduction, self._layout.size))

    def gather(self, tensor: Tensor, outputs: Sequence[Tensor], root: int) -> Phases:
        data = to_message(tensor)
        if self._layout.rank != root:
            yield self._send_one_way([root], data)
            return
        yield from self._collect_into(outputs, data)

    def scatter(self, inputs: Sequence[Tensor], output: Tensor, root: int) -> Phases:
        if self._layout.rank == root:
            self._set_output(output, to_message(inputs[root]))
            yield [send for peer in self._layout.peers for send in self._send_one_way([peer], to_message(inputs[peer]))]
            return
        message = self._receive(root, output.nbytes)
        yield [message]
        self._set_output(output, message.result())

    def reduce_scatter(self, inputs: Sequence[Tensor], output: Tensor, reduction: str) -> Phases:
        own = self._send_to_each(inputs)
        parts = yield from self._collect(own, dict.fromkeys(self._layout.peers, output.nbytes))
        self._set_output(output, reduce_messages(parts, own, output.dtype, reduction, self._layout.size))

    def all_to_all(self, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> Phases:
        yield from self._collect_into(outputs, self._send_to_each(inputs))

    def barrier(self, earlier: Sequence[Future[None]]) -> Phases:
        """As in gloo, it also waits for the `earlier` collectives."""
        nothing = memoryview(b"")
        yield earlier
        self._send(self._layout.peers, nothing)
        yield from self._collect(nothing, dict.fromkeys(self._layout.peers, 0))

    def _send(self, peers: Iterable[int], data: memoryview) -> list[Future[None]]:
        sends = []
        for peer in peers:
            self._work.on_send(len(data))
            sends.append(self._mailbox.post(self._layout.positions[peer], self._tag, data))
        return sends

    def _send_one_way(self, peers: Iterable[int], data: memoryview) -> list[Future[None]]:
        """Send without expecting an answer, and return the transfers to wait for."""
        return [send for send in self._send(peers, data) if not self._mailbox.has_room_for(send, len(data))]

    def _send_to_each(self, inputs: Sequence[Tensor]) -> memoryview:
        """Send each peer its entry of `inputs`, and return this member's."""
        for peer in self._layout.peers:
            self._send([peer], to_message(inputs[peer]))
        return to_message(inputs[self._layout.rank])

    def _receive(self, peer: int, size: int, *, exact: bool = True) -> Future[memoryview]:
        return self._mailbox.expect(self._layout.positions[peer], self._tag, size, exact=exact)

    def _collect(self, own: memoryview, sizes: Mapping[int, int]) -> _Gathering:
        """Return `own` and a message from each rank in `sizes`, in the order of the ranks."""
        futures = {peer: self._receive(peer, size) for peer, size in sizes.items()}
        yield list(futures.values())
        messages = {peer: future.result() for peer, future in futures.items()}
        messages[self._layout.rank] = own
        return [messages[rank] for rank in sorted(messages)]

    def _collect_into(self, outputs: Sequence[Tensor], own: memoryview) -> Phases:
        messages = yield from self._collect(own, {peer: outputs[peer].nbytes for peer in self._layout.peers})
        for output, message in zip(outputs, messages, strict=True):
            self._set_output(output, message)

    def _set_output(self, tensor: Tensor, *pieces: memoryview) -> None:
        if sum(map(len, pieces)) != tensor.nbytes:
            raise RuntimeError(f"a result has {sum(map(len, pieces))} bytes; expected {tensor.nbytes}")
        self._work.add_write(write_messages, tensor, pieces)
