"""Runs a command in the first process of a launch, with all processes hosting its ranks."""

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
from geartrain.engines.launch.environment import detect_launcher
from geartrain.engines.launch.hosts import LaunchTopology, configure_interfaces, join_launch
from geartrain.engines.launch.loopback import LOOPBACK_ADDRESS, LOOPBACK_ENV
from geartrain.engines.launch.multinode.coordinator import Coordinator
from geartrain.engines.launch.multinode.messages import CommandResult
from geartrain.engines.launch.multinode.slot import LauncherSlot
from geartrain.engines.launch.rank_process import IN_RANK_ENV

T = TypeVar("T")

_KEY = "geartrain/command"
_CONNECT_TIMEOUT = 60.0  # Seconds to connect to the coordinator after rendezvous; chosen.
_KEEPALIVE_OPTIONS = {
    "TCP_KEEPIDLE": 10,
    "TCP_KEEPINTVL": 5,
    "TCP_KEEPCNT": 4,
    "TCP_USER_TIMEOUT": 30_000,
}  # half a minute; chosen
_command_ids = itertools.count()  # all processes give the same commands in the same order


@dataclass
class _CommandState:
    coordinator: Coordinator | None = None


_state = _CommandState()


def current_coordinator() -> Coordinator | None:
    """Return the coordinator during `run_across_launch`, or None if ranks start locally."""
    return _state.coordinator


def is_multiprocess_launch() -> bool:
    """Return whether an external launcher, and not a geartrain run, started this process with others."""
    launch_env = detect_launcher()
    return launch_env is not None and launch_env.size > 1 and IN_RANK_ENV not in os.environ


def run_across_launch(command: Callable[[], T]) -> T:
    """Run `command` in the first process, with ranks in all processes, and return its result on all.

    Every process must call this. Without a multi-process launch it just calls `command`.

    Raises:
        RunError: In the other processes, if the first one fails.
    """
    launch_env = detect_launcher()
    if launch_env is None or not is_multiprocess_launch() or _state.coordinator is not None:
        return command()
    store, topology = join_launch(launch_env)
    configure_interfaces(topology)
    key = f"{_KEY}/{next(_command_ids)}"
    if launch_env.rank:
        connection = _connect(topology, *json.loads(store.get(key)))
        result = LauncherSlot(connection, topology.host_infos[launch_env.rank].name, _rank_environ(topology)).serve()
        if result.error is not None:
            raise RunError(result.error)
        value: T = result.value
        return value
    print(f"geartrain: {topology}", file=sys.stderr)
    with _coordinating(topology, lambda port, secret: store.set(key, json.dumps([port, secret]))) as leader:
        try:
            value = command()
        except BaseException as error:
            leader.finish(
                CommandResult(error=f"the first process of the launch ended with {type(error).__name__}: {error}")
            )
            raise
        leader.finish(CommandResult(value))
        return value


@contextmanager
def _coordinating(topology: LaunchTopology, publish: Callable[[int, str], None]) -> Iterator[Coordinator]:
    """Yield the coordinator once all slots are connected. The local slot runs in a thread."""
    coordinator_end, slot_end = Pipe()
    slot = LauncherSlot(slot_end, topology.host_infos[0].name, _rank_environ(topology))
    thread = threading.Thread(target=slot.serve, name="slot", daemon=True)
    thread.start()
    _state.coordinator = Coordinator(topology, [coordinator_end, *_accept(topology, publish)])
    try:
        yield _state.coordinator
    finally:
        _state.coordinator = None
        thread.join()


def _rank_environ(topology: LaunchTopology) -> dict[str, str]:
    """Return the environment for ranks, restricted to loopback on a single node."""
    return {**os.environ, **(LOOPBACK_ENV if topology.num_machines == 1 else {})}


def _accept(topology: LaunchTopology, publish: Callable[[int, str], None]) -> list[Connection]:
    """Accept a connection from each other process and return them in rank order.

    Messages are unpickled, so peers must authenticate with a secret from the launch's store.
    """
    secret, connections = secrets.token_hex(32), dict[int, Connection]()
    address = LOOPBACK_ADDRESS if topology.num_machines == 1 else ""
    with socket.create_server((address, 0), backlog=topology.env.size) as server:
        server.settimeout(_CONNECT_TIMEOUT)
        publish(server.getsockname()[1], secret)
        while len(connections) < topology.env.size - 1:
            sock, _ = server.accept()
            connection = _keepalive_connection(sock)
            try:
                deliver_challenge(connection, secret.encode())
                answer_challenge(connection, secret.encode())
                connections[int(connection.recv_bytes(16))] = connection
            except Exception:
                connection.close()  # Authentication failed.
    return [connections[rank] for rank in sorted(connections)]


def _keepalive_connection(sock: socket.socket) -> Connection:
    """Wrap `sock` in a connection with no timeout that detects a dead peer through TCP keepalive."""
    sock.settimeout(None)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in _KEEPALIVE_OPTIONS.items():
        if hasattr(socket, option):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
    return Connection(sock.detach())


def _connect(topology: LaunchTopology, port: int, secret: str) -> Connection:
    address = LOOPBACK_ADDRESS if topology.num_machines == 1 else topology.env.address
    connection = _keepalive_connection(socket.create_connection((address, port), timeout=_CONNECT_TIMEOUT))
    answer_challenge(connection, secret.encode())
    deliver_challenge(connection, secret.encode())
    connection.send_bytes(str(topology.env.rank).encode())
    return connection
