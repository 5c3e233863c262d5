"""What is more than this machine has, or more than can be meant: asked before anything is allocated.

    check_whole("--steps", steps)                       a whole number in a sensible range
    check_memory(nbytes, "4 models", "take fewer")      against what is free now
    check_ranks(count, simulated=True)                  against threads, or processes, that can be started here
    parallel_runs(nbytes)                               how many runs fit beside each other

The first three raise a ConfigurationError that says what was asked for, what there is, and what to do.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from geartrain.common.errors import ConfigurationError
from geartrain.common.units import format_size

MOST = 2**31 - 1
"""The largest whole number that a setting takes: more steps, samples or rows than anybody has trained with."""

MOST_RANKS = 2**17
"""Workers and services of one run: the largest machines that train one model have about 100,000 devices (chosen)."""

MOST_SEED = 2**32 - 1
"""The largest seed that every random generator takes, numpy's old one included."""

_PER_THREAD, _PER_PROCESS = 150_000, 20_000_000  # bytes of a rank that does next to nothing: measured
_THREADS_PER_PROCESS = 6  # the same
_MAPS_PER_THREAD = 3  # of memory, of which Linux lets a process have `max_map_count`: measured, 22,397 of 65,530


def check_whole(what: str, value: int, least: int = 1, most: int = MOST) -> None:
    """Refuse a whole number outside of a range; `what` is how the user named it, like "--steps"."""
    if not least <= value <= most:
        raise ConfigurationError(f"{what} {value}: give an integer from {least:,} to {most:,}")


def check_memory(need: float, what: str, instead: str) -> None:
    """Refuse what surely needs more memory than is free.

    Args:
        need: bytes, at least.
        what: what needs them, like "2 copies of the model".
        instead: what to do, like "take a smaller hidden=".
    """
    free = free_memory()
    if free is not None and need > free:
        raise ConfigurationError(
            f"{what} need at least {_size(need)} of memory, and this machine has {_size(free)} free.\n  {instead}"
        )


def check_ranks(count: int, *, simulated: bool) -> None:
    """Refuse more ranks than can be started on this machine: threads of one process, or a process each."""
    check_whole("ranks", count, most=MOST_RANKS)
    what, instead = f"{count:,} ranks", "take fewer ranks" if simulated else "take fewer ranks, or simulate them"
    threads, most = count * (1 if simulated else _THREADS_PER_PROCESS), min(_thread_limits(), default=None)
    if most is not None and threads > most:
        raise ConfigurationError(f"{what} need {threads:,} threads, and this machine starts {most:,}.\n  {instead}")
    check_memory(count * (_PER_THREAD if simulated else _PER_PROCESS), what, instead)


def parallel_runs(nbytes: float) -> int:
    """How many runs this machine does at a time: one on each core, fewer if they would not fit into memory.

    Args:
        nbytes: what a run needs.
    """
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    free = free_memory()
    return cores if not nbytes or free is None else max(1, min(cores, int(free // nbytes)))


def free_memory() -> int | None:
    """Bytes that this process can still take without swapping; None where the system does not tell."""
    return min(_memory_limits(), default=None)


def _memory_limits() -> Iterator[int]:
    for line in _lines("/proc/meminfo"):
        if line.startswith("MemAvailable:"):
            yield 1024 * int(line.split()[1])
            break
    else:
        if "SC_PHYS_PAGES" in os.sysconf_names:
            yield os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    for folder in _groups("memory"):
        limit = _number(folder / "memory.max", folder / "memory.limit_in_bytes")
        used = _number(folder / "memory.current", folder / "memory.usage_in_bytes")
        if limit is not None and used is not None:
            yield max(limit - used + _cached(folder), 0)


def _thread_limits() -> Iterator[int]:
    maps = _number(Path("/proc/sys/vm/max_map_count"))
    if maps is not None:
        yield maps // _MAPS_PER_THREAD
    for path in (Path("/proc/sys/kernel/threads-max"), *(folder / "pids.max" for folder in _groups("pids"))):
        found = _number(path)
        if found is not None:
            yield found


def _groups(controller: str) -> Iterator[Path]:
    """The control groups that this process is in, from its own upwards; each may limit it."""
    for line in _lines("/proc/self/cgroup"):
        _, names, path = line.split(":", 2)
        if names and controller not in names.split(","):
            continue
        root = Path("/sys/fs/cgroup", controller if names else "")
        own = root / path.strip("/")
        yield from (folder for folder in (own, *own.parents) if folder.is_relative_to(root))


def _cached(folder: Path) -> int:
    """Bytes of a group that are copies of files, and given back when somebody needs them."""
    counts = dict(line.split(" ", 1) for line in _lines(folder / "memory.stat") if " " in line)
    return int(counts.get("inactive_file", 0))


def _number(*paths: Path) -> int | None:
    """The number in the first of the files that there is; None where it says that there is no limit."""
    for path in paths:
        for line in _lines(path):
            return int(line) if line.isdigit() else None
    return None


def _lines(path: str | Path) -> list[str]:
    try:
        return Path(path).read_text(encoding="utf-8").splitlines()
    except OSError:
        return []


def _size(nbytes: float) -> str:
    return format_size(nbytes, binary=True)
