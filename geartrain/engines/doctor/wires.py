"""Who reaches whom, and how fast: by plain sockets, so that a group that cannot be made is no hindrance."""

from __future__ import annotations

import socket
import struct
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass

PATIENCE = 3.0  # seconds in which a machine answers; chosen
_SECONDS = 0.3  # for which a pair sends in each direction; chosen
_WARM = 0.1  # seconds at the beginning that do not count: connections begin slowly; chosen
_PIECE = 1 << 18  # bytes
_AT_A_TIME = 32  # machines that are tried at once; chosen
_SEND, _TAKE = b"s", b"t"
_RATE = struct.Struct("d")


@dataclass(frozen=True)
class Door:
    """Where a machine can be reached."""

    address: str
    port: int


class Listener:
    """Answers those who knock, and moves bytes with them, while it is entered as a context.

    It listens on a port that the system chooses, as gloo and NCCL do.
    """

    def __init__(self, address: str) -> None:
        self._server = socket.create_server((address, 0), backlog=socket.SOMAXCONN)
        self.door = Door(address, self._server.getsockname()[1])

    def __enter__(self) -> Listener:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        with suppress(OSError):
            self._server.shutdown(socket.SHUT_RDWR)  # else the thread that accepts keeps it open
        self._server.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                end, _ = self._server.accept()
                threading.Thread(target=self._answer, args=(end,), daemon=True).start()

    def _answer(self, end: socket.socket) -> None:
        with end, suppress(OSError):
            end.settimeout(PATIENCE + _SECONDS)
            asked = end.recv(1)
            if asked == _SEND:
                _pour(end)
            elif asked == _TAKE:
                end.sendall(_RATE.pack(_drain(end)))


def knock(doors: Sequence[Door]) -> list[str]:
    """For each door what is wrong with it: "" when the machine answers."""
    with ThreadPoolExecutor(_AT_A_TIME) as pool:
        return list(pool.map(_knock, doors))


def _knock(door: Door) -> str:
    try:
        socket.create_connection((door.address, door.port), timeout=PATIENCE).close()
    except TimeoutError:
        return "no answer"
    except OSError as error:
        return (error.strerror or str(error)).lower()
    return ""


def rates(door: Door) -> tuple[float, float]:
    """Bytes per second over one connection: to a machine, and from it. 0 where it breaks."""
    try:
        with socket.create_connection((door.address, door.port), timeout=PATIENCE) as end:
            end.settimeout(PATIENCE + _SECONDS)
            end.sendall(_TAKE)
            _pour(end)
            there = _RATE.unpack(end.recv(_RATE.size, socket.MSG_WAITALL))[0]
        with socket.create_connection((door.address, door.port), timeout=PATIENCE) as end:
            end.settimeout(PATIENCE + _SECONDS)
            end.sendall(_SEND)
            return there, _drain(end)
    except (OSError, struct.error):
        return 0.0, 0.0


def _pour(end: socket.socket) -> None:
    """Send for a while, and say that this was all."""
    piece, until = bytes(_PIECE), time.monotonic() + _SECONDS
    while time.monotonic() < until:
        end.sendall(piece)
    end.shutdown(socket.SHUT_WR)


def _drain(end: socket.socket) -> float:
    """Bytes per second that come, until no more do; those of the beginning do not count."""
    buffer, begin = bytearray(_PIECE), time.monotonic()
    since, counted, last = begin, 0, begin
    while got := end.recv_into(buffer):
        last = time.monotonic()
        if last < begin + _WARM:
            since, counted = last, 0
        else:
            counted += got
    return counted / (last - since) if last > since else 0.0
