"""Fork server setup. Only the fork server imports this, as its last preloaded module."""

from __future__ import annotations

import atexit
import gc
import os
import signal

from geartrain.runtime.launch.cleanup import remove_run_folders
from geartrain.runtime.launch.signals import preemption_signals

_SERVER_PID = os.getpid()
_PARENT_PID = os.getppid()


def _exit_immediately() -> None:
    """Exit the fork server without teardown, which takes seconds and holds the output pipes open."""
    if os.getpid() == _SERVER_PID:
        if os.getppid() != _PARENT_PID:
            remove_run_folders(_PARENT_PID)
        os._exit(0)


def _restore_signal_handlers() -> None:
    """Give the server's children, but not theirs, the handlers that the server started with."""
    while _inherited_handlers:
        signal.signal(*_inherited_handlers.popitem())


atexit.register(_exit_immediately)

# Schedulers signal all processes of a job. The server must outlive the ranks' last checkpoint, because it reports their
# exit codes. It ends with its parent in any case.
_inherited_handlers = {signum: signal.signal(signum, signal.SIG_IGN) for signum in preemption_signals()}
os.register_at_fork(after_in_child=_restore_signal_handlers)

# Preloaded objects live as long as the ranks. Freezing avoids GC scans and copy-on-write.
gc.collect()
gc.freeze()
