"""A rank's end of the line to the kernel, which runs in another process.

A rank computes on its own and sends what it does with the time at which it does it; the kernel takes such messages in
the order of virtual time. So the rank goes on at once after it has posted an operation, and stands still only where it
asks for something: the result of an operation, a value, whether something is done.

Each thread of a rank that asks has a line of its own (a lane). Lanes that the program's strategy starts take turns, so
that what they do to the same tensors has one order; threads that a library starts run as they like.
"""

from __future__ import annotations

import os
import pickle
import socket
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING, Any, NamedTuple

from geartrain.common.errors import GeartrainError
from geartrain.common.usercode.stack_frames import Place, is_ours, places
from geartrain.engines.simulated.core.scheduler import Activity
from geartrain.engines.simulated.explain import RaisedInRank
from geartrain.engines.simulated.script.memory import Packed, PackedSparse, Region, SharedMemory

if TYPE_CHECKING:
    from geartrain.engines.simulated.script.gpu import Gpu

PLACES = 3
"""How many calls of the user's program are told, the innermost ones."""


class Message(NamedTuple):
    """What a rank sends.

    Attributes:
        answered: whether the rank waits for a reply.
        alone: whether no other thread of the rank's process could make calls, too.
        place: where its program calls for it; nothing where that is of no interest.
        copied: the works whose results it has copied out of the shared memory since the last message.
    """

    verb: str
    arguments: tuple[Any, ...]
    answered: bool
    now: float
    host: float
    polls: int
    read_at: int
    alone: bool
    place: Sequence[Place]
    copied: tuple[int, ...]


class Reply(NamedTuple):
    """What a rank gets that has asked. `freed` are offsets of its blocks that nobody looks at any more."""

    raised: bool
    value: Any
    now: float
    polls: int
    freed: tuple[int, ...]


class Outcome(NamedTuple):
    """How an operation has ended.

    Attributes:
        source: group rank that a message came from.
        results: what is to be copied, by the item of the call.
        ended: when it was done, which may be long before it is asked for.
    """

    source: int
    results: Mapping[int, Sequence[Packed | PackedSparse]]
    ended: float


class NewLane(NamedTuple):
    """What comes with the connection of a lane.

    Attributes:
        name: of the lane.
        daemon: whether the rank may end before it.
        takes_turns: whether only one such lane of the rank runs at a time.
        now: when it begins.
        thread: the system's number of its thread.
    """

    name: str
    daemon: bool
    takes_turns: bool
    now: float
    thread: int


@dataclass
class Shared:
    """What all lanes of a rank's process share.

    Attributes:
        memory, region: where tensors are put for others.
        lanes: a socket over which connections of new lanes are handed to the kernel.
        take_turns: whether the strategy has started lanes, so that no lane may run on after a message.
        copied: see `Message`.
        steps: how often the rank's optimizers have stepped.
        gpu: the rank's, where one is stood in for.
    """

    memory: SharedMemory
    region: Region
    lanes: socket.socket
    take_turns: bool = False
    copied: list[int] = field(default_factory=list)
    steps: int = 0
    gpu: Gpu | None = None


class Link:
    """One activity of a rank, as the rank's own process knows it.

    Args:
        connection: to the `Agent` that acts for it in the kernel's process.
        activity: its clock; nothing else of it is used here.
        shared: of the rank.
    """

    def __init__(self, connection: Connection, activity: Activity, shared: Shared) -> None:
        self._connection, self.activity, self.shared = connection, activity, shared
        self.stood_still: Callable[[], None] = _nothing
        """Called when it has stood still for a while of virtual time."""
        self.asking = False
        """Whether it stands still for an answer."""

    def tell(self, verb: str, *arguments: Any, place: Sequence[Place] = ()) -> None:
        """Send something at the present time of this activity, and go on."""
        if self.shared.take_turns:
            self._ask(verb, arguments, place)
        else:
            self._send(verb, arguments, place, answered=False)

    def ask(self, verb: str, *arguments: Any) -> Any:
        """Send something and stand still until the answer has come. Raises what the answer says."""
        return self._ask(verb, arguments, places_here())

    def _ask(self, verb: str, arguments: tuple[Any, ...], place: Sequence[Place]) -> Any:
        before = self.activity.now
        self._send(verb, arguments, place, answered=True)
        self.asking = True
        try:
            reply = Reply(*pickle.loads(self._connection.recv_bytes()))
        except (EOFError, ConnectionError):
            os._exit(1)  # the run is over
        self.asking = False
        activity = self.activity
        activity.now, activity.polls = reply.now, reply.polls
        self.shared.region.free(reply.freed)
        if reply.now > before:
            self.stood_still()
        if reply.raised:
            raise reply.value
        return reply.value

    def _send(self, verb: str, arguments: tuple[Any, ...], place: Sequence[Place], *, answered: bool) -> None:
        activity, shared = self.activity, self.shared
        copied = tuple(shared.copied)
        del shared.copied[: len(copied)]
        clock = activity.now, activity.host, activity.polls, activity.read_at
        message = Message(verb, arguments, answered, *clock, alone(), place, copied)
        try:
            self._connection.send_bytes(pickle.dumps(tuple(message), pickle.HIGHEST_PROTOCOL))
        except (BrokenPipeError, ConnectionError):
            os._exit(1)

    def fail(self, error: BaseException) -> None:
        """The rank fails with an error; where it is not one of ours, with what can be told of it."""
        told = error if isinstance(error, GeartrainError) else RaisedInRank.of(error)
        try:
            self.tell("raise", told)
        except Exception:  # one whose parts cannot be sent
            self.tell("raise", RaisedInRank.of(error))

    def close(self) -> None:
        """The lane has ended."""
        self._connection.close()


class _Threads:
    """How many threads of this process are the program's main one or work for the simulated world."""

    ours = 1


_threads = _Threads()


def count_own_thread() -> None:
    """A thread is started that calls for nothing by itself."""
    _threads.ours += 1


def alone() -> bool:
    """Whether no thread of the program's own runs beside the main one."""
    return threading.active_count() <= _threads.ours


def places_here() -> Sequence[Place]:
    """Where the program stands that calls for something; nothing where only code of ours does."""
    return tuple(place for place in places(sys._getframe(1)) if not is_ours(place[0]))[-PLACES:]


def _nothing() -> None:
    return


# --- which link a thread has ------------------------------------------------------------------------------------------


class _Own(threading.local):
    link: Link | None = None


_own = _Own()
_main: list[Link] = []


def become(link: Link) -> None:
    """The calling thread is the rank's main program."""
    _own.link = link
    _main[:] = [link]


def of_process() -> Link | None:
    """The link of this process's main program, whichever thread asks; None where the process is no simulated rank."""
    return _main[0] if _main else None


def of_thread() -> Link | None:
    """The link of the calling thread, if it has one."""
    return _own.link


def here() -> Link:
    """The link of the calling thread; a thread that has none gets one, as a lane that runs as it likes."""
    return _own.link or open_lane(threading.current_thread().name, daemon=True, takes_turns=False)


def open_lane(name: str, *, daemon: bool, takes_turns: bool, now: float | None = None) -> Link:
    """Give the calling thread a line of its own to the kernel; see `NewLane`."""
    main = of_process()
    if main is None:
        raise RuntimeError("this process is no rank of a simulated run")
    ours, theirs = socket.socketpair()
    activity = Activity(main.activity.rank, name, daemon)
    activity.now = activity.host = main.activity.now if now is None else now
    new = NewLane(name, daemon, takes_turns, activity.now, threading.get_native_id())
    socket.send_fds(main.shared.lanes, [pickle.dumps(tuple(new))], [theirs.fileno()])
    theirs.close()
    _own.link = Link(Connection(ours.detach()), activity, main.shared)
    return _own.link


def _forget() -> None:
    """A process that a rank has forked is no rank."""
    _main.clear()
    _own.link = None


os.register_at_fork(after_in_child=_forget)
