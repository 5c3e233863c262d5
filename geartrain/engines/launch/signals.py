"""Converts termination signals into exceptions in the process that supervises the ranks."""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

_SIGNALS = (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


@contextmanager
def raise_on_signals(error: Callable[[str], BaseException]) -> Iterator[None]:
    """Raise on SIGTERM, SIGHUP or SIGQUIT so that the partial record is kept. Main thread only.

    Args:
        error: Creates the exception from a signal name such as "SIGTERM".
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def on_signal(signum: int, frame: Any) -> None:
        raise error(signal.Signals(signum).name)

    previous_handlers = {signum: signal.signal(signum, on_signal) for signum in _SIGNALS}
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
