"""Ends child processes whose parent has died."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def run_when_orphaned(shell_command: str) -> Iterator[None]:
    """Run a command if this process dies inside the block, even of SIGKILL."""
    # `read` returns when the system closes our end of the pipe. Unlike PR_SET_PDEATHSIG, that works on macOS.
    with subprocess.Popen(
        ["/bin/sh", "-c", f"read line; {shell_command}"],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    ) as watchdog:
        try:
            yield
        finally:
            watchdog.kill()
