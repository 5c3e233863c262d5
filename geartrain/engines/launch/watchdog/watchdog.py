"""The parent's side: reads the heartbeats and ends a run that cannot go on.

A run is ended when for `patience` seconds

    a rank has been stopped by a signal, or
    no rank has made progress: each waits for others, has ended, or hangs. Bytes that arrive are progress.

A rank that computes is never ended, however long the others wait for it, nor are ranks that all idle while none needs
another, as servers do; a line on standard error tells of them once.
Where a run can go on without a worker, only that worker is ended.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

from geartrain.engines.launch.watchdog import procfs
from geartrain.engines.launch.watchdog.connections import reverse
from geartrain.engines.launch.watchdog.heartbeat import EVERY, Beat, read_beats
from geartrain.engines.launch.watchdog.verdict import Condition, Sight, Verdict, fault_of, judge, shorten

_LATE = 4 * EVERY  # seconds without a beat after which the kernel is asked about a process; chosen
_PAUSE = 10 * EVERY  # seconds between two looks after which this process was itself stopped; chosen


SendSignal = Callable[[int, Beat, signal.Signals], None]
"""Is given a rank, its last beat, and what to send."""


def send_here(rank: int, beat: Beat, number: signal.Signals) -> None:
    """To a process of this machine."""
    with suppress(ProcessLookupError):
        os.kill(beat.pid, number)


class Watchdog:
    """Watches a run while it is entered as a context.

    Args:
        folder: of the run.
        roles: of the ranks.
        patience: see the module, in seconds.
        spares: whether the run can go on without a rank.
        send: sends a signal to a rank's process.

    Attributes:
        verdict: why the run was ended, if it was for want of progress.
        removed: what was wrong with ranks that were ended while the others went on.
    """

    def __init__(
        self,
        folder: str,
        roles: Sequence[str],
        patience: float,
        spares: Callable[[int], bool] = lambda rank: False,
        send: SendSignal = send_here,
    ) -> None:
        self.verdict: Verdict | None = None
        self.removed: dict[int, str] = {}
        self._folder, self._roles, self._patience, self._spares, self._signal = folder, roles, patience, spares, send
        self._beats: list[Beat | None] = [None] * len(roles)
        self._changed = [time.monotonic()] * len(roles)
        self._told = False
        self._lock = threading.Lock()
        self._over = threading.Event()
        self._thread = threading.Thread(target=self._loop, name="watchdog", daemon=True)

    def __enter__(self) -> Watchdog:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._thread.join()

    def renew(self) -> None:
        """All ranks have ended and begin again: forget what they did."""
        with self._lock:
            self.verdict, self.removed, self._told = None, {}, False
            self._beats = [None] * len(self._roles)

    def _loop(self) -> None:
        looked = time.monotonic()
        while not self._over.wait(EVERY):
            now = time.monotonic()
            with self._lock:
                if now - looked > _PAUSE:
                    self._changed = [now] * len(self._roles)
                if self.verdict is None:
                    self._look(now)
            looked = now

    def _look(self, now: float) -> None:
        self._read(now)
        sights = [self._sight(rank, now) for rank in range(len(self._roles))]
        if all(sights):
            self._decide([sight for sight in sights if sight])

    def _read(self, now: float) -> None:
        """Take in new beats, and note which ranks got on."""
        beats = [new or old for new, old in zip(read_beats(self._folder, len(self._roles)), self._beats, strict=True)]
        before, after = _between_ranks(self._beats), _between_ranks(beats)
        for rank, (old, new) in enumerate(zip(self._beats, beats, strict=True)):
            got_on = old is None or new is None or (old.state, old.progress) != (new.state, new.progress)
            moved = new.moved if new else {}
            if got_on or any(after.get(name, 0) > before.get(name, nbytes) for name, nbytes in moved.items()):
                self._changed[rank] = now
        self._beats = beats

    def _sight(self, rank: int, now: float) -> Sight | None:
        """None before a rank's first beat."""
        beat = self._beats[rank]
        if beat is None:
            return None
        quiet = now - self._changed[rank]
        condition: Condition = "waits" if beat.state == "waiting" else "works"
        if beat.state in ("finished", "lost"):
            condition = beat.state  # its end is progress of the run: those that waited for it may not have told yet
        elif now - beat.when > _LATE and (beat.stopped if beat.machine else procfs.is_stopped(beat.pid)):
            condition, quiet = "stopped", min(quiet, now - beat.when)
        elif beat.state == "running":
            quiet = min(quiet, beat.idle)
            condition = "hangs" if quiet >= self._patience else "works"
        return Sight(condition, beat, quiet)

    def _decide(self, sights: Sequence[Sight]) -> None:
        quiet = [sight.quiet >= self._patience for sight in sights]
        stopped = [rank for rank, sight in enumerate(sights) if sight.condition == "stopped" and quiet[rank]]
        conditions = {sight.condition for sight in sights}
        loops = any(sight.condition == "hangs" and sight.beat.loops for sight in sights)
        needed = loops or "waits" in conditions or {"hangs", "finished"} <= conditions
        if stopped or (all(quiet) and needed):
            self._end(sights)
        elif all(quiet) and "hangs" in conditions:
            rank = next(rank for rank, sight in enumerate(sights) if sight.condition == "hangs")
            self._tell(f"no rank has made progress for {self._patience:g} s; {self._name(rank)} waits", sights[rank])
        elif quiet.count(False) == 1 and "waits" in conditions:
            rank = quiet.index(False)
            if sights[rank].condition == "works" and sights[rank].quiet <= self._patience / 2:
                text = f"all other ranks have waited for {self._name(rank)} for {self._patience:g} s; it computes"
                self._tell(text, sights[rank])

    def _name(self, rank: int) -> str:
        return f"rank {rank} ({self._roles[rank]})"

    def _end(self, sights: Sequence[Sight]) -> None:
        verdict = judge(sights, self._roles, self._patience)
        if verdict.rank is not None and sights[verdict.rank].condition != "finished" and self._spares(verdict.rank):
            self.removed[verdict.rank] = fault_of(sights[verdict.rank])
            self._send(verdict.rank, sights[verdict.rank], signal.SIGKILL)
            self._changed = [time.monotonic()] * len(self._roles)
            return
        self.verdict = verdict
        for rank, sight in enumerate(sights):
            self._send(rank, sight, signal.SIGKILL if sight.condition == "stopped" else signal.SIGTERM)

    def _send(self, rank: int, sight: Sight, number: signal.Signals) -> None:
        if sight.condition not in ("finished", "lost"):
            self._signal(rank, sight.beat, number)

    def _tell(self, text: str, sight: Sight) -> None:
        """Once per run: the rank may be right to do what it does, or never end."""
        if not self._told:
            self._told = True
            where = shorten(sight.beat.where)
            print(f"{text}{f' at {where}' if where else ''}; the run continues", file=sys.stderr)


def _between_ranks(beats: Sequence[Beat | None]) -> dict[str, int]:
    """Connections whose two ends are both ranks of the run: others say nothing of its progress."""
    found = {name: nbytes for beat in beats if beat for name, nbytes in beat.moved.items()}
    return {name: nbytes for name, nbytes in found.items() if reverse(name) in found}
