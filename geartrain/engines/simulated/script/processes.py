"""Forks the rank processes of a script, starts a proxy for each, and terminates them at the end."""

from __future__ import annotations

import contextlib
import gc
import os
import select
import signal
import socket
import sys
import threading
import time
import traceback
import warnings
from collections.abc import Callable, Collection, Sequence
from multiprocessing.connection import Connection, Pipe
from typing import Any

from geartrain.common.errors import RankFailed
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat.compiler import disable_compile_for_package
from geartrain.common.usercode.stack_frames import SourceLocation, user_stack
from geartrain.engines.simulated.compute import OpTimeCache, OpTimingMode, SpeedSampler
from geartrain.engines.simulated.core.scheduler import SimThread
from geartrain.engines.simulated.desync import DesyncDetector
from geartrain.engines.simulated.fabric import Fabric, RankState, SimThreadState
from geartrain.engines.simulated.fake_cuda import FakeGpuSpec
from geartrain.engines.simulated.link_faults import SimulatedLinkFaults
from geartrain.engines.simulated.node_faults import abort_on_node_loss
from geartrain.engines.simulated.ranks import run_and_collect
from geartrain.engines.simulated.script.client import (
    MAX_STACK_FRAMES,
    NewThreadInfo,
    RankProcessState,
    SchedulerClient,
    get_client,
)
from geartrain.engines.simulated.script.context import RankSetup
from geartrain.engines.simulated.script.gpu import SimulatedGpu
from geartrain.engines.simulated.script.proxy import RankDisconnected, RankProxy, RankProxyState
from geartrain.engines.simulated.script.rank_main import SimulatedScript, run_rank
from geartrain.engines.simulated.script.remote_objects import RemoteObjectTable
from geartrain.engines.simulated.script.shared_memory import SharedMemory, SharedRegion
from geartrain.engines.simulated.store import SimulatedStore
from geartrain.perf.capture.op_cost import OpCostCache
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.compute.offload import host_share
from geartrain.perf.trace.log import RankLog, RunRecord

STACK_SIGNAL = getattr(signal, "SIGRTMIN", signal.SIGURG) + 7 if hasattr(signal, "SIGRTMIN") else signal.SIGURG
"""Signal that asks a rank process for its call stack."""
STACK_REPLY_TIMEOUT = 2.0
"""Seconds to wait for a rank's call stack (heuristic). A rank busy in native code may not reply."""
EXIT_TIMEOUT = 2.0
"""Seconds to wait for a process to exit after it is signaled (heuristic)."""


def group_cpu_time(groups: Collection[int]) -> float:
    """Return the CPU seconds of the live processes in these OS process groups.

    Without /proc, return a value that always increases.
    """
    total, ticks = 0.0, os.sysconf("SC_CLK_TCK")
    try:
        candidates = [name for name in os.listdir("/proc") if name.isdigit()]
    except FileNotFoundError:
        return time.monotonic()
    for name in candidates:
        with contextlib.suppress(OSError, ValueError, IndexError):
            with open(f"/proc/{name}/stat") as file:
                fields = file.read().rpartition(")")[2].split()
            if int(fields[2]) in groups:
                total += (int(fields[11]) + int(fields[12])) / ticks
    return total


class CpuTimeMeter:
    """Measures the CPU seconds of a run, in this process and in the rank processes.

    The cost of measuring is excluded. With many processes it exceeds `MIN_BUSY_CPU_SECONDS`, so a hung run would appear
    busy.

    Args:
        groups: OS process groups of the ranks, which include their child processes.
    """

    def __init__(self, groups: Collection[int]) -> None:
        self._groups, self._overhead, self._lock = groups, 0.0, threading.Lock()

    def __call__(self) -> float:
        with self._lock:
            start_time, parent_time = time.thread_time(), time.process_time() - self._overhead
            total = parent_time + group_cpu_time(self._groups)
            self._overhead += time.thread_time() - start_time
        return total


class ForkedRank:
    """The parent's handle to a forked rank process."""

    def __init__(
        self, rank: int, pid: int, connection: Connection, thread_socket: socket.socket, stack_reader: Connection
    ) -> None:
        self.rank, self.pid, self.connection, self.thread_socket, self._stack_reader = (
            rank,
            pid,
            connection,
            thread_socket,
            stack_reader,
        )
        self._status: int | None = None

    def query_stack(self) -> Sequence[SourceLocation]:
        """Return the rank's current call stack, or () if it does not reply in time."""
        try:
            os.kill(self.pid, STACK_SIGNAL)
        except ProcessLookupError:
            return ()
        stack: Sequence[SourceLocation] = (
            self._stack_reader.recv() if self._stack_reader.poll(STACK_REPLY_TIMEOUT) else ()
        )
        return stack

    def wait_for_exit(self, timeout: float = 0.0) -> int | None:
        """Return the exit code (negative for a signal), or None if still running after `timeout` seconds."""
        deadline = time.monotonic() + timeout
        while self._status is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self._status = os.waitstatus_to_exitcode(status)
            elif time.monotonic() >= deadline:
                break
            else:
                time.sleep(0.005)
        return self._status

    def kill(self, signum: int) -> None:
        """Send a signal to the rank and all its child processes."""
        if self._status is None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, signum)

    def close(self) -> None:
        self.connection.close()
        self.thread_socket.close()
        self._stack_reader.close()


def fork_ranks(
    program: SimulatedScript, fabric: Fabric, compute: ComputeModel | None, memory: SharedMemory
) -> list[ForkedRank]:
    """Fork one process per rank. Each starts immediately and blocks when it needs the scheduler."""
    processes: list[ForkedRank] = []
    sys.stdout.flush()
    sys.stderr.flush()
    # Do this before forking, so that the ranks share the memory it uses.
    disable_compile_for_package("geartrain.engines.simulated")
    traceback.format_stack()  # caches the source files on the stack, which PyTorch reads when seeded
    try:
        for rank in range(fabric.placement.num_ranks):
            parent_end, child_end = socket.socketpair()
            thread_socket, child_thread_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
            stack_reader, stack_writer = Pipe(duplex=False)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # other threads of this process take no part
                pid = os.fork()
            if pid == 0:
                gc.freeze()  # a collection would write to every object, and so copy all memory that the processes share
                parent_end.close()
                thread_socket.close()
                stack_reader.close()
                for process in processes:
                    process.close()
                signal.signal(STACK_SIGNAL, _make_stack_handler(stack_writer))
                _run_child(
                    program,
                    fabric,
                    compute,
                    rank,
                    child_end,
                    RankProcessState(memory, SharedRegion(memory, rank), child_thread_socket),
                )
            child_end.close()
            child_thread_socket.close()
            stack_writer.close()
            processes.append(ForkedRank(rank, pid, Connection(parent_end.detach()), thread_socket, stack_reader))
    except BaseException:
        terminate_ranks(processes)
        raise
    return processes


def _run_child(
    program: SimulatedScript,
    fabric: Fabric,
    compute: ComputeModel | None,
    rank: int,
    child_end: socket.socket,
    shared: RankProcessState,
) -> None:
    """Set up and run a rank in the forked child process. Never returns."""
    try:
        os.setpgid(0, 0)
        placement = fabric.placement
        sim_thread = SimThread(rank, "", False)
        client = SchedulerClient(Connection(child_end.detach()), sim_thread, shared)
        slowdowns = fabric.fault_schedule.slowdowns(placement.node(rank))
        speed_sampler = SpeedSampler(placement.device_speed(rank), derive_seed(program.seed, rank, "pace"), slowdowns)
        if speed_sampler.varies:
            client.on_blocked = speed_sampler.resample
        device, costs, mode, op_times = placement.device(rank), OpCostCache(), None, None
        if compute is not None:
            op_times = OpTimeCache(compute, device, host_share(placement, rank))
            mode = OpTimingMode(fabric.scheduler, sim_thread, costs, op_times, speed_sampler)
        if program.fake_cuda:
            devices_per_node = placement.cluster.node(placement.node(rank))[0].devices_per_node
            local_rank, local_world_size = (
                int(program.environment[rank][name]) for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE")
            )
            devices = FakeGpuSpec.from_device(device, max(devices_per_node, local_world_size), local_rank)
            shared.gpu = SimulatedGpu(client, get_client, devices, costs, op_times, speed_sampler, mode)
        run_rank(program, RankSetup(placement, rank, program.seed, speed_sampler), client, mode)
    finally:
        os._exit(1)


def _make_stack_handler(stack_writer: Connection) -> Callable[[int, Any], None]:
    def send_stack(signum: int, frame: Any) -> None:
        stack_writer.send(tuple(user_stack(frame))[-MAX_STACK_FRAMES:])

    return send_stack


def terminate_ranks(processes: Sequence[ForkedRank]) -> None:
    """Terminate the remaining rank processes with SIGTERM, then SIGKILL."""
    for signum in (signal.SIGTERM, signal.SIGKILL):
        for process in processes:
            process.kill(signum)
        deadline = time.monotonic() + EXIT_TIMEOUT
        if all(process.wait_for_exit(max(0.0, deadline - time.monotonic())) is not None for process in processes):
            break
    for process in processes:
        process.close()


def run_forked(program: SimulatedScript, fabric: Fabric, compute: ComputeModel | None) -> RunRecord:
    """Run a script in one forked process per rank and return the run record."""
    memory = SharedMemory(fabric.placement.num_ranks + 1)
    SimulatedLinkFaults(fabric, program.seed)
    abort_on_node_loss(fabric)
    processes = fork_ranks(program, fabric, compute, memory)
    scheduler = fabric.scheduler
    scheduler.on_shutdown = lambda: terminate_ranks(processes)
    groups = {process.pid for process in processes}
    scheduler.cpu_time, scheduler.external_cpu_time = CpuTimeMeter(groups), lambda: group_cpu_time(groups)
    try:
        store = SimulatedStore(fabric)
        results_region, detector = SharedRegion(memory, len(processes)), DesyncDetector()
        fabric.findings = detector.findings
        proxy_states = {
            process.thread_socket: _start_proxies(fabric, store, memory, results_region, detector, process)
            for process in processes
        }

        def poll_external(seconds: float) -> bool:
            ready, _, _ = select.select(list(proxy_states), [], [], seconds)
            for thread_socket in ready:
                proxy_states[thread_socket].accept()
            return bool(ready)

        scheduler.poll_external = poll_external
        return run_and_collect(fabric, scheduler.run)
    finally:
        terminate_ranks(processes)


def _start_proxies(
    fabric: Fabric,
    store: SimulatedStore,
    memory: SharedMemory,
    results_region: SharedRegion,
    detector: DesyncDetector,
    process: ForkedRank,
) -> RankProxyState:
    """Start a proxy for a rank's main thread, and for each thread that connects later."""
    state = RankState(process.rank, RankLog(process.rank, "worker"))
    fabric.ranks.append(state)

    def start(thread_info: NewThreadInfo, connection: Connection) -> None:
        proxy = RankProxy(proxy_state, connection, thread_info.native_id)

        def body() -> Any:
            try:
                return proxy.run()
            except RankDisconnected as error:
                if thread_info.name or process.wait_for_exit(timeout=STACK_REPLY_TIMEOUT) == 0:
                    return None  # a background thread disconnected, or os._exit(0)
                raise RankFailed(_describe_exit(process.rank, process.wait_for_exit()), rank=process.rank) from error

        sim_thread = fabric.scheduler.add_thread(
            process.rank, thread_info.name, body, daemon=thread_info.daemon, now=thread_info.now
        )
        sim_thread.state = SimThreadState(state, fabric)

    objects = RemoteObjectTable(fabric, state)
    proxy_state = RankProxyState(
        fabric,
        memory,
        store,
        process.thread_socket,
        start,
        process.query_stack,
        process.pid,
        _write_output,
        objects,
        results_region,
        detector,
    )
    start(NewThreadInfo("", False, False, 0.0, process.pid), process.connection)
    return proxy_state


def _write_output(stream: str, text: str) -> None:
    """Write a rank's output to this process's stdout or stderr."""
    target = getattr(sys, stream)
    target.write(text)
    target.flush()


def _describe_exit(rank: int, status: int | None) -> str:
    if status is None or status >= 0:
        return f"rank {rank} left early, with exit status {status}; a rank must reach the end of its script"
    name = signal.Signals(-status).name if -status in set(signal.Signals) else f"signal {-status}"
    cause = {
        "SIGKILL": "the system does so when memory runs out",
        "SIGSEGV": "native code that it called has crashed",
    }.get(name, "somebody sent it, or native code that it called has ended it")
    return f"the process of rank {rank} was ended by {name}: {cause}"
