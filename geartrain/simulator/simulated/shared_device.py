"""The device that a simulated worker shares with its colocated servers and background tasks.

A server preempts its worker, since waiting for the backward pass would also take away the overlap of its replies.
"""

from __future__ import annotations

from geartrain.simulator.simulated.discrete_event.scheduler import SimThread


class SharedDevice:
    """Lets one rank compute at a time. Servers take turns, and preempt the worker, whose compute then takes longer.

    If a server had to wait for a long backward pass instead, its replies could not overlap with that pass.
    The kernels of a background task inside `preempting_compute` are treated like those of a server.

    Args:
        worker: The worker's rank.
    """

    def __init__(self, worker: int) -> None:
        self._worker = worker
        self._worker_threads: set[SimThread] = set()
        self._preempted_until = 0.0
        self._start_time = 0.0

    def begin_compute(self, thread: SimThread) -> None:
        """Advance the thread's clock until nothing preempts it."""
        thread.now = max(thread.now, self._preempted_until)
        self._start_time = thread.now

    def end_compute(self, thread: SimThread, *, preempts: bool) -> None:
        """Record that the thread has computed since `begin_compute`. A server preempts regardless of `preempts`."""
        if thread.rank == self._worker and not preempts:
            if thread not in self._worker_threads:
                self._worker_threads = {other for other in self._worker_threads if not other.ended.done}
                self._worker_threads.add(thread)
            return
        self._worker_threads.discard(thread)
        self._preempted_until = thread.now
        # A thread's clock runs ahead while it computes, so these threads were busy when this one started.
        self._worker_threads = {other for other in self._worker_threads if other.now > self._start_time}
        for other in self._worker_threads:
            other.now += thread.now - self._start_time
