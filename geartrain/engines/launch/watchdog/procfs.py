"""Per-thread statistics from Linux's `/proc`, which psutil does not provide."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from pathlib import Path

_PROC_DIR = Path("/proc")
AVAILABLE = Path("/proc/self/task").is_dir()
"""Whether this system provides per-thread statistics in `/proc`."""


def current_sleep_id(thread: int) -> int | None:
    """Return an ID for the thread's current timed sleep, or None if it is not sleeping."""
    task = _PROC_DIR / "self" / "task" / str(thread)
    return voluntary_context_switches(thread) if "nanosleep" in _read_proc_file(task / "wchan") else None


def voluntary_context_switches(thread: int) -> int:
    """Return the number of voluntary context switches of a thread of this process."""
    lines = _read_proc_file(_PROC_DIR / "self" / "task" / str(thread) / "status").splitlines()
    return next((int(line.split()[1]) for line in lines if line.startswith("voluntary_ctxt_switches")), 0)


def thread_cpu_time(thread: int) -> float:
    """Return a thread's CPU seconds to 0.01 s, or 0 once it has exited."""
    if not AVAILABLE:
        return time.process_time() - time.thread_time()  # An upper bound: all threads but the caller.
    return _cpu_ticks(_read_stat_fields(_PROC_DIR / "self" / "task" / str(thread))) / os.sysconf("SC_CLK_TCK")


def running_and_queued_seconds(thread: int) -> tuple[float, float]:
    """Return the seconds a thread has spent running and waiting in the run queue."""
    fields = _read_proc_file(_PROC_DIR / "self" / "task" / str(thread) / "schedstat").split()
    return (int(fields[0]) / 1e9, int(fields[1]) / 1e9) if len(fields) > 1 else (thread_cpu_time(thread), 0.0)


def is_runnable(thread: int) -> bool:
    """Return whether a thread of this process is running or runnable."""
    return _read_stat_fields(_PROC_DIR / "self" / "task" / str(thread))[:1] == ["R"]


def threads_named(prefix: str) -> list[int]:
    """Return the threads of this process whose name, as the system knows it, starts with `prefix`."""
    return [
        int(task.name) for task in _PROC_DIR.glob("self/task/*") if _read_proc_file(task / "comm").startswith(prefix)
    ]


def io_bytes(thread: int) -> int:
    """Bytes that a thread of this process has read from and written to files and pipes."""
    lines = _read_proc_file(_PROC_DIR / "self" / "task" / str(thread) / "io").splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(("rchar", "wchar")))


def waits_for_disk(thread: int) -> bool:
    """Whether a thread of this process waits for a disk or a network file system."""
    return _read_stat_fields(_PROC_DIR / "self" / "task" / str(thread))[:1] == ["D"]


def descendant_activity() -> tuple[int, int]:
    """Return the total CPU ticks and the number of this process's descendants."""
    fields = [_read_stat_fields(_PROC_DIR / str(pid)) for pid in _descendant_pids(os.getpid())]
    return sum(map(_cpu_ticks, fields)), len(fields)


def _descendant_pids(pid: int) -> Iterator[int]:
    # psutil reads a file for every process on the host, which takes seconds while a spinning thread holds the GIL.
    for task in _PROC_DIR.glob(f"{pid}/task/*/children"):
        for child in _read_proc_file(task).split():
            yield int(child)
            yield from _descendant_pids(int(child))


def _cpu_ticks(fields: list[str]) -> int:
    return int(fields[11]) + int(fields[12]) if fields else 0


def _read_stat_fields(folder: Path) -> list[str]:
    """Return the fields after the command name in a `/proc` `stat` file, or [] if the process has exited."""
    return _read_proc_file(folder / "stat").rpartition(")")[2].split()


def _read_proc_file(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
