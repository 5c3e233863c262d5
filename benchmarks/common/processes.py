"""Lets a process stand for a machine with one core, which can lose power."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import psutil

MALLOC_ENV = {"MALLOC_MMAP_THRESHOLD_": str(32 << 20), "MALLOC_TRIM_THRESHOLD_": str(4 << 30)}
"""Otherwise glibc returns each large tensor to the kernel, and page faults dominate the work of a CPU.

They slow a large batch more than its parts, which would flatter several nodes. The first is glibc's upper bound.
"""

_IDLE_CORES = 0.2
_IDLE_ATTEMPTS = 5


def require_idle_machine() -> None:
    """Raise `RuntimeError` unless the cores are nearly unused in one of the next few seconds."""
    if all(sum(psutil.cpu_percent(1, percpu=True)) > 100 * _IDLE_CORES for _ in range(_IDLE_ATTEMPTS)):
        raise RuntimeError("other programs are using the CPU; run the benchmark again later, and it will continue")


def cpu_seconds(process: subprocess.Popen) -> float:
    """Return the CPU time of a process and its living descendants."""
    parent = psutil.Process(process.pid)
    return sum(sum(each.cpu_times()[:2]) for each in (parent, *parent.children(recursive=True)))


@contextmanager
def pinned_to(core: int) -> Iterator[None]:
    """Keep the processes that start in this block on one core. macOS cannot, so there they only have one thread."""
    with ExitStack() as stack:
        if hasattr(os, "sched_setaffinity"):
            stack.callback(os.sched_setaffinity, 0, os.sched_getaffinity(0))
            os.sched_setaffinity(0, {core})
        yield


def kill_tree(process: subprocess.Popen) -> None:
    """Send SIGKILL to a process and all its descendants."""
    if process.poll() is not None:
        return
    process.send_signal(signal.SIGSTOP)  # or it might start another child
    with suppress(psutil.Error):
        for child in psutil.Process(process.pid).children(recursive=True):
            with suppress(psutil.Error):
                child.kill()
    process.kill()
