"""Discrete-event scheduler that runs simulated threads one at a time under a virtual clock.

A simulated thread is a rank's main program or one of its background tasks. Control passes to whichever comes first in
(virtual time, rank, sequence number): a runnable thread, a timer, or the end of a network transfer. Each thread has its
own clock, which runs ahead while it computes. Before it touches shared state (posting a message, polling for
completion), it lets all earlier events run. Event times therefore never decrease, no clock is corrected retroactively,
and runs are bitwise deterministic.

If no thread can run, the scheduler reports what each one is waiting for instead of hanging.
"""

from __future__ import annotations

import contextlib
import ctypes
import heapq
import sys
import threading
import traceback
from collections.abc import Callable
from math import inf
from types import FrameType
from typing import TYPE_CHECKING, Any, Protocol
from weakref import WeakMethod

from geartrain.common.errors import GeartrainError
from geartrain.common.progress import progress_count
from geartrain.common.usercode.stack_frames import SourceLocation, source_locations
from geartrain.common.usercode.thread_stacks import thread_stacks
from geartrain.runtime.launch.watchdog.deadline import DEFAULT_TIMEOUT, POLL_SECONDS, Deadline
from geartrain.simulator.simulated.discrete_event.network import FluidNetwork

if TYPE_CHECKING:
    from geartrain.simulator.simulated.tape import RankTape

FAILED_POLL_SECONDS = 1e-6
"""Virtual seconds that it takes to poll an unfinished operation, so that polling loops advance time (heuristic)."""
POLLS_BEFORE_CLOCK_SKIP = 64
"""Number of consecutive unsuccessful polls after which a thread's virtual clock skips to the next simulation event."""
MAX_POLLS_BEFORE_DEADLOCK = 4 * POLLS_BEFORE_CLOCK_SKIP
"""Number of consecutive polls that count as a deadlock when no event is pending (heuristic)."""
MAX_POLLS_WITH_TIMEOUT = 10_000
"""Number of unsuccessful polls that count as a deadlock in a loop that also reads the clock (heuristic).

Such a loop may time out by itself, so virtual time advances in growing increments.
"""
MAX_ZERO_COST_CLOCK_READS = 10_000
"""Number of clock reads at one virtual instant after which reads take time, so that busy-waits end (heuristic)."""


ErrorFactory = Callable[[BaseException | None, "SimThread | None"], BaseException]
"""Callback that builds the exception for a failed run.

It receives (error, thread) if a thread raised, (None, thread) if the run timed out while that thread
was running, and (None, None) on a deadlock.
"""


class SimulationStopped(BaseException):
    """Raised in simulated threads to unwind them when the run ends. User code must not catch it."""


class ThreadSwitchListener(Protocol):
    """Receives a callback on every thread switch, in order to swap per-rank state."""

    def on_thread_switch(self, thread: SimThread) -> None: ...


class SimEvent:
    """A one-shot event in virtual time. `describe` names it in deadlock reports.

    If `error` is set, the awaited operation will never complete and the waiter must report the error.

    An operation that describes its own event does so by a weak reference. A cycle would keep its tensors until the next
    full garbage collection, which in a large run may be hundreds of steps away.
    """

    __slots__ = ("describe", "done", "error", "time", "waiters")

    def __init__(self, describe: WeakMethod[Callable[[], str]] | str = "an event") -> None:
        self.done = False
        self.time = 0.0
        self.waiters: list[tuple[SimThread, int]] = []
        self.error: Exception | None = None
        self.describe = describe

    def __str__(self) -> str:
        if isinstance(self.describe, str):
            return self.describe
        describe = self.describe()
        return "a completed operation" if describe is None else describe()

    @property
    def operation(self) -> object:
        """The object that describes this event, or None."""
        return None if isinstance(self.describe, str) else getattr(self.describe(), "__self__", None)


class SimThread:
    """A thread that runs under the scheduler and has its own virtual clock.

    Attributes:
        rank: The rank that owns the thread.
        name: Name of the background task, or "" for the rank's main program.
        now: The thread's clock in virtual seconds; never behind the scheduler's.
        host_time: The host clock on a device with asynchronous launches; never ahead of `now`.
        waits_for: The event it is blocked on, or None if it is runnable.
        state: Per-thread data, opaque to the scheduler.
        calls: Number of calls it has made into the simulator.
        tape: Receives its actions if the run is recorded.
    """

    __slots__ = (
        "calls",
        "daemon",
        "ended",
        "error",
        "host_time",
        "lock",
        "name",
        "now",
        "os_thread",
        "parked_frame",
        "parked_frame_lock",
        "polls",
        "polls_at_last_read",
        "rank",
        "read_time",
        "reads",
        "result",
        "state",
        "tape",
        "waits_for",
        "wake_token",
    )

    def __init__(self, rank: int, name: str, daemon: bool) -> None:
        self.rank = rank
        self.name = name
        self.daemon = daemon
        self.now = self.host_time = 0.0
        self.lock = threading.Lock()
        self.lock.acquire()
        self.parked_frame: FrameType | None = None
        self.parked_frame_lock = threading.Lock()
        self.wake_token = 0
        self.calls = 0
        self.polls = 0  # unsuccessful polls since it last computed or waited
        self.polls_at_last_read = -POLLS_BEFORE_CLOCK_SKIP
        # time of the last `thread_time` call, and calls at that time
        self.read_time = -1.0
        self.reads = 0
        self.waits_for: SimEvent | None = None
        self.ended = SimEvent(f"the end of background task {name!r} of rank {rank}")
        self.error: BaseException | None = None
        self.result: Any = None
        self.state: Any = None
        self.tape: RankTape | None = None
        self.os_thread: threading.Thread

    def stack(self) -> list[SourceLocation]:
        """Return where the thread is, innermost last. Any thread may call this."""
        # A simulation can have more threads than `thread_stacks` lists. The lock keeps a parked one from returning.
        with self.parked_frame_lock:
            if self.parked_frame is not None:
                return source_locations(traceback.walk_stack(self.parked_frame))[::-1]
        return thread_stacks().get(self.os_thread.ident or 0, [])

    def __repr__(self) -> str:
        return f"rank {self.rank}" + (f" background task {self.name}" if self.name else "")


class _CurrentThread(threading.local):
    thread: SimThread | None = None


_current_thread = _CurrentThread()


def current_sim_thread() -> SimThread | None:
    """Return the caller's `SimThread`, or None outside the simulation."""
    return _current_thread.thread


class Scheduler:
    """Runs simulated threads one at a time under a shared virtual clock.

    Args:
        network: Supplies transfer completion events. It shares the scheduler's clock.
        explain: Builds the exception for a failed run, before any thread is unwound.
    """

    def __init__(self, network: FluidNetwork, explain: ErrorFactory) -> None:
        self.network = network
        self._explain = explain
        self.now = 0.0
        self.threads: list[SimThread] = []
        self.listener: ThreadSwitchListener | None = None
        self.running: SimThread | None = None
        self.failure: BaseException | None = None
        self.stopping = False
        self.switches = 0
        self.depends_on_timing = False
        """Set by every call through which a program could learn the time, or which of two events came first."""
        self.timeout = DEFAULT_TIMEOUT
        """Wall-clock seconds without progress after which the run fails."""
        self.describe_threads: Callable[[], str] = lambda: ""
        """Returns lines that say where each thread is."""
        self._queue: list[tuple[float, int, int, Any, int]] = []
        self._passive_timers: list[tuple[float, int, Callable[[], None]]] = []
        self._next_passive_time = inf
        self._sequence = 0
        self._killed: list[SimThread] = []
        self._exiting: SimThread | None = None
        self._num_alive = 0
        self._finished = threading.Lock()
        self._finished.acquire()

    # --- threads ---

    def add_thread(
        self, rank: int, name: str, body: Callable[[], Any], *, daemon: bool = False, now: float = 0.0
    ) -> SimThread:
        """Create a thread that starts at virtual time `now`. Its OS thread blocks until scheduled."""
        if name:  # a background task races with its rank's main thread
            self.depends_on_timing = True
        thread = SimThread(rank, name, daemon)
        thread.now = thread.host_time = now
        thread.os_thread = threading.Thread(
            target=self._run_thread, args=(thread, body), daemon=True, name=repr(thread)
        )
        self.threads.append(thread)
        self._num_alive += not daemon
        self._enqueue_thread(now, thread)
        thread.os_thread.start()
        return thread

    def _run_thread(self, thread: SimThread, body: Callable[[], Any]) -> None:
        _current_thread.thread = thread
        thread.lock.acquire()
        try:
            self._join_exiting_thread()
            if not self.stopping:
                self._notify_thread_switch(thread)
                thread.result = body()
        except SimulationStopped:
            pass
        except BaseException as error:
            thread.error = error
            self._abort_with_error(error, thread)
        try:
            self._exit_thread(thread)
        except BaseException as error:  # no other thread would release the scheduler lock
            thread.error = error
            self._abort_with_error(error, thread)

    def _exit_thread(self, thread: SimThread) -> None:
        if self.stopping:
            return
        try:
            self.run_earlier_events()
        except SimulationStopped:
            return
        self._num_alive -= not thread.daemon
        self.fire_event(thread.ended)
        if thread.name and thread.error is None:
            self.threads.remove(thread)  # a program may spawn any number of background tasks
        if self._num_alive == 0:
            self.stop(None)
            return
        next_thread = self._next_thread()
        if next_thread is not None:
            self._exiting = thread
            self._resume_thread(next_thread)

    def _join_exiting_thread(self) -> None:
        """Wait until the thread that has just finished has also freed its thread-local state.

        DTensor frees a thread's cache under a mutex, and releases the GIL meanwhile. Another thread that needs this
        mutex waits for it with the GIL held, which freezes the whole process.
        """
        exiting = self._exiting
        if exiting is not None:
            exiting.os_thread.join()
            self._exiting = None

    def run(self) -> None:
        """Run all threads to completion. Ctrl-C stops them and is re-raised."""
        try:
            next_thread = self._next_thread()
            if next_thread is not None:
                self._resume_thread(next_thread)
            self._wait_until_finished()
        except KeyboardInterrupt as interrupt:
            self.failure = interrupt
        self.stopping = True
        # The thread that ran last may already be exiting, so it goes first. See `_join_exiting_thread`.
        for thread in dict.fromkeys([self.running, *self.threads, *self._killed]):
            if thread is not None and thread.os_thread.is_alive():
                self._join_thread(thread)
        if self.failure is not None:
            raise self.failure

    def _wait_until_finished(self) -> None:
        """Wait for the run to end, and fail it if the running thread does not call the simulator in time."""
        deadline = Deadline(self.timeout, self.describe_threads)
        while not self._finished.acquire(timeout=POLL_SECONDS):
            calls = sum(thread.calls for thread in list(self.threads))
            if deadline.poll((self.switches, calls, progress_count())):
                self._abort_with_error(None, self.running)

    def _join_thread(self, thread: SimThread) -> None:
        """Unwind and join a blocked thread. A running thread stops when it next advances its clock."""
        if thread.lock.locked():
            with contextlib.suppress(RuntimeError):
                thread.lock.release()
        thread.os_thread.join(timeout=1.0)
        if thread.os_thread.is_alive():  # it never calls the simulator: interrupt it at its next bytecode
            ident = ctypes.c_ulong(thread.os_thread.ident or 0)
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ident, ctypes.py_object(SimulationStopped))
            thread.os_thread.join(timeout=9.0)

    def _abort_with_error(self, error: BaseException | None, thread: SimThread | None) -> None:
        if self.stopping:
            return
        try:
            failure = self._explain(error, thread)
        except BaseException as fault:  # the run must stop regardless, or all other threads would hang
            failure = error or fault
        self.stop(failure)

    def stop(self, failure: BaseException | None) -> None:
        """End the run, and have `run` raise `failure` if there is one."""
        if self.stopping:
            return
        self.failure = failure
        self.stopping = True
        self._finished.release()

    # --- the clock --------------------------------------------------------------------------------------------------

    def current_thread(self) -> SimThread:
        """Return the caller's `SimThread`. Raises `GeartrainError` if it has none."""
        thread = _current_thread.thread
        if thread is None:
            raise GeartrainError(
                "a thread that is not a rank called into the simulated cluster; start threads with ctx.spawn"
            )
        thread.calls += 1
        return thread

    def run_earlier_events(self) -> SimThread:
        """Let the rest of the simulation catch up to the calling thread's virtual time, and return that thread."""
        if self.stopping:
            raise SimulationStopped
        thread = self.current_thread()
        if thread.tape is not None:
            thread.tape.add_catch_up()
        while thread.now > self.now:  # a `SharedDevice` may delay the thread meanwhile
            queue = self._queue
            next_time = min(queue[0][0] if queue else inf, self._next_passive_time)
            if next_time <= thread.now or self.network.next_event() <= thread.now:
                self._enqueue_thread(thread.now, thread)
                self._switch_thread(thread)
            else:
                self.now = thread.now
        return thread

    def call_at(self, when: float, callback: Callable[[], None]) -> None:
        """Schedule `callback` for virtual time `when` (>= now). It runs on whichever thread is active."""
        assert when >= self.now, f"an event at {when} is earlier than now = {self.now}"
        self._sequence += 1
        heapq.heappush(self._queue, (when, -1, self._sequence, callback, 0))

    def schedule_background_timer(self, when: float, callback: Callable[[], None]) -> None:
        """Schedule a callback that is independent of the ranks, such as an injected fault.

        Unlike with `call_at`, the pending callback does not prevent a deadlock from being reported.
        """
        self._sequence += 1
        heapq.heappush(self._passive_timers, (when, self._sequence, callback))
        self._next_passive_time = self._passive_timers[0][0]

    def kill_rank(self, rank: int) -> None:
        """Suspend all threads of a rank until the run ends. Intended for timer callbacks."""
        killed = [thread for thread in self.threads if thread.rank == rank]
        for thread in killed:
            thread.wake_token += 1  # invalidates pending wake-ups
            self._num_alive -= not (thread.daemon or thread.ended.done)
            self.threads.remove(thread)
        self._killed += killed

    def fire_event(self, event: SimEvent) -> None:
        """Complete `event` at the current time and wake its waiters."""
        event.done = True
        event.time = self.now
        for thread, token in event.waiters:
            if thread.wake_token == token:
                thread.wake_token += 1
                wake_time = max(self.now, thread.now)
                self._enqueue_thread(wake_time, thread)
        event.waiters.clear()

    def wait(self, event: SimEvent, deadline: float | None = None) -> bool:
        """Block until `event` fires. Return False, cancelling nothing, if `deadline` passes first.

        If the event fires before the thread's own time, its clock stays unchanged, so `run_earlier_events` is not
        needed.
        """
        if self.stopping:
            raise SimulationStopped
        thread = self.current_thread()
        if event.done:
            thread.polls = 0
            return True
        if deadline is not None and deadline <= thread.now:
            self.run_earlier_events()
            if not event.done:
                self.count_failed_poll(f"waits for {event}, with an expired deadline")
            return event.done
        thread.polls = 0
        event.waiters.append((thread, thread.wake_token))
        if deadline is not None:
            self._enqueue_thread(deadline, thread)
        thread.waits_for = event
        self._switch_thread(thread)
        thread.waits_for = None
        thread.wake_token += 1
        return event.done

    def poll(self, event: SimEvent) -> bool:
        """Return whether `event` has fired. A failed poll takes time, so that busy loops make progress."""
        self.depends_on_timing = True
        thread = self.run_earlier_events()
        if event.done:
            thread.polls = 0
            return True
        self.back_off_polling(f"polling for {event}")
        return event.done

    def thread_time(self) -> float:
        """Return the calling thread's time, normally without advancing it.

        If the program spins on the clock, time does advance and other threads run, since it may be waiting for one of
        them.
        """
        self.depends_on_timing = True
        thread = self.current_thread()
        if thread.now != thread.read_time:
            thread.read_time = thread.now
            thread.reads = 0
        thread.reads += 1
        thread.polls_at_last_read = thread.polls
        if thread.reads > MAX_ZERO_COST_CLOCK_READS:
            thread.now += _clock_read_cost(thread.reads - MAX_ZERO_COST_CLOCK_READS)
            thread.read_time = thread.now
            self.run_earlier_events()
        return thread.now

    def count_failed_poll(self, description: str) -> None:
        """Count a poll of an unfinished operation. After many in a row, advance virtual time so that it can finish."""
        self.depends_on_timing = True
        thread = self.current_thread()
        thread.polls += 1
        if thread.polls > POLLS_BEFORE_CLOCK_SKIP:
            self.back_off_polling(description)

    def back_off_polling(self, description: str) -> None:
        """Advance time after an unsuccessful poll, skipping to the next event after many polls.

        Polls by other threads do not count as events. If all threads only poll and none reads the clock, the run is
        deadlocked.
        """
        self.depends_on_timing = True
        thread = self.current_thread()
        thread.polls += 1
        num_polls = thread.polls
        if num_polls > POLLS_BEFORE_CLOCK_SKIP:
            next_time, pollers = self._next_event_time_ignoring_polls()
            has_timeout = any(_is_polling_with_timeout(other) for other in (thread, *pollers))
            if next_time < inf:
                thread.now = max(thread.now, next_time)
            elif num_polls > (MAX_POLLS_WITH_TIMEOUT if has_timeout else MAX_POLLS_BEFORE_DEADLOCK):
                self.wait(SimEvent(f"{description}, though nothing else can happen"))
            elif _is_polling_with_timeout(thread):
                thread.now += FAILED_POLL_SECONDS * 2 ** min((num_polls - POLLS_BEFORE_CLOCK_SKIP) // 16, 20)
            else:
                thread.now = max([thread.now, *(other.now for other in pollers)])
        thread.now += FAILED_POLL_SECONDS
        self.run_earlier_events()
        thread.polls = num_polls

    def _next_event_time_ignoring_polls(self) -> tuple[float, list[SimThread]]:
        """Return the time of the next event other than a poll, and the threads that are busy-polling."""
        next_time = self.network.next_event()
        pollers = []
        for when, _, _, item, token in self._queue:
            if not isinstance(item, SimThread):
                next_time = min(next_time, when)
            elif item.wake_token == token:
                if item.polls > POLLS_BEFORE_CLOCK_SKIP:
                    pollers.append(item)
                else:
                    next_time = min(next_time, when)
        return next_time, pollers

    # --- thread switching ---

    def _enqueue_thread(self, when: float, thread: SimThread) -> None:
        self._sequence += 1
        heapq.heappush(self._queue, (when, thread.rank, self._sequence, thread, thread.wake_token))

    def _next_thread(self) -> SimThread | None:
        """Process timers and transfers until a thread is runnable. Return it, or None if there is none."""
        queue = self._queue
        network = self.network
        while True:
            if self.stopping:
                return None
            when = queue[0][0] if queue else inf
            if (
                self._next_passive_time <= when
                and self._next_passive_time <= network.next_event()
                and self._has_pending_events()
            ):
                self._fire_background_timer()
                continue
            if when > self.now:
                transfer = network.next_event()
                if transfer <= when and transfer < inf:
                    self.now = max(self.now, transfer)
                    network.advance(transfer)
                    continue
            if not queue:
                self._abort_with_error(None, None)
                return None
            when, _, _, item, token = heapq.heappop(queue)
            if isinstance(item, SimThread):
                if item.wake_token != token:
                    continue
                self.now = max(self.now, when)
                item.now = max(item.now, when)
                return item
            self.now = max(self.now, when)
            item()

    def _has_pending_events(self) -> bool:
        """Return whether any simulation event is pending, ignoring rank-independent timers such as injected faults."""
        return bool(self._queue) or self.network.next_event() < inf

    def _fire_background_timer(self) -> None:
        when, _, callback = heapq.heappop(self._passive_timers)
        self._next_passive_time = self._passive_timers[0][0] if self._passive_timers else inf
        self.now = max(self.now, when)
        callback()

    def _switch_thread(self, current: SimThread) -> None:
        next_thread = self._next_thread()
        if next_thread is current:
            current.wake_token += 1
            return
        current.parked_frame = sys._getframe()
        try:
            if next_thread is not None:
                self._resume_thread(next_thread)
            current.lock.acquire()
        finally:
            with current.parked_frame_lock:
                current.parked_frame = None
        self._join_exiting_thread()
        if self.stopping:
            raise SimulationStopped
        self._notify_thread_switch(current)

    def _resume_thread(self, thread: SimThread) -> None:
        self.switches += 1
        self.running = thread
        thread.wake_token += 1
        thread.lock.release()

    def _notify_thread_switch(self, thread: SimThread) -> None:
        if self.listener is not None:
            self.listener.on_thread_switch(thread)


def _clock_read_cost(reads: int) -> float:
    """Return the virtual seconds that reading the clock takes. This grows with `reads`, so that busy-waits end soon."""
    return FAILED_POLL_SECONDS / 10 * 2.0 ** min(max(0, reads - POLLS_BEFORE_CLOCK_SKIP), 14)


def _is_polling_with_timeout(thread: SimThread) -> bool:
    """Return whether a polling thread also reads the clock, so that its loop may time out."""
    return 0 <= thread.polls - thread.polls_at_last_read <= POLLS_BEFORE_CLOCK_SKIP
