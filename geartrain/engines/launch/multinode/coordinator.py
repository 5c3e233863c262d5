"""`Coordinator`: the first process of a launch, which has ranks started in all slots, its own among them."""

from __future__ import annotations

import itertools
import os
import pickle
import queue
import socket
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from torch.distributed import TCPStore  # type: ignore[attr-defined]

from geartrain.common.errors import RunError
from geartrain.engines.launch.hosts import Together
from geartrain.engines.launch.loopback import HOST, listening_store
from geartrain.engines.launch.multinode.assignment import Assignment, assign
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
from geartrain.engines.launch.rank_process import CLOCK, Job, write_step
from geartrain.engines.launch.watchdog.heartbeat import Beat, BeatFile
from geartrain.perf.cluster.placement import ServicePlace

_ASKS = 5  # how often a clock is read to know how far it is ahead; the quickest answer counts; chosen
_SAME_CLOCK = 0.01  # seconds by which clocks of one kernel may seem to differ when processes wait for a core; chosen
_LOST = -9  # status of a rank whose slot is gone; as if killed


class Coordinator:
    """Gives orders to slots.

    Args:
        together: the processes of the launch.
        connections: one to each, in their order.
    """

    def __init__(self, together: Together, connections: Sequence[Connection]) -> None:
        self.together = together
        self._slots = [_Line(self, connection) for connection in connections]

    def assign(self, num_workers: int, services: Sequence[ServicePlace]) -> Assignment:
        """See `assign`."""
        return assign(num_workers, services, self.together.machines, self.together.places)

    def hosts(self, assignment: Assignment) -> SlotHosts:
        """Where the ranks of a run are started."""
        return SlotHosts(self.together, self._slots, assignment)

    def finish(self, result: Result) -> None:
        """Tell all slots that the command has ended."""
        try:
            data = pickle.dumps(result)
        except Exception as error:
            data = pickle.dumps(Result(error=f"its result cannot be sent to other processes: {error}"))
        for slot in self._slots:
            slot.say(Finish(data))


class _Line:
    """The coordinator's end of the connection to a slot."""

    def __init__(self, coordinator: Coordinator, connection: Connection) -> None:
        self._connection, self._sending = connection, threading.Lock()
        self._clocks: queue.SimpleQueue[float | None] = queue.SimpleQueue()
        self.processes: dict[int, RemoteProcess] = {}
        self.lost = False
        threading.Thread(target=self._listen, name="slot", daemon=True).start()

    def say(self, message: Any) -> None:
        """May be called by any thread; a slot that is gone has lost its ranks, which is seen there."""
        with self._sending, suppress(OSError):
            self._connection.send(message)

    def ahead(self) -> float:
        """Seconds by which the slot's monotonic clock is ahead of this process's."""
        found = []
        for _ in range(_ASKS):
            begin = time.monotonic()
            self.say(AskClock())
            there = None if self.lost else self._clocks.get()
            if there is None:
                return 0.0
            end = time.monotonic()
            found.append((end - begin, there - (begin + end) / 2))
        ahead = min(found)[1]
        return 0.0 if abs(ahead) < _SAME_CLOCK else ahead

    def _listen(self) -> None:
        try:
            while True:
                self._take(self._connection.recv())
        except (EOFError, OSError):
            self.lost = True
            self._clocks.put(None)
            for process in self.processes.values():
                process.has_ended(_LOST)

    def _take(self, message: Any) -> None:
        match message:
            case Clock():
                self._clocks.put(message.seconds)
            case Printed():
                _print(message.stream, message.data)
            case Left():
                self.processes[message.process].take(message)
            case Ended():
                self.processes[message.process].has_ended(message.status)


def _print(stream: int, data: bytes) -> None:
    while data:
        data = data[os.write(stream, data) :]


class RemoteProcess:
    """A rank's process in a slot; see `geartrain.engines.launch.supervisor.Process`.

    Args:
        line: to its slot.
        folder: of the run, where its files are to appear.
        ahead: seconds by which its clock is ahead.
    """

    _numbers = itertools.count()

    def __init__(self, line: _Line, rank: int, folder: str, ahead: float) -> None:
        self.number = next(self._numbers)
        self._line, self._rank, self._folder, self._ahead = line, rank, Path(folder), ahead
        self.sentinel, self._write = os.pipe()
        self._ended = threading.Event()
        self.exitcode: int | None = None

    def take(self, left: Left) -> None:
        """Put what the rank has left into the run's folder."""
        if not self._folder.exists():
            return  # of a run that was broken off
        for name, data in left.files.items():
            part = self._folder / f".{name}-{self._rank}"
            part.write_bytes(data)
            part.rename(self._folder / name)
        write_step(str(self._folder), self._rank, left.step)
        if left.beat is not None:
            beats = BeatFile(str(self._folder), self._rank)
            beats.write(replace(left.beat, when=left.beat.when - self._ahead))
            beats.close()

    def has_ended(self, status: int) -> None:
        if not self._ended.is_set():
            self.exitcode = status
            self._ended.set()
            os.close(self._write)

    def is_alive(self) -> bool:
        return not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)

    def terminate(self) -> None:
        self.send(15)

    def kill(self) -> None:
        self.send(9)

    def send(self, number: int) -> None:
        """A signal."""
        if self.is_alive():
            self._line.say(Send(self.number, number))

    def __del__(self) -> None:
        os.close(self.sentinel)


class SlotHosts:
    """The ranks of one run in slots; see `geartrain.engines.launch.supervisor.Hosts`."""

    def __init__(self, together: Together, slots: Sequence[_Line], assignment: Assignment) -> None:
        self._together, self._slots, self._assignment = together, slots, assignment
        self.address = HOST if together.num_machines == 1 else together.launched.address
        self._ahead = {slot: slots[slot].ahead() for slot in sorted(set(assignment.slots))}
        self._ranks: dict[int, RemoteProcess] = {}

    def store(self) -> Any:
        if self._together.num_machines == 1:
            return listening_store()
        return TCPStore(socket.gethostname(), 0, is_master=True, wait_for_workers=False)

    def machines(self, job: Job) -> tuple[int, ...]:
        return self._assignment.machines

    def clean(self) -> None:
        """Slots do so as soon as a rank has ended."""

    def start(self, job: Job, rank: int, told: dict[str, str], prefix_output: bool) -> RemoteProcess:
        slot = self._assignment.slots[rank]
        line, ahead = self._slots[slot], self._ahead[slot]
        if line.lost:
            raise RunError(f"process {slot} of the launch, on {self._together.places[slot].name}, has ended", rank=rank)
        clock = Path(job.folder, CLOCK)
        origin = float(clock.read_text()) if clock.exists() else job.origin
        process = self._ranks[rank] = RemoteProcess(line, rank, job.folder, ahead)
        line.processes[process.number] = process
        prefix = f"[{rank}] " if prefix_output else ""
        job = replace(job, origin=origin + ahead, ahead=ahead, environ={})
        line.say(Start(process.number, rank, job, told, prefix))
        return process

    def send(self, rank: int, beat: Beat, number: int) -> None:
        """See `Watchdog`."""
        self._ranks[rank].send(number)
