"""Decides which model each free device works on, and which one it prefetches."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple


class WorkItem(NamedTuple):
    """One unit of a model's training: loading a batch, a layer group's forward or backward, or an optimizer step.

    With two layer groups, the queue repeats: load, forward 0, backward 1, backward 0, update. A load evaluates and
    saves if that is due, and loads a batch. A backward first runs the group's forward. An update steps the
    optimizer on the host, and needs no device.

    Attributes:
        model: Index of the model.
        position: Number of earlier work items of that model.
        group: Index of the layer group, or None for a load or an update.
    """

    model: int
    position: int
    phase: Literal["load", "forward", "backward", "update"]
    group: int | None


class LongestRemainingTimeScheduler:
    """Gives each free device the next work item of the waiting model with the most time left, untimed ones first.

    A device chooses one work item ahead, so that it can prefetch the weights. Another device takes it only if it
    would otherwise idle. Model m has its data and optimizer on the rank of device `m % num_devices`.

    Args:
        steps: The number of training steps that each model has yet to run.

    Attributes:
        reserved: The work item that each busy device expects to run next.
    """

    def __init__(self, steps: Sequence[int], num_groups: int, num_devices: int) -> None:
        self._steps = steps
        self._num_groups = num_groups
        self._num_devices = num_devices
        self._positions = dict.fromkeys(range(len(steps)), 0)
        self._seconds = [[math.inf] * (2 * num_groups + 1) for _ in steps]
        self._running = dict[int, WorkItem]()
        self.reserved = dict[int, WorkItem]()
        self._groups_on_host = [0] * len(steps)

    @property
    def is_finished(self) -> bool:
        """Whether all models have finished or diverged."""
        return not self._positions

    def record_gradient_copy(self, model: int) -> None:
        """Record that the gradients of one more layer group of `model` have reached the host."""
        self._groups_on_host[model] += 1

    def start_ready_optimizer_steps(self) -> list[WorkItem]:
        """Start and return the updates of the models whose gradients are all on the host."""
        ready = [
            work_item
            for work_item in self._waiting_work_items()
            if self._groups_on_host[work_item.model] == self._num_groups
        ]
        for work_item in ready:
            self._groups_on_host[work_item.model] = 0
        return ready

    def assign_free_devices(self) -> dict[int, WorkItem]:
        """Start a work item on every free device for which there is one, and return those work items by device."""
        started = {}
        for device in sorted(
            set(range(self._num_devices)) - self._running.keys(), key=lambda d: d not in self.reserved
        ):
            waiting = self._waiting_work_items()
            work_item = self.reserved.pop(device, None)
            if work_item not in waiting:
                work_item = self._choose_work_for_device(
                    device, self._unreserved_work_items(waiting)
                ) or self._choose_work_for_device(device, waiting)
            if work_item:
                started[device] = self._running[device] = work_item
        for device, work_item in started.items():
            candidates = [
                self._work_item_at_position(work_item.model, work_item.position + 1),
                *self._unreserved_work_items(self._waiting_work_items()),
            ]
            if following := self._choose_work_for_device(device, candidates):
                self.reserved[device] = following
        return started

    def complete_work_item(self, model: int, seconds: float, *, is_last: bool) -> None:
        """Record that the current work item of `model` has ended. `is_last` means that it has finished or diverged."""
        self._running = {device: work_item for device, work_item in self._running.items() if work_item.model != model}
        times = self._seconds[model]
        position = self._positions[model]
        if position:  # the first work item builds the model; the minimum ignores warm-up and checkpoints
            times[position % len(times)] = min(seconds, times[position % len(times)])
        self._positions[model] += 1
        if is_last:
            del self._positions[model]

    def _work_item_at_position(self, model: int, position: int) -> WorkItem:
        offset = position % (2 * self._num_groups + 1)
        if offset in (0, 2 * self._num_groups):
            return WorkItem(model, position, "update" if offset else "load", None)
        if offset < self._num_groups:
            return WorkItem(model, position, "forward", offset - 1)
        return WorkItem(model, position, "backward", 2 * self._num_groups - 1 - offset)

    def _waiting_work_items(self) -> list[WorkItem]:
        busy = {work_item.model for work_item in self._running.values()}
        return [
            self._work_item_at_position(model, position)
            for model, position in self._positions.items()
            if model not in busy
        ]

    def _unreserved_work_items(self, work_items: Iterable[WorkItem]) -> list[WorkItem]:
        return [work_item for work_item in work_items if work_item not in self.reserved.values()]

    def _choose_work_for_device(self, device: int, work_items: Iterable[WorkItem]) -> WorkItem | None:
        own = range(device, len(self._steps), self._num_devices)
        allowed = (
            work_item
            for work_item in work_items
            if work_item.group is not None or (work_item.phase == "load" and work_item.model in own)
        )
        return max(
            allowed, key=lambda work_item: (self._remaining_seconds(work_item), -work_item.position), default=None
        )

    def _remaining_seconds(self, work_item: WorkItem) -> float:
        times = self._seconds[work_item.model]
        if math.inf in times:
            return math.inf
        completed_steps, offset = divmod(work_item.position, len(times))
        return (self._steps[work_item.model] - completed_steps) * sum(times) + times[0] - sum(times[:offset])
