"""A process group wrapper that records every operation in the rank's log.

Recorded fields:

    key        (group, "c", n) for the n-th collective of a group, (group, "p", source, destination, tag, n) for a
               message; sources and destinations are group ranks
    nbytes     what this rank sends by gloo's algorithm of that collective (see `gloo_traffic.py`), payload only
    posted     when the rank entered the operation
    done       when the rank saw that it was complete: exact when it waited for it; otherwise at the next operation
               that it posts to the group, so never too early
    blocked    the time in `wait()`

During backward, C++ waits on a work's future, which cannot be observed. An autograd callback that runs before DDP's
therefore waits on the work first and records the time. Python waits on a future are not recorded.

For gloo receives, `is_completed()` is False until `wait()` is called. With NCCL, `wait()` only orders streams, so times
come from CUDA events (see `geartrain.runtime.launch.cuda_timestamps`). Any-source and fixed-source receives must not
share a tag, or messages cannot be numbered.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from datetime import timedelta
from typing import Any, Literal

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.common.errors import StrategyError
from geartrain.common.torch_compat import (
    CollectiveCall,
    ForwardCollectiveFn,
    ForwardingGroup,
    add_group_to_world,
    at_end_of_backward,
    in_backward,
    recv_source_rank,
    wrap_new_groups,
)
from geartrain.common.torch_compat.process_groups import coalesce_batches_of_forwarding_groups
from geartrain.core.trace.rank_log import BlockedInterval, CommOp
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.real.gloo_traffic import estimate_gloo_traffic

_UNUSED_TAG = 2**31 - 1

HostMessages = Literal["none", "tagged", "all"]
"""Which sends and receives of CUDA tensors a group copies to the host and passes to gloo. NCCL carries the rest.

NCCL ignores tags, cannot receive from any rank, and never learns that a peer has died. A strategy that needs one of
these gives its messages a tag other than 0, which both ends know. Servers, which may have no GPU, get "all".
"""

_NO_TIMEOUT = timedelta(days=365)


def collective_payload_size(call: CollectiveCall, size: int) -> tuple[int, int]:
    """Return the total tensor size that determines a collective's traffic, and the size of one element, in bytes."""
    total = 0
    element_size = 1
    for item in call.items:
        input_bytes = _nbytes(item.inputs)
        output_bytes = _nbytes(item.outputs)
        element_size = (item.inputs or item.outputs)[0].element_size()
        match call.kind:
            case "all_gather":
                total += output_bytes
            case "gather":
                total += input_bytes * size
            case "scatter":
                total += output_bytes * size
            case _:
                total += input_bytes
    return total, element_size


def _nbytes(tensors: Sequence[Tensor]) -> int:
    return sum(tensor.nbytes for tensor in tensors)


def connect_nccl(group: RecordingGroup, device: torch.device) -> None:
    """Create the NCCL communicator of a new group. All its ranks must call this.

    NCCL would do so in the first batch of messages, and hang unless every rank of the group has one.
    """
    if group.size() > 1:
        work = group.inner.allreduce([torch.zeros(1, device=device)])
        (work or _STREAM_ORDERED).wait()


class RecordingGroup(ForwardingGroup):
    """Process group that forwards operations to `inner` and records them.

    Args:
        inner: the group that does the work.
        recorder: where operations are written.
        label: name of the group in the log, the same on all its ranks.
        ranks: the global ranks in group order.
        through_host: See `HostMessages`.
    """

    def __init__(
        self,
        inner: dist.ProcessGroup,
        recorder: RankLogRecorder,
        label: str,
        ranks: Sequence[int],
        through_host: HostMessages = "none",
    ) -> None:
        super().__init__(inner)
        self._through_host = through_host
        self.recorder = recorder
        self.label = label
        self.ranks = tuple(ranks)
        self._collectives = itertools.count()
        self._messages: defaultdict[tuple[int, int, int], itertools.count[int]] = defaultdict(itertools.count)
        self._in_flight: list[RecordedWork] = []
        recorder.before_snapshot.append(self.poll_completed)
        recorder.on_abort.append(self.disconnect)

    def launch(self, call: CollectiveCall, forward: ForwardCollectiveFn) -> dist.Work:
        recorder = self.recorder
        if not recorder.recording:
            return forward(self.inner) or _STREAM_ORDERED
        recorder.wait_for_device()
        size, element_size = collective_payload_size(call, self.group_size)
        key = (self.label, "c", next(self._collectives))
        if call.kind == "all_to_all":
            others = [t.nbytes for item in call.items for r, t in enumerate(item.inputs) if r != self.group_rank]
            nbytes = sum(others)
            messages = len(others)
        else:
            nbytes, messages = estimate_gloo_traffic(
                call.kind, self.group_size, self.group_rank, size, element_size, call.root
            )
        if self._in_flight:
            self.poll_completed()
        op = CommOp(key, call.kind, nbytes, messages, recorder.now(), recorder.task_name, self.ranks, size)
        recorder.set_timestamp(op, "posted")
        self._log_operation(op)
        # All book-keeping is done before: the threads of gloo need the core as soon as the operation begins.
        work = RecordedWork(self, op)
        work.set_inner_work(forward(self.inner))
        self._in_flight.append(work)
        return work

    def _log_operation(self, op: CommOp) -> None:
        self.recorder.spill_if_due()
        log = self.recorder.log
        log.ops.append(op)

    def post_send(self, tensor: Tensor, destination: int, tag: int) -> dist.Work:
        return self._post_p2p("send", tensor, self.group_rank, destination, tag)

    def post_recv(self, tensor: Tensor, source: int | None, tag: int) -> dist.Work:
        return self._post_p2p("recv", tensor, source, self.group_rank, tag)

    def _post_p2p(self, kind: str, tensor: Tensor, source: int | None, destination: int, tag: int) -> dist.Work:
        recorder = self.recorder
        is_send = kind == "send"
        recorder.wait_for_device()
        op = CommOp((), kind, 0, int(is_send), recorder.now(), recorder.task_name, (), tensor.nbytes)
        op.nbytes = op.size if is_send else 0
        if source is None:
            op.key = (self.label, "p", None, destination, tag, -1)
            op.peers = (self.ranks[destination],)
        else:
            self.assign_message_key(op, source, destination, tag)
        if recorder.recording:
            self._log_operation(op)
        work = RecordedWork(self, op, any_source=tag if source is None else None)
        buffer = tensor
        if self._goes_through_host(tensor, source, tag):
            buffer = tensor.detach().cpu() if is_send else torch.empty_like(tensor, device="cpu")
            work.set_staging_buffer(buffer, None if is_send else tensor)
        if is_send:
            work.set_inner_work(self.inner.send([buffer], destination, tag))
        elif source is None:
            work.set_inner_work(self.inner.recv_anysource([buffer], tag))
        else:
            work.set_inner_work(self.inner.recv([buffer], source, tag))
        if buffer.is_cuda:
            recorder.set_timestamp(op, "posted")  # NCCL starts when the stream gets here
        elif recorder.task_name or recorder.log.role != "worker":
            work.wait_without_timeout()  # in a healthy run, it may listen for a peer that has nothing to say
        return work

    def _goes_through_host(self, tensor: Tensor, source: int | None, tag: int) -> bool:
        if not tensor.is_cuda or self._through_host == "none":
            return False
        if self._through_host == "all" or tag != 0:
            return True
        if source is None:
            raise StrategyError("NCCL cannot receive from any rank; give these messages a tag other than 0")
        return False

    def on_batch_launched(self, works: Sequence[dist.Work], batch: dist.Work | None) -> None:
        for work in works:
            if isinstance(work, RecordedWork):
                work.join_batch(batch)

    def assign_message_key(self, op: CommOp, source: int, destination: int, tag: int) -> None:
        """Label the logged send or receive `op` with its ranks, tag and sequence number, so that both ends match up."""
        n = next(self._messages[source, destination, tag])
        op.key = (self.label, "p", source, destination, tag, n)
        op.peers = (self.ranks[source], self.ranks[destination])

    def disconnect(self) -> None:
        """Fail the pending gloo operations. gloo cannot cancel them, but a timeout closes all its connections."""
        with suppress(RuntimeError):
            self.inner.recv_anysource([torch.empty(1, device="cpu")], _UNUSED_TAG).wait(timedelta(milliseconds=1))

    def poll_completed(self) -> None:
        """Record the completion of any in-flight collectives that have finished."""
        self._in_flight = [work for work in self._in_flight.copy() if not work.is_completed()]

    def release(self, work: RecordedWork) -> None:
        """Stop tracking a finished operation, whose handle keeps its buffers alive. Any thread may call this."""
        with suppress(ValueError):
            self._in_flight.remove(work)


class _StreamOrderedWork(dist.Work):
    """Stands in where NCCL returns no handle: a synchronous collective runs on the caller's stream."""

    def wait(self, timeout: timedelta | None = None) -> bool:
        return True

    def is_completed(self) -> bool:
        return False  # not known; waiting records the time at which the stream gets past it


_STREAM_ORDERED = _StreamOrderedWork()


class RecordedWork(dist.Work):
    """Work handle that records time spent waiting. `any_source` is the tag of an any-source receive."""

    _work: dist.Work

    def __init__(self, group: RecordingGroup, op: CommOp, any_source: int | None = None) -> None:
        super().__init__()
        self._group = group
        self._op = op
        self._any_source = any_source
        self._is_recv = op.kind == "recv"
        self._is_listening = False
        self._callback = False
        self._host: Tensor | None = None
        self._target: Tensor | None = None

    def set_inner_work(self, work: dist.Work | None) -> None:
        """Attach the `dist.Work` returned by the wrapped process group."""
        self._work = work or _STREAM_ORDERED

    def wait_without_timeout(self) -> None:
        """Exempt this operation from its group's timeout. That of the run still holds."""
        self._is_listening = True

    def join_batch(self, batch: dist.Work | None) -> None:
        """Attach the handle of the batch that this operation is part of, unless it has its own."""
        if self._work is _STREAM_ORDERED:
            self.set_inner_work(batch)

    def set_staging_buffer(self, host: Tensor, target: Tensor | None) -> None:
        """Keep the `host` staging buffer alive, and copy it to `target`, if given, on completion."""
        self._host = host
        self._target = target

    def wait(self, timeout: timedelta | None = None) -> bool:
        recorder = self._group.recorder
        op = self._op
        if op.done >= 0 or not recorder.recording:
            return self._wait(timeout)
        recorder.wait_for_device()
        entry = BlockedInterval(recorder.now(), -1.0, op.key, recorder.task_name, op.kind)
        recorder.set_timestamp(entry, "begin")
        recorder.log.blocked.append(entry)
        recorder.waits[entry.task_name] = entry
        try:
            done = self._wait(timeout)
            recorder.arrivals += 1
        except BaseException as error:
            recorder.comm_error = recorder.comm_error or error
            entry.end = recorder.now()
            recorder.failed_at = entry.end
            raise
        finally:
            recorder.waits.pop(entry.task_name, None)
            recorder.on_thread_unblocked()
        if self._any_source is not None:
            self._group.assign_message_key(op, recv_source_rank(self._work), self._group.group_rank, self._any_source)
            entry.key = op.key
        recorder.set_timestamp(entry, "end")
        recorder.set_timestamp(op, "done")
        return done

    def _wait(self, timeout: timedelta | None) -> bool:
        if not timeout and self._is_listening:
            timeout = _NO_TIMEOUT
        # A timeout of zero, which callers in C++ pass, means none.
        done = self._work.wait(timeout) if timeout else self._work.wait()
        if self._target is not None and self._host is not None:
            self._target.data.copy_(self._host)  # a pipeline receives into tensors that require gradients
        self._host = None
        self._target = None
        self._group.release(self)
        return done

    def is_completed(self) -> bool:
        if self._op.done >= 0:
            return True
        if self._is_recv or not self._work.is_completed():
            return False
        self._op.done = self._group.recorder.now()
        return True

    def get_future(self) -> Any:
        future = self._work.get_future()
        if in_backward() and not self._callback and self._group.recorder.recording:
            self._callback = True
            at_end_of_backward(self._wait_and_record)
        return future

    def _wait_and_record(self) -> None:
        # Errors surface in the code that waits on the future.
        with suppress(RuntimeError):
            self.wait()

    def exception(self) -> Any:
        return self._work.exception()

    def is_success(self) -> bool:
        return self._work.is_success()

    def result(self) -> list[Tensor]:
        return self._work.result()

    def synchronize(self) -> None:
        self._work.synchronize()

    def block_current_stream(self) -> None:
        self._work.block_current_stream()

    def source_rank(self) -> int:
        return recv_source_rank(self._work)

    _source_rank = source_rank


def make_rank_group(
    inner: dist.ProcessGroup,
    recorder: RankLogRecorder,
    name: str,
    ranks: Sequence[int],
    num_workers: int,
    gpu: torch.device | None,
) -> RecordingGroup:
    """Wrap and register a new group of a rank's `Context`. All its ranks must call this.

    Args:
        gpu: This rank's device, if the group has NCCL.
    """
    has_service = max(ranks) >= num_workers
    group = RecordingGroup(inner, recorder, name, ranks, "all" if has_service or gpu is None else "tagged")
    add_group_to_world(group, name, "gloo" if gpu is None else "cpu:gloo,cuda:nccl", ranks)
    if gpu is not None and not has_service:
        connect_nccl(group, gpu)
    return group


def log_all_process_groups(recorder: RankLogRecorder, through_host: HostMessages = "none") -> None:
    """Make every process group created later in this process, with any backend, log its operations to `recorder`.

    Args:
        through_host: See `HostMessages`.
    """
    coalesce_batches_of_forwarding_groups()
    wrap_new_groups(lambda group, name, ranks: RecordingGroup(group, recorder, name, ranks, through_host))
