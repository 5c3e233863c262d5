"""Runs vl-convert, which draws Vega-Lite charts, in a process of its own.

Its JavaScript engine reserves many gigabytes of address space, and aborts the process if it cannot have them, as under
`ulimit -v` on a login node. Its thread also does not survive a fork. In a separate process neither costs a result.
"""

from __future__ import annotations

import atexit
import os
import pickle
import subprocess
import sys
import threading
from contextlib import suppress
from functools import cache
from typing import Any

from geartrain.common.errors import OutputError

_TIMEOUT_SECONDS = 120

# The process ends when its input does, so it never outlives its parent.
_SERVER_SCRIPT = """
import contextlib, pickle, sys
with contextlib.suppress(ImportError):
    import resource
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
import vl_convert
while sys.stdin.buffer.peek(1):
    function, args, kwargs = pickle.load(sys.stdin.buffer)
    try:
        reply = getattr(vl_convert, function)(*args, **kwargs), None
    except ValueError as error:
        reply = None, str(error)
    pickle.dump(reply, sys.stdout.buffer)
    sys.stdout.buffer.flush()
"""


class FigureError(OutputError):
    """Raised when a figure cannot be drawn."""


class _Renderer:
    """A renderer process, which starts on first use and then serves all charts. Starting takes most of the time."""

    def __init__(self) -> None:
        self._process: subprocess.Popen[bytes] | None = None
        self._lock = threading.Lock()
        self._owner = os.getpid()
        atexit.register(self._stop)

    def call(self, function: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        with self._lock:
            try:
                result, error = self._exchange(pickle.dumps((function, args, kwargs)))
            except (OSError, EOFError, pickle.UnpicklingError) as failure:
                self._stop()
                raise FigureError(f"figures cannot be drawn: {_describe_failure()}") from failure
            except BaseException:  # after Ctrl-C, the next call would read the reply to this one
                self._stop()
                raise
        if error is not None:
            raise FigureError(f"a figure cannot be drawn: {error}")
        return result

    def _exchange(self, request: bytes) -> tuple[Any, str | None]:
        if self._process is None:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-c", _SERVER_SCRIPT],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
                start_new_session=True,  # Ctrl-C during training must not stop it before the report is written
            )
        assert self._process.stdin is not None and self._process.stdout is not None
        timer = threading.Timer(_TIMEOUT_SECONDS, self._process.kill)
        timer.start()
        try:
            self._process.stdin.write(request)
            self._process.stdin.flush()
            reply: tuple[Any, str | None] = pickle.load(self._process.stdout)
        finally:
            timer.cancel()
        return reply

    def _stop(self) -> None:
        if self._process is not None and os.getpid() == self._owner:
            self._process.kill()
            self._process.communicate()
            self._process = None


def call_renderer(function: str, /, *args: Any, **kwargs: Any) -> Any:
    """Return the result of a function of `vl_convert`. Raises `FigureError` if the renderer fails or dies."""
    return _renderer_of_process(os.getpid()).call(function, args, kwargs)


@cache
def _renderer_of_process(pid: int) -> _Renderer:
    """A forked child needs its own renderer, since it shares the pipes to its parent's."""
    return _Renderer()


def _describe_failure() -> str:
    with suppress(ImportError):  # Windows has no such limits
        import resource

        if resource.getrlimit(resource.RLIMIT_AS)[0] != resource.RLIM_INFINITY:
            return "the renderer stopped, and `ulimit -v` is set; lift that limit, or use another machine"
    return "the renderer stopped; check that `python -c 'import vl_convert'` works"
