"""What the process groups on one channel share: threads, a limit on queued bytes, and receives from any rank.

A channel delivers a message only to a receive that names its sender. So a receive from any rank watches all peers, and
asks for the first message that shows up. A peer still cannot send more than was asked for.
"""

from __future__ import annotations

import hashlib
import queue
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial

from geartrain.network.channel import Channel
from geartrain.network.chunks import FRAME_OVERHEAD_BYTES

MAX_QUEUED_BYTES = 2**20
"""Beyond this, an operation that only sends waits for its receivers. Nothing else would slow its caller down."""

_MAX_CALLBACK_THREADS = 64


def channel_tag(*key: object) -> int:
    """Return the channel's tag for a key of strings and numbers, which is the same in every process."""
    return int.from_bytes(hashlib.blake2b(repr(key).encode(), digest_size=8).digest(), signed=True)


@dataclass
class _OpenReceive:
    """A receive from any rank that has no sender yet. Its future gives the sender and the message."""

    max_bytes: int
    future: Future[tuple[int, Future[memoryview]]] = field(default_factory=Future)


@dataclass
class _Listener:
    """The receives from any rank with one tag.

    Attributes:
        notices: For each peer, the `Channel.watch` of its next message, if there is one.
        arrived: The peers whose notice is there, oldest first.
    """

    peers: Sequence[int]
    receives: deque[_OpenReceive] = field(default_factory=deque)
    notices: dict[int, Future[None]] = field(default_factory=dict)
    arrived: list[int] = field(default_factory=list)


class _PhaseThread:
    """Runs functions in order. Unlike an executor, it still works while Python exits, when a last save may need it."""

    def __init__(self) -> None:
        self._queue = queue.SimpleQueue[Callable[[], None] | None]()
        self._thread: threading.Thread | None = None
        self._lock = threading.Lock()
        self._is_stopped = False

    def submit(self, function: Callable[[], None]) -> bool:
        """Return whether `function` will run."""
        with self._lock:
            if self._is_stopped:
                return False
            if self._thread is None:
                self._thread = threading.Thread(target=self._run, name="collectives", daemon=True)
                self._thread.start()
            self._queue.put(function)
            return True

    def stop(self) -> None:
        """Wait for the functions that were submitted."""
        with self._lock:
            self._is_stopped = True
            self._queue.put(None)
        if self._thread is not None:
            self._thread.join()

    def _run(self) -> None:
        while function := self._queue.get():
            function()
            del function  # it holds tensors


class Mailbox:
    """One process's end of `channel`, for any number of groups. Peers are positions in the channel.

    The channel's thread must not use the channel, so the later phases of operations run on a thread of their own.

    Attributes:
        callbacks: Completes PyTorch's futures. Their callbacks may wait for other operations, as PowerSGD's do.
    """

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.callbacks = ThreadPoolExecutor(_MAX_CALLBACK_THREADS, "callbacks of collectives")
        self._lock = threading.Lock()
        self._listeners: dict[int, _Listener] = {}
        self._queued: deque[tuple[Future[None], int]] = deque()
        self._queued_bytes = 0
        self._sends: dict[Future[None], int] = {}  # the peer of each unfinished one
        self._receives: dict[Future[memoryview], int] = {}
        self._exited: set[int] = set()
        self._phases = _PhaseThread()

    def post(self, peer: int, tag: int, data: bytes | memoryview) -> Future[None]:
        """Start sending a message."""
        future = self.channel.send(peer, tag, data)
        self._sends[future] = peer
        future.add_done_callback(self._sends.pop)
        return future

    def expect(self, peer: int, tag: int, size: int, *, exact: bool) -> Future[memoryview]:
        """See `Channel.receive`. The channel fails if `peer` exits without having sent the message."""
        future = self.channel.receive(peer, tag, size, exact=exact)
        self._receives[future] = peer
        future.add_done_callback(self._receives.pop)
        if peer in self._exited:
            self.note_exit(peer)
        return future

    def receive(self, peer: int, tag: int, max_bytes: int) -> Future[memoryview]:
        """Return the next message from `peer` with `tag`."""
        with self._lock:
            message = self._claim(peer, tag, max_bytes)
            self._match(tag)
        return message

    def receive_from_any(
        self, peers: Sequence[int], tag: int, max_bytes: int
    ) -> Future[tuple[int, Future[memoryview]]]:
        """Return the first of `peers` that sends a message with `tag`, and that message."""
        receive = _OpenReceive(max_bytes)
        with self._lock:
            self._listeners.setdefault(tag, _Listener(peers)).receives.append(receive)
            self._match(tag)
        return receive.future

    def has_room_for(self, send: Future[None], size: int) -> bool:
        """Return whether the caller may go on before `send` is acknowledged. If so, count its bytes until then."""
        size += FRAME_OVERHEAD_BYTES
        with self._lock:
            while self._queued and self._queued[0][0].done():
                self._queued_bytes -= self._queued.popleft()[1]
            if self._queued_bytes + size > MAX_QUEUED_BYTES:
                return False
            self._queued.append((send, size))
            self._queued_bytes += size
            return True

    def note_exit(self, peer: int) -> None:
        """Note that all messages of `peer` have arrived, and no more will. A callback of a channel may call this."""
        self._exited.add(peer)
        if any(sender == peer and not future.done() for future, sender in self._receives.copy().items()):
            self.channel.abort(f"rank {peer} has exited, and rank {self.channel.rank} still waits for it")

    def is_delivered(self) -> bool:
        """Return whether all that was sent has arrived, except at peers that have exited."""
        return self._exited.issuperset(self._sends.copy().values())

    def close(self) -> None:
        """Fail the pending operations. Unless the channel was aborted, peers still get what has been sent."""
        self.channel.close()
        self._phases.stop()
        self.callbacks.shutdown(wait=False)

    def run_later(self, function: Callable[[], None]) -> None:
        """Run a phase of an operation. Any callback of the channel may call this."""
        if not self._phases.submit(function):
            function()  # it finds the channel closed, and does not use it

    def _claim(self, peer: int, tag: int, max_bytes: int) -> Future[memoryview]:
        """Ask for the next message of `peer`, and take its notice away from the receives from any rank."""
        listener = self._listeners.get(tag)
        if listener is not None:
            listener.notices.pop(peer, None)
            if peer in listener.arrived:
                listener.arrived.remove(peer)
        return self.expect(peer, tag, max_bytes, exact=False)

    def _match(self, tag: int) -> None:
        """Give the waiting receives the messages that are announced, and listen for more."""
        listener = self._listeners.get(tag)
        while listener is not None and listener.receives:
            for peer in listener.peers:
                if peer not in listener.notices:
                    listener.notices[peer] = self.channel.watch(peer, tag)
                    listener.notices[peer].add_done_callback(partial(self._on_notice, tag))
                if listener.notices[peer].done() and peer not in listener.arrived:
                    listener.arrived.append(peer)
            if not listener.arrived:
                return
            receive = listener.receives.popleft()
            peer = listener.arrived[0]
            receive.future.set_result((peer, self._claim(peer, tag, receive.max_bytes)))

    def _on_notice(self, tag: int, _: Future[None]) -> None:
        def match() -> None:
            with self._lock:
                self._match(tag)

        self._phases.submit(match)  # `close` fails the notices before it stops the thread
