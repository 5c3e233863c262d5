"""Runs ranks and background tasks as threads, swapping process-wide state on each switch."""

from __future__ import annotations

import random
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Protocol

import numpy as np
import torch

from geartrain.common import compute_accounting
from geartrain.common.errors import RunError
from geartrain.common.garbage_collection import collect_garbage_less_often
from geartrain.common.seeding import derive_seed
from geartrain.common.torch_compat import (
    clear_thread_group_table,
    per_thread_group_tables,
    register_groups_in_thread,
    set_thread_group_table,
    without_dispatch_modes,
)
from geartrain.core.trace.rank_log import RankLog, RunRecord
from geartrain.simulator.capture.op_cost import OpCostCache
from geartrain.simulator.cluster.fault_schedule import list_fault_events
from geartrain.simulator.compute.host_work import host_resources_per_rank
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.simulated.comm_matching import PeerLost
from geartrain.simulator.simulated.discrete_event.scheduler import SimThread
from geartrain.simulator.simulated.link_faults import SimulatedLinkFaults
from geartrain.simulator.simulated.op_timing import ComputeSpeedSampler, OpTimeCache, OpTimingMode
from geartrain.simulator.simulated.state import RankState, SimThreadState, SimulationState

GC_THRESHOLD = 20_000
"""Generation-0 threshold of the garbage collector during a simulation.

All ranks share one process, and each exceeds Python's default of 700 in every step. With 128 ranks, collection then
takes a third of the run time (measured).
"""
_LARGE_BLOCK_BYTES = 31 * 2**20


class PerThreadGlobalState(Protocol):
    """Process-wide state of which each simulated thread has its own copy.

    It is saved when the thread is suspended and restored when it resumes.
    """

    def save(self) -> Any: ...

    def restore(self, state: Any) -> None: ...

    def initial_state(self, rank: int, task_name: str) -> Any: ...


class TorchRngState:
    """Per-thread state of PyTorch's default generator.

    A rank starts with the state of a new process. A background task is seeded from its own stream.
    """

    def __init__(self, seed: int) -> None:
        self._seed = seed
        self._default_state = torch.Generator().get_state()

    def save(self) -> Any:
        with without_dispatch_modes():  # intercepting the allocation would take longer than the copy
            return torch.get_rng_state()

    def restore(self, state: Any) -> None:
        torch.set_rng_state(state)

    def initial_state(self, rank: int, task_name: str) -> Any:
        if not task_name:
            return self._default_state
        return torch.Generator().manual_seed(derive_seed(self._seed, rank, f"lane {task_name}")).get_state()


class PythonNumpyRngState:
    """Per-thread state of the global generators of Python and NumPy.

    NumPy's generator is swapped rather than copied, which would take longer than the rest of a thread switch.
    """

    _numpy_random: Any = np.random  # its type stubs omit the functions that swap the generator
    _python_words = struct.Struct("625I")  # as a tuple of integers, the state takes ten times the memory

    def __init__(self, seed: int) -> None:
        self._seed = seed

    def save(self) -> Any:
        return self._pack(random.getstate()), self._numpy_random.get_bit_generator()

    def restore(self, state: Any) -> None:
        version, words, next_gaussian = state[0]
        random.setstate((version, self._python_words.unpack(words), next_gaussian))
        self._numpy_random.set_bit_generator(state[1])

    def initial_state(self, rank: int, task_name: str) -> Any:
        seed = derive_seed(self._seed, rank, f"host {task_name}")
        return self._pack(random.Random(seed).getstate()), np.random.MT19937(seed)

    def _pack(self, python_state: tuple[Any, ...]) -> tuple[int, bytes, float | None]:
        version, words, next_gaussian = python_state
        return version, self._python_words.pack(*words), next_gaussian


class RankThreads:
    """Starts the threads of simulated ranks and their background tasks.

    Args:
        simulation: Shared simulation state.
        seed: Seed of the run.
        compute: Estimates operator times. With None, computation takes no time.
        swappables: Per-thread state in addition to PyTorch's RNG state.
        costs: Estimates the FLOPs and bytes of operators.
    """

    def __init__(
        self,
        simulation: SimulationState,
        seed: int,
        compute: ComputeModel | None,
        swappables: Sequence[PerThreadGlobalState] = (),
        costs: OpCostCache | None = None,
    ) -> None:
        self.simulation = simulation
        self.seed = seed
        self._compute = compute
        self._swappables: list[PerThreadGlobalState] = [TorchRngState(seed), *swappables]
        self._costs = costs or OpCostCache()
        self._op_times: dict[Any, OpTimeCache] = {}
        self._speed_samplers: dict[int, ComputeSpeedSampler] = {}
        self._running: SimThread | None = None
        SimulatedLinkFaults(simulation, seed)
        simulation.scheduler.listener = self

    def start(self, rank: int, role: str, body: Callable[[], Any]) -> RankState:
        """Add a rank whose `body` runs once the scheduler starts."""
        state = RankState(rank, RankLog(rank, role))
        if role == "worker":
            state.overlap.factor = self.simulation.overlap_slowdown
        self.simulation.ranks.append(state)
        placement = self.simulation.placement
        slowdowns = self.simulation.fault_schedule.slowdowns(placement.node(rank))
        sampler = self._speed_samplers[rank] = ComputeSpeedSampler(
            placement.device_speed(rank), derive_seed(self.seed, rank, "pace"), slowdowns
        )
        # A server starts a step only when a request arrives, and may be checkpointed before that.
        state.resample_speed = sampler.resample if sampler.varies and role == "worker" else None
        thread = self._add_thread(state, "", body, daemon=False, now=0.0)
        if self.simulation.tapes is not None:
            thread.tape = self.simulation.tapes[rank]
        return state

    def spawn_background_task(
        self, rank: RankState, name: str, body: Callable[[], Any], daemon: bool, now: float
    ) -> SimThread:
        """Start a background task of a rank. It inherits the caller's grad mode and default dtype."""
        grad_enabled = torch.is_grad_enabled()
        rank.has_spawned = True

        def inherit() -> Any:
            with torch.set_grad_enabled(grad_enabled):
                try:
                    return body()
                except PeerLost:
                    if not daemon:
                        raise
                    return None  # its peer has failed

        return self._add_thread(rank, name, inherit, daemon, now)

    def _add_thread(self, rank: RankState, name: str, body: Callable[[], Any], daemon: bool, now: float) -> SimThread:
        thread = self.simulation.scheduler.add_thread(
            rank.rank, name, lambda: self._run_thread(thread, body), daemon=daemon, now=now
        )
        thread.state = SimThreadState(
            rank, self.simulation, [s.initial_state(rank.rank, name) for s in self._swappables]
        )
        return thread

    def _run_thread(self, thread: SimThread, body: Callable[[], Any]) -> Any:
        """Run `body` with the rank's process groups, single-threaded backward and operator timing."""
        table = thread.state.rank.process_group_table
        set_thread_group_table(table)
        thread.state.group_table_version = table.pg_names.changes
        torch.autograd.set_multithreading_enabled(False)
        with ExitStack() as stack:
            mode = self._make_timing_mode(thread)
            if mode is not None:
                stack.enter_context(mode)
                compute_accounting.set_op_time_accumulator(mode, mode.repeats)
            try:
                return body()
            finally:
                compute_accounting.set_op_time_accumulator(None)
                thread.state.group_table_version = -1  # from here on, this thread only yields to the next one
                clear_thread_group_table()

    def _make_timing_mode(self, thread: SimThread) -> OpTimingMode | None:
        placement = self.simulation.placement
        rank = thread.rank
        if self._compute is None or placement.node(rank) < 0:
            return None
        device_key = placement.device(rank), host_resources_per_rank(placement, rank)
        op_times = self._op_times.get(device_key)
        if op_times is None:
            op_times = self._op_times[device_key] = OpTimeCache(self._compute, *device_key)
        return OpTimingMode(self.simulation, thread, self._costs, op_times, self._speed_samplers[rank])

    def speed_sampler(self, rank: int) -> ComputeSpeedSampler:
        """Return the object that draws the random per-step compute speed of the simulated `rank`."""
        return self._speed_samplers[rank]

    def on_thread_switch(self, thread: SimThread) -> None:
        previous = self._running
        if previous is thread:
            return
        self.simulation.compute_pool.wait_for([thread.rank])  # a background task shares its rank's tensors
        if previous is not None:
            ended = previous.ended.done
            previous.state.random = None if ended else [s.save() for s in self._swappables]
        for swappable, state in zip(self._swappables, thread.state.random, strict=True):
            swappable.restore(state)
        self._running = thread
        state = thread.state
        if 0 <= state.group_table_version != state.rank.process_group_table.pg_names.changes:
            state.group_table_version = register_groups_in_thread(state.rank.process_group_table)

    def run(self) -> None:
        """Run all ranks to completion, then restore the calling thread's state."""
        saved = [s.save() for s in self._swappables]
        try:
            self.simulation.scheduler.run()
        finally:
            self.simulation.compute_pool.close()
            for swappable, state in zip(self._swappables, saved, strict=True):
                swappable.restore(state)


@contextmanager
def configure_process_for_simulation() -> Iterator[None]:
    """Configure the process for simulated ranks.

    This enables per-thread process group tables, single-threaded operators and less frequent garbage collection.
    """
    num_threads = torch.get_num_threads()
    torch.set_num_threads(1)
    # Once glibc has freed a block this large, it keeps twice as much free memory. Otherwise each rank's heap shrinks
    # after every step, and faulting it in again took 4 % of a transformer's step.
    torch.UntypedStorage(_LARGE_BLOCK_BYTES, device="cpu")  # deterministic algorithms would fill a tensor
    try:
        with collect_garbage_less_often(GC_THRESHOLD), per_thread_group_tables():
            yield
    finally:
        torch.set_num_threads(num_threads)


def run_and_collect_logs(simulation: SimulationState, run: Callable[[], None]) -> RunRecord:
    """Call `run` and collect the ranks' logs. On Ctrl-C, return a record marked as interrupted."""
    start_time = time.perf_counter()
    interrupted = None
    try:
        run()
    except KeyboardInterrupt:
        interrupted = "interrupted from the keyboard or by a signal"
    except RunError as error:
        error.record = build_run_record(simulation, time.perf_counter() - start_time, type(error).__name__)
        raise
    return build_run_record(simulation, time.perf_counter() - start_time, interrupted)


def build_run_record(simulation: SimulationState, wall: float, interrupted: str | None) -> RunRecord:
    """Return the logs and results so far, for a run that has taken `wall` seconds."""
    main_threads = {thread.rank: thread for thread in simulation.scheduler.threads if not thread.name}
    for rank, main in main_threads.items():
        simulation.ranks[rank].log.end = main.now
    return RunRecord(
        engine="simulated",
        logs=[state.log for state in simulation.ranks],
        results=[main_threads[state.rank].result if state.rank in main_threads else None for state in simulation.ranks],
        wall=wall,
        virtual=True,
        interrupted=interrupted,
        link_bytes=simulation.link_bytes(),
        lost=dict(simulation.lost_ranks),
        incidents=list_fault_events(
            simulation.fault_schedule, simulation.placement, max(state.log.end for state in simulation.ranks)
        ),
        notes=list(simulation.notes),
    )
