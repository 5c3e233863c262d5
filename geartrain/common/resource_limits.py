"""Checks requests against sanity limits and this machine's resources before anything is allocated.

The `check_*` functions raise a `ConfigurationError` that states the request, the limit and a remedy.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.os_features import IS_LINUX
from geartrain.common.units import format_memory

MAX_INT_OPTION = 2**31 - 1
"""Upper limit for integer options, above any realistic number of steps, samples or rows."""

MAX_RANKS = 2**17
"""Upper limit for the ranks of a run, chosen because the largest training jobs use about 100,000 devices."""

MAX_SEED = 2**32 - 1
"""The largest seed that every random generator takes, numpy's old one included."""

MAX_STATE_COPIES = 8
"""If this many copies of the trained weights fit in host memory, the state of a training is not examined."""

# measured on a nearly idle rank
_BYTES_PER_THREAD = 150_000
_BYTES_PER_PROCESS = 20_000_000
_THREADS_PER_PROCESS = 6  # measured
_MEMORY_MAPS_PER_THREAD = 3  # memory mappings; measured: 22,397 threads with a `max_map_count` of 65,530


def check_int_range(label: str | Option, value: int, minimum: int = 1, maximum: int = MAX_INT_OPTION) -> None:
    """Raise `ConfigurationError` unless `minimum <= value <= maximum`. `label` names the value in the message."""
    if minimum <= value <= maximum:
        return
    given: str | Option = f"{label} {value}"
    if isinstance(label, Option):
        given = Option(label.name, value)
    raise ConfigurationError("{}: give an integer from {:,} to {:,}", given, minimum, maximum)


def check_memory(required_bytes: float, label: str, advice: str) -> None:
    """Raise `ConfigurationError` if less than `required_bytes` of host memory is free.

    Args:
        required_bytes: A lower bound on the memory needed.
        label: The consumer of the memory, e.g. "2 copies of the model".
        advice: A remedy to append to the message.
    """
    free = available_memory_bytes()
    if free is not None and required_bytes > free:
        raise ConfigurationError(
            f"{label} need at least {format_memory(required_bytes)} of memory, "
            f"and this machine has {format_memory(free)} free.\n  {advice}"
        )


def check_can_start_ranks(count: int, *, simulated: bool) -> None:
    """Raise `ConfigurationError` if this machine cannot start `count` ranks as threads (simulated) or processes."""
    check_int_range(Option("workers"), count, maximum=MAX_RANKS)
    label = f"{count:,} ranks"
    advice = "take fewer ranks" if simulated else "use fewer ranks, or simulate them"
    threads = count * (1 if simulated else _THREADS_PER_PROCESS)
    max_threads = min(_thread_limits(), default=None)
    if max_threads is not None and threads > max_threads:
        raise ConfigurationError(
            f"{label} need {threads:,} threads, and this machine allows {max_threads:,}.\n  {advice}"
        )
    check_memory(count * (_BYTES_PER_THREAD if simulated else _BYTES_PER_PROCESS), label, advice)


def available_cores() -> int:
    """Return the number of logical cores that this process may run on."""
    return len(os.sched_getaffinity(0)) if IS_LINUX else os.cpu_count() or 1


def max_parallel_runs(nbytes: float) -> int:
    """Return how many runs of `nbytes` bytes each can run concurrently: one per core, if memory allows."""
    cores = available_cores()
    free = available_memory_bytes()
    return cores if not nbytes or free is None else max(1, min(cores, int(free // nbytes)))


def host_memory() -> tuple[int, int] | None:
    """Return the host's (total, available) memory in bytes, or None where psutil does not work.

    Predictions and `attach` must run there too, so the modules that they load import psutil only inside functions.
    """
    try:
        import psutil

        memory = psutil.virtual_memory()
    except (ImportError, OSError):
        return None
    return memory.total, memory.available


def available_memory_bytes() -> int | None:
    """Return the bytes that this process can allocate without swapping, or None if unknown."""
    return min(_memory_limits(), default=None)


def memory_capacity_bytes() -> int | None:
    """Return the most bytes that this process could still allocate, even by swapping, or None if that is unknown."""
    available = available_memory_bytes()
    if available is None:
        return None
    import psutil

    if not IS_LINUX:  # other systems make room by compressing memory, and by adding swap files
        return int(psutil.virtual_memory().total + psutil.swap_memory().total)
    swap_limits = [_read_kernel_limit_file(folder / "memory.swap.max") for folder in _cgroup_folders("memory")]
    return available + min([int(psutil.swap_memory().free), *(limit for limit in swap_limits if limit is not None)])


def _memory_limits() -> Iterator[int]:
    if memory := host_memory():
        yield memory[1]
        yield from _data_limit()
    for folder in _cgroup_folders("memory"):
        limit = _read_kernel_limit_file(folder / "memory.max", folder / "memory.limit_in_bytes")
        used = _read_kernel_limit_file(folder / "memory.current", folder / "memory.usage_in_bytes")
        if limit is not None and used is not None:
            yield max(limit - used + _reclaimable_cache_bytes(folder), 0)


def _data_limit() -> Iterator[int]:
    """Yield what is left of `ulimit -d`, if that is set. Only on Linux does it cover all allocations."""
    if IS_LINUX:
        import resource

        import psutil

        limit, _ = resource.getrlimit(resource.RLIMIT_DATA)
        if limit != resource.RLIM_INFINITY:
            yield max(limit - psutil.Process().memory_info().data, 0)


def _thread_limits() -> Iterator[int]:
    maps = _read_kernel_limit_file(Path("/proc/sys/vm/max_map_count"))
    if maps is not None:
        yield maps // _MEMORY_MAPS_PER_THREAD
    for path in (Path("/proc/sys/kernel/threads-max"), *(folder / "pids.max" for folder in _cgroup_folders("pids"))):
        limit = _read_kernel_limit_file(path)
        if limit is not None:
            yield limit


def _cgroup_folders(controller: str) -> Iterator[Path]:
    """Yield the folders of this process's cgroup and its ancestors, any of which may set a limit."""
    for line in _read_lines("/proc/self/cgroup"):
        _, names, path = line.split(":", 2)
        if names and controller not in names.split(","):
            continue
        root = Path("/sys/fs/cgroup", controller if names else "")
        own_cgroup = root / path.strip("/")
        yield from (folder for folder in (own_cgroup, *own_cgroup.parents) if folder.is_relative_to(root))


def _reclaimable_cache_bytes(folder: Path) -> int:
    """Return the bytes of a cgroup's page cache that the kernel can reclaim."""
    counts = dict(line.split(" ", 1) for line in _read_lines(folder / "memory.stat") if " " in line)
    return int(counts.get("inactive_file", 0)) + int(counts.get("active_file", 0))


def _read_kernel_limit_file(*paths: Path) -> int | None:
    """Read a resource limit from the first existing cgroup or /proc file. Return None if there is no limit."""
    for path in paths:
        for line in _read_lines(path):
            return int(line) if line.isdigit() else None
    return None


def _read_lines(path: str | Path) -> list[str]:
    try:
        return Path(path).read_text(encoding="utf-8").splitlines()
    except OSError:
        return []


MAX_LAYERS = 1000  # several times the deepest models; every layer is built
