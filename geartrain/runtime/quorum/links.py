"""TCP connections that tell a slow peer from a dead one.

A message is received in pieces, each with a short timeout, and a peer that has nothing to send says so every second.
So neither a slow link nor a peer that is still computing runs into the timeout, and a frozen peer always does.

gloo cannot do that: its timeout covers a whole operation, including the wait for the peer to begin it, and it cannot
be aborted.
"""

from __future__ import annotations

import queue
import socket
import struct
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from contextlib import ExitStack, suppress
from dataclasses import dataclass

import torch
from torch import Tensor

from geartrain.common.progress import note_progress

SILENCE_SECONDS = 10.0
"""A peer that sends nothing for this long is lost. Chosen: a congested connection can stall for some seconds."""

_KEEPALIVE_SECONDS = 1.0
_PIECE_BYTES = 2**22

_GREETING = struct.Struct("!16sq")  # the group's name, and the sender's rank
_HEADER = struct.Struct("!qq")  # the message's tag, and its size in bytes
_IDLE = -1  # in place of a tag
_BUSY = -2  # the sender is moving data, perhaps to another peer


@dataclass(frozen=True)
class Endpoint:
    """Where a worker accepts connections."""

    address: str
    port: int

    def __str__(self) -> str:
        return f"{self.address}:{self.port}"


class _Link:
    """The connection to one peer, and the messages on their way in each direction."""

    def __init__(self, connection: socket.socket, peer: Endpoint) -> None:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(SILENCE_SECONDS)
        self.connection = connection
        self.peer = peer
        self.outbox = queue.SimpleQueue[tuple[int, Tensor, Future[Tensor]] | None]()
        # By tag. A future is created by whichever comes first: the message, or the call that asks for it.
        self.unclaimed = defaultdict[int, deque[Future[Tensor]]](deque)
        self.awaited = defaultdict[int, deque[Future[Tensor]]](deque)


class Links:
    """One worker's connections to all others of a group. If one fails, all are closed, which releases the peers.

    Messages are flat `uint8` tensors on the CPU. Those with the same peer and tag arrive in order.

    Args:
        is_healthy: While it returns False, idle connections are silent, so that the peers give this worker up.

    Attributes:
        error: Why the connections are closed, or None while they are open.
    """

    def __init__(self, is_healthy: Callable[[], bool] = lambda: True) -> None:
        self.error: str | None = None
        self._is_healthy = is_healthy
        self._links: dict[int, _Link] = {}
        self._threads: list[threading.Thread] = []
        self._lock = threading.Lock()  # guards the messages
        self._last_transfer = 0.0

    def connect(self, name: bytes, rank: int, endpoints: Sequence[Endpoint], listener: socket.socket) -> None:
        """Connect to the lower ranks and accept the higher ones. On failure, `error` is set.

        Args:
            name: 16 bytes that no other group has.
            listener: Listens at `endpoints[rank]`.
        """
        deadline = time.monotonic() + SILENCE_SECONDS
        try:
            for peer in range(rank):
                with ExitStack() as stack:
                    address = (endpoints[peer].address, endpoints[peer].port)
                    connection = stack.enter_context(socket.create_connection(address, _seconds_until(deadline)))
                    connection.sendall(_GREETING.pack(name, rank))
                    stack.pop_all()
                self._add(peer, _Link(connection, endpoints[peer]))
            while len(self._links) < len(endpoints) - 1 and self.error is None:
                self._accept(name, endpoints, listener, deadline)
        except OSError as error:
            missing = min(set(range(len(endpoints))) - {rank, *self._links})
            self.abort(f"no connection with {endpoints[missing]}: {error}")

    def _accept(self, name: bytes, endpoints: Sequence[Endpoint], listener: socket.socket, deadline: float) -> None:
        listener.settimeout(_seconds_until(deadline))
        connection, _ = listener.accept()
        connection.settimeout(_seconds_until(deadline))
        greeting = bytearray(_GREETING.size)
        with suppress(OSError):
            _receive_into(connection, memoryview(greeting))
        group, peer = _GREETING.unpack(greeting)
        if group == name and 0 <= peer < len(endpoints) and peer not in self._links:
            self._add(peer, _Link(connection, endpoints[peer]))
        else:  # it is left over from a group that has failed
            connection.close()

    def _add(self, peer: int, link: _Link) -> None:
        self._links[peer] = link
        for function in (self._send_messages, self._receive_messages):
            thread = threading.Thread(target=function, args=(link,), name="quorum link", daemon=True)
            thread.start()
            self._threads.append(thread)
        if self.error is not None:
            self.abort(self.error)

    def send(self, peer: int, tag: int, message: Tensor) -> Future[Tensor]:
        """Start sending `message`, which must not change until the future is done. Tags are 0 or more."""
        future = Future[Tensor]()
        with self._lock:
            if self.error is None:
                self._links[peer].outbox.put((tag, message, future))
            else:
                future.set_exception(RuntimeError(self.error))
        return future

    def receive(self, peer: int, tag: int) -> Future[Tensor]:
        """Return the next message from `peer` with `tag`. The future raises `RuntimeError` if a peer is lost."""
        future = Future[Tensor]()
        with self._lock:
            if self.error is not None:
                future.set_exception(RuntimeError(self.error))
                return future
            link = self._links[peer]
            if link.unclaimed[tag]:
                return link.unclaimed[tag].popleft()
            link.awaited[tag].append(future)
        return future

    def abort(self, reason: str) -> None:
        """Fail all transfers, here and on the peers. It takes no lock, so a signal handler may call it."""
        self.error = self.error or reason
        for link in list(self._links.values()):
            with suppress(OSError):
                link.connection.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Abort, and release the threads and sockets."""
        self.abort("the group is closed")
        for thread in self._threads:
            thread.join()
        for link in self._links.values():
            link.connection.close()

    def _note_transfer(self) -> None:
        self._last_transfer = time.monotonic()
        note_progress()

    def _send_messages(self, link: _Link) -> None:
        while True:
            try:
                item = link.outbox.get(timeout=_KEEPALIVE_SECONDS)
            except queue.Empty:
                is_busy = time.monotonic() - self._last_transfer < _KEEPALIVE_SECONDS
                if self._is_healthy():
                    self._write(link, memoryview(_HEADER.pack(_BUSY if is_busy else _IDLE, 0)))
                continue
            if item is None:
                return
            tag, message, future = item
            self._write(link, memoryview(_HEADER.pack(tag, message.numel())))
            self._write(link, message.numpy().data, self._note_transfer)
            if self.error is None:
                future.set_result(message)
            else:
                future.set_exception(RuntimeError(self.error))
            del item, message, future  # an idle link must not keep a large tensor alive

    def _write(self, link: _Link, data: memoryview, on_piece: Callable[[], None] = lambda: None) -> None:
        while len(data) and self.error is None:
            try:
                data = data[link.connection.send(data[:_PIECE_BYTES]) :]
                on_piece()
            except TimeoutError:
                continue  # a full buffer may drain slowly; whether the peer lives is for the receiver to find
            except OSError as error:
                self.abort(f"lost the connection to {link.peer}: {error}")

    def _receive_messages(self, link: _Link) -> None:
        try:
            while True:
                self._receive_message(link)
        except TimeoutError:
            self.abort(f"{link.peer} has been silent for {SILENCE_SECONDS:g} s")
        except (OSError, RuntimeError) as error:  # the latter for a size that cannot be allocated
            self.abort(f"lost the connection to {link.peer}: {error}")
        with self._lock:
            link.outbox.put(None)
            for futures in link.awaited.values():
                while futures:
                    futures.popleft().set_exception(RuntimeError(self.error))

    def _receive_message(self, link: _Link) -> None:
        header = bytearray(_HEADER.size)
        _receive_into(link.connection, memoryview(header))
        tag, size = _HEADER.unpack(header)
        if tag == _BUSY:
            note_progress()
        if tag in (_IDLE, _BUSY):
            return
        message = torch.empty(size, dtype=torch.uint8, device="cpu")
        _receive_into(link.connection, message.numpy().data, self._note_transfer)
        with self._lock:
            if link.awaited[tag]:
                future = link.awaited[tag].popleft()
            else:
                future = Future[Tensor]()
                link.unclaimed[tag].append(future)
        future.set_result(message)


def _receive_into(connection: socket.socket, data: memoryview, on_piece: Callable[[], None] = lambda: None) -> None:
    while len(data):
        size = connection.recv_into(data[:_PIECE_BYTES])
        if size == 0:
            raise ConnectionError("it was closed")
        data = data[size:]
        on_piece()


def _seconds_until(deadline: float) -> float:
    return max(deadline - time.monotonic(), 0.001)  # 0 would make the socket non-blocking


def to_message(tensor: Tensor) -> Tensor:
    """Return the bytes of a dense tensor. They share its memory if it is contiguous and on the CPU."""
    flat = tensor.detach().to("cpu").resolve_conj().reshape(-1)
    if flat.stride(0) != 1:  # `contiguous` would leave the stride of a single element
        flat = flat.clone(memory_format=torch.contiguous_format)
    return flat.view(torch.uint8)


def from_message(message: Tensor, dtype: torch.dtype, shape: Sequence[int]) -> Tensor:
    """Invert `to_message`. Raises `RuntimeError` if the size does not fit."""
    expected = torch.Size(shape).numel() * dtype.itemsize
    if message.numel() != expected:
        raise RuntimeError(f"a peer has sent {message.numel()} bytes instead of {expected}")
    if expected == 0:
        return torch.empty(shape, dtype=dtype, device="cpu")
    return message.view(dtype).view(shape)
