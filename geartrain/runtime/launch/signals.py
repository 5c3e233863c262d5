"""Turns signals to the process that supervises the ranks into exceptions, or into a request for a checkpoint."""

from __future__ import annotations

import os
import signal
import socket
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import cache
from typing import Any

_DUPLICATE_CTRL_C_SECONDS = 0.1  # less than a person needs to press it twice
_reporting_processes: set[int] = set()  # this one, inside `pending_signals`


class SignalReceived(BaseException):
    """Raised on a termination signal. Its message is the signal's name, such as "SIGTERM"."""


def termination_signals() -> tuple[signal.Signals, ...]:
    """Return the signals that ask a process to end. Not a constant, because Windows lacks two of them."""
    return (signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT)


def preemption_signals() -> tuple[signal.Signals, ...]:
    """Return the signals with which schedulers announce that a job is about to be ended."""
    return (signal.SIGTERM, signal.SIGUSR1)


def save_signals() -> tuple[signal.Signals, ...]:
    """Return the signals on which a training saves a checkpoint and exits."""
    return (*preemption_signals(), signal.SIGINT)


def stopping_message(is_ctrl_c: bool) -> str:
    """Return what to tell the user while the workers finish their step. Not every node of a job then saves."""
    if is_ctrl_c:
        return "Stopping after this step. Press Ctrl-C again to stop at once, without saving."
    return "Pre-empted; stopping after this step"


def raise_on_signals() -> AbstractContextManager[None]:
    """Raise `SignalReceived` on SIGTERM, SIGHUP or SIGQUIT, so that the partial record is kept. Main thread only."""

    def on_signal(signum: int, frame: Any) -> None:
        raise SignalReceived(signal.Signals(signum).name)

    return handle_signals(termination_signals(), on_signal)


def save_on_signals(request_save: Callable[[int], bool]) -> AbstractContextManager[None]:
    """Call `request_save(signum)` on the first of the `save_signals`. Main thread only.

    If that returns False because there is nothing to save, and on a later Ctrl-C, the signal has its earlier effect.
    A scheduler's further signals are ignored: Slurm signals every process, torchrun passes its signal on as well, and
    Python handles that copy only when the current collective returns, which may be much later.
    """
    previous_handlers = {signum: signal.getsignal(signum) for signum in save_signals()}
    if previous_handlers[signal.SIGINT] == signal.SIG_IGN:  # a shell's background job; Ctrl-C is meant for another
        del previous_handlers[signal.SIGINT]
    request_time: float | None = None

    def on_signal(signum: int, frame: Any) -> None:
        nonlocal request_time
        if request_time is None:
            if request_save(signum):
                request_time = time.monotonic()
                return
        elif signum != signal.SIGINT or time.monotonic() - request_time < _DUPLICATE_CTRL_C_SECONDS:
            return
        previous = previous_handlers[signal.Signals(signum)]
        if callable(previous):
            previous(signum, frame)
        elif previous != signal.SIG_IGN:
            signal.signal(signum, signal.SIG_DFL)
            signal.raise_signal(signum)

    return handle_signals(previous_handlers, on_signal)


@contextmanager
def pending_signals() -> Iterator[Callable[[], list[int]]]:
    """Yield a function with which another thread reads the signals that have arrived. Main thread only.

    Python runs a handler only when the main thread returns from native code, which may be a long exchange.
    """
    if threading.current_thread() is not threading.main_thread():
        yield list
        return
    _keep_children_from_reporting()
    reader, writer = socket.socketpair()
    with reader, writer:
        reader.setblocking(False)
        writer.setblocking(False)
        previous = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)

        def read() -> list[int]:
            data = b""
            with suppress(OSError):
                data = reader.recv(4096)
                if previous != -1:  # an event loop's
                    os.write(previous, data)
            return list(data)

        _reporting_processes.add(os.getpid())
        try:
            yield read
        finally:
            _reporting_processes.clear()
            signal.set_wakeup_fd(previous)


@cache
def _keep_children_from_reporting() -> None:
    """A forked child inherits the descriptor, and the SIGTERM that ends a pool would look like a pre-emption."""

    def reset() -> None:
        if _reporting_processes:
            signal.set_wakeup_fd(-1)

    os.register_at_fork(after_in_child=reset)


@contextmanager
def handle_signals(signums: Iterable[signal.Signals], handler: Callable[[int, Any], None]) -> Iterator[None]:
    """Install `handler` for `signums` during the block. Does nothing outside the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous_handlers = {signum: signal.signal(signum, handler) for signum in signums}
    try:
        yield
    finally:
        for signum, previous in previous_handlers.items():
            signal.signal(signum, previous)
