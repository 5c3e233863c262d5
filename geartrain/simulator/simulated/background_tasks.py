"""Background tasks of a simulated rank, the queues that synchronize them, and semaphores between ranks."""

from __future__ import annotations

from collections import deque
from typing import Any

from geartrain.core.context import BackgroundTask, NodeSemaphore, Queue
from geartrain.simulator.simulated.discrete_event.scheduler import SimEvent, SimThread
from geartrain.simulator.simulated.state import SimulationState


class QueueNotifier:
    """Wakes a rank's threads when one of its queues may have become ready.

    Args:
        simulation: Shared simulation state.
    """

    def __init__(self, simulation: SimulationState) -> None:
        self.simulation = simulation
        self.scheduler = simulation.scheduler
        self._changed = SimEvent("anything to become ready")

    def notify(self) -> None:
        """Wake all threads that are blocked in `wait`."""
        changed = self._changed
        self._changed = SimEvent("anything to become ready")
        self.scheduler.fire_event(changed)

    def wait(self, deadline: float | None, reason: str) -> bool:
        """Block until `notify` is called. Return False if `deadline` passes first."""
        return self.simulation.wait(self._changed, None, reason, deadline)


class SimulatedQueue(Queue):
    """A `Queue` that blocks in virtual time."""

    def __init__(self, notifier: QueueNotifier) -> None:
        self._notifier = notifier
        self._items: deque[Any] = deque()

    def put(self, item: Any) -> None:
        self._notifier.scheduler.run_earlier_events()
        self._items.append(item)
        self._notifier.notify()

    def get(self, deadline: float | None = None) -> Any:
        self._notifier.scheduler.run_earlier_events()
        while not self._items:
            if not self._notifier.wait(deadline, "a queue"):
                if self._items:
                    break
                raise TimeoutError(f"the queue was still empty at t = {deadline}")
        return self._items.popleft()

    def ready(self) -> bool:
        self._notifier.scheduler.run_earlier_events()
        if not self._items:
            self._notifier.scheduler.count_failed_poll("polling an empty queue")
        return bool(self._items)


class SimulatedSemaphore(NodeSemaphore):
    """A semaphore that blocks in virtual time, and serves its waiters in order. All workers use the same object."""

    def __init__(self, simulation: SimulationState) -> None:
        self._simulation = simulation
        self._count = 0
        self._waiters: deque[SimEvent] = deque()

    def acquire(self) -> None:
        self._simulation.scheduler.run_earlier_events()
        if self._count > 0:
            self._count -= 1
            return
        turn = SimEvent("another worker of its machine")
        self._waiters.append(turn)
        self._simulation.wait(turn, None, "another worker of its machine")

    def release(self) -> None:
        self._simulation.scheduler.run_earlier_events()
        if self._waiters:
            self._simulation.scheduler.fire_event(self._waiters.popleft())
        else:
            self._count += 1


class SimulatedBackgroundTask(BackgroundTask):
    """Handle to a background task that runs in a simulated thread."""

    def __init__(self, simulation: SimulationState, thread: SimThread) -> None:
        self._simulation = simulation
        self._thread = thread
        self.name = thread.name

    def join(self) -> None:
        self._simulation.wait(self._thread.ended, None, f"background task {self.name}")
