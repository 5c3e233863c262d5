"""Matches and times simulated collectives and point-to-point messages.

A collective starts once its last rank has entered and the group's earlier collectives have ended. After the algorithm's
latency terms, it runs as one flow over all links of the algorithm. A message starts once both its send and its receive
are posted (gloo's sends also wait for the receiver) and the pair's earlier messages have been sent. The sender
completes when the last byte is sent, and the receiver one latency later. Data is copied when the operation ends.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from functools import partial
from typing import Any
from weakref import WeakMethod

import torch
from torch import Tensor

from geartrain.common.errors import CollectiveMismatch
from geartrain.common.torch_compat import CollectiveCall, IdenticalMetaTensorList, without_dispatch_modes
from geartrain.common.torch_compat.introspection import sparse_nbytes
from geartrain.common.units import format_size
from geartrain.core.trace.rank_log import CommOp
from geartrain.simulator.simulated import collective_results
from geartrain.simulator.simulated.discrete_event.scheduler import SimEvent
from geartrain.simulator.simulated.state import CollectiveNetworkLoad, SimulationState, format_ranks

_ROOTED_COLLECTIVES = frozenset({"broadcast", "reduce", "gather", "scatter"})


def collective_signature(call: CollectiveCall) -> tuple[Any, ...]:
    """Return the fields that must match on all ranks: type, reduction, root, sizes and dtypes.

    `call.op` must be the name of the reduction, which `SimulatedGroup.launch` ensures.
    """
    kind = call.kind
    root = call.root if kind in _ROOTED_COLLECTIVES else None
    items: tuple[Any, ...]
    if kind == "all_to_all":
        items = tuple([item.inputs[0].dtype if item.inputs else None for item in call.items])
    elif kind == "scatter":
        items = tuple([(item.outputs[0].numel(), item.outputs[0].dtype) for item in call.items])
    elif kind == "all_gather":  # input sizes may differ, but ranks must agree on the output sizes
        items = tuple([(_shard_numels(item.outputs), item.inputs[0].dtype) for item in call.items])
    else:
        items = tuple([(item.inputs[0].numel(), item.inputs[0].dtype) for item in call.items])
    return (kind, call.op, root, items)


def _shard_numels(tensors: Sequence[Tensor]) -> int | tuple[int, ...]:
    """Return the number of elements of each tensor, or a single integer if all are equal."""
    if isinstance(tensors, IdenticalMetaTensorList):
        return tensors[0].numel()
    sizes = [tensor.numel() for tensor in tensors]
    return sizes[0] if len(set(sizes)) == 1 else tuple(sizes)


def nbytes(tensor: Tensor) -> int:
    """Return a tensor's size in bytes. For a sparse tensor, count its indices and values."""
    if tensor.is_sparse:
        return sparse_nbytes(tensor)
    return tensor.numel() * tensor.element_size()


def format_signature(call_sig: tuple[Any, ...]) -> str:
    """Format a call signature, e.g. `all_reduce op=sum [4 x float32]`."""
    kind, op, root, items = call_sig
    words = [kind]
    if op is not None:
        words.append(f"op={op}")
    if root is not None:
        words.append(f"root={root}")
    item_texts = [f"{i[0]} x {_dtype_name(i[1])}" if isinstance(i, tuple) else _dtype_name(i) for i in items[:4]]
    if item_texts:
        words.append("[" + ", ".join(item_texts) + (", ..." if len(items) > 4 else "") + "]")
    return " ".join(words)


def describe_mismatch(call_sig: tuple[Any, ...], expected: tuple[Any, ...]) -> str:
    """Describe how two ranks' collective calls differ in reduction, root or dtype. Return "" if they do not."""
    _, op, root, items = call_sig
    _, other_op, other_root, others = expected
    if op != other_op:
        return f"uses a different reduction ({op}, not {other_op})"
    if root != other_root:
        return f"uses a different root (rank {root} of the group, not {other_root})"
    types, other_types = (
        sorted({_dtype_name(i[1] if isinstance(i, tuple) else i) for i in entries}) for entries in (items, others)
    )
    if types != other_types:
        return (
            f"passes a different dtype ({', '.join(types)}, not {', '.join(other_types)}): a conversion or "
            "autocast that not all ranks have"
        )
    return ""


def _dtype_name(dtype: Any) -> str:
    return str(dtype).removeprefix("torch.")


class PeerLost(RuntimeError):
    """Raised by an operation with a failed rank. It is a `RuntimeError`, as with gloo."""


class PendingCollective:
    """A collective, from the first rank's entry until its completion.

    Attributes:
        mismatched_signature: The signature of a call that was rejected.
    """

    def __init__(self, group_state: SimulatedGroupState, sequence: int, call_sig: tuple[Any, ...], size: int) -> None:
        self.group_state = group_state
        self.sequence = sequence
        self.signature = call_sig
        self.mismatched_signature: tuple[Any, ...] | None = None
        self.calls: list[CollectiveCall | None] = [None] * group_state.size
        self.ops: list[CommOp] = []
        self.entrants: list[int] = []  # group ranks, in the order of `ops`
        self.load = group_state.collective_link_load(call_sig, size)
        self.done = SimEvent(WeakMethod(self._describe))

    def entered_ranks(self) -> list[int]:
        """Return the global ranks that have entered the collective."""
        return [rank for rank, call in zip(self.group_state.ranks, self.calls, strict=True) if call is not None]

    def missing_ranks(self) -> list[int]:
        """Return the global ranks that have not entered the collective."""
        return [rank for rank, call in zip(self.group_state.ranks, self.calls, strict=True) if call is None]

    def _describe(self) -> str:
        text = (
            f"{self.signature[0]} #{self.sequence} of group {self.group_state.name} ({format_size(self.ops[0].size)})"
        )
        missing = self.missing_ranks()
        if missing:
            return f"{text}, entered by {format_ranks(self.entered_ranks())}, not by {format_ranks(missing)}"
        return f"{text}, entered by all, in flight"


class PendingMessage:
    """A posted send or receive. Ranks are group ranks; `peer` is None for a receive from any rank."""

    __slots__ = (
        "__weakref__",
        "done",
        "group_rank",
        "group_state",
        "is_send",
        "matched",
        "op",
        "peer",
        "tag",
        "tensor",
    )

    def __init__(
        self,
        group_state: SimulatedGroupState,
        tensor: Tensor,
        is_send: bool,
        group_rank: int,
        peer: int | None,
        tag: int,
        op: CommOp,
    ) -> None:
        self.group_state = group_state
        self.tensor = tensor
        self.is_send = is_send
        self.group_rank = group_rank
        self.peer = peer
        self.tag = tag
        self.op = op
        self.matched = False
        self.done = SimEvent(WeakMethod(self._describe))

    def _describe(self) -> str:
        action = "send to" if self.is_send else "recv from"
        peer_name = "any rank" if self.peer is None else f"rank {self.group_state.ranks[self.peer]}"
        state = "in flight" if self.matched else f"no matching {'recv' if self.is_send else 'send'} is posted"
        return (
            f"{action} {peer_name}, tag {self.tag}, "
            f"group {self.group_state.name} ({format_size(self.op.size)}), {state}"
        )


class SimulatedGroupState:
    """State shared by the ranks of a process group: pending collectives and posted messages."""

    def __init__(self, simulation: SimulationState, name: str, ranks: tuple[int, ...]) -> None:
        self.simulation = simulation
        self.name = name
        self.ranks = ranks
        self.size = len(ranks)
        self.pending_collectives: dict[int, PendingCollective] = {}
        self._load_cache: dict[tuple[Any, ...], CollectiveNetworkLoad] = {}
        self._running: deque[PendingCollective] = deque()
        self._sends: dict[tuple[int, int], list[PendingMessage]] = {}
        self._recvs: dict[tuple[int, int], list[PendingMessage]] = {}
        self._transfer_queues: dict[tuple[int, int], deque[tuple[PendingMessage, PendingMessage]]] = {}
        self._lost_ranks = {ranks.index(rank) for rank in simulation.lost_ranks if rank in ranks}

    # --- collectives ------------------------------------------------------------------------------------------------

    def enter_collective(self, group_rank: int, sequence: int, call: CollectiveCall, op: CommOp) -> PendingCollective:
        """Register a rank's call to the collective with this sequence number.

        Raises:
            CollectiveMismatch: If the call differs from that of the other ranks.
        """
        call_sig = collective_signature(call)
        collective = self.pending_collectives.get(sequence)
        if collective is None:
            collective = self.pending_collectives[sequence] = PendingCollective(self, sequence, call_sig, op.size)
        elif call_sig != collective.signature:
            collective.mismatched_signature = call_sig
            raise CollectiveMismatch(
                self._format_mismatch(collective, group_rank, call_sig), rank=self.ranks[group_rank]
            )
        collective.calls[group_rank] = call
        collective.ops.append(op)
        collective.entrants.append(group_rank)
        if self._lost_ranks:
            self._fail_with_peer_lost(collective.done)
        if len(collective.ops) == self.size:
            del self.pending_collectives[sequence]
            self._finalize_network_load(collective, group_rank)
            last_entry_time = max(op.posted for op in collective.ops)
            self.simulation.scheduler.call_at(last_entry_time, partial(self._enqueue_collective, collective))
        return collective

    def _finalize_network_load(self, collective: PendingCollective, group_rank: int) -> None:
        """Update a collective's network load, now that the sizes of all ranks are known."""
        call = collective.calls[group_rank]
        assert call is not None, "this rank has just entered"
        if call.kind == "all_to_all":
            self._recompute_all_to_all_traffic(collective, group_rank)
        elif call.kind == "all_gather" or any(item.inputs[0].is_sparse for item in call.items if item.inputs):
            self._recompute_gather_traffic(collective)

    def _enqueue_collective(self, collective: PendingCollective) -> None:
        """Queue a collective at the virtual time at which its last rank entered."""
        if self._lost_ranks:
            self._fail_with_peer_lost(collective.done)
            return
        self._running.append(collective)
        if len(self._running) == 1:
            self._begin_collective(collective)

    def collective_link_load(self, call_sig: tuple[Any, ...], size: int) -> CollectiveNetworkLoad:
        """Return the latency and the bytes per network link of the collective call `call_sig` on `size` bytes."""
        key = (call_sig, size)
        load = self._load_cache.get(key)
        if load is None:
            kind, _, root, items = call_sig
            dtype = (items[0][1] if isinstance(items[0], tuple) else items[0]) if items else None
            load = self.simulation.collective_link_load(
                kind, self.ranks, size, dtype.itemsize if dtype else 1, root or 0
            )
            self._load_cache[key] = load
        return load

    def _begin_collective(self, collective: PendingCollective) -> None:
        scheduler = self.simulation.scheduler
        load = collective.load

        def transfer() -> None:
            if load.max_link_bytes > 0.0:
                network = self.simulation.network
                network.start(scheduler.now, 1.0, load.bytes_by_link, lambda now: self._end_collective(collective))
            else:
                self._end_collective(collective)

        if load.latency > 0.0:
            scheduler.call_at(scheduler.now + load.latency / self.simulation.collective_efficiency, transfer)
        else:
            transfer()

    def _end_collective(self, collective: PendingCollective) -> None:
        scheduler = self.simulation.scheduler
        if collective.done.error is not None:
            self._running.popleft()
            return
        calls = [call for call in collective.calls if call is not None]
        with self.simulation.compute_pool.accessing_tensors_of(self.ranks):
            collective_results.write_collective_outputs(calls)
        for op in collective.ops:
            op.done = scheduler.now
        self._record_comm_interval(self.ranks, collective.ops)
        scheduler.fire_event(collective.done)
        self._running.popleft()
        if self._running:
            self._begin_collective(self._running[0])

    def _record_comm_interval(self, ranks: Sequence[int], ops: Sequence[CommOp]) -> None:
        """Record that global `ranks` have been communicating since the last of `ops` was posted."""
        begin = max(op.posted for op in ops)
        for rank in ranks:
            self.simulation.ranks[rank].overlap.record_transfer(begin, self.simulation.scheduler.now)

    def _recompute_gather_traffic(self, collective: PendingCollective) -> None:
        """Recompute a collective's network load for uneven or sparse inputs, once all ranks' sizes are known."""
        split_bytes = [
            sum(nbytes(item.inputs[0]) for item in call.items) for call in collective.calls if call is not None
        ]
        if len(set(split_bytes)) > 1 or collective.signature[0] == "all_reduce":
            collective.load = self.simulation.collective_link_load("all_gather", self.ranks, sum(split_bytes), 1, 0)
            for op, group_rank in zip(collective.ops, collective.entrants, strict=True):
                op.nbytes, op.messages = collective.load.traffic_by_rank[group_rank]

    def _recompute_all_to_all_traffic(self, collective: PendingCollective, last_rank: int) -> None:
        """Validate the split sizes of an all-to-all, and recompute its bytes per network link if they are uneven."""
        calls = [call for call in collective.calls if call is not None]
        self._check_split_sizes(collective, calls, last_rank)
        split_bytes = self._all_to_all_split_bytes(calls)
        if len({split for row in split_bytes for split in row}) > 1:
            collective.load = self.simulation.uneven_all_to_all_load(self.ranks, split_bytes)
            for op, group_rank in zip(collective.ops, collective.entrants, strict=True):
                op.nbytes, op.messages = collective.load.traffic_by_rank[group_rank]

    def _all_to_all_split_bytes(self, calls: Sequence[CollectiveCall]) -> list[list[int]]:
        """Return the bytes that each of `calls` sends to each group rank."""
        return [
            [sum(item.inputs[receiver].nbytes for item in call.items) for receiver in range(self.size)]
            for call in calls
        ]

    def _check_split_sizes(self, collective: PendingCollective, calls: list[CollectiveCall], last_rank: int) -> None:
        for receiver, call in enumerate(calls):
            for position, item in enumerate(call.items):
                for sender, (output, other) in enumerate(zip(item.outputs, calls, strict=True)):
                    sent = other.items[position].inputs[receiver]
                    if sent.numel() != output.numel():
                        raise CollectiveMismatch(
                            f"all_to_all #{collective.sequence} of group {self.name}: the split sizes do not match\n"
                            f"  rank {self.ranks[sender]} sends {sent.numel()} elements to rank "
                            f"{self.ranks[receiver]}, which expects {output.numel()}\n"
                            "  expected: each input split has the same size as the receiver's output split",
                            rank=self.ranks[last_rank],
                        )

    def _format_mismatch(self, collective: PendingCollective, group_rank: int, call_sig: tuple[Any, ...]) -> str:
        return (
            f"the ranks differ in collective #{collective.sequence} of group {self.name}, which can hang\n"
            f"  {format_ranks(collective.entered_ranks())} entered: {format_signature(collective.signature)}\n"
            f"  rank {self.ranks[group_rank]} entered: {format_signature(call_sig)}"
        )

    # --- messages ---------------------------------------------------------------------------------------------------

    def post_message(self, message: PendingMessage) -> None:
        """Post a send or receive, and start the transfer if it has a match. Matching is FIFO."""
        if message.peer in self._lost_ranks:
            self._fail_with_peer_lost(message.done)
            return
        own_side, other_side = (self._sends, self._recvs) if message.is_send else (self._recvs, self._sends)
        match_key = (message.peer if message.is_send and message.peer is not None else message.group_rank, message.tag)
        waiting = other_side.get(match_key)
        for position, other in enumerate(waiting or ()):
            if _send_matches_recv(message, other):
                assert waiting is not None
                del waiting[position]
                self._match_send_recv(*((message, other) if message.is_send else (other, message)))
                return
        own_side.setdefault(match_key, []).append(message)

    def _match_send_recv(self, send: PendingMessage, recv: PendingMessage) -> None:
        if send.tensor.numel() > recv.tensor.numel() or send.tensor.dtype != recv.tensor.dtype:
            raise CollectiveMismatch(
                f"a message does not fit the buffer it is received into (group {self.name}, tag {send.tag})\n"
                f"  rank {self.ranks[send.group_rank]} sends {send.tensor.numel()} x {_dtype_name(send.tensor.dtype)}\n"
                f"  rank {self.ranks[recv.group_rank]} receives into "
                f"{recv.tensor.numel()} x {_dtype_name(recv.tensor.dtype)}\n"
                "  expected: the same type at both ends, and a buffer that the whole message fits into",
                rank=self.ranks[recv.group_rank],
            )
        simulation = self.simulation
        simulation.num_messages += 1
        send.matched = recv.matched = True
        recv.peer = send.group_rank
        key = (self.name, "p", simulation.num_messages)
        peers = (self.ranks[send.group_rank], self.ranks[recv.group_rank])
        for message in (send, recv):
            message.op.key = key
            message.op.peers = peers
        queue = self._transfer_queues.setdefault((send.group_rank, recv.group_rank), deque())
        queue.append((send, recv))
        if len(queue) == 1:
            self._transfer_next_message(queue)

    def _transfer_next_message(self, queue: deque[tuple[PendingMessage, PendingMessage]]) -> None:
        send, recv = queue[0]
        scheduler = self.simulation.scheduler
        route = self.simulation.placement.route(self.ranks[send.group_rank], self.ranks[recv.group_rank])

        def on_sent(now: float) -> None:
            if send.done.error is not None:
                return
            send.op.done = scheduler.now
            self._record_comm_interval([self.ranks[send.group_rank]], [send.op, recv.op])
            scheduler.fire_event(send.done)
            data = send.tensor
            with self.simulation.compute_pool.accessing_tensors_of([self.ranks[send.group_rank]]):
                if route.latency > 0.0:
                    data = _clone_sent_tensor(data)
            scheduler.call_at(scheduler.now + route.latency, lambda: self._deliver_message(send, recv, data))
            queue.popleft()
            if queue:
                self._transfer_next_message(queue)

        def start_flow() -> None:
            self.simulation.network.start(scheduler.now, float(send.op.size), route.links, on_sent)

        if route.send_overhead > 0.0:
            scheduler.call_at(scheduler.now + route.send_overhead, start_flow)
        else:
            start_flow()

    # --- lost ranks -------------------------------------------------------------------------------------------------

    def on_rank_lost(self, rank: int) -> None:
        """Fail all operations that involve a lost rank. As in gloo, any-source receives stay pending."""
        if rank not in self.ranks:
            return
        lost_rank = self.ranks.index(rank)
        self._lost_ranks.add(lost_rank)
        for collective in (*self.pending_collectives.values(), *self._running):
            self._fail_with_peer_lost(collective.done)
        for waiting in (*self._sends.values(), *self._recvs.values()):
            for message in [posted for posted in waiting if lost_rank in (posted.group_rank, posted.peer)]:
                waiting.remove(message)
                self._fail_with_peer_lost(message.done)
        for pair in [pair for pair in self._transfer_queues if lost_rank in pair]:
            for message in (end for matched in self._transfer_queues.pop(pair) for end in matched):
                self._fail_with_peer_lost(message.done)

    def _fail_with_peer_lost(self, event: SimEvent) -> None:
        """Fail `event` with `PeerLost`, waking its waiters once the loss is detected."""
        if event.error is None and not event.done:
            names = format_ranks([self.ranks[rank] for rank in self._lost_ranks])
            event.error = PeerLost(f"connection closed by peer: {names} of group {self.name} lost")
            scheduler = self.simulation.scheduler
            scheduler.call_at(max(scheduler.now, self.simulation.loss_detected_at), lambda: scheduler.fire_event(event))

    def _deliver_message(self, send: PendingMessage, recv: PendingMessage, data: Tensor) -> None:
        scheduler = self.simulation.scheduler
        access = self.simulation.compute_pool.accessing_tensors_of([self.ranks[recv.group_rank]])
        with access, torch.no_grad(), without_dispatch_modes():
            collective_results.copy_data(recv.tensor, data)
        recv.op.done = scheduler.now
        self._record_comm_interval([self.ranks[recv.group_rank]], [send.op, recv.op])
        scheduler.fire_event(recv.done)


def _send_matches_recv(message: PendingMessage, other: PendingMessage) -> bool:
    """Return whether a send and a receive with the same destination and tag match."""
    if message.is_send:
        return other.peer is None or other.peer == message.group_rank
    return message.peer is None or message.peer == other.group_rank


def _clone_sent_tensor(tensor: Tensor) -> Tensor:
    """Clone the sent data, since the sender may modify its tensor once the send completes."""
    if tensor.is_meta:
        return tensor
    with torch.no_grad(), without_dispatch_modes():
        return tensor.data.clone()
