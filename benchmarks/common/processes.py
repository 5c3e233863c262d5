"""Lets a process stand for a machine with one core, which can lose power."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress

import psutil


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
