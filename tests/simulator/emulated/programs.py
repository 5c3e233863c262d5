"""Test functions to run in emulated networks, defined at module level so that they can be pickled."""

import json
import os
import socket
import time
from pathlib import Path

PORT = 7000
CHUNK_BYTES = 1 << 20


def receive(address: str, size: int, result: str, port: int = PORT) -> None:
    """Write the goodput of one stream, excluding the first fifth (initial burst and TCP slow start)."""
    with socket.create_server((address, port)) as server:
        Path(result).with_suffix(".there").touch()
        connection, _ = server.accept()
    got, begun, at = 0, 0.0, 0
    with connection:
        while data := connection.recv(CHUNK_BYTES):
            got += len(data)
            if not begun and got >= size // 5:
                begun, at = time.monotonic(), got
    Path(result).write_text(json.dumps((got - at) / (time.monotonic() - begun)))


def send(address: str, size: int, result: str, port: int = PORT) -> None:
    while not Path(result).with_suffix(".there").exists():
        time.sleep(0.01)
    with socket.create_connection((address, port)) as connection:
        connection.sendall(bytes(size))


def exit_with(status: int, after: float = 0.0) -> None:
    time.sleep(after)
    os._exit(status)


def spawn_orphan(pids: str) -> None:
    """Fork a detached process that is never waited for."""
    pid = os.fork()
    if pid == 0:
        os.setsid()
        time.sleep(60)
        os._exit(0)
    while os.getsid(pid) != pid:
        time.sleep(0.01)
    Path(pids).write_text(str(pid))


def whoami(result: str) -> None:
    Path(result).write_text(json.dumps({"uid": os.getuid(), "name": socket.gethostname()}))


def sleep(seconds: float, ready: str) -> None:
    Path(ready).touch()
    time.sleep(seconds)
