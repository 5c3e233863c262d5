"""One command over all processes of a launch: the first does it, the others lend it their places."""

from __future__ import annotations

import itertools
import json
import os
import secrets
import socket
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from multiprocessing import Pipe
from multiprocessing.connection import Connection, answer_challenge, deliver_challenge
from typing import TypeVar

from geartrain.common.errors import RunError
from geartrain.engines.launch.environment import launched
from geartrain.engines.launch.hosts import Together, listen_where_needed, meet
from geartrain.engines.launch.loopback import HOST, INTERFACES
from geartrain.engines.launch.multinode.coordinator import Coordinator
from geartrain.engines.launch.multinode.messages import Result
from geartrain.engines.launch.multinode.slot import Slot
from geartrain.engines.launch.rank_process import STARTED

T = TypeVar("T")

_KEY = "geartrain/command"
_PATIENCE = 60.0  # seconds in which processes that have just met connect to the first one; chosen
_ALIVE = {"TCP_KEEPIDLE": 10, "TCP_KEEPINTVL": 5, "TCP_KEEPCNT": 4, "TCP_USER_TIMEOUT": 30_000}  # half a minute; chosen
_numbers = itertools.count()  # all processes give the same commands in the same order


@dataclass
class _Here:
    coordinator: Coordinator | None = None


_here = _Here()


def coordinator() -> Coordinator | None:
    """What starts ranks in all processes of the launch, while `everywhere` runs; else None: they are started here."""
    return _here.coordinator


def launched_with_others() -> bool:
    """Whether a launcher started this process with others, and no run of ours is what it belongs to."""
    found = launched()
    return found is not None and found.size > 1 and STARTED not in os.environ


def everywhere(do: Callable[[], T]) -> T:
    """Let the first process of a launch do something with ranks in all of its processes; all get what it returns.

    All processes call it. Alone, it is `do()`. RunError, on the others, when the first one has failed.
    """
    found = launched()
    if found is None or not launched_with_others() or _here.coordinator is not None:
        return do()
    store, together = meet(found)
    listen_where_needed(together)
    key = f"{_KEY}/{next(_numbers)}"
    if found.rank:
        connection = _connect(together, *json.loads(store.get(key)))
        result = Slot(connection, together.places[found.rank].name, _environ(together)).serve()
        if result.error is not None:
            raise RunError(result.error)
        value: T = result.value
        return value
    print(f"geartrain: {together}", file=sys.stderr)
    with _leading(together, lambda port, secret: store.set(key, json.dumps([port, secret]))) as leader:
        try:
            value = do()
        except BaseException as error:
            leader.finish(Result(error=f"the first process of the launch ended with {type(error).__name__}: {error}"))
            raise
        leader.finish(Result(value))
        return value


@contextmanager
def _leading(together: Together, tell: Callable[[int, str], None]) -> Iterator[Coordinator]:
    """The coordinator, once all slots are connected; this process's own slot is a thread."""
    ours, own = Pipe()
    slot = Slot(own, together.places[0].name, _environ(together))
    thread = threading.Thread(target=slot.serve, name="slot", daemon=True)
    thread.start()
    _here.coordinator = Coordinator(together, [ours, *_accept(together, tell)])
    try:
        yield _here.coordinator
    finally:
        _here.coordinator = None
        thread.join()


def _environ(together: Together) -> dict[str, str]:
    """Of ranks: on one machine nothing listens where others reach it."""
    return {**os.environ, **(INTERFACES if together.num_machines == 1 else {})}


def _accept(together: Together, tell: Callable[[int, str], None]) -> list[Connection]:
    """A connection to each other process, in their order.

    What comes over them is unpickled, so each must know a secret, which is in the store of the launch.
    """
    secret, found = secrets.token_hex(32), dict[int, Connection]()
    address = HOST if together.num_machines == 1 else ""
    with socket.create_server((address, 0), backlog=together.launched.size) as server:
        server.settimeout(_PATIENCE)
        tell(server.getsockname()[1], secret)
        while len(found) < together.launched.size - 1:
            end, _ = server.accept()
            connection = _lasting(end)
            try:
                deliver_challenge(connection, secret.encode())
                answer_challenge(connection, secret.encode())
                found[int(connection.recv_bytes(16))] = connection
            except Exception:
                connection.close()  # somebody else
    return [found[rank] for rank in sorted(found)]


def _lasting(end: socket.socket) -> Connection:
    """A connection that may be silent for long, and that breaks when the other machine is gone."""
    end.settimeout(None)
    end.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _ALIVE.items():
        if hasattr(socket, option):
            end.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
    return Connection(end.detach())


def _connect(together: Together, port: int, secret: str) -> Connection:
    address = HOST if together.num_machines == 1 else together.launched.address
    connection = _lasting(socket.create_connection((address, port), timeout=_PATIENCE))
    answer_challenge(connection, secret.encode())
    deliver_challenge(connection, secret.encode())
    connection.send_bytes(str(together.launched.rank).encode())
    return connection
