"""Prepares a data loader's worker process, which on Linux is a fork of one that has already read the dataset."""

from __future__ import annotations

import os
import signal
import stat
import threading
from collections.abc import Callable
from contextlib import suppress

from geartrain.common.os_features import IS_LINUX


def init_loader_worker(init: Callable[[int], None] | None, worker_id: int) -> None:
    """A `worker_init_fn` that calls `init`."""
    if init is not None:
        init(worker_id)
    if IS_LINUX:  # elsewhere a worker inherits no files
        _reopen_files()
    _ignore_signals_of_others()


def _reopen_files() -> None:
    """Forks share the position in each open file, and so would read each other's samples."""
    import fcntl  # Windows has none

    for fd in map(int, os.listdir("/proc/self/fd")):
        with suppress(OSError):  # it has been closed, as the listing's own, or is no longer readable
            if stat.S_ISREG(os.fstat(fd).st_mode) and fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_ACCMODE == os.O_RDONLY:
                own = os.open(f"/proc/self/fd/{fd}", os.O_RDONLY)
                os.lseek(own, os.lseek(fd, 0, os.SEEK_CUR), os.SEEK_SET)
                os.dup2(own, fd, inheritable=os.get_inheritable(fd))
                os.close(own)


def _ignore_signals_of_others() -> None:
    """A scheduler signals all processes of a job, and the step must still finish."""
    if not IS_LINUX:  # only there can we learn who sent a signal
        return
    signums = {signal.SIGTERM, signal.SIGUSR1, signal.SIGINT}
    loader_pid = os.getppid()

    def exit_on_signal_from_loader() -> None:
        while signal.sigwaitinfo(signums).si_pid != loader_pid:
            pass
        os._exit(0)  # as PyTorch's own handler does

    signal.pthread_sigmask(signal.SIG_BLOCK, signums)
    threading.Thread(target=exit_on_signal_from_loader, name="signals", daemon=True).start()
