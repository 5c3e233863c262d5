"""What the process groups on one channel share: threads, a limit on queued bytes, and receives from any rank.

A channel delivers a message only to a receive that names its sender. So an empty notice precedes each message of
`send`, and a receive from any rank waits for the first notice. A peer still cannot send more than was asked for.
"""

from __future__ import annotations

import hashlib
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
        notices: For each peer, the notice of its next message, if that has been asked for.
        arrived: The peers whose notice is there, oldest first.
    """

    peers: Sequence[int]
    receives: deque[_OpenReceive] = field(default_factory=deque)
    notices: dict[int, Future[memoryview]] = field(default_factory=dict)
    arrived: list[int] = field(default_factory=list)


class Mailbox:
    """One process's end of `channel`, for any number of groups. Peers are positions in the channel.

    Attributes:
        phases: Runs the later phases of operations. The channel's thread must not, because they use the channel.
        callbacks: Completes PyTorch's futures. Their callbacks may wait for other operations, as PowerSGD's do.
    """

    def __init__(self, channel: Channel) -> None:
        self.channel = channel
        self.phases = ThreadPoolExecutor(1, "collectives")
        self.callbacks = ThreadPoolExecutor(_MAX_CALLBACK_THREADS, "callbacks of collectives")
        self._lock = threading.Lock()
        self._listeners: dict[int, _Listener] = {}
        self._queued: deque[tuple[Future[None], int]] = deque()
        self._queued_bytes = 0

    def send(self, peer: int, tag: int, data: memoryview) -> Future[None]:
        """Start sending a message for `receive` or `receive_from_any`."""
        self.channel.send(peer, ~tag, b"")
        return self.channel.send(peer, tag, data)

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

    def close(self) -> None:
        """Fail the pending operations. Unless the channel was aborted, peers still get what has been sent."""
        self.channel.close()
        self.phases.shutdown()
        self.callbacks.shutdown(wait=False)

    def run_later(self, function: Callable[[], None]) -> None:
        """Run `function` on the thread of `phases`. Any callback of the channel may call this."""
        try:
            self.phases.submit(function)
        except RuntimeError:  # the mailbox is closed, or the interpreter is exiting
            self.channel.abort("the process is exiting")
            function()  # it finds the channel failed, and does not use it

    def _claim(self, peer: int, tag: int, max_bytes: int) -> Future[memoryview]:
        """Ask for the next message of `peer`, and take its notice away from the receives from any rank."""
        listener = self._listeners.get(tag)
        if listener is None or listener.notices.pop(peer, None) is None:
            self.channel.receive(peer, ~tag, 0)
        elif peer in listener.arrived:
            listener.arrived.remove(peer)
        return self.channel.receive(peer, tag, max_bytes)

    def _match(self, tag: int) -> None:
        """Give the waiting receives the messages that are announced, and listen for more."""
        listener = self._listeners.get(tag)
        while listener is not None and listener.receives:
            for peer in listener.peers:
                if peer not in listener.notices:
                    listener.notices[peer] = self.channel.receive(peer, ~tag, 0)
                    listener.notices[peer].add_done_callback(partial(self._on_notice, tag))
                if listener.notices[peer].done() and peer not in listener.arrived:
                    listener.arrived.append(peer)
            if not listener.arrived:
                return
            receive = listener.receives.popleft()
            peer = listener.arrived[0]
            receive.future.set_result((peer, self._claim(peer, tag, receive.max_bytes)))

    def _on_notice(self, tag: int, _: Future[memoryview]) -> None:
        def match() -> None:
            with self._lock:
                self._match(tag)

        try:
            self.phases.submit(match)
        except RuntimeError:  # the interpreter is exiting; `close` fails the notices before it stops the thread
            receives = self._listeners[tag].receives
            while receives:
                receives.popleft().future.set_exception(RuntimeError("the process is exiting"))
