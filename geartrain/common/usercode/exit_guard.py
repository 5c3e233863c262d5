"""Prevents user code from silently terminating geartrain's own process."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn


def describe_exit_status(code: object) -> str:
    """Describe the exit status of `sys.exit(code)`. A non-numeric string is an error message with status 1."""
    text = "0" if code in (None, "", "None") else str(code)
    return f"exit status {text}" if text.lstrip("-").isdigit() else f"exit status 1: {text}"


@contextmanager
def intercept_os_exit(is_user_thread: Callable[[], bool] | None = None) -> Iterator[None]:
    """Make `os._exit` raise `SystemExit` inside this block. Forked child processes are unaffected.

    Args:
        is_user_thread: Returns whether the calling thread runs user code. By default, only the current thread does.
    """
    original_exit = os._exit
    pid = os.getpid()
    thread = threading.get_ident()

    def raise_exit(status: int) -> NoReturn:
        in_user_code = is_user_thread() if is_user_thread else threading.get_ident() == thread
        if os.getpid() != pid or not in_user_code:
            original_exit(status)
        raise SystemExit(status)

    os._exit = raise_exit
    try:
        yield
    finally:
        os._exit = original_exit
