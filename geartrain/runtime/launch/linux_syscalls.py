"""Linux system calls that control a process's lifetime, timers and heap."""

from __future__ import annotations

import ctypes
import os
import signal
from multiprocessing.connection import wait
from typing import Any

from geartrain.common.os_features import IS_LINUX

_PR_SET_CHILD_SUBREAPER = 36
_PR_SET_TIMERSLACK = 29
_F_SETSIG = 10
_PIDFD_OPEN = 434
_M_TRIM_THRESHOLD = -1
_M_MMAP_THRESHOLD = -3
libc: Any = ctypes.CDLL(None, use_errno=True) if IS_LINUX else None


def die_when_pipe_closed(pipe: int) -> None:
    """Have the kernel kill this process group when the last writer of an unused pipe closes it.

    Unlike a thread that reads the pipe, this ends a process that is stopped, too.
    """
    import fcntl

    fcntl.fcntl(pipe, fcntl.F_SETOWN, -os.getpgrp())
    fcntl.fcntl(pipe, _F_SETSIG, signal.SIGKILL)
    fcntl.fcntl(pipe, fcntl.F_SETFL, fcntl.fcntl(pipe, fcntl.F_GETFL) | os.O_ASYNC)
    if wait([pipe], 0):
        os._exit(1)


def open_pidfd(pid: int) -> int:
    """Return a file descriptor that becomes readable when the process exits. Conda's Python lacks `os.pidfd_open`."""
    return call_libc("syscall", _PIDFD_OPEN, pid, 0)


def adopt_orphans() -> None:
    """Make this process the parent of its orphaned descendants."""
    call_libc("prctl", _PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)


def minimize_timer_slack() -> None:
    """Minimize the timer slack, which otherwise delays wake-ups by up to 50 us."""
    call_libc("prctl", _PR_SET_TIMERSLACK, 1, 0, 0, 0)


def retain_freed_heap_memory() -> None:
    """Let glibc reuse up to 64 MiB of freed memory instead of returning it to the kernel. Does nothing without glibc.

    A training step on the CPU frees all its activations, and the next one would take a page fault for every page
    again. The two values are the upper limits of glibc's own adaptive thresholds.
    """
    if hasattr(libc, "mallopt"):
        libc.mallopt(_M_MMAP_THRESHOLD, 32 * 2**20)
        libc.mallopt(_M_TRIM_THRESHOLD, 64 * 2**20)


def call_libc(name: str, *arguments: object) -> int:
    """Call a function of the C library with integers, strings and buffers. A negative result raises `OSError`."""
    values: list[object] = []
    for argument in arguments:
        if isinstance(argument, int):
            values.append(ctypes.c_long(argument))
        elif isinstance(argument, str):
            values.append(os.fsencode(argument))
        else:
            values.append(argument)
    result: int = getattr(libc, name)(*values)
    if result < 0:
        raise OSError(ctypes.get_errno(), f"{name}: {os.strerror(ctypes.get_errno())}")
    return result
