"""What the lanes of one simulated rank share: queues, the ends of lanes, and waiting for whichever comes first."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from geartrain.engines.simulated.core.scheduler import Activity, Event
from geartrain.engines.simulated.fabric import Fabric
from geartrain.training.core.context import Lane, Pending, Queue


class Changes:
    """Tells a rank's lanes that something in their rank may have become ready.

    Args:
        fabric: of the run.

    Attributes:
        count: how often something has.
    """

    def __init__(self, fabric: Fabric) -> None:
        self.fabric, self.kernel = fabric, fabric.kernel
        self.count = 0
        self._changed = Event("anything to become ready")

    def notify(self) -> None:
        """Something may have become ready."""
        self.count += 1
        changed, self._changed = self._changed, Event("anything to become ready")
        self.kernel.fire(changed)

    def wait(self, deadline: float | None, what: str) -> bool:
        """Stand still until `notify`; False if the deadline came first."""
        return self.fabric.wait(self._changed, None, what, deadline)

    def wait_any(self, pending: Sequence[Pending], deadline: float | None = None) -> int | None:
        """See `Context.wait_any`."""
        while True:
            ready = self._first_ready(pending)
            if ready is not None:
                return ready
            if not self.wait(deadline, "any of several"):
                return self._first_ready(pending)

    def _first_ready(self, pending: Sequence[Pending]) -> int | None:
        activity = self.kernel.sync()
        looks = activity.polls
        found = next((position for position, item in enumerate(pending) if item.ready()), None)
        activity.polls = looks  # whoever looks here waits afterwards
        return found


class SimulatedQueue(Queue):
    """See `Queue`."""

    def __init__(self, changes: Changes) -> None:
        self._changes = changes
        self._items: deque[Any] = deque()

    def put(self, item: Any) -> None:
        self._changes.kernel.sync()
        self._items.append(item)
        self._changes.notify()

    def get(self, deadline: float | None = None) -> Any:
        self._changes.kernel.sync()
        while not self._items:
            if not self._changes.wait(deadline, "a queue"):
                if self._items:
                    break
                raise TimeoutError(f"nothing came before t = {deadline}")
        return self._items.popleft()

    def ready(self) -> bool:
        self._changes.kernel.sync()
        if not self._items:
            self._changes.kernel.look("looks into an empty queue")
        return bool(self._items)


class SimulatedLane(Lane):
    """See `Lane`.

    Args:
        changes: of its rank.
        start: starts (what the lane does), which then ends with a notice.
    """

    def __init__(self, changes: Changes, name: str, start: Callable[[Callable[[], None]], Activity]) -> None:
        self._changes, self.name = changes, name
        self._activity = start(changes.notify)

    def join(self) -> None:
        self._changes.fabric.wait(self._activity.ended, None, f"lane {self.name}")

    def ready(self) -> bool:
        kernel = self._changes.kernel
        kernel.sync()
        if not self._activity.ended.done:
            kernel.look(f"looks for the end of lane {self.name}")
        return self._activity.ended.done
