"""Forks the ranks of a script, lets an `Agent` act for each, and takes all processes down at the end."""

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
from geartrain.common.seeding import stream_seed
from geartrain.common.torch_compat.compiler import leave_package
from geartrain.common.usercode.stack_frames import Place, places
from geartrain.engines.simulated.alignment import Alignment
from geartrain.engines.simulated.compute import ChargeMode, Pacer, Prices
from geartrain.engines.simulated.core.link_faults import PlannedLinks
from geartrain.engines.simulated.core.scheduler import Activity
from geartrain.engines.simulated.fabric import ActivityState, Fabric, RankState
from geartrain.engines.simulated.fake_cuda import Devices
from geartrain.engines.simulated.planned_machines import end_without
from geartrain.engines.simulated.ranks import collect
from geartrain.engines.simulated.script.agent import Agent, Desk, RankGone
from geartrain.engines.simulated.script.context import World
from geartrain.engines.simulated.script.gpu import Gpu
from geartrain.engines.simulated.script.link import PLACES, Link, NewLane, Shared
from geartrain.engines.simulated.script.memory import Region, SharedMemory
from geartrain.engines.simulated.script.objects import Objects
from geartrain.engines.simulated.script.program import Program, run_rank
from geartrain.engines.simulated.store import SimulatedStore
from geartrain.perf.capture.op_cost import OpCosts
from geartrain.perf.compute.compute import ComputeModel
from geartrain.perf.compute.hosts import host_share
from geartrain.perf.trace.log import RankLog, RunRecord

ASK = getattr(signal, "SIGRTMIN", signal.SIGURG) + 7 if hasattr(signal, "SIGRTMIN") else signal.SIGURG
"""The signal that asks a rank where its program stands."""
ANSWER_WITHIN = 2.0
"""Seconds in which it has to say so (chosen); one that computes in native code for longer does not."""
LEAVE_WITHIN = 2.0
"""Seconds that a process has to end when it is asked to (chosen)."""


def processor_time(groups: Collection[int]) -> float:
    """Processor seconds that the living processes of these groups have taken; ever more where nobody counts them."""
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


class Worked:
    """Processor seconds that a run has taken, in this process and in those of its ranks.

    Looking is no work: where there are many processes it takes longer than `kernel.WORKED`, and a run that stands still
    would seem to go on.

    Args:
        groups: process groups of the ranks, each with all that a rank has started.
    """

    def __init__(self, groups: Collection[int]) -> None:
        self._groups, self._looked, self._one_looks = groups, 0.0, threading.Lock()

    def __call__(self) -> float:
        with self._one_looks:
            begun, own = time.thread_time(), time.process_time() - self._looked
            total = own + processor_time(self._groups)
            self._looked += time.thread_time() - begun
        return total


class RankProcess:
    """One rank's process, as the process that forked it knows it."""

    def __init__(self, rank: int, pid: int, connection: Connection, lanes: socket.socket, answers: Connection) -> None:
        self.rank, self.pid, self.connection, self.lanes, self._answers = rank, pid, connection, lanes, answers
        self._status: int | None = None

    def places(self) -> Sequence[Place]:
        """Where its program stands; nothing if it does not say so in time."""
        try:
            os.kill(self.pid, ASK)
        except ProcessLookupError:
            return ()
        found: Sequence[Place] = self._answers.recv() if self._answers.poll(ANSWER_WITHIN) else ()
        return found

    def ended(self, patience: float = 0.0) -> int | None:
        """Its exit status, below zero for the signal that ended it; None if it still runs after `patience` seconds."""
        until = time.monotonic() + patience
        while self._status is None:
            pid, status = os.waitpid(self.pid, os.WNOHANG)
            if pid:
                self._status = os.waitstatus_to_exitcode(status)
            elif time.monotonic() >= until:
                break
            else:
                time.sleep(0.005)
        return self._status

    def kill(self, number: int) -> None:
        """Send a signal to it and all that it has started."""
        if self._status is None:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(self.pid, number)

    def close(self) -> None:
        self.connection.close()
        self.lanes.close()
        self._answers.close()


def fork_ranks(
    program: Program, fabric: Fabric, compute: ComputeModel | None, memory: SharedMemory
) -> list[RankProcess]:
    """Fork one process for each rank; they begin to run at once and wait for the kernel when they need it."""
    processes: list[RankProcess] = []
    sys.stdout.flush()
    sys.stderr.flush()
    # Done here, ranks share the memory that it takes.
    leave_package("geartrain.engines.simulated")
    traceback.format_stack()  # which reads the files on the way here, as PyTorch does when it is seeded
    try:
        for rank in range(fabric.placement.num_ranks):
            here, there = socket.socketpair()
            lanes, opens = socket.socketpair(socket.AF_UNIX, socket.SOCK_DGRAM)
            answers, answering = Pipe(duplex=False)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore", DeprecationWarning)  # other threads of this process take no part
                pid = os.fork()
            if pid == 0:
                gc.freeze()  # a collection would write to every object, and so copy all memory that the processes share
                here.close()
                lanes.close()
                answers.close()
                for process in processes:
                    process.close()
                signal.signal(ASK, _answer_with(answering))
                _be_rank(program, fabric, compute, rank, there, Shared(memory, Region(memory, rank), opens))
            there.close()
            opens.close()
            answering.close()
            processes.append(RankProcess(rank, pid, Connection(here.detach()), lanes, answers))
    except BaseException:
        end_ranks(processes)
        raise
    return processes


def _be_rank(
    program: Program, fabric: Fabric, compute: ComputeModel | None, rank: int, there: socket.socket, shared: Shared
) -> None:
    """The rest of this process's life."""
    try:
        os.setpgid(0, 0)
        placement = fabric.placement
        activity = Activity(rank, "", False)
        link = Link(Connection(there.detach()), activity, shared)
        slowdowns = fabric.timetable.slowdowns(placement.node(rank))
        pacer = Pacer(placement.pace(rank), stream_seed(program.seed, rank, "pace"), slowdowns)
        if pacer.varies:
            link.stood_still = pacer.draw
        device, costs, mode, prices = placement.device(rank), OpCosts(), None, None
        if compute is not None:
            prices = Prices(compute, device, host_share(placement, rank))
            mode = ChargeMode(fabric.kernel, activity, costs, prices, pacer)
        if program.gpus:
            own = placement.cluster.node(placement.node(rank))[0].devices_per_node
            local, mates = (int(program.environment[rank][name]) for name in ("LOCAL_RANK", "LOCAL_WORLD_SIZE"))
            devices = Devices.of(device, max(own, mates), local)
            shared.gpu = Gpu(link, devices, costs, prices, pacer, mode)
        run_rank(program, World(placement, rank, program.seed, pacer), link, mode)
    finally:
        os._exit(1)


def _answer_with(answering: Connection) -> Callable[[int, Any], None]:
    def answer(number: int, frame: Any) -> None:
        answering.send(tuple(places(frame))[-PLACES:])

    return answer


def end_ranks(processes: Sequence[RankProcess]) -> None:
    """End what still runs: asked first, then made to."""
    for number in (signal.SIGTERM, signal.SIGKILL):
        for process in processes:
            process.kill(number)
        until = time.monotonic() + LEAVE_WITHIN
        if all(process.ended(max(0.0, until - time.monotonic())) is not None for process in processes):
            break
    for process in processes:
        process.close()


def run_forked(program: Program, fabric: Fabric, compute: ComputeModel | None) -> RunRecord:
    """Run a program on every rank of a fabric and collect what was written down."""
    memory = SharedMemory(fabric.placement.num_ranks + 1)
    PlannedLinks(fabric, program.seed)
    end_without(fabric)
    processes = fork_ranks(program, fabric, compute, memory)
    kernel = fabric.kernel
    kernel.ending = lambda: end_ranks(processes)
    groups = {process.pid for process in processes}
    kernel.worked, kernel.worked_outside = Worked(groups), lambda: processor_time(groups)
    try:
        store = SimulatedStore(fabric)
        own, alignment = Region(memory, len(processes)), Alignment()
        fabric.findings = alignment.findings
        desks = {process.lanes: _start_agent(fabric, store, memory, own, alignment, process) for process in processes}

        def look_outside(seconds: float) -> bool:
            ready, _, _ = select.select(list(desks), [], [], seconds)
            for lanes in ready:
                desks[lanes].accept()
            return bool(ready)

        kernel.look_outside = look_outside
        return collect(fabric, kernel.run)
    finally:
        end_ranks(processes)


def _start_agent(
    fabric: Fabric, store: SimulatedStore, memory: SharedMemory, own: Region, alignment: Alignment, process: RankProcess
) -> Desk:
    """Let an agent act for a process, and for each lane that it opens."""
    state = RankState(process.rank, RankLog(process.rank, "worker"))
    fabric.ranks.append(state)

    def start(new: NewLane, connection: Connection) -> None:
        agent = Agent(desk, connection, new.thread)

        def body() -> Any:
            try:
                return agent.run()
            except RankGone as gone:
                if new.name or process.ended(patience=ANSWER_WITHIN) == 0:
                    return None  # a thread that needs the simulated world no more, or os._exit(0)
                raise RankFailed(_gone(process.rank, process.ended()), rank=process.rank) from gone

        activity = fabric.kernel.add(process.rank, new.name, body, daemon=new.daemon, now=new.now)
        activity.state = ActivityState(state, fabric)

    objects = Objects(fabric, state)
    desk = Desk(
        fabric, memory, store, process.lanes, start, process.places, process.pid, _write, objects, own, alignment
    )
    start(NewLane("", False, False, 0.0, process.pid), process.connection)
    return desk


def _write(stream: str, text: str) -> None:
    """Write what a rank has printed to this process's stream of that name."""
    target = getattr(sys, stream)
    target.write(text)
    target.flush()


def _gone(rank: int, status: int | None) -> str:
    if status is None or status >= 0:
        return f"rank {rank} left early, with exit status {status}; a rank must reach the end of its script"
    name = signal.Signals(-status).name if -status in set(signal.Signals) else f"signal {-status}"
    cause = {
        "SIGKILL": "the system does so when memory runs out",
        "SIGSEGV": "native code that it called has crashed",
    }.get(name, "somebody sent it, or native code that it called has ended it")
    return f"the process of rank {rank} was ended by {name}: {cause}"
