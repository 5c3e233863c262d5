"""Fork server setup. Only the fork server imports this, as its last preloaded module."""

from __future__ import annotations

import atexit
import gc
import os

from geartrain.engines.launch.cleanup import remove_run_folders

_SERVER_PID = os.getpid()
_PARENT_PID = os.getppid()


def _exit_immediately() -> None:
    """Exit the fork server without teardown, which takes seconds and holds the output pipes open."""
    if os.getpid() == _SERVER_PID:
        if os.getppid() != _PARENT_PID:
            remove_run_folders(_PARENT_PID)
        os._exit(0)


atexit.register(_exit_immediately)

# Preloaded objects live as long as the ranks. Freezing avoids GC scans and copy-on-write.
gc.collect()
gc.freeze()
