"""Keeps data loader workers alive when a scheduler signals all processes of a job, so that the step can finish."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable

from geartrain.common.os_features import IS_LINUX


def init_loader_worker(init: Callable[[int], None] | None, worker_id: int) -> None:
    """A `worker_init_fn` that calls `init`, and ignores SIGTERM, SIGUSR1 and SIGINT unless the loader sends them."""
    if init is not None:
        init(worker_id)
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
