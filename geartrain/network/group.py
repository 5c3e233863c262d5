"""The process group of elastic and fixed jobs, which runs on a channel and opens no socket of its own."""

from __future__ import annotations

import itertools
import threading
from collections import deque
from collections.abc import Sequence
from concurrent.futures import Future
from contextlib import suppress
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import add_group_to_world
from geartrain.common.torch_compat.process_groups import (
    CollectiveBuffers,
    CollectiveCall,
    ForwardCollectiveFn,
    PythonProcessGroup,
    reduce_op_name,
)
from geartrain.core.trace.rank_log import CommOp
from geartrain.network.channel import Channel
from geartrain.network.collectives import GroupLayout, TensorCollective
from geartrain.network.mailbox import Mailbox, channel_tag
from geartrain.network.operation import ChannelWork, Phases
from geartrain.network.tensor_bytes import REDUCTIONS, to_message, write_messages
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

MAX_OPEN_COLLECTIVES = 1024
"""One more waits for the oldest. They take turns with this many tags, because a channel keeps a counter for each."""

_operation_numbers = itertools.count()


class ChannelGroup(PythonProcessGroup):
    """Runs gloo's operations on tensors of any device. They overlap, and all members get bitwise equal results.

    An operation copies its inputs to CPU memory when it is called, on the caller's current stream. If one fails or
    times out, so do all others on the channel, on every member. Creating a group does not communicate.

    Args:
        name: The same on all members. Two groups with the same members need different names.
        ranks: The members' positions in the channel. By default, all are members.
        timeout: For `wait`. By default, there is none.
    """

    def __init__(
        self, mailbox: Mailbox, name: str, ranks: Sequence[int] | None = None, timeout: timedelta | None = None
    ) -> None:
        channel = mailbox.channel
        positions = tuple(map(int, range(channel.size) if ranks is None else ranks))
        super().__init__(positions.index(channel.rank), len(positions))
        self.channel = channel
        self._mailbox = mailbox
        self._key = channel_tag(str(name), positions)
        self._timeout = timeout
        self._layout = GroupLayout(self.group_rank, positions, [channel.nodes[position] for position in positions])
        self._slots = itertools.cycle(range(MAX_OPEN_COLLECTIVES))
        self._open_collectives = deque[Future[None]]()
        self._launch_lock = threading.Lock()

    @property
    def _device_types(self) -> list[torch.device]:
        """PyTorch puts pickled objects on this device."""
        return [torch.device("cpu")]

    def abort(self, reason: str = "the group was aborted") -> None:
        """Make all members' operations raise `RuntimeError`. Any thread or signal handler may call it."""
        self.channel.abort(reason)

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout

    def launch(self, call: CollectiveCall, forward: ForwardCollectiveFn) -> dist.Work:
        reduction = "sum" if call.op is None else reduce_op_name(call.op)
        if reduction not in REDUCTIONS:
            raise StrategyError(f"a pool cannot reduce with {reduction}; use one of {', '.join(REDUCTIONS)}")
        is_sparse = any(tensor.is_sparse for item in call.items for tensor in item.inputs)
        if is_sparse and (call.kind, reduction) != ("all_reduce", "sum"):
            raise StrategyError("a pool can only sum sparse tensors, with all_reduce; make them dense")
        items = [CollectiveBuffers((), ())] if call.kind == "barrier" else call.items
        work = self._new_work(call.kind, [tensor for item in items for tensor in item.outputs])
        work.expect(len(items))
        with self._launch_lock:
            for item in items:
                unfinished = self._open_collectives
                while unfinished and (unfinished[0].done() or len(unfinished) == MAX_OPEN_COLLECTIVES):
                    unfinished.popleft().result()
                tag = channel_tag(self._key, "collective", next(self._slots))
                collective = TensorCollective(self._mailbox, self._layout, tag, work)
                phases = self._choose_algorithm(collective, call, item, reduction)
                unfinished.append(Future())
                work.run(phases, unfinished[-1])
        return work

    def post_send(self, tensor: Tensor, destination: int, tag: int) -> dist.Work:
        work = self._new_work("send", [])

        def send() -> Phases:
            data = to_message(tensor)
            work.on_send(len(data))
            sent = self._mailbox.post(self._layout.positions[destination], self._message_tag(tag), data)
            if not self._mailbox.has_room_for(sent, len(data)):
                yield [sent]

        work.expect(1)
        work.run(send())
        return work

    def post_recv(self, tensor: Tensor, source: int | None, tag: int) -> dist.Work:
        work = self._new_work("recv", [tensor])
        positions = self._layout.positions

        def receive() -> Phases:
            if source is None:
                peers = [positions[peer] for peer in self._layout.peers]
                first = self._mailbox.receive_from_any(peers, self._message_tag(tag), tensor.nbytes)
                yield [first]
                sender, message = first.result()
            else:
                sender = positions[source]
                message = self._mailbox.receive(sender, self._message_tag(tag), tensor.nbytes)
            yield [message]
            work.source = positions.index(sender)
            work.add_write(write_messages, tensor, [message.result()])

        work.expect(1)
        work.run(receive())
        return work

    def _message_tag(self, tag: int) -> int:
        return channel_tag(self._key, "message", int(tag))

    def _new_work(self, kind: str, outputs: Sequence[Tensor]) -> ChannelWork:
        return ChannelWork(self._mailbox, kind, outputs, self._timeout, writes_in_wait=False)

    def _choose_algorithm(
        self, collective: TensorCollective, call: CollectiveCall, item: CollectiveBuffers, reduction: str
    ) -> Phases:
        inputs, outputs = item.inputs, item.outputs
        match call.kind:
            case "all_reduce" if inputs[0].is_sparse:
                return collective.sum_sparse(inputs[0])
            case "all_reduce":
                return collective.all_reduce(inputs[0], reduction)
            case "broadcast":
                return collective.broadcast(inputs[0], {call.root: outputs[0]})
            case "all_gather":
                return collective.broadcast(inputs[0], dict(enumerate(outputs)))
            case "reduce":
                return collective.reduce(inputs[0], call.root, reduction)
            case "gather":
                return collective.gather(inputs[0], outputs, call.root)
            case "scatter":
                return collective.scatter(inputs, outputs[0], call.root)
            case "reduce_scatter":
                return collective.reduce_scatter(inputs, outputs[0], reduction)
            case "all_to_all":
                return collective.all_to_all(inputs, outputs)
            case _:
                return collective.barrier(list(self._open_collectives))


class ElasticGroup(ChannelGroup):
    """The group of one round of an elastic job. It owns `channel`, and logs its operations.

    An operation writes its outputs only when the caller waits for it, on the caller's thread. So a round that is given
    up cannot change the state that the node has restored.
    """

    def __init__(self, channel: Channel, recorder: RankLogRecorder, first: ElasticGroup | None = None) -> None:
        if first is None:
            super().__init__(Mailbox(channel), "first")
        else:
            super().__init__(first._mailbox, "second")
        self._recorder = recorder
        self._second: ElasticGroup | None = None
        self._is_closed = False

        # PyTorch's functions want a global rank for each member. Those of the others are made up.
        ranks = [dist.get_world_size() + position for position in range(channel.size)]
        ranks[channel.rank] = dist.get_rank()
        # PyTorch keeps an entry for every name that it has seen, so a counter would leak memory in each round.
        add_group_to_world(self, f"elastic-{id(self)}", "gloo", ranks)

    @property
    def second(self) -> ElasticGroup:
        """A group on the same channel whose collectives need no common order with this one's. It closes with it."""
        if self._second is None:
            self._second = ElasticGroup(self.channel, self._recorder, self)
        return self._second

    @property
    def error(self) -> str | None:
        """Why the operations fail, or None while the group is usable."""
        return self.channel.error

    @property
    def is_aborted_externally(self) -> bool:
        """Whether the operations fail for another reason than an error that one of them has raised on this worker."""
        return self.channel.error is not None and not self.channel.is_error_local

    def close(self) -> None:
        """Release the group. Unless it was aborted, the other members still get what this one has sent."""
        if self._is_closed:
            return
        self._is_closed = True
        self._mailbox.close()
        if self._second is not None:
            self._second.close()
        with suppress(ValueError):  # the script may have destroyed all groups
            dist.destroy_process_group(self)

    def _new_work(self, kind: str, outputs: Sequence[Tensor]) -> ChannelWork:
        return _LoggedWork(self._mailbox, kind, outputs, self._recorder)


class _LoggedWork(ChannelWork):
    """An operation of an `ElasticGroup`. Its entry in the log names no peer, as other nodes' logs are not available."""

    def __init__(self, mailbox: Mailbox, kind: str, outputs: Sequence[Tensor], recorder: RankLogRecorder) -> None:
        super().__init__(mailbox, kind, outputs, timeout=None, writes_in_wait=True)
        rank = recorder.log.rank
        key = (f"elastic job of rank {rank}", "c", next(_operation_numbers))
        if kind in ("send", "recv"):
            kind, outputs = "transfer", ()
        size = sum(tensor.numel() * tensor.element_size() for tensor in outputs)
        op = self.op = CommOp(key, kind, 0, 0, recorder.now(), recorder.task_name, (rank,), size)
        self._recorder = recorder
        self.done.add_done_callback(lambda _: setattr(op, "done", recorder.now()))
        if recorder.recording:
            recorder.spill_if_due()
            recorder.log.ops.append(op)

    def on_send(self, size: int) -> None:
        self.op.nbytes += size
        self.op.messages += 1

    def wait(self, timeout: timedelta | None = None) -> bool:
        with self._recorder.record_blocked_time(self.op.kind, self.op.key):
            self.done.result()
        return super().wait()
