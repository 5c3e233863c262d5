"""Code of the user's that runs in geartrain's own process must not end it without a word."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import NoReturn


def exit_status(code: object) -> str:
    """What `sys.exit(code)` tells the system, in words; a text is an error message."""
    text = "0" if code in (None, "", "None") else str(code)
    return f"exit status {text}" if text.lstrip("-").isdigit() else f"exit status 1: {text}"


@contextmanager
def exits_raise(users: Callable[[], bool] | None = None) -> Iterator[None]:
    """Inside, `os._exit` raises SystemExit, as `sys.exit` does; in processes forked meanwhile it stays what it was.

    Args:
        users: whether the calling thread runs code of the user's; by default, only the one that is here now does.
    """
    leave, process, thread = os._exit, os.getpid(), threading.get_ident()

    def raise_exit(status: int) -> NoReturn:
        inside = users() if users else threading.get_ident() == thread
        if os.getpid() != process or not inside:
            leave(status)
        raise SystemExit(status)

    os._exit = raise_exit
    try:
        yield
    finally:
        os._exit = leave
