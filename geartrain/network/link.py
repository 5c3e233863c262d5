"""One direct link between two workers: a ZeroMQ socket whose TCP connections CURVE encrypts.

ZeroMQ's own threads encrypt and move the bytes, so they need no GIL. A link opens in three steps:

1. Each side listens, and knocks at all addresses of the other. A *path* is one of these attempts, from either side.
2. The leader takes the first path on which a knock arrives, and the follower that on which a ping does.
3. The side that dialed it adds the other connections. The link is open once each has carried a message.

A link that falls silent is not repaired, but replaced. Only one thread may use the objects of this module.
"""

from __future__ import annotations

import asyncio
import os
import secrets
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import zmq
import zmq.utils.garbage  # now, so that it stops at exit only after the links have closed
from zmq.utils import z85

from geartrain.network.channel import TICK_SECONDS
from geartrain.network.chunks import CONTROL_LANE, FRAME_OVERHEAD_BYTES, MAX_LINK_CHUNK_BYTES
from geartrain.runtime.launch.linux_syscalls import retain_freed_heap_memory

PORTS = range(4334, 4434)
"""A worker listens on one of these for each peer, and dials no other."""

_SILENT_SECONDS = 2.0  # of all connections together
_STUCK_SECONDS = 10.0  # of any one
_DIAL_SECONDS = 60.0  # after which this machine's addresses may have changed
_PINGS_PER_LIMIT = 4
_LINGER_MILLISECONDS = 250
_MESSAGES_PER_TURN = 64

_KNOCK = b"\0k"  # no frame begins with a zero
_PING = b"\0p"
_PADDING = bytes(2**11)  # so that a path which drops full packets never opens

_first_frame_lock = threading.Lock()


class LinkContext:
    """What the links of a worker share: ZeroMQ's threads, and the answers to its question whether a key may connect."""

    def __init__(self, public_key: bytes, secret_key: bytes) -> None:
        if "MALLOC_TRIM_THRESHOLD_" not in os.environ:  # each chunk gets several new buffers
            retain_freed_heap_memory()
        self._keys = (public_key, secret_key)
        self._context = zmq.Context(io_threads=2)
        # Without a socket at this address, ZeroMQ would admit every key.
        self._questions = self._context.socket(zmq.REP)
        self._questions.bind("inproc://zeromq.zap.01")
        asyncio.get_running_loop().add_reader(self._questions.FD, self._authenticate)
        self._authenticate()
        with _first_frame_lock:  # pyzmq's setup for frames that are not copied is not thread-safe
            zmq.Frame(_PING, copy=False)

    def socket_for(self, peer_key: bytes) -> zmq.Socket[bytes]:
        """Return a socket that connects only with the holder of `peer_key`."""
        socket: zmq.Socket[bytes] = self._context.socket(zmq.ROUTER)
        socket.linger = 0
        socket.curve_publickey, socket.curve_secretkey = self._keys
        socket.zap_domain = peer_key
        socket.router_handover = True
        socket.maxmsgsize = MAX_LINK_CHUNK_BYTES + FRAME_OVERHEAD_BYTES
        socket.rcvhwm = 16  # then TCP holds the peer back
        socket.sndhwm = 2**16  # then frames are dropped, but a sender's window allows fewer
        socket.handshake_ivl = socket.connect_timeout = socket.reconnect_ivl_max = 5000
        return socket

    def close(self) -> None:
        """Wait until the links, which must be closed, have sent their last frames."""
        asyncio.get_running_loop().remove_reader(self._questions.FD)
        self._questions.close(linger=0)
        self._context.term()

    def _authenticate(self) -> None:
        """Answer in ZAP (ZeroMQ's RFC 27). A socket's domain is the one key that it admits."""
        while _has_message(self._questions):
            version, request, domain, _, _, mechanism, *credentials = self._questions.recv_multipart()
            is_admitted = mechanism == b"CURVE" and credentials == [z85.decode(domain)]
            self._questions.send_multipart([version, request, b"200" if is_admitted else b"400", b"", b"", b""])


@dataclass(frozen=True, kw_only=True)
class LinkEvents:
    """What a link tells its owner.

    Attributes:
        on_open: Called once, when frames can be sent.
        on_frame: Takes the header and the payload of a frame that the peer has sent.
    """

    on_open: Callable[[], None]
    on_frame: Callable[[bytes, memoryview], None]


class DirectLink:
    """One side of a link. It begins to listen at once, and raises `zmq.ZMQBaseError` if it lacks descriptors.

    Args:
        peer_key: The peer's public key, in Z85.
        interface: The IP address on which to listen, or "*".
        is_leader: True on exactly one side.

    Attributes:
        port: Where it listens, or None if all `PORTS` are taken. It can still dial then.
    """

    def __init__(
        self, context: LinkContext, peer_key: bytes, interface: str, events: LinkEvents, *, is_leader: bool
    ) -> None:
        self.port: int | None = None
        self._peer_key = peer_key
        self._events = events
        self._is_leader = is_leader
        self._socket = context.socket_for(peer_key)
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._socket.FD, self.receive)
        self._num_connections = 0
        self._endpoints: dict[bytes, str] = {}  # of the paths that this side has dialed
        self._path: bytes | None = None
        self._ticks = 0
        self._last_heard: dict[int, int] = {}  # the tick, for each connection of the path

        self._socket.curve_server = True
        self._socket.ipv6 = interface == "*"
        # `bind_to_random_port` would draw from the global generator, and so change a seeded script's numbers.
        for port in (secrets.choice(PORTS) for _ in range(100)):
            with suppress(zmq.ZMQBaseError):
                self._socket.bind(f"tcp://{interface}:{port}")
                self.port = port
                break
        self._listener = self._socket.get_string(zmq.LAST_ENDPOINT)

    @property
    def is_open(self) -> bool:
        return 0 < len(self._last_heard) == self._num_connections

    @property
    def seconds(self) -> float:
        """Its age, without the time for which this process was frozen."""
        return self._ticks * TICK_SECONDS

    @property
    def has_failed(self) -> bool:
        if not self.is_open:
            return self.seconds > _DIAL_SECONDS
        silences = [(self._ticks - tick) * TICK_SECONDS for tick in self._last_heard.values()]
        return min(silences) > _SILENT_SECONDS or max(silences) > _STUCK_SECONDS

    def dial(self, addresses: Sequence[str], num_connections: int) -> None:
        """Knock at each `HOST:PORT`. Both sides call this once, with the same number of at least two."""
        self._num_connections = num_connections
        self._socket.curve_serverkey = self._peer_key  # options apply to later connections, so not to the listener
        for index, address in enumerate(addresses):
            # ZeroMQ aborts the process if an incoming connection has taken the name, so the peer must not know it.
            path = secrets.token_hex(8).encode() + bytes([1 + index])
            self._endpoints[path] = f"tcp://{address}"
            self._connect(path, 0, _KNOCK)
        self.receive()

    def send(self, lane: int, header: bytes, payload: bytes | memoryview) -> None:
        """Queue a frame without copying a large payload. Call `receive` after a series of these."""
        assert self._path is not None, "the link is open"
        index = 0 if lane == CONTROL_LANE else 1 + lane % (self._num_connections - 1)
        self._send(self._path + bytes([index]), header, payload)

    def receive(self) -> None:
        """Handle what has arrived. ZeroMQ does not report that again after any other use of the socket."""
        for _ in range(_MESSAGES_PER_TURN):
            # A peer that dials first has to wait until this side knows the number of connections.
            if self._socket.closed or not _has_message(self._socket) or not self._num_connections:
                return
            name, header, *payload = self._socket.recv_multipart(copy=False)
            self._handle(name.bytes, header.bytes, payload[0].buffer if payload else memoryview(b""))
        self._loop.call_soon(self.receive)

    def tick(self) -> None:
        """Ping the peer. Call it every `TICK_SECONDS`."""
        self._ticks += 1
        for index in self._last_heard:
            limit = _STUCK_SECONDS if index else _SILENT_SECONDS
            if self._path is not None and self._ticks % round(limit / _PINGS_PER_LIMIT / TICK_SECONDS) == 0:
                self._send(self._path + bytes([index]), _PING)
        self.receive()

    def close(self, *, lingers: bool = False) -> None:
        """Close the port and all connections. With `lingers`, an open link first delivers what is queued."""
        self._loop.remove_reader(self._socket.FD)
        self._socket.close(linger=_LINGER_MILLISECONDS if lingers and self.is_open else 0)

    def _connect(self, path: bytes, index: int, first_message: bytes) -> None:
        name = path + bytes([index])
        self._socket.connect_routing_id = name
        self._socket.routing_id = name[-2:]  # the peer's name for it
        self._socket.ipv6 = "[" in self._endpoints[path]
        self._socket.connect(self._endpoints[path])
        self._send(name, first_message, _PADDING)

    def _send(self, name: bytes, header: bytes, payload: bytes | memoryview = b"") -> None:
        self._socket.send(name, zmq.SNDMORE)
        if payload:
            self._socket.send(header, zmq.SNDMORE)
            self._socket.send(payload, copy=False)
        else:
            self._socket.send(header)

    def _handle(self, name: bytes, header: bytes, payload: memoryview) -> None:
        path, index = name[:-1], name[-1]
        if header == _KNOCK and not self._is_leader:
            if path not in self._endpoints:
                self._send(name, _KNOCK, _PADDING)
            return
        if self._path is None:
            self._take(path)
        if path != self._path or index >= self._num_connections:
            return
        is_first = index not in self._last_heard
        self._last_heard[index] = self._ticks
        if is_first:
            self._send(name, _PING, _PADDING)
            if self.is_open:
                self._last_heard = dict.fromkeys(self._last_heard, self._ticks)
                self._events.on_open()
        if header not in (_KNOCK, _PING):
            self._events.on_frame(header, payload)

    def _take(self, path: bytes) -> None:
        self._path = path
        with suppress(zmq.ZMQError):
            for other in self._endpoints.keys() - {path}:
                self._socket.disconnect(self._endpoints[other])
            if path in self._endpoints and self.port is not None:
                self._socket.unbind(self._listener)
        if path in self._endpoints:
            for index in range(1, self._num_connections):
                self._connect(path, index, _PING)


def _has_message(socket: zmq.Socket[bytes]) -> bool:
    return bool(int(socket.get(zmq.EVENTS)) & zmq.POLLIN.value)
