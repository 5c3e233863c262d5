"""A rank's end of its connection to the scheduler, which runs in another process.

A rank computes independently and timestamps each request, and the scheduler processes requests in virtual time order.
The rank continues immediately after posting an operation. It blocks only when it needs a reply: a result, a value or a
completion status.

Each thread that sends requests has its own connection. A strategy's background tasks run one at a time, so their
updates to shared tensors have a fixed order. Threads started by a library run freely.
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
from geartrain.common.os_features import IS_POSIX
from geartrain.common.usercode.stack_frames import SourceLocation, is_geartrain_file, user_stack
from geartrain.engines.simulated.discrete_event.scheduler import SimThread, WaitAbandoned
from geartrain.engines.simulated.failure_reports import RankProcessError
from geartrain.engines.simulated.overlap_slowdown import OverlapSlowdown
from geartrain.user_scripts.host_time.host import SimulatedHost
from geartrain.user_scripts.ranks.shared_memory import (
    SharedMemory,
    SharedMemoryRegion,
    SharedSparseRef,
    SharedTensorRef,
)
from geartrain.user_scripts.steps import ScriptSteps

if TYPE_CHECKING:
    from geartrain.user_scripts.memory.lookahead import Lookahead
    from geartrain.user_scripts.ranks.gpu_timing import SimulatedGpu

MAX_STACK_FRAMES = 3
"""Number of innermost user stack frames sent with a request."""


class RankRequest(NamedTuple):
    """A request, such as a collective or a wait, from a simulated rank's process to the scheduler's process.

    Attributes:
        expects_reply: Whether the rank waits for a reply.
        single_threaded: Whether the rank's process has no other thread that could send requests.
        stack: Call stack of the user's program; empty if it is not needed.
        copied_work_ids: IDs of the works whose results were copied out of shared memory since the last request.
    """

    command: str
    arguments: tuple[Any, ...]
    expects_reply: bool
    now: float
    host_time: float
    polls: int
    polls_at_last_read: int
    single_threaded: bool
    stack: Sequence[SourceLocation]
    copied_work_ids: tuple[int, ...]


class ProxyReply(NamedTuple):
    """The scheduler's reply to a rank. `freed_offsets` lists the shared memory blocks that the rank may reuse."""

    is_exception: bool
    value: Any
    now: float
    polls: int
    freed_offsets: tuple[int, ...]


class WorkResult(NamedTuple):
    """The result of a completed communication operation.

    Attributes:
        source: Group rank of the sender of a message.
        results: Output tensors to copy, by item index in the call.
        end_time: Virtual completion time, which may be long before the result is requested.
    """

    source: int
    results: Mapping[int, Sequence[SharedTensorRef | SharedSparseRef]]
    end_time: float


class NewThreadInfo(NamedTuple):
    """Describes a thread that connects to the scheduler.

    Attributes:
        name: Name of the thread.
        daemon: Whether the rank may finish before the thread does.
        runs_exclusively: Whether only one such thread of the rank runs at a time.
        now: Virtual start time, in seconds.
        native_id: OS thread ID.
    """

    name: str
    daemon: bool
    runs_exclusively: bool
    now: float
    native_id: int


@dataclass
class RankProcessState:
    """State shared by all threads of a rank process.

    Attributes:
        memory, region: The shared memory for tensors, and this rank's region of it.
        thread_socket: Passes the connections of new threads to the scheduler.
        serialize_threads: Whether the strategy has started background tasks, so that every request must wait for a
            reply.
        copied_work_ids: See `RankRequest`.
        steps: Tracks the script's training steps.
        host: The rank's simulated host.
        shapes_only: Whether large tensors hold no data.
        gpu: The rank's simulated GPU, if any.
        lookahead: With a GPU, tracks the parts of the script that have run.
        on_comm_launch: Called with the work, kind, ranks, inputs, outputs and reduction of each collective and message.
        on_abandoned: Ends the process, which waits for a rank that the sandbox has ended.
        overlap: Tracks the collectives that slow down this rank's compute.
    """

    memory: SharedMemory
    region: SharedMemoryRegion
    thread_socket: socket.socket
    serialize_threads: bool = False
    copied_work_ids: list[int] = field(default_factory=list)
    steps: ScriptSteps = field(default_factory=ScriptSteps)
    host: SimulatedHost = field(init=False)
    shapes_only: bool = False
    gpu: SimulatedGpu | None = None
    lookahead: Lookahead | None = None
    on_comm_launch: Callable[..., None] | None = None
    on_abandoned: Callable[[], None] | None = None
    overlap: OverlapSlowdown = field(default_factory=OverlapSlowdown)


class SchedulerClient:
    """Sends the requests of one thread of a rank process to the scheduler.

    Args:
        connection: Connection to the thread's `RankProxy`.
        sim_thread: Holds the thread's virtual clock; nothing else of it is used.
        shared: State shared by the rank's threads.
    """

    def __init__(self, connection: Connection, sim_thread: SimThread, shared: RankProcessState) -> None:
        self._connection = connection
        self.sim_thread = sim_thread
        self.shared = shared
        self.on_blocked: Callable[[], None] = lambda: None
        """Called after the thread has been blocked for some virtual time."""
        self.awaiting_reply = False
        """Whether the thread is waiting for a reply."""

    def send(self, command: str, *arguments: Any, stack: Sequence[SourceLocation] = ()) -> None:
        """Send a request that has no result, stamped with the thread's current time."""
        if self.shared.serialize_threads:
            self._send_and_wait_for_reply(command, arguments, stack)
        else:
            self._send(command, arguments, stack, expects_reply=False)

    def request(self, command: str, *arguments: Any) -> Any:
        """Send a request and block for the reply. Return its value or raise its exception."""
        return self._send_and_wait_for_reply(command, arguments, current_user_stack())

    def _send_and_wait_for_reply(
        self, command: str, arguments: tuple[Any, ...], stack: Sequence[SourceLocation]
    ) -> Any:
        start_time = self.sim_thread.now
        self._send(command, arguments, stack, expects_reply=True)
        self.awaiting_reply = True
        try:
            reply = ProxyReply(*pickle.loads(self._connection.recv_bytes()))
        except (EOFError, ConnectionError):
            os._exit(1)  # the run is over
        self.awaiting_reply = False
        sim_thread = self.sim_thread
        sim_thread.now = reply.now
        sim_thread.polls = reply.polls
        self.shared.region.free(reply.freed_offsets)
        if reply.now > start_time:
            self.on_blocked()
        if reply.is_exception:
            if isinstance(reply.value, WaitAbandoned) and self.shared.on_abandoned is not None:
                self.shared.on_abandoned()
            raise reply.value
        return reply.value

    def _send(
        self, command: str, arguments: tuple[Any, ...], stack: Sequence[SourceLocation], *, expects_reply: bool
    ) -> None:
        sim_thread = self.sim_thread
        shared = self.shared
        copied = tuple(shared.copied_work_ids)
        del shared.copied_work_ids[: len(copied)]
        clock = sim_thread.now, sim_thread.host_time, sim_thread.polls, sim_thread.polls_at_last_read
        message = RankRequest(command, arguments, expects_reply, *clock, is_single_threaded(), stack, copied)
        try:
            self._connection.send_bytes(pickle.dumps(tuple(message), pickle.HIGHEST_PROTOCOL))
        except (BrokenPipeError, ConnectionError):
            os._exit(1)

    def report_failure(self, error: BaseException) -> None:
        """Report that the rank failed. Errors other than `GeartrainError` are sent as a summary."""
        reported = error if isinstance(error, GeartrainError) else RankProcessError.from_exception(error)
        try:
            self.send("rank_error", reported)
        except Exception:  # the error cannot be pickled
            self.send("rank_error", RankProcessError.from_exception(error))

    def close(self) -> None:
        """Close the connection when the thread ends."""
        self._connection.close()


class _ThreadCount:
    """Counts the main thread and the simulator's internal threads in this process."""

    internal = 1


_thread_count = _ThreadCount()


def register_internal_thread() -> None:
    """Count a new helper thread of the simulator, so that it is not mistaken for a thread of the user's script."""
    _thread_count.internal += 1


def is_single_threaded() -> bool:
    """Return whether the user's script has no threads of its own other than the main thread."""
    return threading.active_count() <= _thread_count.internal


def current_user_stack() -> Sequence[SourceLocation]:
    """Return the innermost frames of user code, or () if only geartrain code is on the stack."""
    return tuple(frame for frame in user_stack(sys._getframe(1)) if not is_geartrain_file(frame[0]))[-MAX_STACK_FRAMES:]


# --- per-thread clients ---


class _ThreadClient(threading.local):
    client: SchedulerClient | None = None


_thread_local = _ThreadClient()
_main_clients: list[SchedulerClient] = []


def set_main_client(client: SchedulerClient) -> None:
    """Register `client` for the calling thread and mark it as the rank's main thread."""
    _thread_local.client = client
    _main_clients[:] = [client]


def main_thread_client() -> SchedulerClient | None:
    """Return the main thread's connection to the scheduler, or None if this process is not a simulated rank."""
    return _main_clients[0] if _main_clients else None


def existing_thread_client() -> SchedulerClient | None:
    """Return the calling thread's connection to the simulation's scheduler, or None if it has none."""
    return _thread_local.client


def get_client() -> SchedulerClient:
    """Return the calling thread's connection to the simulation's scheduler, opening one if needed.

    A thread connected here counts as a daemon and may run concurrently with the rank's other threads.
    """
    return _thread_local.client or connect_thread_to_scheduler(
        threading.current_thread().name, daemon=True, serialized=False
    )


def connect_thread_to_scheduler(
    name: str, *, daemon: bool, serialized: bool, now: float | None = None
) -> SchedulerClient:
    """Open a connection to the scheduler for the calling thread. See `NewThreadInfo`."""
    main = main_thread_client()
    if main is None:
        raise RuntimeError("this process is not a rank of a simulated run")
    client_end, proxy_end = socket.socketpair()
    sim_thread = SimThread(main.sim_thread.rank, name, daemon)
    sim_thread.now = sim_thread.host_time = main.sim_thread.now if now is None else now
    thread_info = NewThreadInfo(name, daemon, serialized, sim_thread.now, threading.get_native_id())
    socket.send_fds(main.shared.thread_socket, [pickle.dumps(tuple(thread_info))], [proxy_end.fileno()])
    proxy_end.close()
    _thread_local.client = SchedulerClient(Connection(client_end.detach()), sim_thread, main.shared)
    return _thread_local.client


def _reset_after_fork() -> None:
    """Forget the inherited scheduler connections after a fork, since a rank's child process is not a rank."""
    _main_clients.clear()
    _thread_local.client = None


if IS_POSIX:
    os.register_at_fork(after_in_child=_reset_after_fork)
