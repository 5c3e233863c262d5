"""What Linux tells about processes and threads: whether they are stopped, asleep, or have work done by others."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

_PROC = Path("/proc")
KNOWN = Path("/proc/self/task").is_dir()
"""Whether this system tells anything."""


def is_stopped(pid: int) -> bool:
    """Whether a process was stopped by a signal (SIGSTOP, Ctrl-Z); one that a debugger holds does not count."""
    return _stat(_PROC / str(pid))[:1] == ["T"]


def sleep_number(thread: int) -> int | None:
    """None unless a thread of this process is in a timed sleep; another number for each sleep."""
    task = _PROC / "self" / "task" / str(thread)
    return switches(thread) if "nanosleep" in _read(task / "wchan") else None


def switches(thread: int) -> int:
    """How often a thread of this process has given its processor away to wait for something."""
    lines = _read(_PROC / "self" / "task" / str(thread) / "status").splitlines()
    return next((int(line.split()[1]) for line in lines if line.startswith("voluntary_ctxt_switches")), 0)


def processor_time(thread: int) -> float:
    """Seconds for which a thread of this process has used a processor, to a hundredth; 0 once it has ended."""
    return _ticks(_stat(_PROC / "self" / "task" / str(thread))) / os.sysconf("SC_CLK_TCK")


def turns(thread: int) -> tuple[float, float]:
    """Seconds for which a thread of this process had a processor, and waited for others to leave it one."""
    fields = _read(_PROC / "self" / "task" / str(thread) / "schedstat").split()
    return (int(fields[0]) / 1e9, int(fields[1]) / 1e9) if len(fields) > 1 else (processor_time(thread), 0.0)


def wants_processor(thread: int) -> bool:
    """Whether a thread of this process runs, or could if it had a processor."""
    return _stat(_PROC / "self" / "task" / str(thread))[:1] == ["R"]


def transferred(thread: int) -> int:
    """Bytes that a thread of this process has read from and written to files and pipes."""
    lines = _read(_PROC / "self" / "task" / str(thread) / "io").splitlines()
    return sum(int(line.split()[1]) for line in lines if line.startswith(("rchar", "wchar")))


def waits_for_disk(thread: int) -> bool:
    """Whether a thread of this process waits for a disk or a network file system."""
    return _stat(_PROC / "self" / "task" / str(thread))[:1] == ["D"]


def work_of_children() -> tuple[int, int]:
    """(processor time of all processes below this one, how many of them there are); changes while they work."""
    fields = [_stat(_PROC / str(pid)) for pid in _descendants(os.getpid())]
    return sum(map(_ticks, fields)), len(fields)


def _descendants(pid: int) -> Iterator[int]:
    for task in _PROC.glob(f"{pid}/task/*/children"):
        for child in _read(task).split():
            yield int(child)
            yield from _descendants(int(child))


def _ticks(fields: list[str]) -> int:
    return int(fields[11]) + int(fields[12]) if fields else 0


def _stat(folder: Path) -> list[str]:
    """The fields behind the name in a `stat` file, the state first; none where the process is gone."""
    return _read(folder / "stat").rpartition(")")[2].split()


def _read(path: Path) -> str:
    try:
        return path.read_text()
    except OSError:
        return ""
