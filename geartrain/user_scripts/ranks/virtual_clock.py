"""Patches `time` in a simulated rank, so that clocks and `sleep` use virtual time.

Real time still applies in threads that never communicate with other ranks, and in the standard library's timed waits
for threads and processes.
"""

from __future__ import annotations

import dis
import functools
import selectors
import sys
import threading
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import FrameType, ModuleType
from typing import Any, NamedTuple

from geartrain.common.torch_compat.compiler import disable_compile
from geartrain.engines.simulated.discrete_event.scheduler import SimThread
from geartrain.user_scripts.host_time.data_loaders import sleep_and_count_loader_time
from geartrain.user_scripts.ranks.scheduler_client import (
    SchedulerClient,
    existing_thread_client,
    is_single_threaded,
    main_thread_client,
)
from geartrain.user_scripts.records.events import TimeCategory

START_UNIX_TIME = 1_767_225_600.0
"""Value of `time.time()` at the start of a run: 2026-01-01, fixed for reproducibility."""

_PATCHED_TIME_FUNCTIONS: dict[str, tuple[float, int | None]] = {
    "time": (START_UNIX_TIME, None),
    "time_ns": (START_UNIX_TIME, 10**9),
    "perf_counter": (0.0, None),
    "perf_counter_ns": (0.0, 10**9),
    "monotonic": (0.0, None),
    "monotonic_ns": (0.0, 10**9),
    "process_time": (0.0, None),
    "process_time_ns": (0.0, 10**9),
    "thread_time": (0.0, None),
    "thread_time_ns": (0.0, 10**9),
}
"""Maps each `time` function to (initial value, ticks per second if it returns an integer)."""

_REAL_TIME_PACKAGES = frozenset({"concurrent", "multiprocessing", "queue", "subprocess", "threading"})
"""Packages of the standard library that measure how long they have waited for a thread or a process."""

_real_perf_counter = time.perf_counter
_real_thread_time = time.thread_time
_imported_clocks: list[tuple[dict[str, Any], str, str]] = []


def find_imported_time_functions() -> None:
    """Find the libraries, such as tqdm, that have run `from time import ...`, for `install_virtual_clock` to patch.

    Call it before forking the ranks, since scanning all modules would copy their memory in each rank.
    """
    functions = {name: getattr(time, name) for name in (*_PATCHED_TIME_FUNCTIONS, "sleep")}
    aliases = {name: name for name in functions} | {"default_timer": "perf_counter"}
    excluded = {*sys.stdlib_module_names, "geartrain"} - {"timeit"}
    _imported_clocks.clear()
    for module_name, module in sys.modules.copy().items():
        if type(module) is ModuleType and module_name.partition(".")[0] not in excluded:
            namespace = vars(module)
            _imported_clocks.extend(
                (namespace, alias, name) for alias, name in aliases.items() if namespace.get(alias) is functions[name]
            )


def install_virtual_clock(client: SchedulerClient) -> VirtualClock:
    """Permanently switch this process to virtual time. Its child processes keep the real clocks."""
    clock = VirtualClock(client)
    for name, (base, scale) in _PATCHED_TIME_FUNCTIONS.items():
        setattr(time, name, _wrap_clock(getattr(time, name), clock, base, scale))
    setattr(time, "sleep", _wrap_sleep(time.sleep, clock))  # noqa: B010
    for namespace, alias, name in _imported_clocks:
        namespace[alias] = getattr(time, name)
    event_loops: Any = selectors.DefaultSelector
    event_loops.select = _wrap_select(event_loops.select, clock)
    return clock


class VirtualClock(threading.local):
    """The per-thread clock of a rank process. Reading it takes no virtual time.

    The exception is a loop that spins on the clock, where time advances so that the loop can end. Threads that are not
    part of the simulation see real time.

    Args:
        main: Scheduler client of the rank's main thread.
    """

    READS_PER_BUSY_WAIT_CHECK = 1000
    """Number of clock reads between checks for a loop that busy-waits on the clock (heuristic).

    In a loop already known to busy-wait, virtual time starts to advance after this many reads.
    """
    READS_BEFORE_BUSY_WAIT: Mapping[bool, int] = {False: 100_000, True: 10_000_000}
    """Clock reads after which a loop counts as busy-waiting (heuristic).

    The key is whether it is a `for` loop, which usually ends by itself.
    """
    READ_SECONDS_RANGE = 1e-7, 1e-2
    """Minimum and maximum seconds that a clock read takes in a busy-wait loop (heuristic)."""

    def __init__(self, main: SchedulerClient) -> None:
        self._last_time = -1.0
        self._reads = 0
        self._next_check = self.READS_PER_BUSY_WAIT_CHECK
        self._loop: ActivePythonLoop | None = None
        self._loop_start_reads = 0
        self._waited = 0.0
        self._busy_wait_loops: set[tuple[Any, int]] = set()
        self._origin = main.sim_thread.now, _real_perf_counter()
        self._real_since: list[tuple[float, float]] = []

    @property
    def is_real_time(self) -> bool:
        """Whether the calling thread currently sees real time."""
        return bool(self._real_since) or existing_thread_client() is None

    @contextmanager
    def use_wall_clock(self) -> Iterator[None]:
        """Use real time in the calling thread, for code that times itself or waits for files.

        Virtual time is unchanged on exit.
        """
        self._real_since.append((self.now(), _real_perf_counter()))
        try:
            yield
        finally:
            self._real_since.pop()

    def now(self) -> float:
        """Seconds since the run began."""
        client = existing_thread_client()
        if client is None or self._real_since:
            virtual_start, real_start = self._real_since[0] if self._real_since else self._origin
            return virtual_start + _real_perf_counter() - real_start
        client.shared.host.update_clock()
        thread = client.sim_thread
        thread.polls_at_last_read = thread.polls
        if thread.now != self._last_time:
            self._last_time = thread.now
            self._reads = 0
            self._next_check = self.READS_PER_BUSY_WAIT_CHECK
            self._loop = None
        self._reads += 1
        if self._reads >= self._next_check:
            self._advance_if_busy_waiting(thread, sys._getframe(2))
        return thread.now

    def _advance_if_busy_waiting(self, thread: SimThread, frame: FrameType) -> None:
        """Advance virtual time slightly if the user's script is busy-waiting on the clock."""
        loop = find_enclosing_loop(frame)
        if loop is None or loop != self._loop:
            self._loop = loop
            self._loop_start_reads = self._reads
            self._waited = 0.0
        elif self._reads - self._loop_start_reads >= (
            self.READS_PER_BUSY_WAIT_CHECK
            if loop.location in self._busy_wait_loops
            else self.READS_BEFORE_BUSY_WAIT[loop.is_for_loop]
        ):
            self._busy_wait_loops.add(loop.location)
            step = min(self.READ_SECONDS_RANGE[0] + self._waited / 64, self.READ_SECONDS_RANGE[1])
            self._waited += step
            thread.now = self._last_time = thread.now + step
            self._next_check = self._reads + 1
            return
        self._next_check = self._reads + self.READS_PER_BUSY_WAIT_CHECK


class ActivePythonLoop(NamedTuple):
    """Identifies a Python loop that is currently executing.

    Attributes:
        frame_id: The id of the frame that runs it.
        location: Its code object and bytecode offset.
        is_for_loop: Whether it is a `for` loop.
    """

    frame_id: int
    location: tuple[Any, int]
    is_for_loop: bool


def find_enclosing_loop(frame: FrameType | None) -> ActivePythonLoop | None:
    """Return the innermost loop that is executing in `frame` or its callers."""
    while frame is not None:
        enclosing = [loop for loop in _find_bytecode_loops(frame.f_code) if loop[0] <= frame.f_lasti <= loop[1]]
        if enclosing:
            first, _, is_for_loop = max(enclosing)
            return ActivePythonLoop(id(frame), (frame.f_code, first), is_for_loop)
        frame = frame.f_back
    return None


@functools.cache
def _find_bytecode_loops(code: Any) -> Sequence[tuple[int, int, bool]]:
    """Return (first offset, last offset, is a `for` loop) for each loop in a code object."""
    instructions = {instruction.offset: instruction for instruction in dis.get_instructions(code)}
    return [
        (instruction.argval, offset, instructions[instruction.argval].opname == "FOR_ITER")
        for offset, instruction in instructions.items()
        if "JUMP_BACKWARD" in instruction.opname and "NO_INTERRUPT" not in instruction.opname
    ]


def _needs_real_time(caller: FrameType) -> bool:
    """Return whether `caller` is standard library code that times a wait for a thread or process."""
    return str(caller.f_globals.get("__name__")).partition(".")[0] in _REAL_TIME_PACKAGES


def _wrap_clock(read: Callable[[], Any], rank_clock: VirtualClock, base: float, scale: int | None) -> Callable[[], Any]:
    def clock() -> Any:
        if main_thread_client() is None or _needs_real_time(sys._getframe(1)):
            return read()
        now = rank_clock.now()
        return base + now if scale is None else int(base) * scale + int(now * scale)

    clock.__name__ = read.__name__
    clock.__doc__ = read.__doc__
    return disable_compile(clock)


def _wrap_sleep(sleep: Callable[[float], None], clock: VirtualClock) -> Callable[[float], None]:
    @disable_compile
    def virtual_sleep(seconds: float) -> None:
        client = existing_thread_client()
        if _needs_real_time(sys._getframe(1)):
            return sleep(seconds)
        if client is None or clock.is_real_time:
            return sleep_and_count_loader_time(sleep, seconds)
        if seconds < 0:
            raise ValueError("sleep length must be non-negative")
        if client.shared.host.is_timing_current_thread():
            _sleep_in_main_thread(client, float(seconds))
        else:
            client.request("sleep", seconds)

    return virtual_sleep


def _sleep_in_main_thread(client: SchedulerClient, seconds: float) -> None:
    """Sleep in a rank's main thread. Its GPU keeps running what is queued."""
    host = client.shared.host
    gpu = client.shared.gpu
    thread = client.sim_thread
    cpu_start = _real_thread_time()
    with host.attribute_time_to(TimeCategory.SLEEP):
        host.before_sleep()
        begin = thread.now
        host.add_host_time(seconds, TimeCategory.SLEEP)
        end = thread.now
        thread.now = begin
        if gpu is not None and gpu.report.gpu_used:
            # The scheduler has advanced to the last collective on the GPU, which the host did not wait for.
            client.request("sleep_until", end)
            thread.now = end
        else:
            client.request("sleep", seconds)
    host.sleep_overhead += _real_thread_time() - cpu_start


def _wrap_select(select: Callable[..., Any], clock: VirtualClock) -> Callable[..., Any]:
    """Wrap the selector of `asyncio`, so that a timeout advances virtual time."""

    @disable_compile
    def virtual_select(selector: Any, timeout: float | None = None) -> Any:
        client = existing_thread_client()
        if client is None or clock.is_real_time or timeout is None or timeout <= 0:
            return select(selector, timeout)
        # One descriptor is the event loop's own wake-up socket.
        only_sleeps = is_single_threaded() and len(selector.get_map()) <= 1
        ready = select(selector, 0 if only_sleeps else timeout)
        if not ready:
            client.request("sleep", timeout)
        return ready

    return virtual_select
