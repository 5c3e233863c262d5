"""`Slot`: a process that a launcher started, and that starts ranks when the coordinator says so."""

from __future__ import annotations

import multiprocessing
import os
import pickle
import shutil
import signal
import threading
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from geartrain.engines.launch.cleanup import new_run_folder
from geartrain.engines.launch.local import GRACE, one_thread_each, start_server
from geartrain.engines.launch.multinode.messages import (
    AskClock,
    Clock,
    Ended,
    Finish,
    Left,
    Printed,
    Result,
    Send,
    Start,
)
from geartrain.engines.launch.rank_process import Job, end_group, make_steps, read_steps
from geartrain.engines.launch.supervisor import run_told
from geartrain.engines.launch.watchdog import procfs
from geartrain.engines.launch.watchdog.heartbeat import EVERY, read_beats

_CHUNK = 1 << 16  # bytes that are read from a rank's output at a time; chosen
_NO_FILES = ("steps", "output")
_NO_SUFFIXES = (".beat", ".part")


class Slot:
    """Does what comes over a connection until the command ends.

    Args:
        connection: to the coordinator. When it breaks, the ranks are killed.
        machine: name of this machine.
        environ: of the ranks.
    """

    def __init__(self, connection: Connection, machine: str, environ: Mapping[str, str]) -> None:
        self._connection, self._machine, self._environ = connection, machine, environ
        self._sending = threading.Lock()
        self._ranks: dict[int, _Rank] = {}

    def serve(self) -> Result:
        """What the command came to."""
        try:
            while True:
                order = self._connection.recv()
                if isinstance(order, Finish):
                    result: Result = pickle.loads(order.result)
                    return result
                self._obey(order)
        except (EOFError, OSError):
            return Result(error="the first process of the launch has ended, or cannot be reached any more")
        finally:
            for rank in self._ranks.values():
                rank.end()

    def _obey(self, order: Any) -> None:
        match order:
            case AskClock():
                self.say(Clock(time.monotonic()))
            case Start():
                self._ranks[order.process] = _Rank(self, order, self._machine, self._environ)
            case Send():
                self._ranks[order.process].send(order.number)

    def say(self, message: Any) -> None:
        """May be called by any thread."""
        with self._sending, suppress(OSError):  # a coordinator that is gone is noticed by who listens
            self._connection.send(message)


class _Rank:
    """A rank's process, with threads that hand on what it prints and leaves.

    Its folder is one of this machine; what appears there is copied to the run's folder, where the coordinator's machine
    looks for it.
    """

    def __init__(self, slot: Slot, order: Start, machine: str, environ: Mapping[str, str]) -> None:
        self._slot, self._machine, self._number, self._rank = slot, machine, order.process, order.rank
        self._folder = new_run_folder()
        self._known: dict[str, tuple[int, int]] = {}
        self._size = len(order.job.roles)
        make_steps(self._folder, self._size)
        job = replace(order.job, folder=self._folder, environ=environ)
        context = multiprocessing.get_context("forkserver")
        pipes = [context.Pipe(duplex=False) for _ in range(2)]
        self._process = context.Process(
            target=_run, args=(job, dict(order.told), *(write for _, write in pipes)), name=f"rank {self._rank}"
        )
        with one_thread_each():
            start_server()
            self._process.start()
        self._copying = []
        for stream, (read, write) in enumerate(pipes, start=1):
            write.close()
            thread = threading.Thread(target=self._copy, args=(read, stream, order.prefix.encode()), daemon=True)
            thread.start()
            self._copying.append(thread)
        threading.Thread(target=self._attend, daemon=True).start()

    def send(self, number: int) -> None:
        """A signal to the process, unless it has ended."""
        if self._process.is_alive() and self._process.pid:
            with suppress(ProcessLookupError):
                os.kill(self._process.pid, number)

    def end(self) -> None:
        """Whatever it does."""
        self.send(signal.SIGKILL)
        self._process.join(GRACE)
        self._clean()
        shutil.rmtree(self._folder, ignore_errors=True)

    def _clean(self) -> None:
        if self._process.pid and not self._process.is_alive():
            end_group(self._process.pid)

    def _attend(self) -> None:
        while self._process.is_alive():
            self._hand_on()
            self._process.join(EVERY)
        self._clean()
        for thread in self._copying:
            thread.join(EVERY)  # a process in a session of its own may hold them open
        self._hand_on()
        shutil.rmtree(self._folder, ignore_errors=True)
        self._slot.say(Ended(self._number, self._process.exitcode or 0))

    def _hand_on(self) -> None:
        """Say what is new in the rank's folder."""
        files = {}
        for path in Path(self._folder).iterdir():
            if path.name in _NO_FILES or path.suffix in _NO_SUFFIXES or path.name.startswith("."):
                continue
            found = path.stat()
            if self._known.get(path.name) != (found.st_mtime_ns, found.st_size):
                self._known[path.name] = found.st_mtime_ns, found.st_size
                files[path.name] = path.read_bytes()
        beat = read_beats(self._folder, self._size)[self._rank]
        if beat is not None:
            beat = replace(beat, machine=self._machine, stopped=procfs.is_stopped(beat.pid))
        self._slot.say(Left(self._number, read_steps(self._folder)[self._rank], beat, files))

    def _copy(self, read: Connection, stream: int, prefix: bytes) -> None:
        """Hand on whole lines, so that those of several ranks do not mix."""
        rest = b""
        while data := os.read(read.fileno(), _CHUNK):
            *lines, rest = (rest + data).split(b"\n")
            if lines:
                self._slot.say(Printed(stream, b"".join(prefix + line + b"\n" for line in lines)))
        if rest:
            self._slot.say(Printed(stream, prefix + rest + b"\n" * bool(prefix)))


def _run(job: Job, told: dict[str, str], output: Connection, errors: Connection) -> None:
    """In the rank's process."""
    for stream, connection in enumerate((output, errors), start=1):
        os.dup2(connection.fileno(), stream)
        connection.close()
    run_told(job, told)
