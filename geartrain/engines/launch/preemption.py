"""Turns SIGTERM, SIGUSR1 or Ctrl-C into a request to the workers to save a checkpoint and exit.

The signal may reach any of a job's processes. Each of them only creates a marker file in its run folder, which is
forwarded to the supervisor from other hosts. See `geartrain.training.checkpoint.requests` for the workers' side.
"""

from __future__ import annotations

import logging
import signal
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

from geartrain.common.torch_compat import make_prefix_store
from geartrain.engines.launch.control_plane import append_coordination_message, coordination_log_prefix, read_messages
from geartrain.engines.launch.signals import saving_message
from geartrain.training.checkpoint.requests import ANSWER, LEFT_LOOP, MIN_PATIENCE_SECONDS, SAVE_AND_EXIT, STEP_OVERDUE
from geartrain.training.core.control_plane import SAVE_REQUEST_LOG_NAME, WORKER_LOST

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
            logger.warning(saving_message(has_received_ctrl_c(self._folder)))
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
