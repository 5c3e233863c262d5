"""Starts, stops and reaps child processes for all engines.

Each child leads its own process group, which includes its data loader workers. The group is killed when the child is
reaped, and when the parent exits for any reason. A process that should outlive the run must start its own session.
"""

from __future__ import annotations

import gc
import multiprocessing
import os
import pickle
import signal
import subprocess
import sys
import threading
import time
import warnings
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from multiprocessing.connection import Connection, wait
from types import ModuleType
from typing import Any, Literal

import cloudpickle

from geartrain.common.logs import inherit_verbose_logging
from geartrain.common.os_features import IS_LINUX, IS_POSIX, require_posix
from geartrain.runtime.launch import linux_syscalls
from geartrain.runtime.launch.signals import termination_signals

KILL_GRACE_SECONDS = 5
"""Seconds that a child gets to exit before it is killed (heuristic)."""
_POLL_INTERVAL = 0.05
_KILL_GROUP_ON_EOF_SCRIPT = "trap '' HUP INT TERM; exec 3<&0; (read line <&3; kill -KILL 0) &"
"""Shell program that kills its process group at the end of its input."""


_parent_alive_pipes: weakref.WeakSet[Connection] = weakref.WeakSet()
"""Write ends of the pipes whose closing tells children that this process has exited."""


def _close_parent_alive_pipes() -> None:
    for parent_pipe in _parent_alive_pipes:
        parent_pipe.close()


if IS_POSIX:
    os.register_at_fork(after_in_child=_close_parent_alive_pipes)


class ChildProcess:
    """Starts a process that calls `target(*connections)`. Keep this object: the process ends when it is deleted.

    Args:
        method: Start method of `multiprocessing`. Unless it is "fork", `target` is sent with cloudpickle. The child
            never runs the parent's `__main__` again.
        target: The function to call.
        connections: Pipe ends to hand over. They are closed in the parent.

    Attributes:
        pid: ID of the process and of its process group.
        sentinel: File descriptor that becomes readable when the process exits. With "fork" and "spawn", the child's
            own children can delay that.

    Raises:
        ConfigurationError: On Windows.
    """

    def __init__(
        self, method: Literal["fork", "forkserver", "spawn"], target: Callable[..., object], *connections: Connection
    ) -> None:
        require_posix("starting worker processes")
        if method == "fork":
            target = partial(_call_with_default_signals, target)
            start_context = _block_termination_signals()
        else:
            target = partial(_call_pickled, cloudpickle.dumps(target))
            start_context = configure_child_interpreters()
        context: Any = multiprocessing.get_context(method)
        parent_pipe, self._lifeline = multiprocessing.Pipe(duplex=False)
        _parent_alive_pipes.add(self._lifeline)
        self._process = context.Process(target=_start_with_parent_pipe, args=(parent_pipe, target, *connections))
        with warnings.catch_warnings(), start_context:
            warnings.filterwarnings("ignore", "This process .* is multi-threaded", DeprecationWarning)
            self._process.start()
        for connection in (parent_pipe, *connections):
            connection.close()
        self.pid: int = self._process.pid
        self.sentinel: int = self._process.sentinel
        self._exit_code: int | None = None
        self._lock = threading.Lock()

    def wait(self, timeout: float) -> int | None:
        """Return the exit code (negative for a signal), or None if still running after `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while self._reap() is None and (remaining := deadline - time.monotonic()) > 0:
            if wait([self.sentinel], min(remaining, _POLL_INTERVAL)):
                time.sleep(0.001)  # The descriptor closes slightly before the exit code is available.
        return self._exit_code

    def send_signal(self, signum: int) -> None:
        """Send a signal to the process, unless it has exited."""
        if self._reap() is None:
            with suppress(ProcessLookupError):
                os.kill(self.pid, signum)

    def _reap(self) -> int | None:
        with self._lock:
            if self._exit_code is None and self._process.exitcode is not None:
                self._exit_code = self._process.exitcode
                kill_process_group(self.pid)
            return self._exit_code


def stop_processes(
    processes: Iterable[ChildProcess], grace: float = KILL_GRACE_SECONDS, signum: int = signal.SIGTERM
) -> None:
    """Send `signum` to `processes` and reap them, killing those that are still running after `grace` seconds."""
    processes = list(processes)
    try:
        if grace:
            _signal_and_wait(processes, (signum, signal.SIGCONT), grace)
    finally:
        _signal_and_wait(processes, (signal.SIGKILL,), KILL_GRACE_SECONDS)


def _signal_and_wait(processes: list[ChildProcess], signums: Iterable[int], timeout: float) -> None:
    for signum in signums:
        for process in processes:
            process.send_signal(signum)
    deadline = time.monotonic() + timeout
    for process in processes:
        process.wait(max(0.0, deadline - time.monotonic()))


def kill_process_group(pid: int) -> None:
    """Kill the processes that the exited child `pid` left behind."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


def is_stopped(pid: int) -> bool:
    """Return whether a signal such as SIGSTOP has stopped a process."""
    import psutil

    try:
        return bool(psutil.Process(pid).status() == psutil.STATUS_STOPPED)
    except psutil.Error:
        return False


@contextmanager
def temporary_environ(variables: Mapping[str, str]) -> Iterator[None]:
    """Set environment variables, and restore them on exit."""
    previous = {name: os.environ[name] for name in variables if name in os.environ}
    os.environ.update(variables)
    try:
        yield
    finally:
        for name in variables:
            os.environ.pop(name, None)
        os.environ.update(previous)


@contextmanager
def configure_child_interpreters() -> Iterator[None]:
    """Configure the interpreters that `multiprocessing` starts in this block.

    They default to one OpenMP thread, as under torchrun, and may fork on macOS. They do not import `__main__`, which
    would repeat a script that has no main guard.
    """
    defaults = {"OMP_NUM_THREADS": "1"} | ({} if IS_LINUX else {"OBJC_DISABLE_INITIALIZE_FORK_SAFETY": "YES"})
    main = sys.modules["__main__"]
    sys.modules["__main__"] = ModuleType("__main__")
    try:
        with temporary_environ({name: os.environ.get(name, value) for name, value in defaults.items()}):
            yield
    finally:
        sys.modules["__main__"] = main


def _start_with_parent_pipe(parent_pipe: Connection, target: Callable[..., object], *args: Any) -> None:
    """Run `target` in a child process that detects its parent's exit through the pipe `parent_pipe`.

    The pipe replaces the parent sentinel of `multiprocessing`, which later forks of the parent would keep open.
    """
    parent = multiprocessing.parent_process()
    assert parent is not None
    with parent_pipe:
        os.dup2(parent_pipe.fileno(), parent.sentinel, inheritable=False)
    gc.freeze()  # A collection would write to every object, and so copy all memory shared with the parent.
    if os.getpgrp() != os.getpid():
        os.setpgid(0, 0)
    _exit_with_parent()
    # `multiprocessing` closes stdin. Restore it unless it is a terminal, which stops background readers.
    if not os.isatty(0):
        with suppress(OSError):
            sys.stdin = os.fdopen(0, closefd=False)
    target(*args)


def _exit_with_parent() -> None:
    """Have this process group killed when the parent exits, even while it is stopped or holds the GIL."""
    parent = multiprocessing.parent_process()
    assert parent is not None
    if IS_LINUX:
        linux_syscalls.die_when_pipe_closed(parent.sentinel)
    else:
        null = subprocess.DEVNULL
        subprocess.run(
            ["/bin/sh", "-c", _KILL_GROUP_ON_EOF_SCRIPT], stdin=parent.sentinel, stdout=null, stderr=null, check=True
        )


@contextmanager
def _block_termination_signals() -> Iterator[None]:
    """Defer termination signals in this thread, and in children that it forks until they unblock them."""
    previous_mask = signal.pthread_sigmask(signal.SIG_BLOCK, termination_signals())
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous_mask)


def _call_with_default_signals(target: Callable[..., object], *connections: Connection) -> None:
    """Call `target` in a forked child, without the parent's handlers for termination signals.

    Those handlers raise exceptions, so a child that is stopped while it starts would print a traceback.
    """
    for signum in termination_signals():
        if callable(signal.getsignal(signum)):
            signal.signal(signum, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, termination_signals())
    target(*connections)


def _call_pickled(target: bytes, *connections: Connection) -> None:
    inherit_verbose_logging()
    pickle.loads(target)(*connections)
