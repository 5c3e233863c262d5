"""Turns SIGTERM, SIGUSR1 or Ctrl-C into a request to the workers to save a checkpoint and exit.

The signal may reach any of a job's processes. Under a supervisor, each only creates a marker file in the run folder.
See `geartrain.core.sync.requests` for the workers' side.
"""

from __future__ import annotations

import logging
import signal
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from geartrain.common.torch_compat import make_prefix_store
from geartrain.core.control_plane import REQUEST_LOG_NAME
from geartrain.core.sync.requests import (
    MIN_PATIENCE_SECONDS,
    PREEMPTED,
    LeftLoop,
    RequestAnswer,
    StepOverdue,
    StepRequest,
)
from geartrain.runtime.launch.control_plane import append_coordination_message, coordination_log_prefix, read_messages
from geartrain.runtime.launch.signals import (
    SignalReceived,
    pending_signals,
    preemption_signals,
    save_on_signals,
    stopping_message,
)

logger = logging.getLogger(__name__)

PREEMPTION_POLL_SECONDS = 0.1  # chosen

_PREEMPTION_FILE = "preempted"
_CTRL_C_FILE = "interrupted"


def announce_preemption(folder: str, signum: int) -> None:
    """Mark the run in `folder` as pre-empted by `signum`, unless it has ended. Safe in a signal handler."""
    name = _CTRL_C_FILE if signum == signal.SIGINT else _PREEMPTION_FILE
    with suppress(FileNotFoundError):
        Path(folder, name).touch()


def is_preempted(folder: str) -> bool:
    """Return whether any process of the run in `folder` has announced a pre-emption, including one by Ctrl-C."""
    return Path(folder, _PREEMPTION_FILE).exists() or has_received_ctrl_c(folder)


def has_received_ctrl_c(folder: str) -> bool:
    """Return whether any process of the run in `folder` has announced a pre-emption by Ctrl-C."""
    return Path(folder, _CTRL_C_FILE).exists()


def announced_signal(folder: str) -> int | None:
    """Return SIGINT or SIGTERM if the run in `folder` is pre-empted by Ctrl-C or by a scheduler."""
    if not is_preempted(folder):
        return None
    return signal.SIGINT if has_received_ctrl_c(folder) else signal.SIGTERM


@contextmanager
def save_when_signalled(
    store: Any, num_workers: int, fail: Callable[[BaseException], None], has_begun: Callable[[], bool] = lambda: True
) -> Iterator[list[int]]:
    """Ask the workers to save and exit if this process, which is a rank, is signalled. Yield the signals received.

    Args:
        store: A connection of its own to the run's store.
        fail: Called from another thread with `SignalReceived(PREEMPTED)`, if the workers cannot save in time.
        has_begun: Returns whether a step has begun. Until then, Ctrl-C has its usual effect.
    """
    received: list[int] = []
    ended = threading.Event()
    monitor = PreemptionMonitor(lambda: received[0] if received else None, store, num_workers)

    def request_save(signum: int) -> bool:
        if signum == signal.SIGINT and not has_begun():
            return False
        received.append(signum)
        return True

    def watch(read_signals: Callable[[], list[int]]) -> None:
        with suppress(RuntimeError):  # the store's node has died, so nothing can be saved
            while not monitor.poll():
                if ended.wait(PREEMPTION_POLL_SECONDS):
                    return
                received.extend(signum for signum in read_signals() if signum in preemption_signals())
        fail(SignalReceived(PREEMPTED))

    with pending_signals() as read_signals:
        thread = threading.Thread(target=watch, args=(read_signals,), name="pre-emption", daemon=True)
        thread.start()
        try:
            with save_on_signals(request_save):
                yield received
        finally:
            ended.set()
            thread.join(PREEMPTION_POLL_SECONDS)


class PreemptionMonitor:
    """Passes an announced pre-emption on to the workers of one attempt, and notices if they cannot save.

    Args:
        received_signal: Returns the signal that has pre-empted the run, if any.
    """

    def __init__(self, received_signal: Callable[[], int | None], store: Any, num_workers: int) -> None:
        self._received_signal = received_signal
        self._log = make_prefix_store(store, coordination_log_prefix(REQUEST_LOG_NAME))
        self._silent_workers = set(range(num_workers))
        self._request_time: float | None = None
        self._has_read_request = False
        self._num_read = 0

    def poll(self) -> bool:
        """Return whether the run is pre-empted and should end now, because a worker hangs or has not started."""
        if self._request_time is None:
            signum = self._received_signal()
            if signum is None:
                return False
            logger.warning(stopping_message(signum == signal.SIGINT))
            append_coordination_message(self._log, StepRequest("preemption"))
            self._request_time = time.monotonic()
        entries = read_messages(self._log, self._num_read)
        self._num_read += len(entries)
        for entry in entries:
            if isinstance(entry, StepOverdue):
                return True
            if entry == StepRequest("preemption"):
                self._has_read_request = True
            elif isinstance(entry, LeftLoop) or (isinstance(entry, RequestAnswer) and self._has_read_request):
                self._silent_workers.discard(entry.rank)
        return bool(self._silent_workers) and time.monotonic() - self._request_time > MIN_PATIENCE_SECONDS
