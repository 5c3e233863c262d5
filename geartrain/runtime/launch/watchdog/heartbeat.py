"""Rank heartbeats: a thread writes the main thread's state to a file twice a second.

This is off the critical path of operations. Each file holds one line of JSON, overwritten in place so that a full disk
does not stop it. A reader that sees a partial line retries later.
"""

from __future__ import annotations

import json
import os
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Literal

from geartrain.common.usercode.stack_frames import SourceLocation, innermost_user_location, is_torch_file, is_user_file
from geartrain.common.usercode.thread_stacks import thread_stacks
from geartrain.core.trace.rank_log import OpKey
from geartrain.runtime.launch.rank_log_recorder import RankLogRecorder
from geartrain.runtime.launch.watchdog.deadline import POLL_SECONDS
from geartrain.runtime.launch.watchdog.traffic import ProgressMeter

_PREALLOCATED_BYTES = 4096  # bytes that a file has from the start
_WRAPPER_FILES = ("distributed/elastic/", "distributed/c10d_logger.py")
"""PyTorch wrapper modules to skip when searching a call stack for the current `torch.distributed` call."""
_MAX_COMM_OPS_SEARCHED = 1000  # Operations searched for the one that a rank is blocked in; chosen.


@dataclass(frozen=True, kw_only=True)
class Heartbeat:
    """A rank's periodic status report.

    Attributes:
        state: The parent sets "stopped" for a rank that a signal has stopped.
        progress: See `ProgressMeter`.
        operation: The operation it is blocked in, or else its last unfinished one.
        peers: Ranks in that operation, if known.
        source_location: File, line and source of the call.
    """

    pid: int = 0
    state: Literal["running", "waiting", "finished", "stopped"]
    progress: tuple[int, ...] = ()
    operation: str = ""
    peers: tuple[int, ...] = ()
    source_location: str = ""

    @property
    def has_ended(self) -> bool:
        return self.state == "finished"


def read_heartbeats(folder: str, num_ranks: int) -> list[Heartbeat | None]:
    """Return each rank's latest heartbeat, or None if it is missing or partly written."""
    return [_read_heartbeat(_heartbeat_path(folder, rank)) for rank in range(num_ranks)]


def _read_heartbeat(path: Path) -> Heartbeat | None:
    with suppress(OSError, ValueError, TypeError):
        fields = json.loads(path.read_text(encoding="utf-8").partition("\n")[0])
        return Heartbeat(**{**fields, "progress": tuple(fields["progress"]), "peers": tuple(fields["peers"])})
    return None


class HeartbeatFile:
    """The file that holds one rank's latest heartbeat."""

    def __init__(self, folder: str, rank: int) -> None:
        self.path = _heartbeat_path(folder, rank)
        self._descriptor = os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600)
        if not self.path.stat().st_size:
            os.pwrite(self._descriptor, b" " * _PREALLOCATED_BYTES, 0)

    def close(self) -> None:
        os.close(self._descriptor)

    def write(self, beat: Heartbeat) -> None:
        os.pwrite(self._descriptor, json.dumps(asdict(beat), ensure_ascii=False).encode() + b"\n", 0)


def _heartbeat_path(folder: str, rank: int) -> Path:
    return Path(folder, f"rank-{rank}.beat")


class HeartbeatWriter:
    """Writes this process's heartbeats from a daemon thread.

    Args:
        folder: Run folder. The thread exits when it is removed.
        rank: Rank of this process.
        recorder: Provides the progress counters and current waits.
    """

    def __init__(self, folder: str, rank: int, recorder: RankLogRecorder) -> None:
        self._file = HeartbeatFile(folder, rank)
        self._recorder = recorder
        self._main = threading.main_thread().ident or 0
        self._finished = False
        self._is_closed = False
        self._progress: tuple[int, ...] = ()
        self._meter = ProgressMeter(recorder)
        self._lock = threading.Lock()
        threading.Thread(target=self._heartbeat_loop, name="heartbeat", daemon=True).start()

    def finish(self) -> None:
        """Report that this rank's main function has finished. The process may stay until the other ranks finish."""
        self._finished = True
        self._write_heartbeat()

    def _heartbeat_loop(self) -> None:
        while self._file.path.exists():
            self._write_heartbeat()
            time.sleep(POLL_SECONDS)
        with self._lock:
            self._file.close()
            self._is_closed = True

    def _write_heartbeat(self) -> None:
        with self._lock, suppress(OSError):
            if self._is_closed:
                return
            self._file.write(replace(self._current_heartbeat(), pid=os.getpid(), progress=self._progress))

    def _current_heartbeat(self) -> Heartbeat:
        before = self._progress
        self._progress = self._meter.read()
        if self._finished:
            thread = _thread_blocking_shutdown()
            return Heartbeat(state="finished") if thread is None else inspect_rank(self._recorder, thread.ident or 0)
        if self._progress != before:
            return Heartbeat(state="running")
        return inspect_rank(self._recorder, self._main)


def inspect_rank(recorder: RankLogRecorder, thread_id: int) -> Heartbeat:
    """Return where a rank's main thread is, and what it waits for."""
    stack = thread_stacks().get(thread_id, [])
    function = _distributed_call_name(stack)
    location = innermost_user_location(stack)
    recent_ops = recorder.log.ops[-_MAX_COMM_OPS_SEARCHED:]
    wait = recorder.waits.get("")
    if wait is not None and wait.reason != "sleep":
        peers = next((op.peers for op in recent_ops if op.key == wait.key), ())
        operation = _describe_operation(wait.reason, wait.key)
        return Heartbeat(state="waiting", operation=operation, peers=peers, source_location=location)
    if function:  # some blocking calls, such as creating a process group, are not recorded
        return Heartbeat(state="waiting", operation=function, source_location=location)
    operation = ""
    for op in recent_ops:
        # A failed operation never completes, nor do those that were abandoned with it.
        if op.done < 0 and not op.task_name and op.posted > recorder.failed_at:
            operation = _describe_operation(op.kind, op.key)
    return Heartbeat(state="running", operation=operation, source_location=location)


def _thread_blocking_shutdown() -> threading.Thread | None:
    """Return a non-daemon thread that is blocking interpreter shutdown, or None."""
    main = threading.main_thread()
    stack = thread_stacks().get(main.ident or 0, [])
    if not any((os.path.basename(filename), name) == ("threading.py", "_shutdown") for filename, _, name in stack):
        return None
    return next((thread for thread in threading.enumerate() if thread is not main and not thread.daemon), None)


def _distributed_call_name(stack: Sequence[SourceLocation]) -> str:
    """Return the outermost `torch.distributed` function below user code on the stack, or ""."""
    outermost = ""
    for filename, _, name in reversed(stack):
        if is_user_file(filename):
            break
        if is_torch_file(filename, "distributed/") and not is_torch_file(filename, *_WRAPPER_FILES):
            outermost = name
    return outermost


def _describe_operation(kind: str, key: OpKey | None) -> str:
    if key is None:
        return kind
    if len(key) == 3:
        return f"{kind} #{key[2]} of group {key[0]}"
    group, _, source, destination, tag, _ = key
    other = f"to group rank {destination}" if kind == "send" else f"from group rank {source}"
    return f"{kind} {other if source is not None else 'from any rank'}, tag {tag}, group {group}"
