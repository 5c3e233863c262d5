"""Tests reachability and bandwidth with plain sockets, so that no process group is needed."""

from __future__ import annotations

import socket
import struct
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

CONNECT_TIMEOUT = 3.0  # seconds (heuristic)
_BANDWIDTH_TEST_SECONDS = 0.3  # per direction (heuristic)
_WARMUP_SECONDS = 0.1  # excluded because of TCP slow start (heuristic)
_CHUNK_BYTES = 1 << 18
_MAX_PARALLEL_PROBES = 32  # heuristic
_SEND_COMMAND = b"s"
_RECEIVE_COMMAND = b"t"
_BANDWIDTH_REPLY_STRUCT = struct.Struct("d")


@dataclass(frozen=True)
class ProbeEndpoint:
    """The address and port on which a machine accepts connection and bandwidth tests."""

    address: str
    port: int


class ProbeServer:
    """Context manager that serves connection and bandwidth tests.

    It listens on an ephemeral port, as gloo and NCCL do.
    """

    def __init__(self, address: str) -> None:
        self._server = socket.create_server((address, 0), backlog=socket.SOMAXCONN)
        self.endpoint = ProbeEndpoint(address, self._server.getsockname()[1])

    def __enter__(self) -> ProbeServer:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)  # else the thread that accepts keeps it open
        self._server.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                sock, _ = self._server.accept()
                threading.Thread(target=self._handle_connection, args=(sock,), daemon=True).start()

    def _handle_connection(self, sock: socket.socket) -> None:
        with sock, suppress(OSError):
            sock.settimeout(CONNECT_TIMEOUT + _BANDWIDTH_TEST_SECONDS)
            command = sock.recv(1)
            if command == _SEND_COMMAND:
                _send_stream(sock)
            elif command == _RECEIVE_COMMAND:
                sock.sendall(_BANDWIDTH_REPLY_STRUCT.pack(_receive_stream(sock)))


def check_reachability(endpoints: Sequence[ProbeEndpoint]) -> list[str]:
    """Return the connection error for each endpoint, or "" if it is reachable."""
    with ThreadPoolExecutor(_MAX_PARALLEL_PROBES) as pool:
        return list(pool.map(_try_connect, endpoints))


def _try_connect(endpoint: ProbeEndpoint) -> str:
    try:
        socket.create_connection((endpoint.address, endpoint.port), timeout=CONNECT_TIMEOUT).close()
    except TimeoutError:
        return "no answer"
    except OSError as error:
        return (error.strerror or str(error)).lower()
    return ""


def measure_bandwidth(endpoint: ProbeEndpoint) -> tuple[float, float]:
    """Return the (upload, download) bandwidth of one connection in bytes/s, or zeros on failure."""
    try:
        with socket.create_connection((endpoint.address, endpoint.port), timeout=CONNECT_TIMEOUT) as sock:
            sock.settimeout(CONNECT_TIMEOUT + _BANDWIDTH_TEST_SECONDS)
            sock.sendall(_RECEIVE_COMMAND)
            _send_stream(sock)
            upload = _BANDWIDTH_REPLY_STRUCT.unpack(sock.recv(_BANDWIDTH_REPLY_STRUCT.size, socket.MSG_WAITALL))[0]
        with socket.create_connection((endpoint.address, endpoint.port), timeout=CONNECT_TIMEOUT) as sock:
            sock.settimeout(CONNECT_TIMEOUT + _BANDWIDTH_TEST_SECONDS)
            sock.sendall(_SEND_COMMAND)
            return upload, _receive_stream(sock)
    except (OSError, struct.error):
        return 0.0, 0.0


def _send_stream(sock: socket.socket) -> None:
    """Send filler data for the duration of a bandwidth test, then close the socket's sending side."""
    chunk = bytes(_CHUNK_BYTES)
    deadline = time.monotonic() + _BANDWIDTH_TEST_SECONDS
    while time.monotonic() < deadline:
        sock.sendall(chunk)
    sock.shutdown(socket.SHUT_WR)


def _receive_stream(sock: socket.socket) -> float:
    """Receive until end of stream and return the throughput in bytes/s, excluding the warmup."""
    buffer = bytearray(_CHUNK_BYTES)
    begin = time.monotonic()
    since = begin
    counted = 0
    last = begin
    while received := sock.recv_into(buffer):
        last = time.monotonic()
        if last < begin + _WARMUP_SECONDS:
            since = last
            counted = 0
        else:
            counted += received
    return counted / (last - since) if last > since else 0.0
