"""Background tasks of a simulated rank, with queues and `wait_any` to synchronize them."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from geartrain.engines.simulated.discrete_event.scheduler import SimEvent, SimThread
from geartrain.engines.simulated.state import SimulationState
from geartrain.training.core.context import BackgroundTask, Queue, Waitable


class TaskReadyNotifier:
    """Wakes a rank's threads when one of its queues or tasks may have become ready.

    Args:
        simulation: Shared simulation state.

    Attributes:
        count: Number of notifications so far.
    """

    def __init__(self, simulation: SimulationState) -> None:
        self.simulation = simulation
        self.scheduler = simulation.scheduler
        self.count = 0
        self._changed = SimEvent("anything to become ready")

    def notify(self) -> None:
        """Wake all threads that are blocked in `wait`."""
        self.count += 1
        changed = self._changed
        self._changed = SimEvent("anything to become ready")
        self.scheduler.fire_event(changed)

    def wait(self, deadline: float | None, reason: str) -> bool:
        """Block until `notify` is called. Return False if `deadline` passes first."""
        return self.simulation.wait(self._changed, None, reason, deadline)

    def wait_any(self, pending: Sequence[Waitable], deadline: float | None = None) -> int | None:
        """Block until an item of `pending` is ready and return its index, or None if `deadline` passes first."""
        while True:
            ready = self._first_ready(pending)
            if ready is not None:
                return ready
            if not self.wait(deadline, "any of several"):
                return self._first_ready(pending)

    def _first_ready(self, pending: Sequence[Waitable]) -> int | None:
        thread = self.scheduler.run_earlier_events()
        num_polls = thread.polls
        ready_index = next((position for position, item in enumerate(pending) if item.ready()), None)
        thread.polls = num_polls  # not a busy loop: the caller blocks next
        return ready_index


class SimulatedQueue(Queue):
    """A `Queue` that blocks in virtual time."""

    def __init__(self, notifier: TaskReadyNotifier) -> None:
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
                raise TimeoutError(f"nothing came before t = {deadline}")
        return self._items.popleft()

    def ready(self) -> bool:
        self._notifier.scheduler.run_earlier_events()
        if not self._items:
            self._notifier.scheduler.count_failed_poll("polling an empty queue")
        return bool(self._items)


class SimulatedBackgroundTask(BackgroundTask):
    """Handle to a background task that runs in a simulated thread.

    Args:
        notifier: The rank's notifier.
        start: Starts the thread. It receives a callback to invoke when the task ends.
    """

    def __init__(
        self, notifier: TaskReadyNotifier, name: str, start: Callable[[Callable[[], None]], SimThread]
    ) -> None:
        self._notifier = notifier
        self.name = name
        self._thread = start(notifier.notify)

    def join(self) -> None:
        self._notifier.simulation.wait(self._thread.ended, None, f"background task {self.name}")

    def ready(self) -> bool:
        scheduler = self._notifier.scheduler
        scheduler.run_earlier_events()
        if not self._thread.ended.done:
            scheduler.count_failed_poll(f"polling for the end of background task {self.name}")
        return self._thread.ended.done
