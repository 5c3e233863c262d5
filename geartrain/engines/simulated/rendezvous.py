"""How ranks meet: collectives that begin when the last rank has entered, messages that begin when both ends are posted.

A collective begins when its last rank has entered it and the collectives of its group that were complete before it have
ended; it is one fluid activity over all links of its algorithm, after the algorithm's latency terms. A message begins
when both its send and its receive are posted (gloo's sends wait for the receiver too) and the messages of that pair
that were matched before it have left; the sender is done when the last byte has left, the receiver one latency later.
The numbers move at the moment the operation ends.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor

from geartrain.common.errors import CollectiveMismatch
from geartrain.common.torch_compat import Alike, Call, without_dispatch
from geartrain.common.units import format_size
from geartrain.engines.simulated import numerics
from geartrain.engines.simulated.core.scheduler import Event
from geartrain.engines.simulated.fabric import Fabric, Plan, ranks_text
from geartrain.perf.trace.log import Op

_NOTHING = torch.empty(0, device="meta")
_ROOTED = frozenset({"broadcast", "reduce", "gather", "scatter"})


def signature(call: Call) -> tuple[Any, ...]:
    """What all ranks must give alike: kind, reduction, root, and per item elements and type.

    `call.op` is the reduction's name here (`SimulatedGroup.launch` sees to it).
    """
    kind = call.kind
    root = call.root if kind in _ROOTED else None
    items: tuple[Any, ...]
    if kind == "all_to_all":
        items = tuple([item.gives[0].dtype if item.gives else None for item in call.items])
    elif kind == "scatter":
        items = tuple([(item.gets[0].numel(), item.gets[0].dtype) for item in call.items])
    elif kind == "all_gather":  # whose shares may differ, but not what ranks think of them
        items = tuple([(_common(item.gets), item.gives[0].dtype) for item in call.items])
    else:
        items = tuple([(item.gives[0].numel(), item.gives[0].dtype) for item in call.items])
    return (kind, call.op, root, items)


def _common(tensors: Sequence[Tensor]) -> int | tuple[int, ...]:
    """Elements of each, or of all where they are alike."""
    if isinstance(tensors, Alike):
        return tensors[0].numel()
    sizes = [tensor.numel() for tensor in tensors]
    return sizes[0] if len(set(sizes)) == 1 else tuple(sizes)


def nbytes(tensor: Tensor) -> int:
    """Bytes of its numbers; of a sparse one, of its indices and values."""
    if tensor.is_sparse:
        return int(tensor._indices().nbytes + tensor._values().nbytes)
    return tensor.numel() * tensor.element_size()


def signature_text(given: tuple[Any, ...]) -> str:
    """A signature in words, e.g. `all_reduce op=sum [4 x float32]`."""
    kind, op, root, items = given
    words = [kind]
    if op is not None:
        words.append(f"op={op}")
    if root is not None:
        words.append(f"root={root}")
    shown = [f"{i[0]} x {_dtype(i[1])}" if isinstance(i, tuple) else _dtype(i) for i in items[:4]]
    if shown:
        words.append("[" + ", ".join(shown) + (", ..." if len(items) > 4 else "") + "]")
    return " ".join(words)


def difference(given: tuple[Any, ...], expected: tuple[Any, ...]) -> str:
    """How a call of a collective differs from the one that it must match."""
    _, op, root, items = given
    _, other_op, other_root, others = expected
    if op != other_op:
        return f"uses a different reduction ({op}, not {other_op})"
    if root != other_root:
        return f"uses a different root (rank {root} of the group, not {other_root})"
    types, other_types = (sorted({_dtype(i[1] if isinstance(i, tuple) else i) for i in its}) for its in (items, others))
    if types != other_types:
        return (
            f"passes a different dtype ({', '.join(types)}, not {', '.join(other_types)}): a conversion or "
            "autocast that not all ranks have"
        )
    return ""


def _dtype(dtype: Any) -> str:
    return str(dtype).removeprefix("torch.")


class PeerLost(RuntimeError):
    """What an operation with a lost rank raises; a RuntimeError, as with gloo."""


class Rendezvous:
    """One collective, from its first rank's entry to its end. `refused` is the signature that did not fit."""

    __slots__ = ("calls", "channel", "done", "entrants", "ops", "plan", "refused", "sequence", "signature")

    def __init__(self, channel: Channel, sequence: int, given: tuple[Any, ...], size: int) -> None:
        self.channel, self.sequence, self.signature = channel, sequence, given
        self.refused: tuple[Any, ...] | None = None
        self.calls: list[Call | None] = [None] * channel.size
        self.ops: list[Op] = []
        self.entrants: list[int] = []  # group ranks, in the order of `ops`
        self.plan = channel.plan(given, size)
        self.done = Event(self._describe)

    def entered(self) -> list[int]:
        """Global ranks that have entered."""
        return [rank for rank, call in zip(self.channel.ranks, self.calls, strict=True) if call is not None]

    def missing(self) -> list[int]:
        """Global ranks that have not."""
        return [rank for rank, call in zip(self.channel.ranks, self.calls, strict=True) if call is None]

    def _describe(self) -> str:
        text = f"{self.signature[0]} #{self.sequence} of group {self.channel.name} ({format_size(self.ops[0].size)})"
        missing = self.missing()
        if missing:
            return f"{text}, entered by {ranks_text(self.entered())}, not by {ranks_text(missing)}"
        return f"{text}, entered by all, in flight"


class Message:
    """A posted send or receive. Ranks are group ranks; `peer` is None for a receive from any rank.

    With `take`, which gets what arrives, the buffer lies in another process, and what is sent is a copy already.
    """

    __slots__ = ("channel", "done", "matched", "me", "op", "peer", "sends", "tag", "take", "tensor")

    def __init__(
        self,
        channel: Channel,
        tensor: Tensor,
        sends: bool,
        me: int,
        peer: int | None,
        tag: int,
        op: Op,
        take: Callable[[Tensor], None] | None = None,
    ) -> None:
        self.channel, self.tensor, self.sends, self.take = channel, tensor, sends, take
        self.me, self.peer, self.tag, self.op = me, peer, tag, op
        self.matched = False
        self.done = Event(self._describe)

    def _describe(self) -> str:
        what = "send to" if self.sends else "recv from"
        who = "any rank" if self.peer is None else f"rank {self.channel.ranks[self.peer]}"
        state = "in flight" if self.matched else f"no matching {'recv' if self.sends else 'send'} is posted"
        return f"{what} {who}, tag {self.tag}, group {self.channel.name} ({format_size(self.op.size)}), {state}"


class Channel:
    """What the ranks of one group share: the collectives under way and the messages posted."""

    def __init__(self, fabric: Fabric, name: str, ranks: tuple[int, ...]) -> None:
        self.fabric, self.name, self.ranks, self.size = fabric, name, ranks, len(ranks)
        self.meetings: dict[int, Rendezvous] = {}
        self._plans: dict[tuple[Any, ...], Plan] = {}
        self._running: deque[Rendezvous] = deque()
        self._sends: dict[tuple[int, int], list[Message]] = {}
        self._recvs: dict[tuple[int, int], list[Message]] = {}
        self._lines: dict[tuple[int, int], deque[tuple[Message, Message]]] = {}
        self._joined: set[int] = set()
        self._gone: set[int] = set()
        self.made = Event(self._describe)

    def join(self, group_rank: int) -> Event:
        """A rank makes the group; what happens when all of its ranks have."""
        self._joined.add(group_rank)
        kernel = self.fabric.kernel
        if len(self._joined) == self.size:
            kernel.at(kernel.now, lambda: kernel.fire(self.made))  # not at once: all go on in the order of ranks
        return self.made

    def missing(self) -> list[int]:
        """Global ranks that have not made the group."""
        return [rank for position, rank in enumerate(self.ranks) if position not in self._joined]

    def _describe(self) -> str:
        return f"new_group for {ranks_text(self.ranks)}, not called by {ranks_text(self.missing())}"

    # --- collectives ------------------------------------------------------------------------------------------------

    def enter(self, group_rank: int, sequence: int, call: Call, op: Op) -> Rendezvous:
        """A rank enters its next collective.

        Raises CollectiveMismatch when it is not the one that the others entered.
        """
        given = signature(call)
        meeting = self.meetings.get(sequence)
        if meeting is None:
            meeting = self.meetings[sequence] = Rendezvous(self, sequence, given, op.size)
        elif given != meeting.signature:
            meeting.refused = given
            raise CollectiveMismatch(self._mismatch(meeting, group_rank, given), rank=self.ranks[group_rank])
        meeting.calls[group_rank] = call
        meeting.ops.append(op)
        meeting.entrants.append(group_rank)
        if self._gone:
            self._break(meeting.done)
        if len(meeting.ops) == self.size:
            del self.meetings[sequence]
            if call.kind == "all_to_all":
                self._exchange(meeting, group_rank)
            elif call.kind == "all_gather" or any(item.gives[0].is_sparse for item in call.items if item.gives):
                self._gather(meeting)
            last = max(op.posted for op in meeting.ops)
            self.fabric.kernel.at(last, lambda: self._complete(meeting))
        return meeting

    def _complete(self, meeting: Rendezvous) -> None:
        """The last rank has entered, by the virtual clock."""
        if self._gone:
            self._break(meeting.done)
            return
        self._running.append(meeting)
        if len(self._running) == 1:
            self._begin(meeting)

    def plan(self, given: tuple[Any, ...], size: int) -> Plan:
        """How a collective with this signature loads the network."""
        key = (given, size)
        plan = self._plans.get(key)
        if plan is None:
            kind, _, root, items = given
            dtype = (items[0][1] if isinstance(items[0], tuple) else items[0]) if items else None
            plan = self.fabric.plan(kind, self.ranks, size, dtype.itemsize if dtype else 1, root or 0)
            self._plans[key] = plan
        return plan

    def _begin(self, meeting: Rendezvous) -> None:
        kernel, plan = self.fabric.kernel, meeting.plan

        def transfer() -> None:
            if plan.busiest > 0.0:
                kernel.network.start(kernel.now, 1.0, plan.usage, lambda now: self._end(meeting))
            else:
                self._end(meeting)

        if plan.latency > 0.0:
            kernel.at(kernel.now + plan.latency, transfer)
        else:
            transfer()

    def _end(self, meeting: Rendezvous) -> None:
        kernel = self.fabric.kernel
        if meeting.done.error is not None:
            self._running.popleft()
            return
        calls = [call for call in meeting.calls if call is not None]
        numerics.perform(calls)
        for call in calls:
            if call.take is not None:
                call.items = []  # its tensors are lent, and the meeting may be remembered for a while
        for op in meeting.ops:
            op.done = kernel.now
        kernel.fire(meeting.done)
        self._running.popleft()
        if self._running:
            self._begin(self._running[0])

    def _gather(self, meeting: Rendezvous) -> None:
        """Where ranks give tensors of different sizes, as sparse ones do, the whole is known once all have entered."""
        shares = [sum(nbytes(item.gives[0]) for item in call.items) for call in meeting.calls if call is not None]
        if len(set(shares)) > 1 or meeting.signature[0] == "all_reduce":
            meeting.plan = self.fabric.plan("all_gather", self.ranks, sum(shares), 1, 0)
            for op, group_rank in zip(meeting.ops, meeting.entrants, strict=True):
                op.nbytes, op.messages = meeting.plan.sent[group_rank]

    def _exchange(self, meeting: Rendezvous, last: int) -> None:
        """In a complete exchange every pair of ranks has a size of its own, known once all have entered."""
        calls = [call for call in meeting.calls if call is not None]
        self._check_shares(meeting, calls, last)
        shares = [
            [sum(item.gives[receiver].nbytes for item in call.items) for receiver in range(self.size)] for call in calls
        ]
        if len({share for row in shares for share in row}) > 1:
            meeting.plan = self.fabric.exchange_plan(self.ranks, shares)
            for op, group_rank in zip(meeting.ops, meeting.entrants, strict=True):
                op.nbytes, op.messages = meeting.plan.sent[group_rank]

    def _check_shares(self, meeting: Rendezvous, calls: list[Call], last: int) -> None:
        for receiver, call in enumerate(calls):
            for position, item in enumerate(call.items):
                for sender, (got, other) in enumerate(zip(item.gets, calls, strict=True)):
                    given = other.items[position].gives[receiver]
                    if given.numel() != got.numel():
                        raise CollectiveMismatch(
                            f"all_to_all #{meeting.sequence} of group {self.name}: the shares do not fit\n"
                            f"  rank {self.ranks[sender]} sends {given.numel()} elements to rank "
                            f"{self.ranks[receiver]}, which makes room for {got.numel()}\n"
                            "  expected: what a rank sends to another is as long as the other's part for it",
                            rank=self.ranks[last],
                        )

    def _mismatch(self, meeting: Rendezvous, group_rank: int, given: tuple[Any, ...]) -> str:
        return (
            f"collective #{meeting.sequence} of group {self.name} is not the same call on all ranks\n"
            f"  {ranks_text(meeting.entered())} entered: {signature_text(meeting.signature)}\n"
            f"  rank {self.ranks[group_rank]} entered: {signature_text(given)}\n"
            "  expected: the same call, reduction, root, number of elements and type on every rank, in the same order"
        )

    # --- messages ---------------------------------------------------------------------------------------------------

    def post(self, message: Message) -> None:
        """Post a send or receive; starts the transfer when its other end is there (first posted, first matched)."""
        if message.peer in self._gone:
            self._break(message.done)
            return
        here, there = (self._sends, self._recvs) if message.sends else (self._recvs, self._sends)
        place = (message.peer if message.sends and message.peer is not None else message.me, message.tag)
        waiting = there.get(place)
        for position, other in enumerate(waiting or ()):
            if _fits(message, other):
                assert waiting is not None
                del waiting[position]
                self._match(*((message, other) if message.sends else (other, message)))
                return
        here.setdefault(place, []).append(message)

    def _match(self, send: Message, recv: Message) -> None:
        if send.tensor.numel() > recv.tensor.numel() or send.tensor.dtype != recv.tensor.dtype:
            raise CollectiveMismatch(
                f"a message does not fit the buffer it is received into (group {self.name}, tag {send.tag})\n"
                f"  rank {self.ranks[send.me]} sends {send.tensor.numel()} x {_dtype(send.tensor.dtype)}\n"
                f"  rank {self.ranks[recv.me]} receives into {recv.tensor.numel()} x {_dtype(recv.tensor.dtype)}\n"
                "  expected: the same type at both ends, and a buffer that the whole message fits into",
                rank=self.ranks[recv.me],
            )
        fabric = self.fabric
        fabric.num_messages += 1
        send.matched = recv.matched = True
        recv.peer = send.me
        key = (self.name, "p", fabric.num_messages)
        peers = (self.ranks[send.me], self.ranks[recv.me])
        for message in (send, recv):
            message.op.key, message.op.peers = key, peers
        line = self._lines.setdefault((send.me, recv.me), deque())
        line.append((send, recv))
        if len(line) == 1:
            self._transfer(line)

    def _transfer(self, line: deque[tuple[Message, Message]]) -> None:
        send, recv = line[0]
        kernel = self.fabric.kernel
        route = self.fabric.placement.route(self.ranks[send.me], self.ranks[recv.me])

        def left(now: float) -> None:
            if send.done.error is not None:
                return
            send.op.done = kernel.now
            kernel.fire(send.done)
            data = send.tensor if route.latency <= 0.0 or send.take is not None else _snapshot(send.tensor)
            if send.take is not None:
                send.tensor = _NOTHING  # it is lent
            kernel.at(kernel.now + route.latency, lambda: self._arrive(recv, data))
            line.popleft()
            if line:
                self._transfer(line)

        def leave() -> None:
            kernel.network.start(kernel.now, float(send.op.size), route.links, left)

        if route.sending > 0.0:
            kernel.at(kernel.now + route.sending, leave)
        else:
            leave()

    # --- lost ranks -------------------------------------------------------------------------------------------------

    def lose(self, rank: int) -> None:
        """A rank is gone: what the others do with it breaks. Receives from any rank go on, as gloo's do."""
        if rank not in self.ranks:
            return
        gone = self.ranks.index(rank)
        self._gone.add(gone)
        for meeting in (*self.meetings.values(), *self._running):
            self._break(meeting.done)
        for waiting in (*self._sends.values(), *self._recvs.values()):
            for message in [one for one in waiting if gone in (one.me, one.peer)]:
                waiting.remove(message)
                self._break(message.done)
        for pair in [pair for pair in self._lines if gone in pair]:
            for message in (end for both in self._lines.pop(pair) for end in both):
                self._break(message.done)

    def _break(self, event: Event) -> None:
        """The event will not happen; who waits for it hears so when the loss is known."""
        if event.error is None and not event.done:
            names = ranks_text([self.ranks[rank] for rank in self._gone])
            event.error = PeerLost(f"connection closed by peer: {names} of group {self.name} lost")
            kernel = self.fabric.kernel
            kernel.at(max(kernel.now, self.fabric.known_at), lambda: kernel.fire(event))

    def _arrive(self, recv: Message, data: Tensor) -> None:
        kernel = self.fabric.kernel
        if recv.take is not None:
            recv.take(data)
        else:
            with torch.no_grad(), without_dispatch():
                numerics.copy(recv.tensor, data)
        recv.op.done = kernel.now
        kernel.fire(recv.done)


def _fits(message: Message, other: Message) -> bool:
    """Whether two posted ends (same destination and tag) are of one message."""
    if message.sends:
        return other.peer is None or other.peer == message.me
    return message.peer is None or message.peer == other.me


def _snapshot(tensor: Tensor) -> Tensor:
    """The data as it is now: the sender may change its tensor once the send is done."""
    if tensor.is_meta:
        return tensor
    with torch.no_grad(), without_dispatch():
        return tensor.data.clone()
