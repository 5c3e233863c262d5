"""The timeout of a rank that has no supervisor: the calling process, or one that a launcher has started."""

from __future__ import annotations

import ctypes
import logging
import os
import signal
import sys
import threading
from collections.abc import Callable
from contextlib import ExitStack, suppress
from typing import Any

from geartrain.common.errors import RankFailed
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.launch.signals import handle_signals
from geartrain.runtime.launch.watchdog.deadline import POLL_SECONDS, Deadline, timeout_advice
from geartrain.runtime.launch.watchdog.hang_diagnosis import describe_rank
from geartrain.runtime.launch.watchdog.heartbeat import inspect_rank
from geartrain.runtime.launch.watchdog.traffic import ProgressMeter

logger = logging.getLogger(__name__)

_UNWIND_SECONDS = 7.0  # so that a job ends within 30 s of a rank's last heartbeat
_PROGRESS_KEY = "progress of all ranks"


class _RankAborted(BaseException):
    """Unwinds the training thread. User code that catches `Exception` lets it pass."""


class RankWatchdog:
    """Context manager that raises `RankFailed` in the calling thread if the run makes no progress.

    If native code keeps that thread from raising, the process exits, as after a timeout of NCCL. A notebook is spared.

    Args:
        recorder: That of the rank.
        timeout: Seconds without progress before aborting.
        store: With several ranks, a connection of its own to the run's store. The progress of any rank then counts.
        find_silence: Returns why the job must end if another rank's heartbeat is missing, and otherwise None.
    """

    def __init__(
        self,
        recorder: RankLogRecorder,
        timeout: float,
        store: Any = None,
        find_silence: Callable[[], RankFailed | None] = lambda: None,
    ) -> None:
        self._find_silence = find_silence
        self._recorder = recorder
        self._timeout = timeout
        self._store = store
        self._shared_progress = 0
        self._thread_id = threading.get_ident()
        self._is_main_thread = threading.current_thread() is threading.main_thread()
        self._error: BaseException | None = None
        self._ended = threading.Event()
        self._cleanup = ExitStack()

    def __enter__(self) -> RankWatchdog:
        # Only a signal interrupts a blocking call. No scheduler sends this one, and it is harmless if it comes late.
        self._cleanup.enter_context(handle_signals([signal.SIGURG], self._on_signal))
        threading.Thread(target=self._watch, name="watchdog", daemon=True).start()
        if self._store is not None:
            # A thread of its own, because a store on a frozen node never answers.
            sharing = threading.Thread(target=self._share_progress, name="progress", daemon=True)
            sharing.start()
            self._cleanup.callback(sharing.join, POLL_SECONDS)
        return self

    def __exit__(self, *_: object) -> None:
        self._ended.set()
        self._cleanup.close()
        if self._error is not None:
            raise self._error from self._error.__cause__

    def fail(self, error: BaseException) -> None:
        """End the block with `error`, unless it has ended or failed already. Any thread may call this."""
        if self._error is not None or self._ended.is_set():
            return
        self._error = error
        if self._is_main_thread:
            signal.pthread_kill(self._thread_id, signal.SIGURG)
        else:
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(self._thread_id), ctypes.py_object(_RankAborted))

    def _on_signal(self, signum: int, frame: Any) -> None:
        if self._error is not None and not self._ended.is_set():
            raise _RankAborted

    def _watch(self) -> None:
        deadline = Deadline(self._timeout, self._describe_rank)
        while self._error is None and not self._ended.wait(POLL_SECONDS):
            if silence := self._find_silence():
                self.fail(silence)
            elif deadline.poll((self._recorder.progress_counters, self._shared_progress)):
                message = f"the run has made no progress for {self._timeout:g} s\n{self._describe_rank()}"
                self.fail(RankFailed(f"{message}\n{timeout_advice()}", rank=self._recorder.log.rank))
        if self._store is not None and not self._ended.wait(POLL_SECONDS):
            # No signal interrupts a wait for a collective. A thread of its own, because NCCL may block this one.
            threading.Thread(target=self._abort_operations, name="abort", daemon=True).start()
        if self._ended.wait(_UNWIND_SECONDS):
            return
        logger.error("rank %d is in a call that cannot be interrupted: %s", self._recorder.log.rank, self._error)
        is_whole_program = self._is_main_thread and not hasattr(sys, "ps1")  # which shells and notebooks define
        if is_whole_program or self._store is not None:
            os._exit(1)

    def _abort_operations(self) -> None:
        for abort in list(self._recorder.on_abort):
            abort()

    def _share_progress(self) -> None:
        meter = ProgressMeter(self._recorder)
        previous = None
        with suppress(RuntimeError):  # without the store, this rank's own progress still counts
            while not self._ended.wait(POLL_SECONDS):
                progress = meter.read()
                self._shared_progress = self._store.add(_PROGRESS_KEY, int(progress != previous))
                previous = progress

    def _describe_rank(self) -> str:
        log = self._recorder.log
        return describe_rank(log.rank, log.role, inspect_rank(self._recorder, self._thread_id))
