"""Timers for the benchmarks that measure this machine."""

from __future__ import annotations

import gc
import resource
import time
from collections.abc import Callable
from statistics import median
from typing import NamedTuple

import torch.distributed as dist

from geartrain.core.trace.rank_log import RunRecord


class Seconds(NamedTuple):
    """Elapsed time, and the CPU time of this process and of the child processes that it has waited for."""

    wall: float
    cpu: float


def children_cpu_seconds() -> float:
    """Return the CPU time of the child processes that this process has waited for."""
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


def _now() -> Seconds:
    return Seconds(time.perf_counter(), time.process_time() + children_cpu_seconds())


def time_call(function: Callable[[], object]) -> Seconds:
    """Time one call, without the cost of collecting earlier garbage."""
    gc.collect()
    start = _now()
    function()
    return Seconds(*(end - begin for begin, end in zip(start, _now(), strict=True)))


def median_time(function: Callable[[], object], repeats: int) -> Seconds:
    """Return the median time of `repeats` calls, after one to warm up."""
    function()
    return Seconds(*map(median, zip(*(time_call(function) for _ in range(repeats)), strict=True)))


def time_after_barriers(function: Callable[[], object], group: dist.ProcessGroup, repeats: int) -> list[float]:
    """Return this rank's elapsed seconds for `repeats` calls that all ranks start together, after one to warm up."""
    seconds = []
    for _ in range(1 + repeats):
        dist.barrier(group)
        start = time.perf_counter()
        function()
        seconds.append(time.perf_counter() - start)
    return seconds[1:]


def slowest_worker_seconds(record: RunRecord) -> list[float]:
    """Return the slowest worker's time for each repeat, from workers that returned `time_after_barriers`."""
    return [max(seconds) for seconds in zip(*filter(None, record.results), strict=True)]


def format_ms(seconds: float) -> str:
    """Return milliseconds with three significant digits, or more before the decimal point."""
    return f"{1e3 * seconds:,.0f} ms" if seconds >= 0.1 else f"{1e3 * seconds:.3g} ms"
