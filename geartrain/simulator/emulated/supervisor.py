"""A single-threaded supervisor process that owns the emulated networks and forks ranks into them.

Each emulating program starts it once (see `supervisor_client`). It preloads the modules that ranks need, caches its
networks and forks every rank, so a run on eight nodes starts in under a second. When its parent exits for any reason,
the supervisor kills its children and exits. If the supervisor is killed, the kernel kills its children. Networks
disappear with the processes that hold them.

Run as `python -m geartrain.simulator.emulated.supervisor DESCRIPTOR PARENT RUN`.
"""

from __future__ import annotations

import gc
import importlib
import math
import os
import pickle
import select
import signal
import socket
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing import spawn
from multiprocessing.connection import Connection
from typing import Any, NoReturn

import psutil

from geartrain.common.errors import ConfigurationError
from geartrain.runtime.launch.child_processes import ChildProcess, stop_processes
from geartrain.runtime.launch.cleanup import ProcessIdentity, kill_run_processes, register_run, remove_run_folders
from geartrain.runtime.launch.linux_syscalls import adopt_orphans, open_pidfd
from geartrain.simulator.emulated import start_signal
from geartrain.simulator.emulated.counters import CpuUsageCounter
from geartrain.simulator.emulated.link_faults import EmulatedLinkFaults
from geartrain.simulator.emulated.namespaces import configure_current_netns, unshare_netns
from geartrain.simulator.emulated.network import DELAY_RELAY_PIDS, EmulatedNetwork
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

_MAX_CACHED_NETWORKS = 8  # heuristic


class Supervisor:
    """Request loop of the process that owns the emulated networks.

    Args:
        control: Connection to the client.
        parent: Process ID of the client.
        run_id: ID that tags everything the supervisor creates.
    """

    def __init__(self, control: Connection, parent: int, run_id: str) -> None:
        self._control = control
        self._parent = open_pidfd(parent)
        self._run_id = run_id
        self._networks: dict[NetworkPlan, EmulatedNetwork] = {}
        self._num_built = 0

    def serve(self) -> None:
        """Serve requests until the client exits or closes the connection."""
        while True:
            watched: list[Any] = [self._control, self._parent]
            ready, _, _ = select.select(watched, [], [])
            if self._parent in ready:
                return
            try:
                request = self._control.recv()
            except (EOFError, OSError):
                return
            try:
                reply = self._handle_request(request)
            except _ParentExited:
                return
            except Exception as error:
                reply = ErrorReply(_to_picklable_error(error))
            self._control.send(reply)

    def _handle_request(self, request: object) -> object:
        match request:
            case PreloadRequest(modules):
                for module in modules:
                    importlib.import_module(module)
                gc.collect()
                gc.freeze()  # what is loaded lives as long as the ranks do
                return None
            case BuildNetworkRequest(plan):
                return self._get_network(plan).info
            case RunChildrenRequest():
                return _SupervisedRun(
                    self._control, self._parent, self._run_id, self._get_network(request.plan), request
                ).run()
            case StopChildrenRequest():
                return None
        raise TypeError(f"unknown supervisor request {request!r}")

    def _get_network(self, plan: NetworkPlan) -> EmulatedNetwork:
        network = self._networks.pop(plan, None)
        if network is None:
            if len(self._networks) >= _MAX_CACHED_NETWORKS:
                self._networks.pop(next(iter(self._networks))).close()
            self._num_built += 1
            network = EmulatedNetwork(plan, f"{self._run_id[:4]}{self._num_built:x}")
        self._networks[plan] = network  # reinsert for LRU eviction
        return network


class _ParentExited(Exception):
    """Raised when the client exits while a request is in progress."""


class _SupervisedRun:
    """Forks the processes of one run and waits for them to exit."""

    def __init__(
        self, control: Connection, parent: int, run_id: str, network: EmulatedNetwork, request: RunChildrenRequest
    ) -> None:
        self._control = control
        self._parent = parent
        self._run_id = run_id
        self._network = network
        self._request = request
        self._failed: dict[int, int] = {}
        self._start_traffic: dict[str, tuple[int, int]] = {}
        self._kill_at: float | None = None
        self._helpers: list[ChildProcess] = []
        self._ranks: dict[int, tuple[int, ChildProcess]] = {}  # pidfd -> (index, process)
        self._link_faults = EmulatedLinkFaults(request.fault_schedule, network.set_link_state, request.plan.links)

    def run(self) -> EmulatedRunResult:
        """Run all processes to completion and return their statuses and traffic."""
        descriptors = self._receive_descriptors()
        self._network.packet_delay_statistics()
        self._start_traffic = self._network.link_traffic()
        self._cpu_usage = CpuUsageCounter()
        start_socket, child_socket = socket.socketpair()
        try:
            for index, child in enumerate(self._request.children):
                process = ChildProcess("fork", partial(self._run_child, child, descriptors, child_socket))
                if child.auxiliary:
                    self._helpers.append(process)
                else:
                    self._ranks[open_pidfd(process.pid)] = (index, process)
            child_socket.close()
            for descriptor in descriptors:
                os.close(descriptor)
            while self._ranks:
                self._wait_for_event(start_socket)
            cpu_usage = self._cpu_usage.read()
            after = self._network.link_traffic()
        finally:
            start_socket.close()
            self._kill_all()
            self._link_faults.restore_links()
        traffic = {
            link: (count - self._start_traffic[link][0], packets - self._start_traffic[link][1])
            for link, (count, packets) in after.items()
        }
        return EmulatedRunResult(self._failed, traffic, self._network.packet_delay_statistics(), cpu_usage)

    def _receive_descriptors(self) -> list[int]:
        with socket.socket(fileno=os.dup(self._control.fileno())) as channel:
            _, descriptors, _, _ = socket.recv_fds(channel, 1, maxfds=2)
        return list(descriptors)

    def _run_child(self, child: ChildProcessSpec, descriptors: list[int], start_socket: socket.socket) -> NoReturn:
        self._network.enter_host_namespace(child.host)
        stdout, stderr = descriptors
        os.dup2(stdout, 1)
        os.dup2(stderr, 2)
        for fd in {*descriptors, *self._network.file_descriptors(), self._control.fileno(), self._parent, *self._ranks}:
            os.close(fd)
        os.environ.update(child.environ)
        start_signal.supervisor_socket = start_socket
        spawn.prepare(dict(self._request.preparation_data))
        call: Callable[[], object] = pickle.loads(child.pickled_callable)
        call()
        for stream in (sys.stdout, sys.stderr):
            stream.flush()
        os._exit(0)

    def _wait_for_event(self, start_socket: socket.socket) -> None:
        until = min(self._link_faults.next_change_time, math.inf if self._kill_at is None else self._kill_at)
        timeout = None if until == math.inf else max(0.0, until - time.monotonic())
        watched: list[Any] = [*self._ranks, self._parent, self._control]
        if start_socket.fileno() >= 0:
            watched.append(start_socket)
        ready, _, _ = select.select(watched, [], [], timeout)
        if self._parent in ready:
            raise _ParentExited
        if start_socket in ready:
            self._on_program_start(start_socket)
        if self._control in ready:
            self._handle_stop_request()
        for descriptor in ready:
            if isinstance(descriptor, int) and descriptor in self._ranks:
                self._reap_rank(descriptor)
        self._link_faults.apply_due_faults(time.monotonic())
        if self._failed and self._kill_at is None:
            self._terminate_ranks()
        if self._kill_at is not None and time.monotonic() >= self._kill_at:
            self._signal_ranks(signal.SIGKILL)
            self._kill_at = time.monotonic() + self._request.grace_seconds

    def _on_program_start(self, start_socket: socket.socket) -> None:
        """Start injecting link faults and counting link traffic when the user's program begins, after setup."""
        if start_socket.recv(1):
            self._start_traffic = self._network.link_traffic()
            self._cpu_usage = CpuUsageCounter()
            # The ranks' clocks start with the reply, and reading the counters can take long on a busy host.
            self._link_faults.begin(time.monotonic())
            start_socket.send(b"!")
        else:
            start_socket.close()

    def _handle_stop_request(self) -> None:
        try:
            self._control.recv()
        except (EOFError, OSError):
            raise _ParentExited from None
        if self._kill_at is None:
            self._terminate_ranks()

    def _reap_rank(self, descriptor: int) -> None:
        index, process = self._ranks.pop(descriptor)
        os.close(descriptor)
        status = process.wait(math.inf)
        if status and self._kill_at is None:
            self._failed[index] = status

    def _terminate_ranks(self) -> None:
        self._signal_ranks(self._request.stop_signal)
        self._kill_at = time.monotonic() + self._request.grace_seconds

    def _signal_ranks(self, signum: signal.Signals) -> None:
        for _, process in self._ranks.values():
            process.send_signal(signum)

    def _kill_all(self) -> None:
        """Kill auxiliary processes, orphans and, after an error, the ranks themselves."""
        stop_processes([*self._helpers, *(process for _, process in self._ranks.values())], grace=0)
        for descriptor in self._ranks:
            os.close(descriptor)
        self._ranks.clear()
        while orphans := _child_pids() - DELAY_RELAY_PIDS:  # killing an orphan reparents its children here
            for pid in orphans:
                with suppress(ProcessLookupError, ChildProcessError):
                    os.kill(pid, signal.SIGKILL)
                    os.waitpid(pid, 0)


def _child_pids() -> set[int]:
    return {child.pid for child in psutil.Process().children()}


def _to_picklable_error(error: Exception) -> BaseException:
    try:
        pickle.loads(pickle.dumps(error))
    except Exception:
        return ConfigurationError(f"the emulated network cannot be built: {type(error).__name__}: {error}")
    if isinstance(error, OSError):
        return ConfigurationError(f"the emulated network cannot be built: {error}")
    return error


def main() -> None:
    """Run the supervisor process with the arguments DESCRIPTOR PARENT RUN."""
    control = Connection(int(sys.argv[1]))
    parent = int(sys.argv[2])
    run_id = sys.argv[3]
    marker_file = register_run(run_id, parent)
    try:
        try:
            privilege = unshare_netns()
            configure_current_netns()
        except Exception as error:
            control.send(ErrorReply(_to_picklable_error(error)))
            return
        adopt_orphans()
        control.send(privilege)
        Supervisor(control, parent, run_id).serve()
    finally:
        kill_run_processes(run_id, except_pid=os.getpid())
        marker_file.unlink(missing_ok=True)
        if ProcessIdentity.from_pid(parent) is None:
            remove_run_folders(parent)
        os._exit(0)


if __name__ == "__main__":
    main()
