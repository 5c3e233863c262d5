"""Client that starts the network supervisor, requests networks and runs processes in them."""

from __future__ import annotations

import atexit
import os
import secrets
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from multiprocessing import process, spawn
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError, GeartrainError
from geartrain.runtime.launch.child_processes import configure_child_interpreters
from geartrain.runtime.launch.cleanup import RUN_ID_ENV, remove_stale_runs
from geartrain.runtime.launch.signals import SignalReceived
from geartrain.simulator.cluster.fault_schedule import FaultSchedule
from geartrain.simulator.emulated.namespaces import Privilege
from geartrain.simulator.emulated.network import NetworkInfo
from geartrain.simulator.emulated.network_plan import NetworkPlan
from geartrain.simulator.emulated.supervisor_messages import (
    BuildNetworkRequest,
    ChildProcessSpec,
    EmulatedRunResult,
    ErrorReply,
    PreloadRequest,
    RunChildrenRequest,
    StopChildrenRequest,
)

_THREAD_COUNT_ENV_VARS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")
_EXIT_TIMEOUT = 10.0  # seconds to wait for the supervisor to exit (heuristic)


@dataclass(frozen=True)
class EmulatedNetworkHandle:
    """Handle to an emulated network that has been built.

    Attributes:
        info: Its addresses and measured properties.
    """

    plan: NetworkPlan
    info: NetworkInfo


class NetworkSupervisorClient:
    """Starts and controls the supervisor process that owns the emulated networks, after cleaning up crashed runs.

    Args:
        modules: Modules that ranks need, preloaded once with the first request.

    Attributes:
        run_id: ID that tags everything the supervisor creates.
        privilege: Whether it runs as root or in a user namespace.
    """

    def __init__(self, modules: Sequence[str] = ()) -> None:
        remove_stale_runs()
        self.run_id = secrets.token_hex(4)
        client_end, supervisor_end = socket.socketpair()
        with supervisor_end:
            # Start a new interpreter: this process may have threads, and then cannot enter a user namespace.
            self._process = subprocess.Popen(
                [
                    sys.executable,
                    "-m",
                    "geartrain.simulator.emulated.supervisor",
                    str(supervisor_end.fileno()),
                    str(os.getpid()),
                    self.run_id,
                ],
                pass_fds=[supervisor_end.fileno()],
                stdin=subprocess.DEVNULL,
                env=self._supervisor_environ(),
                start_new_session=True,  # Ctrl-C in a terminal is for us to handle
            )
        self._control = Connection(client_end.detach())
        try:
            self.privilege: Privilege = self._receive_reply()
            self._request(PreloadRequest(tuple(modules)))
        except BaseException:
            self.close()
            raise

    def _supervisor_environ(self) -> dict[str, str]:
        package_root = str(Path(__file__).parents[3])
        paths = [package_root, *filter(None, [os.environ.get("PYTHONPATH")])]
        threads = {name: os.environ.get(name, "1") for name in _THREAD_COUNT_ENV_VARS}
        return {**os.environ, **threads, RUN_ID_ENV: self.run_id, "PYTHONPATH": os.pathsep.join(paths)}

    def get_network(self, plan: NetworkPlan) -> EmulatedNetworkHandle:
        """Build a network or reuse an identical one. Raises `ConfigurationError` if it cannot be built."""
        return EmulatedNetworkHandle(plan, self._request(BuildNetworkRequest(plan)))

    def run_children(
        self,
        network: EmulatedNetworkHandle,
        children: Sequence[ChildProcessSpec],
        grace: float,
        fault_schedule: FaultSchedule | None = None,
        stop_signal: signal.Signals = signal.SIGTERM,
    ) -> tuple[EmulatedRunResult, str | None]:
        """Fork processes and wait for them. Return the result and the name of any interrupting signal."""
        with self._close_if_interrupted():
            self._control.send(
                RunChildrenRequest(
                    network.plan,
                    tuple(children),
                    multiprocessing_spawn_data(),
                    grace,
                    fault_schedule,
                    stop_signal,
                )
            )
            with socket.socket(fileno=os.dup(self._control.fileno())) as channel:
                socket.send_fds(channel, [b"d"], [1, 2])  # stdout and stderr
            return self._wait_for_children()

    def _wait_for_children(self) -> tuple[EmulatedRunResult, str | None]:
        interrupted: str | None = None
        while True:
            try:
                result: EmulatedRunResult = self._receive_reply()
                return result, interrupted
            except (KeyboardInterrupt, SignalReceived) as error:
                if interrupted is not None:
                    raise
                interrupted = str(error) if isinstance(error, SignalReceived) else "SIGINT"
                self._control.send(StopChildrenRequest())

    def _request(self, request: object) -> Any:
        with self._close_if_interrupted():
            self._control.send(request)
            return self._receive_reply()

    @contextmanager
    def _close_if_interrupted(self) -> Iterator[None]:
        """Close the supervisor if a request is interrupted, since the connection is then out of sync."""
        try:
            yield
        except GeartrainError:
            raise
        except BaseException:
            self.close()
            raise

    def _receive_reply(self) -> Any:
        try:
            reply = self._control.recv()
        except (EOFError, OSError) as error:
            self.close()
            raise ConfigurationError(
                "the supervisor process of the emulated network has exited; restart the run"
            ) from error
        if isinstance(reply, ErrorReply):
            raise reply.error
        return reply

    @property
    def is_open(self) -> bool:
        """Whether the supervisor is running and connected."""
        return not self._control.closed and self._process.poll() is None

    def close(self) -> None:
        """Stop the supervisor, along with all networks and processes that it created."""
        if not self._control.closed:
            self._control.close()
        try:
            self._process.wait(_EXIT_TIMEOUT)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        with suppress(OSError):
            remove_stale_runs()


def multiprocessing_spawn_data() -> dict[str, Any]:
    """Return the data that `multiprocessing.spawn.prepare` needs to unpickle this process's objects."""
    with configure_child_interpreters():
        data: dict[str, Any] = spawn.get_preparation_data(process.current_process().name)
    return {name: bytes(value) if name == "authkey" else value for name, value in data.items()}


_supervisors: dict[tuple[int, tuple[str, ...]], NetworkSupervisorClient] = {}


def get_network_supervisor(modules: Sequence[str] = ()) -> NetworkSupervisorClient:
    """Return a client for the process that owns the emulated networks, starting that process if needed.

    It stops at exit or in `close_all_supervisors`.
    """
    key = (os.getpid(), tuple(modules))
    if key not in _supervisors or not _supervisors[key].is_open:
        _supervisors[key] = NetworkSupervisorClient(modules)
    return _supervisors[key]


def close_all_supervisors() -> None:
    """Stop this process's supervisors, removing their networks and processes."""
    for key in [key for key in _supervisors if key[0] == os.getpid()]:
        _supervisors.pop(key).close()


atexit.register(close_all_supervisors)
