"""The process group of one round of an elastic job.

A ring would cost a round trip per node, so members send to each other directly. The first worker of each node, its
leader, reduces and forwards for the others, so that a tensor crosses a node's link once however many workers it has.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Generator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from typing import Any

import numpy as np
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
from geartrain.network.chunks import MAX_REDUNDANT_BYTES
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

_COLLECTIVES = ("all_reduce", "all_gather", "all_to_all", "broadcast", "barrier")
_REDUCTIONS: Mapping[str, np.ufunc] = {"sum": np.add, "max": np.maximum, "min": np.minimum}

_MAX_UNACKNOWLEDGED_BYTES = 2**20  # the root of a larger broadcast waits for its receivers
_FIRST_TAG_OF_SECOND_GROUP = -(2**62)

_Phases = Generator[Sequence[Future[Any]], None, None]
"""An operation, which yields the transfers that it has to wait for."""

_operation_numbers = itertools.count()


class ElasticGroup(PythonProcessGroup):
    """Runs collectives over `channel`. They overlap, and all members get bitwise equal results.

    An operation copies its inputs to CPU memory when it is called, and writes its outputs when the caller waits for it.
    Both happen on the caller's thread and current stream. An operation that fails leaves its outputs unchanged.

    Args:
        first_tag: Each collective takes the next lower tag. The tags from 0 up are for `send` and `recv`.
    """

    def __init__(self, channel: Channel, recorder: RankLogRecorder, first_tag: int = -1) -> None:
        super().__init__(channel.rank, channel.size)
        self.channel = channel
        self._recorder = recorder
        self._executor = ThreadPoolExecutor(1, "elastic collectives")
        self._tags = itertools.count(first_tag, -1)
        self._second: ElasticGroup | None = None
        self._is_closed = False

        self._leader_of = [channel.nodes.index(node) for node in channel.nodes]
        self._leader = self._leader_of[channel.rank]
        self._leaders = sorted(set(self._leader_of))
        self._other_leaders = [rank for rank in self._leaders if rank != self._leader]
        self._peers = [rank for rank in range(channel.size) if rank != channel.rank]
        self._siblings = [rank for rank in self._peers if self._leader_of[rank] == self._leader]

        # PyTorch's functions want a global rank for each member. Those of the others are made up.
        ranks = [dist.get_world_size() + position for position in range(channel.size)]
        ranks[channel.rank] = dist.get_rank()
        # PyTorch keeps an entry for every name that it has seen, so a counter would leak memory in each round.
        add_group_to_world(self, f"elastic-{id(self)}", "gloo", ranks)

    @property
    def second(self) -> ElasticGroup:
        """A group on the same channel whose collectives need no common order with this one's. It closes with it."""
        if self._second is None:
            self._second = ElasticGroup(self.channel, self._recorder, _FIRST_TAG_OF_SECOND_GROUP)
        return self._second

    @property
    def error(self) -> str | None:
        """Why the operations fail, or None while the group is usable."""
        return self.channel.error

    @property
    def is_aborted_externally(self) -> bool:
        """Whether the operations fail for another reason than an error that one of them has raised on this worker."""
        return self.channel.error is not None and not self.channel.is_error_local

    def abort(self, reason: str = "the round was aborted") -> None:
        """Make all members' operations raise `RuntimeError`. Any thread or signal handler may call it."""
        self.channel.abort(reason)

    def close(self) -> None:
        """Release the group. Unless it was aborted, the other members still get what this one has sent."""
        if self._is_closed:
            return
        self._is_closed = True
        self.channel.close()
        self._executor.shutdown()
        if self._second is not None:
            self._second.close()
        with suppress(ValueError):  # the script may have destroyed all groups
            dist.destroy_process_group(self)

    def launch(self, call: CollectiveCall, forward: ForwardCollectiveFn) -> dist.Work:
        if call.kind not in _COLLECTIVES:
            raise StrategyError(f"an elastic job cannot run a {call.kind}; use one of {', '.join(_COLLECTIVES)}")
        if call.kind == "all_reduce" and reduce_op_name(call.op) not in _REDUCTIONS:
            raise StrategyError(
                f"an elastic job cannot all-reduce with {reduce_op_name(call.op)}; use one of {', '.join(_REDUCTIONS)}"
            )
        work = self._new_work(call.kind)
        if call.kind == "barrier":
            nothing = [torch.empty(0, device="cpu")] * self.group_size
            return work.start([self._all_to_all(work, next(self._tags), nothing, nothing)])
        return work.start([self._collective(work, call, item) for item in call.items])

    def post_send(self, tensor: Tensor, destination: int, tag: int) -> dist.Work:
        _check_tag(tag)
        work = self._new_work("transfer")

        def send() -> _Phases:
            yield [work.send(destination, tag, to_message(tensor))]

        return work.start([send()])

    def post_recv(self, tensor: Tensor, source: int | None, tag: int) -> dist.Work:
        _check_tag(tag)
        if source is None:
            raise StrategyError("an elastic job cannot receive from any rank; name the sender")
        work = self._new_work("transfer")

        def receive() -> _Phases:
            message = self._receive(source, tag, tensor.nbytes)
            yield [message]
            work.set_output(tensor, [message.result()])

        return work.start([receive()])

    def _receive(self, peer: int, tag: int, size: int) -> Future[memoryview]:
        return self.channel.receive(peer, tag, size, exact=True)

    def _new_work(self, kind: str) -> _ElasticWork:
        return _ElasticWork(self.channel, self._executor, self._recorder, kind)

    def _collective(self, work: _ElasticWork, call: CollectiveCall, item: CollectiveBuffers) -> _Phases:
        tag = next(self._tags)
        work.op.size += sum(tensor.nbytes for tensor in item.outputs)
        if call.kind == "all_reduce":
            return self._all_reduce(work, tag, item.inputs[0], _REDUCTIONS[reduce_op_name(call.op)])
        if call.kind == "broadcast":
            return self._broadcast(work, tag, item.inputs[0], {call.root: item.outputs[0]})
        if call.kind == "all_gather":
            return self._broadcast(work, tag, item.inputs[0], dict(enumerate(item.outputs)))
        return self._all_to_all(work, tag, item.inputs, item.outputs)

    def _all_reduce(self, work: _ElasticWork, tag: int, tensor: Tensor, reduction: np.ufunc) -> _Phases:
        if self.group_size == 1:
            return
        dtype = tensor.dtype
        data = to_message(tensor)
        size = len(data)
        if self.group_rank != self._leader:
            work.send(self._leader, tag, data)
            result = self._receive(self._leader, tag, size)
            yield [result]
            work.set_output(tensor, [result.result()])
            return

        if self._siblings:
            parts = yield from self._gather(tag, data, dict.fromkeys(self._siblings, size))
            data = _reduce(parts, dtype, reduction)
        if size * (len(self._leaders) - 2) <= MAX_REDUNDANT_BYTES:
            # Each leader reduces the whole tensor. Between two nodes, that costs no additional bytes.
            for peer in self._other_leaders:
                work.send(peer, tag, data)
            parts = yield from self._gather(tag, data, dict.fromkeys(self._other_leaders, size))
            pieces = [_reduce(parts, dtype, reduction)]
        else:
            shards = dict(zip(self._leaders, _split(data, dtype, len(self._leaders)), strict=True))
            sizes = {peer: len(shards[peer]) for peer in self._other_leaders}
            for peer in self._other_leaders:
                work.send(peer, tag, shards[peer])
            own = shards[self.group_rank]
            parts = yield from self._gather(tag, own, dict.fromkeys(self._other_leaders, len(own)))
            own = _reduce(parts, dtype, reduction)
            del data, shards, parts  # free them before the second phase allocates
            for peer in self._other_leaders:
                work.send(peer, tag, own)
            pieces = yield from self._gather(tag, own, sizes)
        if self._siblings:
            pieces = [_concatenate(pieces)]
            for peer in self._siblings:
                work.send(peer, tag, pieces[0])
        work.set_output(tensor, pieces)

    def _gather(
        self, tag: int, own: memoryview, sizes: Mapping[int, int]
    ) -> Generator[Sequence[Future[Any]], None, list[memoryview]]:
        """Return `own` and a message from each rank in `sizes`, in the order of the ranks."""
        futures = {peer: self._receive(peer, tag, size) for peer, size in sizes.items()}
        yield list(futures.values())
        messages = {peer: future.result() for peer, future in futures.items()}
        messages[self.group_rank] = own
        return [messages[rank] for rank in sorted(messages)]

    def _broadcast(self, work: _ElasticWork, tag: int, tensor: Tensor, outputs: Mapping[int, Tensor]) -> _Phases:
        """Broadcast `tensor` from each rank in `outputs`. With all ranks, that is an all-gather."""
        if self.group_rank in outputs:
            data = to_message(tensor)
            sends = [work.send(peer, tag, data) for peer in self._siblings + self._other_leaders]
            work.set_output(outputs[self.group_rank], [data])
            if len(outputs) == 1 and len(data) > _MAX_UNACKNOWLEDGED_BYTES:
                yield sends  # nothing else keeps a root from queueing copies faster than they are delivered
        is_leader = self.group_rank == self._leader
        local_roots = [root for root in outputs if root in self._siblings]
        remote_roots = [root for root in outputs if self._leader_of[root] != self._leader]
        # A leader sends its own tensor before those that it forwards, so the receives are posted in that order.
        messages = {root: self._receive(root, tag, outputs[root].nbytes) for root in local_roots}
        for root in remote_roots:
            source = root if is_leader else self._leader
            messages[root] = self._receive(source, tag, outputs[root].nbytes)
        yield list(messages.values())
        if is_leader:
            for root, peer in itertools.product(remote_roots, self._siblings):
                work.send(peer, tag, messages[root].result())
        for root, message in messages.items():
            work.set_output(outputs[root], [message.result()])

    def _all_to_all(self, work: _ElasticWork, tag: int, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> _Phases:
        for peer in self._peers:
            work.send(peer, tag, to_message(inputs[peer]))
        sizes = {peer: outputs[peer].nbytes for peer in self._peers}
        messages = yield from self._gather(tag, to_message(inputs[self.group_rank]), sizes)
        for output, message in zip(outputs, messages, strict=True):
            work.set_output(output, [message])


class _ElasticWork(dist.Work):
    """An operation of an `ElasticGroup`. Its first phase runs on the caller's thread, and later ones on `executor`.

    Attributes:
        op: Its entry in the rank's log. That names no peer, because the logs of other nodes are not available.
    """

    def __init__(self, channel: Channel, executor: ThreadPoolExecutor, recorder: RankLogRecorder, kind: str) -> None:
        super().__init__()
        rank = recorder.log.rank
        key = (f"elastic job of rank {rank}", "c", next(_operation_numbers))
        self.op = CommOp(key, kind, 0, 0, recorder.now(), recorder.task_name, (rank,), 0)
        self.channel = channel
        self._executor = executor
        self._recorder = recorder
        self._outcomes: list[Future[None]] = []
        self._outputs: list[tuple[Tensor, Sequence[memoryview]]] = []
        self._finished_count = itertools.count(1)
        if recorder.recording:
            recorder.spill_if_due()
            recorder.log.ops.append(self.op)

    def start(self, operations: Sequence[_Phases]) -> _ElasticWork:
        """Start one operation for each tensor of the call."""
        self._outcomes = [Future() for _ in operations]
        for phases, outcome in zip(operations, self._outcomes, strict=True):
            self._advance(phases, outcome)
        return self

    def send(self, peer: int, tag: int, data: memoryview) -> Future[None]:
        """Send `data`, and count it in the log."""
        self.op.nbytes += len(data)
        self.op.messages += 1
        return self.channel.send(peer, tag, data)

    def set_output(self, tensor: Tensor, pieces: Sequence[memoryview]) -> None:
        """Have `wait` write the concatenation of `pieces` to `tensor`."""
        self._outputs.append((tensor, pieces))

    def wait(self, timeout: timedelta | None = None) -> bool:
        with self._recorder.record_blocked_time(self.op.kind, self.op.key):
            for outcome in self._outcomes:
                outcome.result()
        while self._outputs:
            tensor, pieces = self._outputs.pop()
            tensor.detach().copy_(from_message(_concatenate(pieces), tensor.dtype, tensor.shape))
        return True

    def is_completed(self) -> bool:
        return all(outcome.done() for outcome in self._outcomes)

    def _advance(self, phases: _Phases, outcome: Future[None]) -> None:
        """Run the next phase, and arrange for the one after it."""
        try:
            if self.channel.error is not None:  # a transfer fails only together with its channel
                raise RuntimeError(self.channel.error)
            awaited = next(phases)
            while not awaited:
                awaited = next(phases)
        except StopIteration:
            self._finish(outcome, None)
            return
        except Exception as error:
            self._finish(outcome, error)
            return

        total = len(awaited)
        done_count = itertools.count(1)

        def on_done(_: Future[Any]) -> None:
            if next(done_count) < total:
                return
            try:
                self._executor.submit(self._advance, phases, outcome)
            except RuntimeError as error:  # the group is closed, or the interpreter is exiting
                self._finish(outcome, error)

        for future in awaited:
            future.add_done_callback(on_done)

    def _finish(self, outcome: Future[None], error: Exception | None) -> None:
        if next(self._finished_count) == len(self._outcomes):
            self.op.done = self._recorder.now()
        if error is None:
            outcome.set_result(None)
        else:
            self.channel.abort(str(error), is_local=True)  # does nothing if an earlier abort has caused the error
            outcome.set_exception(error)


def _check_tag(tag: int) -> None:
    if tag < 0:
        raise StrategyError(f"invalid tag {tag}; use 0 or more")


def to_message(tensor: Tensor) -> memoryview:
    """Return a copy of a dense tensor's bytes. A chunk may be sent again after the caller has changed the tensor."""
    copy = torch.empty(tensor.numel(), dtype=tensor.dtype, device="cpu")
    copy.view(tensor.shape).copy_(tensor.detach())
    return _view_as_bytes(copy)


def from_message(message: memoryview, dtype: torch.dtype, shape: Sequence[int]) -> Tensor:
    """Invert `to_message`, without a copy. Raises `RuntimeError` if the size does not fit."""
    expected = math.prod(shape) * dtype.itemsize
    if len(message) != expected:
        raise RuntimeError(f"a peer sent {len(message)} bytes; expected {expected}")
    return _view_as_tensor(message, dtype).view(shape)


def _view_as_bytes(tensor: Tensor) -> memoryview:
    if tensor.numel() == 0:
        return memoryview(b"")
    return tensor.view(torch.uint8).numpy().data


def _view_as_tensor(data: memoryview, dtype: torch.dtype) -> Tensor:
    if len(data) == 0:
        return torch.empty(0, dtype=dtype, device="cpu")
    return torch.frombuffer(data, dtype=dtype)


def _concatenate(pieces: Sequence[memoryview]) -> memoryview:
    if len(pieces) == 1:
        return pieces[0]
    return np.concatenate([np.asarray(piece) for piece in pieces]).data


def _split(data: memoryview, dtype: torch.dtype, count: int) -> list[memoryview]:
    size = math.ceil(len(data) // dtype.itemsize / count) * dtype.itemsize
    return [data[index * size : (index + 1) * size] for index in range(count)]


def _reduce(parts: Sequence[memoryview], dtype: torch.dtype, reduction: np.ufunc) -> memoryview:
    """Reduce element by element in the given order, which IEEE arithmetic makes reproducible on other processors.

    NumPy does the arithmetic, because PyTorch has none for most unsigned types.
    """
    if len(parts) == 1:
        return parts[0]
    accumulator_dtype = dtype
    if dtype.is_floating_point and dtype.itemsize < 4:
        accumulator_dtype = torch.float32
    arrays = (_view_as_tensor(part, dtype).to(accumulator_dtype).numpy() for part in parts)
    with np.errstate(all="ignore"):  # the protocol reports non-finite updates
        total = reduction(next(arrays), next(arrays))
        for array in arrays:
            reduction(total, array, out=total)
    return _view_as_bytes(torch.from_numpy(total).to(dtype))
