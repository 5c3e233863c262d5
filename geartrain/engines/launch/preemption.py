"""Turns a scheduler's warning, SIGTERM or SIGUSR1, into a request to the workers to save a checkpoint and exit.

The signal may reach any of a job's processes. Each of them only creates `PREEMPTION_FILE` in its run folder, which is
forwarded to the supervisor from other hosts. See `geartrain.training.checkpoint.requests` for the workers' side.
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
from geartrain.engines.launch.control_plane import append_coordination_message, coordination_log_prefix, read_messages
from geartrain.engines.launch.signals import preemption_signals
from geartrain.training.checkpoint.requests import ANSWER, LEFT_LOOP, MIN_PATIENCE_SECONDS, SAVE_AND_EXIT, STEP_OVERDUE
from geartrain.training.core.control_plane import SAVE_REQUEST_LOG_NAME, WORKER_LOST

logger = logging.getLogger(__name__)

PREEMPTION_FILE = "preempted"

_DUPLICATE_SIGNAL_SECONDS = 1.0
"""Signals this close together count as one: Slurm signals every process, and torchrun passes its signal on as well."""


def announce_preemption(folder: str) -> None:
    """Mark the run in `folder` as pre-empted, unless it has ended. Safe in a signal handler."""
    with suppress(FileNotFoundError):
        Path(folder, PREEMPTION_FILE).touch()


def is_preempted(folder: str) -> bool:
    """Return whether any process of the run in `folder` has announced a pre-emption."""
    return Path(folder, PREEMPTION_FILE).exists()


@contextmanager
def announce_preemption_on_signals(run_folders: Callable[[], list[str]]) -> Iterator[None]:
    """Announce a pre-emption in `run_folders()` on the first SIGTERM or SIGUSR1. Main thread only.

    If there are no such folders, and on a second signal, the signal has the effect that it had before.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    first_signal_time: float | None = None

    def on_signal(signum: int, frame: Any) -> None:
        nonlocal first_signal_time
        if first_signal_time is None:
            folders = run_folders()
            if folders:
                first_signal_time = time.monotonic()
                for folder in folders:
                    announce_preemption(folder)
                return
        elif time.monotonic() - first_signal_time < _DUPLICATE_SIGNAL_SECONDS:
            return
        previous = previous_handlers[signal.Signals(signum)]
        if callable(previous):
            previous(signum, frame)
        elif previous != signal.SIG_IGN:
            signal.signal(signum, signal.SIG_DFL)
            signal.raise_signal(signum)

    previous_handlers = {signum: signal.getsignal(signum) for signum in preemption_signals()}
    for signum in previous_handlers:
        signal.signal(signum, on_signal)
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)


class PreemptionMonitor:
    """Passes an announced pre-emption on to the workers of one attempt, and notices if they cannot save."""

    def __init__(self, folder: str, store: Any, num_workers: int) -> None:
        self._folder = folder
        self._log = make_prefix_store(store, coordination_log_prefix(SAVE_REQUEST_LOG_NAME))
        self._silent_workers = set(range(num_workers))
        self._request_time: float | None = None
        self._has_read_request = False
        self._num_read = 0

    def poll(self) -> bool:
        """Return whether the run is pre-empted and should end now, because a worker hangs or has not started."""
        if self._request_time is None:
            if not is_preempted(self._folder):
                return False
            logger.warning("the job is pre-empted; saving a checkpoint. Send the signal again to end without one")
            append_coordination_message(self._log, [SAVE_AND_EXIT])
            self._request_time = time.monotonic()
        entries = read_messages(self._log, self._num_read)
        self._num_read += len(entries)
        for kind, *values in entries:
            if kind == STEP_OVERDUE:
                return True
            if kind == SAVE_AND_EXIT:
                self._has_read_request = True
            elif kind in (WORKER_LOST, LEFT_LOOP) or (kind == ANSWER and self._has_read_request):
                self._silent_workers.discard(values[0])
        return bool(self._silent_workers) and time.monotonic() - self._request_time > MIN_PATIENCE_SECONDS
