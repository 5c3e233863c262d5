"""Converts termination signals into exceptions in the process that supervises the ranks."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any


class SignalReceived(BaseException):
    """Raised on a termination signal. Its message is the signal's name, such as "SIGTERM"."""


def termination_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that ask a process to end. Not a constant, because Windows lacks two of them."""
    return (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


def preemption_signals() -> tuple[signal.Signals, ...]:
    """Return the signals with which schedulers announce that a job is about to be ended."""
    return (signal.SIGTERM, signal.SIGUSR1)


@contextmanager
def raise_on_signals() -> Iterator[None]:
    """Raise `SignalReceived` on SIGTERM, SIGHUP or SIGQUIT, so that the partial record is kept. Main thread only."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def on_signal(signum: int, frame: Any) -> None:
        raise SignalReceived(signal.Signals(signum).name)

    previous_handlers = {signum: signal.signal(signum, on_signal) for signum in termination_signals()}
    try:
        yield
    finally:
        for signum, handler in previous_handlers.items():
            signal.signal(signum, handler)
