"""A rank's heartbeat: twice a second a thread writes to a file what the rank's main thread does.

Nothing of this is on the path of an operation. A file holds one line of JSON, of any length and alphabet. It is written
in place, so that a full disk does not stop it; a reader that finds half a line reads again later.
"""

from __future__ import annotations

import itertools
import json
import os
import sys
import threading
import time
from contextlib import suppress
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from types import FrameType
from typing import Literal

from geartrain.common.usercode.stack_frames import innermost, is_users
from geartrain.engines.launch.recorder import Recorder
from geartrain.engines.launch.watchdog import connections, procfs
from geartrain.engines.launch.watchdog.liveness import Activity
from geartrain.perf.trace.log import Blocked, OpKey

EVERY = 0.5  # seconds between two beats; chosen
_ROOM = 4096  # bytes that a file has from the start
_AROUND = ("torch.distributed.elastic.", "torch.distributed.c10d_logger")
"""Modules that stand around the whole program of a rank, or around each function."""
_RECENT = 1000  # operations among which the one that a rank waits in is looked for; chosen
_BUSY = 0.05  # share of a processor that a lane uses that works; chosen
_SURE = 2.0  # seconds after which a call into torch.distributed that nothing was recorded of counts as waiting; chosen


@dataclass(frozen=True, kw_only=True)
class Beat:
    """What a rank says of itself.

    Attributes:
        state: "lost" is said by the parent, of a rank whose process died and that the others go on without.
        when: of the beat, in seconds of the monotonic clock, which all processes of a host share.
        progress: counts of operations, steps and waits that have ended; it changes whenever the rank gets on.
        idle: seconds for which a running main thread has done nothing, see `Activity`.
        loops: whether it has used the processor meanwhile.
        what: the operation that it waits in.
        peers: ranks that take part in it, where they are known.
        where: file, line and source of the call.
        moved: see `connections`; only where nothing else has changed since the last beat.
        machine, stopped: of a rank on another machine, or in another container, its name, and whether a signal has
            stopped the process; the parent cannot see that from where it is.
    """

    pid: int = 0
    state: Literal["running", "waiting", "finished", "lost"]
    when: float = 0.0
    progress: tuple[int, ...] = ()
    idle: float = 0.0
    loops: bool = False
    what: str = ""
    peers: tuple[int, ...] = ()
    where: str = ""
    moved: dict[str, int] = field(default_factory=dict)
    machine: str = ""
    stopped: bool = False


def read_beats(folder: str, num_ranks: int) -> list[Beat | None]:
    """The last beats; None where there is none, or one that is just being written."""
    return [_read(_path(folder, rank)) for rank in range(num_ranks)]


def _read(path: Path) -> Beat | None:
    with suppress(OSError, ValueError, TypeError):
        said = json.loads(path.read_text(encoding="utf-8").partition("\n")[0])
        return Beat(**{**said, "progress": tuple(said["progress"]), "peers": tuple(said["peers"])})
    return None


def write_lost(folder: str, rank: int) -> None:
    """Say of a rank that its process has died and that the others go on without it."""
    file = BeatFile(folder, rank)
    file.write(Beat(state="lost"))
    file.close()


class BeatFile:
    """Where one rank's beats are."""

    def __init__(self, folder: str, rank: int) -> None:
        self.path = _path(folder, rank)
        self._descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)
        if not self.path.stat().st_size:
            os.pwrite(self._descriptor, b" " * _ROOM, 0)

    def close(self) -> None:
        os.close(self._descriptor)

    def write(self, beat: Beat) -> None:
        os.pwrite(self._descriptor, json.dumps(asdict(beat), ensure_ascii=False).encode() + b"\n", 0)


def _path(folder: str, rank: int) -> Path:
    return Path(folder, f"rank-{rank}.beat")


class Heart:
    """The thread that writes the beats of this process.

    Args:
        folder: of the run; when it is gone, the thread ends.
        rank: of this process.
        recorder: knows what its lanes wait for.
    """

    def __init__(self, folder: str, rank: int, recorder: Recorder) -> None:
        self._file, self._recorder = BeatFile(folder, rank), recorder
        self._main = threading.main_thread().ident or 0
        self._activity, self._finished = Activity(), False
        self._progress: tuple[int, ...] = ()
        self._used: dict[str, float] = {}
        self._lock = threading.Lock()
        threading.Thread(target=self._loop, name="heartbeat", daemon=True).start()

    def finish(self) -> None:
        """The program of this rank has ended; its process may stay until the others have ended, too."""
        self._finished = True
        self._beat()

    def _loop(self) -> None:
        while self._file.path.exists():
            self._beat()
            time.sleep(EVERY)

    def _beat(self) -> None:
        with self._lock, suppress(OSError):
            self._file.write(replace(self._look(), pid=os.getpid(), when=time.monotonic()))

    def _look(self) -> Beat:
        before, self._progress = self._progress, self._recorder.progress
        if self._finished:
            thread = _awaited_thread()
            return Beat(state="finished") if thread is None else self._outlives(thread)
        entry = self._recorder.waits.get("")
        works = (entry is not None and entry.what == "sleep") or self._lane_works()
        if works or self._progress != before:
            self._activity.rest()
            return Beat(state="waiting" if entry and not works else "running", progress=self._progress)
        if entry is None:
            self._activity.look()
        else:
            self._activity.rest()
        function, where = _stands(self._main)
        found = self._waiting(entry) if entry else self._running(function)
        return replace(found, progress=self._progress, where=where, moved=connections.moved())

    def _outlives(self, thread: threading.Thread) -> Beat:
        """The program has ended, and its process waits for a thread."""
        if self._activity.thread is not thread:
            self._activity = Activity(thread)
        self._activity.look()
        where = _stands(thread.ident or 0)[1]
        idle = time.monotonic() - self._activity.since
        return Beat(state="running", progress=self._progress, idle=idle, loops=self._activity.loops, where=where)

    def _waiting(self, entry: Blocked) -> Beat:
        recent = itertools.islice(reversed(self._recorder.log.ops), _RECENT)
        peers = next((op.peers for op in recent if op.key == entry.key), ()) if entry.key else ()
        return Beat(state="waiting", what=_described(entry.what, entry.key), peers=peers)

    def _running(self, function: str) -> Beat:
        """A main thread that does nothing may wait in a call that is not recorded, such as the start of a group.

        Args:
            function: of torch.distributed, that it has called.
        """
        activity = self._activity
        idle = time.monotonic() - activity.since
        if activity.one_call and idle > _SURE:
            if function:
                return Beat(state="waiting", what=function)
            recent = itertools.islice(reversed(self._recorder.log.ops), _RECENT)
            if op := next((op for op in recent if op.done < 0 and not op.lane), None):
                return Beat(state="waiting", what=_described(op.kind, op.key), peers=op.peers)
        return Beat(state="running", idle=idle, loops=activity.loops)

    def _lane_works(self) -> bool:
        """Whether a lane beside the main one computes; the main one then often waits for it."""
        works = False
        for name, thread in list(self._recorder.lanes.items()):
            used = procfs.processor_time(thread)
            works |= name not in self._recorder.waits and used > self._used.get(name, used) + _BUSY * EVERY
            self._used[name] = used
        return works


def _awaited_thread() -> threading.Thread | None:
    """One that keeps the process from ending, as Python lets all do that are no daemons."""
    main = threading.main_thread()
    frame = sys._current_frames().get(main.ident or 0)
    while frame is not None and (frame.f_globals.get("__name__"), frame.f_code.co_name) != ("threading", "_shutdown"):
        frame = frame.f_back
    others = (thread for thread in threading.enumerate() if thread is not main and not thread.daemon)
    return None if frame is None else next(others, None)


def _stands(thread: int) -> tuple[str, str]:
    """The function of torch.distributed that a thread is in, if any, and its place; the frame is let go at once."""
    frame = sys._current_frames().get(thread)
    return _distributed(frame), innermost(frame)


def _distributed(frame: FrameType | None) -> str:
    """The function of torch.distributed that the user's program, or geartrain for it, has called and is inside of."""
    found = ""
    while frame is not None and not is_users(frame.f_code.co_filename):
        module = frame.f_globals.get("__name__", "")
        if module.startswith("torch.distributed.") and not module.startswith(_AROUND):
            found = frame.f_code.co_name
        frame = frame.f_back
    return found


def _described(what: str, key: OpKey | None) -> str:
    if key is None:
        return what
    if len(key) == 3:
        return f"{what} #{key[2]} of group {key[0]}"
    group, _, source, destination, tag, _ = key
    other = f"to group rank {destination}" if what == "send" else f"from group rank {source}"
    return f"{what} {other if source is not None else 'from any rank'}, tag {tag}, group {group}"
