"""A thread that aborts an exchange which cannot complete, and silences a node that hangs."""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

from geartrain.common.errors import GeartrainError
from geartrain.common.progress import note_progress, progress_count
from geartrain.elastic.group import ElasticGroup
from geartrain.elastic.presence import SILENCE_SECONDS, Peers
from geartrain.elastic.transport import JobTransport
from geartrain.elastic.workers import WorkerHeartbeats
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder

_CHECK_SECONDS = 0.1


@dataclass(frozen=True, kw_only=True)
class WatchedExchange:
    """The exchange of an open round.

    Attributes:
        name: The name of its group.
        node_ids: The nodes in it.
        reason_to_abort: Returns why it cannot complete, or None. The monitor's thread calls it.
    """

    name: str
    group: ElasticGroup
    node_ids: frozenset[str]
    reason_to_abort: Callable[[], str | None]


class NodeMonitor:
    """Watches over one worker until it is closed. It counts time in checks, so a machine's sleep does not count.

    Args:
        timeout: Seconds without progress after which the worker hangs, or its exchange has stalled.

    Attributes:
        exchange: The exchange to watch, if any.
    """

    def __init__(
        self,
        transport: JobTransport,
        peers: Peers,
        workers: WorkerHeartbeats,
        recorder: RankLogRecorder,
        timeout: float,
    ) -> None:
        self.exchange: WatchedExchange | None = None
        self._transport = transport
        self._peers = peers
        self._workers = workers
        self._recorder = recorder
        self._max_idle_checks = math.ceil(timeout / _CHECK_SECONDS)
        self._idle_checks = 0
        self._progress = progress_count()
        self._last_connected = time.monotonic()
        self._closed = threading.Event()
        self._thread = threading.Thread(target=self._run, name="elastic monitor", daemon=True)
        self._thread.start()

    def abort(self, exchange: WatchedExchange, reason: str) -> None:
        """Abort `exchange` on all workers of this node."""
        exchange.group.abort(reason)
        self._workers.report_abort(exchange.name)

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
            if self._transport.listening_seconds() > 0:
                self._last_connected = time.monotonic()
            if exchange is not None and (reason := self._reason_to_abort(exchange)):
                self.abort(exchange, reason)

    def _check_progress(self, exchange: WatchedExchange | None) -> None:
        has_progress = progress_count() != self._progress
        self._peers.is_blocked = "" in self._recorder.waits
        if exchange is not None and self._peers.is_blocked:
            # A straggler is waited for, however slow it is. If it hangs, its own monitor silences it.
            others = [peer for node_id, peer in self._peers.alive().items() if node_id in exchange.node_ids]
            has_progress = has_progress or not all(peer.is_blocked for peer in others)
            note_progress()  # the launch's watchdog would end this node without a checkpoint
        self._progress = progress_count()
        self._idle_checks = 0 if has_progress else self._idle_checks + 1
        self._workers.is_hanging = self._idle_checks > self._max_idle_checks
        self._peers.is_healthy = self._workers.are_all_alive()

    def _reason_to_abort(self, exchange: WatchedExchange) -> str | None:
        if self._workers.aborted_group == exchange.name:
            return "it has failed on another worker of this node"
        if self._idle_checks > self._max_idle_checks:
            return "it has made no progress within the timeout"
        if time.monotonic() - self._last_connected > SILENCE_SECONDS:
            return "the server does not answer"
        try:
            return exchange.reason_to_abort()
        except GeartrainError as error:  # the training thread gets the same error when it next reads the record
            return str(error)
