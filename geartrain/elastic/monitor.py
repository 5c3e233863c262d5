"""A thread that drives the protocol's clock, aborts an exchange which cannot complete, and silences a hung node."""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from geartrain.common.progress import note_progress, progress_count
from geartrain.common.torch_compat.compiler import is_any_thread_compiling
from geartrain.elastic.presence import Activity
from geartrain.elastic.workers import WorkerHeartbeats
from geartrain.network.group import ElasticGroup
from geartrain.network.transport import JobTransport
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

_CHECK_SECONDS = 0.1


@dataclass(frozen=True, kw_only=True)
class WatchedExchange:
    """The exchange of an open round.

    Attributes:
        name: The name of its group.
        num_nodes: The number of nodes in it.
        reason_to_abort: Returns why it cannot complete, or None. The monitor's thread calls it.
    """

    name: str
    group: ElasticGroup
    num_nodes: int
    reason_to_abort: Callable[[], str | None]


class NodeMonitor:
    """Watches over one worker until it is closed. It counts time in checks, so a machine's sleep does not count.

    Args:
        timeout: Seconds without progress after which the worker hangs.
        on_check: Called after each check, with the node's activity and whether all its workers are running.

    Attributes:
        exchange: The exchange to watch, if any.
    """

    def __init__(
        self,
        transport: JobTransport,
        workers: WorkerHeartbeats,
        recorder: RankLogRecorder,
        timeout: float,
        on_check: Callable[[Activity, bool], None],
    ) -> None:
        self.exchange: WatchedExchange | None = None
        self._transport = transport
        self._workers = workers
        self._recorder = recorder
        self._on_check = on_check
        self._max_idle_checks = math.ceil(timeout / _CHECK_SECONDS)
        self._idle_checks = 0
        self._busy_blocks = 0
        self._progress = progress_count()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="elastic monitor", daemon=True)
        self._thread.start()

    @contextmanager
    def busy(self) -> Iterator[None]:
        """See `ElasticNode.busy`."""
        self._busy_blocks += 1
        try:
            yield
        finally:
            self._busy_blocks -= 1

    def abort(self, exchange: WatchedExchange, reason: str) -> None:
        """Abort `exchange` on all workers of this node."""
        exchange.group.abort(reason)
        self._workers.report_abort(exchange.name)

    def are_workers_alive(self) -> bool:
        """See `WorkerHeartbeats.are_all_alive`."""
        return self._workers.are_all_alive()

    def close(self) -> None:
        self._closed.set()
        self._thread.join()
        self._workers.close()

    def _run(self) -> None:
        while not self._closed.wait(_CHECK_SECONDS):
            exchange = self.exchange
            if exchange is not None and exchange.group.error is not None:
                exchange = None
            self._check_progress(exchange)
            self._on_check(self._workers.node_activity(), self._workers.are_all_alive())
            if exchange is not None and (reason := self._reason_to_abort(exchange)):
                self.abort(exchange, reason)

    def _check_progress(self, exchange: WatchedExchange | None) -> None:
        is_blocked = "" in self._recorder.waits
        if is_blocked and exchange is not None and exchange.num_nodes > 1:
            # The protocol limits this wait. The launch's watchdog would end the node without a checkpoint.
            note_progress()
        self._idle_checks = 0 if progress_count() != self._progress else self._idle_checks + 1
        self._progress = progress_count()
        self._workers.is_hanging = self._idle_checks > self._max_idle_checks

        if self._transport.is_transferring():
            self._workers.activity = Activity.BUSY
        elif is_blocked:  # even in a busy block, or a round inside it would have no deadline
            self._workers.activity = Activity.WAITING
        elif self._busy_blocks or is_any_thread_compiling():
            self._workers.activity = Activity.BUSY
        else:
            self._workers.activity = Activity.COMPUTING

    def _reason_to_abort(self, exchange: WatchedExchange) -> str | None:
        if self._workers.aborted_group == exchange.name:
            return "it has failed on another worker of this node"
        if self._idle_checks > self._max_idle_checks:
            return "it has made no progress within the timeout"
        return exchange.reason_to_abort()
