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
from typing import Annotated, TypeVar

from pydantic import Field

from geartrain.common.errors import RunError
from geartrain.common.platforms import require_posix
from geartrain.engines.launch.authentication import (
    SignedConnection,
    accept_ranks,
    connect,
    connection_pair,
    derive_key,
    load_secret,
)
from geartrain.engines.launch.environment import detect_launcher
from geartrain.engines.launch.hosts import LaunchTopology, configure_interfaces, join_launch, read_store_value
from geartrain.engines.launch.loopback import LOOPBACK_ADDRESS, LOOPBACK_ENV
from geartrain.engines.launch.multinode.coordinator import Coordinator
from geartrain.engines.launch.multinode.messages import CommandResult
from geartrain.engines.launch.multinode.slot import LauncherSlot
from geartrain.engines.launch.rank_process import IN_RANK_ENV

T = TypeVar("T")
_Port = Annotated[int, Field(gt=0, lt=65536)]

_KEY = "geartrain/command"
_CONNECT_TIMEOUT = 60.0  # Seconds to connect to the coordinator after rendezvous; chosen.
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
    require_posix("a run on real processes")
    secret = load_secret()
    store, topology = join_launch(launch_env)
    configure_interfaces(topology)
    key = f"{_KEY}/{next(_command_ids)}"
    if launch_env.rank:
        result = _serve_coordinator(topology, secret, *read_store_value(store, key, tuple[_Port, str]))
        if result.error is not None:
            raise RunError(result.error)
        value: T = result.value
        return value
    print(f"geartrain: {topology}", file=sys.stderr)
    with _coordinating(topology, secret, lambda port, salt: store.set(key, json.dumps([port, salt]))) as leader:
        try:
            value = command()
        except BaseException as error:
            leader.finish(
                CommandResult(error=f"the first process of the launch ended with {type(error).__name__}: {error}")
            )
            raise
        leader.finish(CommandResult(value))
        return value


def _serve_coordinator(topology: LaunchTopology, secret: bytes, port: int, salt: str) -> CommandResult:
    """Connect to the coordinator and host its ranks until the command ends."""
    launch_key = derive_key(secret, "launch", salt.encode())
    address = LOOPBACK_ADDRESS if topology.num_machines == 1 else topology.env.address
    connection = connect((address, port), launch_key, topology.env.rank, _CONNECT_TIMEOUT)
    return _make_slot(topology, connection, launch_key).serve()


def _make_slot(topology: LaunchTopology, connection: SignedConnection, launch_key: bytes) -> LauncherSlot:
    machine = topology.host_infos[topology.env.rank].name
    return LauncherSlot(connection, machine, _rank_environ(topology), derive_key(launch_key, "objects"))


@contextmanager
def _coordinating(
    topology: LaunchTopology, secret: bytes, publish: Callable[[int, str], None]
) -> Iterator[Coordinator]:
    """Yield the coordinator once all slots are connected. The local slot runs in a thread.

    Args:
        publish: Announces the port and a public salt, which gives each launch its own keys.
    """
    salt = secrets.token_hex(16)
    launch_key = derive_key(secret, "launch", salt.encode())
    address = LOOPBACK_ADDRESS if topology.num_machines == 1 else ""
    with socket.create_server((address, 0), backlog=socket.SOMAXCONN) as server:
        publish(server.getsockname()[1], salt)
        connections = accept_ranks(server, launch_key, range(1, topology.env.size), _CONNECT_TIMEOUT)
    coordinator_end, slot_end = connection_pair()
    thread = threading.Thread(target=_make_slot(topology, slot_end, launch_key).serve, name="slot", daemon=True)
    thread.start()
    _state.coordinator = Coordinator(topology, [coordinator_end, *connections])
    try:
        yield _state.coordinator
    finally:
        _state.coordinator = None
        thread.join()


def _rank_environ(topology: LaunchTopology) -> dict[str, str]:
    """Return the environment for ranks, restricted to loopback on a single node."""
    return {**os.environ, **(LOOPBACK_ENV if topology.num_machines == 1 else {})}
