"""What all datagram endpoints of real ranks share: they record their packets and their waits in the rank's log."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from geartrain.core.datagrams import DatagramEndpoint, Packets
from geartrain.core.trace.rank_log import CommOp
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

_LOG_MERGE_WINDOW = 0.05  # seconds within which sends outside operations are one entry of the log; chosen


class RecordedDatagrams(DatagramEndpoint):
    """The endpoint of `rank`. Its `name` is the same on all ranks."""

    def __init__(self, name: str, recorder: RankLogRecorder, rank: int) -> None:
        self._name = name
        self._recorder = recorder
        self._rank = rank
        self._operation: CommOp | None = None
        self._last: CommOp | None = None
        self._num_operations = self._num_sends = 0

    def send(self, targets: Sequence[int], packets: Packets) -> None:
        if not len(packets) or not targets:
            return
        self._recorder.wait_for_device()
        op = self._operation or self._standalone_send_op(packets.nbytes)
        op.nbytes += packets.nbytes * len(targets)
        op.messages += len(packets) * len(targets)
        for target in targets:
            self._send(target, packets)

    @abstractmethod
    def _send(self, target: int, packets: Packets) -> None:
        """Send a snapshot of `packets` to one rank."""

    def _standalone_send_op(self, size: int) -> CommOp:
        """Return the log entry for packets sent outside any collective. Sends in quick succession share one entry."""
        now = self._recorder.now()
        op = self._last
        if op is None or now - op.posted > _LOG_MERGE_WINDOW or op.task_name != self._recorder.task_name:
            key = (self._name, "d", self._rank, self._num_sends)
            op = self._last = CommOp(key, "send", 0, 0, now, self._recorder.task_name, (self._rank,), size, done=now)
            self._num_sends += 1
            self._log_op(op)
        op.done = now
        return op

    def _log_op(self, op: CommOp) -> None:
        if self._recorder.recording:
            self._recorder.spill_if_due()
            self._recorder.log.ops.append(op)

    @contextmanager
    def _waiting(self, deadline: float | None) -> Iterator[float | None]:
        """Record a wait for packets. Yield the seconds that it may take, or None if there is no limit."""
        recorder = self._recorder
        seconds = None if deadline is None or deadline == math.inf else max(0.0, deadline - recorder.now())
        if recorder.task_name:  # Waits in background tasks are too frequent to log.
            recorder.wait_for_device()
            yield seconds
            recorder.on_thread_unblocked()
            return
        with recorder.record_blocked_time("datagrams", self._operation.key if self._operation is not None else None):
            yield seconds

    @contextmanager
    def operation(self, kind: str, size: int, ranks: Sequence[int]) -> Iterator[None]:
        recorder = self._recorder
        recorder.wait_for_device()
        key = (self._name, "c", self._num_operations)
        self._num_operations += 1
        self._operation = op = CommOp(key, kind, 0, 0, recorder.now(), recorder.task_name, tuple(ranks), size)
        self._log_op(op)
        yield
        self._operation = None
        op.done = recorder.now()
