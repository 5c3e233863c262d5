"""The process group of a quorum's members. Its operations raise `RuntimeError` soon after a member is lost."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import add_group_to_world
from geartrain.common.torch_compat.process_groups import (
    CollectiveCall,
    ForwardCollectiveFn,
    PythonProcessGroup,
    reduce_op_name,
)
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.quorum.links import Links, from_message, to_message
from geartrain.training.trace.rank_log import CommOp

STATE_TAG = 0
"""The tag of the messages on a group's `Links` that carry the state to a worker that was away."""

_COLLECTIVE_TAG = 1
_FIRST_USER_TAG = 2

_REDUCTIONS: Mapping[str, Callable[..., Tensor]] = {"sum": torch.add, "max": torch.maximum, "min": torch.minimum}

_group_numbers = itertools.count()
_operation_numbers = itertools.count()


class QuorumGroup(PythonProcessGroup):
    """Runs collectives over `links`, one after the other in a thread. All members get bitwise equal results.

    Tensors on a GPU are copied to the host when an operation starts, and back when the caller waits for it.

    Attributes:
        links: The connections to the other members.
    """

    def __init__(self, links: Links, rank: int, size: int, recorder: RankLogRecorder) -> None:
        super().__init__(rank, size)
        self.links = links
        self._recorder = recorder
        self._executor = ThreadPoolExecutor(1, "quorum collectives")
        # PyTorch's functions want a global rank for each member. Those of the others are made up, and name nobody.
        ranks = [dist.get_world_size() + position for position in range(size)]
        ranks[rank] = dist.get_rank()
        add_group_to_world(self, f"quorum-{next(_group_numbers)}", "gloo", ranks)

    def close(self) -> None:
        """Fail the pending operations, and return once none of them writes to its tensors any more."""
        self.links.close()
        self._executor.shutdown()
        if dist.is_initialized():  # otherwise the script has destroyed all groups
            dist.destroy_process_group(self)

    def launch(self, call: CollectiveCall, forward: ForwardCollectiveFn) -> dist.Work:
        if call.kind not in ("all_reduce", "all_gather", "all_to_all", "broadcast", "barrier"):
            raise StrategyError(f"the members of a quorum cannot run a {call.kind}")
        if call.kind == "all_reduce" and reduce_op_name(call.op) not in _REDUCTIONS:
            raise StrategyError(f"an all-reduce of a quorum takes one of {', '.join(_REDUCTIONS)}")
        work = _QuorumWork(self._recorder, call.kind)
        steps: list[Callable[[], None]] = []
        for item in call.items:
            if call.kind == "all_reduce":
                tensor = work.stage(item.inputs[0], keeps_values=True)
                steps.append(partial(self._all_reduce, work, tensor, _REDUCTIONS[reduce_op_name(call.op)]))
            elif call.kind == "broadcast":
                tensor = work.stage(item.inputs[0], keeps_values=True)
                steps.append(partial(self._broadcast, work, tensor, call.root))
            else:
                inputs = [to_message(tensor) for tensor in item.inputs]
                outputs = [work.stage(tensor) for tensor in item.outputs]
                function = self._all_gather if call.kind == "all_gather" else self._all_to_all
                steps.append(partial(function, work, inputs, outputs))
        if call.kind == "barrier":
            nothing = [torch.empty(0, dtype=torch.uint8, device="cpu")] * self.group_size
            steps.append(partial(self._all_to_all, work, nothing, nothing))
        work.follow(self._executor.submit(self._run, work, steps))
        return work

    def post_send(self, tensor: Tensor, destination: int, tag: int) -> dist.Work:
        work = _QuorumWork(self._recorder, "transfer")
        work.follow(self._send(work, destination, to_message(tensor), _FIRST_USER_TAG + tag))
        return work

    def post_recv(self, tensor: Tensor, source: int | None, tag: int) -> dist.Work:
        if source is None:
            raise StrategyError("the members of a quorum cannot receive from any rank; name the sender")
        work = _QuorumWork(self._recorder, "transfer")
        work.follow(self.links.receive(source, _FIRST_USER_TAG + tag), receiver=tensor)
        return work

    @torch.no_grad()
    def _run(self, work: _QuorumWork, steps: Sequence[Callable[[], None]]) -> None:
        try:
            for step in steps:
                step()
            for future in work.sends:  # the caller may change its tensors next
                future.result()
        except Exception as error:
            self.links.abort(str(error))  # the others are waiting for this member
            raise

    def _send(self, work: _QuorumWork, peer: int, message: Tensor, tag: int = _COLLECTIVE_TAG) -> Future[Tensor]:
        work.op.nbytes += message.numel()
        work.op.messages += 1
        future = self.links.send(peer, tag, message)
        work.sends.append(future)
        return future

    def _receive_like(self, peer: int, like: Tensor) -> Tensor:
        return from_message(self.links.receive(peer, _COLLECTIVE_TAG).result(), like.dtype, like.shape)

    # The ranks of a host are adjacent, so a ring crosses each host's link only once.

    def _all_reduce(self, work: _QuorumWork, tensor: Tensor, reduce: Callable[..., Tensor]) -> None:
        rank = self.group_rank
        size = self.group_size
        chunks = tensor.view(-1).tensor_split(size)
        for step in range(size - 1):
            self._send(work, (rank + 1) % size, to_message(chunks[(rank - step - 1) % size]))
            chunk = chunks[(rank - step - 2) % size]
            reduce(chunk, self._receive_like((rank - 1) % size, chunk), out=chunk)
        self._pass_around(work, chunks)

    def _all_gather(self, work: _QuorumWork, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> None:
        _copy_message(inputs[0], outputs[self.group_rank])
        self._pass_around(work, outputs)

    def _pass_around(self, work: _QuorumWork, chunks: Sequence[Tensor]) -> None:
        """Give every member all `chunks`, of which each has that of its rank."""
        rank = self.group_rank
        size = self.group_size
        for step in range(size - 1):
            self._send(work, (rank + 1) % size, to_message(chunks[(rank - step) % size]))
            chunk = chunks[(rank - step - 1) % size]
            chunk.copy_(self._receive_like((rank - 1) % size, chunk))

    def _all_to_all(self, work: _QuorumWork, inputs: Sequence[Tensor], outputs: Sequence[Tensor]) -> None:
        peers = [peer for peer in range(self.group_size) if peer != self.group_rank]
        for peer in peers:
            self._send(work, peer, inputs[peer])
        _copy_message(inputs[self.group_rank], outputs[self.group_rank])
        for peer in peers:
            outputs[peer].copy_(self._receive_like(peer, outputs[peer]))

    def _broadcast(self, work: _QuorumWork, tensor: Tensor, root: int) -> None:
        following = (self.group_rank + 1) % self.group_size
        if self.group_rank != root:
            tensor.copy_(self._receive_like((self.group_rank - 1) % self.group_size, tensor))
        if following != root:
            self._send(work, following, to_message(tensor))


def _copy_message(message: Tensor, tensor: Tensor) -> None:
    tensor.detach().copy_(from_message(message, tensor.dtype, tensor.shape))


class _QuorumWork(dist.Work):
    """An operation of a `QuorumGroup`.

    Attributes:
        op: Its entry in the rank's log. That names no peer, because the logs of other hosts are not at hand.
        sends: The messages that it has started to send.
    """

    def __init__(self, recorder: RankLogRecorder, kind: str) -> None:
        super().__init__()
        rank = recorder.log.rank
        key = (f"quorum of rank {rank}", "c", next(_operation_numbers))
        self.op = CommOp(key, kind, 0, 0, recorder.now(), recorder.task_name, (rank,), 0)
        self.sends: list[Future[Tensor]] = []
        self._recorder = recorder
        self._staged: list[tuple[Tensor, Tensor]] = []
        self._receiver: Tensor | None = None
        if recorder.recording:
            recorder.spill_if_due()
            recorder.log.ops.append(self.op)

    def stage(self, tensor: Tensor, *, keeps_values: bool = False) -> Tensor:
        """Return a contiguous tensor on the CPU whose values `tensor` has after `wait`."""
        self.op.size += tensor.nbytes
        if tensor.is_cpu and tensor.is_contiguous():
            return tensor.detach()
        buffer = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        if keeps_values:
            buffer.copy_(tensor.detach())
        self._staged.append((tensor.detach(), buffer))
        return buffer

    def follow(self, future: Future[Any], receiver: Tensor | None = None) -> None:
        """Complete when `future` does. If there is a `receiver`, the future's result is a message for it."""
        self._future = future
        self._receiver = receiver
        op = self.op
        now = self._recorder.now
        future.add_done_callback(lambda _: setattr(op, "done", now()))

    def wait(self, timeout: timedelta | None = None) -> bool:
        with self._recorder.record_blocked_time(self.op.kind, self.op.key):
            result = self._future.result()
        if self._receiver is not None:
            _copy_message(result, self._receiver)
        for tensor, buffer in self._staged:
            tensor.copy_(buffer)
        self._receiver = None
        self._staged.clear()
        self.sends.clear()
        return True

    def is_completed(self) -> bool:
        return self._future.done()
