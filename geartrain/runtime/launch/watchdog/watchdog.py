"""The timeout of supervised ranks, whose heartbeats the parent process reads."""

from __future__ import annotations

import logging
import os
import signal
import threading
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace

from geartrain.runtime.launch.child_processes import KILL_GRACE_SECONDS, is_stopped
from geartrain.runtime.launch.watchdog.deadline import POLL_SECONDS, SILENCE_SECONDS, Deadline
from geartrain.runtime.launch.watchdog.hang_diagnosis import HangDiagnosis, describe_ranks, diagnose_hang
from geartrain.runtime.launch.watchdog.heartbeat import Heartbeat, read_heartbeats

logger = logging.getLogger(__name__)


class Watchdog:
    """Context manager that aborts a run in which no rank makes progress, or one stays stopped by a signal.

    Args:
        folder: Run folder.
        roles: Role of each rank.
        timeout: Seconds without progress before aborting, once all ranks have started.
        stop_signal: The signal that makes a rank report and exit.

    Attributes:
        verdict: The diagnosis, if the watchdog aborted the run.
    """

    def __init__(
        self,
        folder: str,
        roles: Sequence[str],
        timeout: float,
        stop_signal: signal.Signals = signal.SIGTERM,
    ) -> None:
        self._folder = folder
        self._roles = roles
        self._timeout = timeout
        self._stop_signal = stop_signal
        self._stop_event = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="watchdog", daemon=True)
        self.verdict: HangDiagnosis | None = None
        self._seconds_stopped = 0.0
        self._beats: dict[int, Heartbeat] = {}
        self._seconds_since_abort = 0.0
        self._deadline = Deadline(timeout, lambda: describe_ranks(self._rank_states(), roles))

    def __enter__(self) -> Watchdog:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_event.set()
        self._thread.join()

    def _watch(self) -> None:
        while not self._stop_event.wait(POLL_SECONDS):
            if self.verdict is not None:
                self._kill_ranks_after_grace()
            elif self._has_timed_out():
                self._abort()

    def _has_timed_out(self) -> bool:
        for rank, beat in enumerate(read_heartbeats(self._folder, len(self._roles))):
            if beat is not None:
                self._beats[rank] = beat
        if len(self._beats) < len(self._roles):
            return False
        progress = [(beat.progress, beat.has_ended) for beat in self._beats.values()]
        # The kernel says whether a rank is alive. Its own heartbeat also pauses while native code holds the GIL.
        if any(beat.state == "stopped" for beat in self._rank_states()):
            self._seconds_stopped += POLL_SECONDS
        else:
            self._seconds_stopped = 0.0
        return self._deadline.poll(progress) or self._seconds_stopped >= SILENCE_SECONDS

    def _rank_states(self) -> list[Heartbeat]:
        states = []
        for _, beat in sorted(self._beats.items()):
            if is_stopped(beat.pid):
                beat = replace(beat, state="stopped", source_location="")
            states.append(beat)
        return states

    def _abort(self) -> None:
        beats = self._rank_states()
        if all(beat.has_ended for beat in beats):
            return  # they are writing their results
        self.verdict = diagnose_hang(beats, self._roles, self._timeout)
        logger.info("ending the run: %s", self.verdict.message.partition("\n")[0])
        for beat in beats:
            _signal_rank(beat, signal.SIGKILL if beat.state == "stopped" else self._stop_signal)

    def _kill_ranks_after_grace(self) -> None:
        """Kill the ranks that ignore the stop signal, or cannot handle it because native code holds the GIL."""
        self._seconds_since_abort += POLL_SECONDS
        if self._seconds_since_abort > KILL_GRACE_SECONDS:
            for beat in self._beats.values():
                _signal_rank(beat, signal.SIGKILL)


def _signal_rank(beat: Heartbeat, signum: signal.Signals) -> None:
    if not beat.has_ended:
        with suppress(ProcessLookupError):
            os.kill(beat.pid, signum)
