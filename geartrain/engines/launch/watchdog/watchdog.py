"""The watchdog, which reads heartbeats in the parent process and aborts hung runs.

A run is aborted if, for `timeout` seconds, a rank is stopped by a signal, or every rank is waiting, finished or hung.
Bytes arriving over the network count as progress.

A computing rank is never killed, however long the others wait, and neither are ranks that all idle without waiting for
each other, as servers do. Both cases print one warning. If the run can continue without the faulty worker, only that
worker is killed.
"""

from __future__ import annotations

import logging
import os
import signal
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from geartrain.engines.launch.child_processes import is_stopped
from geartrain.engines.launch.watchdog.hang_diagnosis import (
    HangDiagnosis,
    RankCondition,
    RankHeartbeatStatus,
    diagnose_hang,
    truncate_source_line,
)
from geartrain.engines.launch.watchdog.heartbeat import HEARTBEAT_INTERVAL, Heartbeat, read_heartbeats
from geartrain.engines.launch.watchdog.tcp_counters import reverse_connection_key

logger = logging.getLogger(__name__)

_STALE_HEARTBEAT_AGE = 4 * HEARTBEAT_INTERVAL  # Seconds until the process status is checked; chosen.
_SUSPENDED_GAP_SECONDS = 10 * HEARTBEAT_INTERVAL  # A longer gap between checks means this process was suspended.


SignalRankFn = Callable[[int, Heartbeat, signal.Signals], None]
"""Sends a signal to a rank, given the rank, its last heartbeat and the signal."""


def signal_local_rank(rank: int, beat: Heartbeat, signum: signal.Signals) -> None:
    """Send a signal to a rank's process on this host."""
    with suppress(ProcessLookupError):
        os.kill(beat.pid, signum)


class Watchdog:
    """Context manager that monitors a run's heartbeats and aborts it if it hangs.

    Args:
        folder: Run folder.
        roles: Role of each rank.
        timeout: Seconds without progress before aborting.
        can_lose: Returns whether the run can continue without a rank.
        send: Sends a signal to a rank's process.
        stop_signal: The signal that makes a rank report and exit.

    Attributes:
        verdict: The diagnosis, if the watchdog aborted the run.
        removed: Fault description of each rank that was killed while the run continued.
    """

    def __init__(
        self,
        folder: str,
        roles: Sequence[str],
        timeout: float,
        can_lose: Callable[[int], bool] = lambda rank: False,
        send: SignalRankFn = signal_local_rank,
        stop_signal: signal.Signals = signal.SIGTERM,
    ) -> None:
        self.verdict: HangDiagnosis | None = None
        self.removed: dict[int, str] = {}
        self._folder = folder
        self._roles = roles
        self._timeout = timeout
        self._can_lose = can_lose
        self._signal = send
        self._stop_signal = stop_signal
        self._beats: list[Heartbeat | None] = [None] * len(roles)
        self._last_progress = [time.monotonic()] * len(roles)
        self._warned = False
        self._lock = threading.Lock()
        self._stop_event = threading.Event()
        self._thread = threading.Thread(target=self._monitor_loop, name="watchdog", daemon=True)

    def __enter__(self) -> Watchdog:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop_event.set()
        self._thread.join()

    def reset(self) -> None:
        """Clear the state of the previous attempt before a restart."""
        with self._lock:
            self.verdict = None
            self.removed = {}
            self._warned = False
            self._beats = [None] * len(self._roles)

    def _monitor_loop(self) -> None:
        last_check = time.monotonic()
        while not self._stop_event.wait(HEARTBEAT_INTERVAL):
            now = time.monotonic()
            with self._lock:
                if now - last_check > _SUSPENDED_GAP_SECONDS:
                    logger.info("this process was suspended for %.0f s; the timeout starts again", now - last_check)
                    self._last_progress = [now] * len(self._roles)
                if self.verdict is None:
                    self._check_ranks(now)
            last_check = now

    def _check_ranks(self, now: float) -> None:
        self._read_heartbeats(now)
        observations = [self._observe_rank(rank, now) for rank in range(len(self._roles))]
        if all(observations):
            self._abort_or_warn_if_stalled([observation for observation in observations if observation])

    def _read_heartbeats(self, now: float) -> None:
        """Read new heartbeats and update each rank's time of last progress."""
        latest = read_heartbeats(self._folder, len(self._roles))
        beats = [new or old for new, old in zip(latest, self._beats, strict=True)]
        before = _inter_rank_bytes(self._beats)
        after = _inter_rank_bytes(beats)
        for rank, (old, new) in enumerate(zip(self._beats, beats, strict=True)):
            progressed = old is None or new is None or (old.state, old.progress) != (new.state, new.progress)
            tcp_bytes = new.tcp_bytes if new else {}
            if progressed or any(after.get(name, 0) > before.get(name, nbytes) for name, nbytes in tcp_bytes.items()):
                self._last_progress[rank] = now
        self._beats = beats

    def _observe_rank(self, rank: int, now: float) -> RankHeartbeatStatus | None:
        """Return the state of `rank`, or None before its first heartbeat."""
        beat = self._beats[rank]
        if beat is None:
            return None
        stalled = now - self._last_progress[rank]
        condition: RankCondition = "waits" if beat.state == "waiting" else "works"
        stale = beat.state != "lost" and now - beat.timestamp > _STALE_HEARTBEAT_AGE
        if stale and (beat.stopped if beat.machine else is_stopped(beat.pid)):
            condition = "stopped"
            stalled = min(stalled, now - beat.timestamp)
        elif beat.state in ("finished", "lost"):
            condition = beat.state  # An exit counts as progress: waiting ranks may not have reported yet.
        elif beat.state == "running":
            stalled = min(stalled, beat.idle)
            condition = "hangs" if stalled >= self._timeout else "works"
        return RankHeartbeatStatus(condition, beat, stalled)

    def _abort_or_warn_if_stalled(self, observations: Sequence[RankHeartbeatStatus]) -> None:
        stalled = [observation.stalled_seconds >= self._timeout for observation in observations]
        stopped = any(rank.condition == "stopped" and rank.stalled_seconds >= self._timeout for rank in observations)
        spinning = any(rank.condition == "hangs" and rank.heartbeat.spinning for rank in observations)
        conditions = {observation.condition for observation in observations}
        is_stuck = spinning or "waits" in conditions or {"hangs", "finished"} <= conditions
        if stopped or (all(stalled) and is_stuck):
            self._abort_hung_ranks(observations)
        elif all(stalled) and "hangs" in conditions:
            rank = next(rank for rank, observation in enumerate(observations) if observation.condition == "hangs")
            self._warn_once(
                f"no rank has made progress for {self._timeout:g} s; {self._rank_label(rank)} waits", observations[rank]
            )
        elif stalled.count(False) == 1 and "waits" in conditions:
            rank = stalled.index(False)
            if observations[rank].condition == "works" and observations[rank].stalled_seconds <= self._timeout / 2:
                text = f"all other ranks have waited for {self._rank_label(rank)} for {self._timeout:g} s; it computes"
                self._warn_once(text, observations[rank])

    def _rank_label(self, rank: int) -> str:
        return f"rank {rank} ({self._roles[rank]})"

    def _abort_hung_ranks(self, observations: Sequence[RankHeartbeatStatus]) -> None:
        verdict = diagnose_hang(observations, self._roles, self._timeout)
        culprit = verdict.rank
        if culprit is not None and observations[culprit].condition != "finished" and self._can_lose(culprit):
            self.removed[culprit] = verdict.fault
            logger.info("killing %s, which %s; the others continue", self._rank_label(culprit), verdict.fault)
            self._signal_rank(culprit, observations[culprit], signal.SIGKILL)
            self._last_progress = [time.monotonic()] * len(self._roles)
            return
        self.verdict = verdict
        logger.info("ending the run after %g s without progress", self._timeout)
        for rank, observation in enumerate(observations):
            signum = signal.SIGKILL if observation.condition == "stopped" else self._stop_signal
            self._signal_rank(rank, observation, signum)

    def _signal_rank(self, rank: int, observation: RankHeartbeatStatus, signum: signal.Signals) -> None:
        if observation.condition not in ("finished", "lost"):
            self._signal(rank, observation.heartbeat, signum)

    def _warn_once(self, text: str, observation: RankHeartbeatStatus) -> None:
        """Log at most one warning per run, for behavior that may or may not be a hang."""
        if not self._warned:
            self._warned = True
            where = truncate_source_line(observation.heartbeat.source_location)
            if where:
                text = f"{text} at {where}"
            logger.warning("%s; the run continues", text)


def _inter_rank_bytes(beats: Sequence[Heartbeat | None]) -> dict[str, int]:
    """Return the byte counts of connections between ranks. Other connections do not show progress."""
    byte_counts = {name: nbytes for beat in beats if beat for name, nbytes in beat.tcp_bytes.items()}
    return {name: nbytes for name, nbytes in byte_counts.items() if reverse_connection_key(name) in byte_counts}
