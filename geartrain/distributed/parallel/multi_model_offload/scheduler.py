"""Decides which model each free device works on, and which one it prefetches."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from typing import Literal, NamedTuple


class LayerGroupTask(NamedTuple):
    """An entry in a model's queue of work.

    With two layer groups, the queue repeats: load, forward 0, backward 1, backward 0, update. A load turn evaluates and
    saves if that is due, and loads a batch. A backward turn first runs the group's forward. An update steps the
    optimizer on the host, and needs no device.

    Attributes:
        model: Index of the model.
        position: Number of earlier turns of that model.
        group: Index of the layer group, or None for a load or an update.
    """

    model: int
    position: int
    phase: Literal["load", "forward", "backward", "update"]
    group: int | None


class LongestRemainingFirst:
    """Gives each free device the next turn of the waiting model with the most time left. Untimed models go first.

    A device chooses one turn ahead, so that it can prefetch the weights. Another device takes that turn only if it
    would otherwise idle. Model m has its data and optimizer on the rank of device `m % num_devices`.

    Args:
        steps: The number of training steps that each model has yet to run.

    Attributes:
        reserved: The turn that each busy device expects to run next.
    """

    def __init__(self, steps: Sequence[int], num_groups: int, num_devices: int) -> None:
        self._steps, self._num_groups, self._num_devices = steps, num_groups, num_devices
        self._positions = dict.fromkeys(range(len(steps)), 0)
        self._seconds = [[math.inf] * (2 * num_groups + 1) for _ in steps]
        self._running, self.reserved = dict[int, LayerGroupTask](), dict[int, LayerGroupTask]()
        self._groups_on_host = [0] * len(steps)

    @property
    def is_finished(self) -> bool:
        """Whether all models have finished or diverged."""
        return not self._positions

    def record_gradient_copy(self, model: int) -> None:
        """Record that the gradients of one more layer group of `model` have reached the host."""
        self._groups_on_host[model] += 1

    def start_ready_updates(self) -> list[LayerGroupTask]:
        """Start and return the updates of the models whose gradients are all on the host."""
        ready = [turn for turn in self._waiting_turns() if self._groups_on_host[turn.model] == self._num_groups]
        for turn in ready:
            self._groups_on_host[turn.model] = 0
        return ready

    def assign_free_devices(self) -> dict[int, LayerGroupTask]:
        """Start a turn on every free device for which there is one, and return those turns by device."""
        started = {}
        for device in sorted(
            set(range(self._num_devices)) - self._running.keys(), key=lambda d: d not in self.reserved
        ):
            waiting, turn = self._waiting_turns(), self.reserved.pop(device, None)
            if turn not in waiting:
                turn = self._choose_turn(device, self._unreserved(waiting)) or self._choose_turn(device, waiting)
            if turn:
                started[device] = self._running[device] = turn
        for device, turn in started.items():
            candidates = [self._turn_at(turn.model, turn.position + 1), *self._unreserved(self._waiting_turns())]
            if following := self._choose_turn(device, candidates):
                self.reserved[device] = following
        return started

    def complete_turn(self, model: int, seconds: float, *, is_last: bool) -> None:
        """Record that the current turn of `model` has ended. `is_last` means that it has finished or diverged."""
        self._running = {device: turn for device, turn in self._running.items() if turn.model != model}
        times, position = self._seconds[model], self._positions[model]
        if position:  # the first turn builds the model; the minimum ignores warm-up and checkpoints
            times[position % len(times)] = min(seconds, times[position % len(times)])
        self._positions[model] += 1
        if is_last:
            del self._positions[model]

    def _turn_at(self, model: int, position: int) -> LayerGroupTask:
        offset = position % (2 * self._num_groups + 1)
        if offset in (0, 2 * self._num_groups):
            return LayerGroupTask(model, position, "update" if offset else "load", None)
        if offset < self._num_groups:
            return LayerGroupTask(model, position, "forward", offset - 1)
        return LayerGroupTask(model, position, "backward", 2 * self._num_groups - 1 - offset)

    def _waiting_turns(self) -> list[LayerGroupTask]:
        busy = {turn.model for turn in self._running.values()}
        return [self._turn_at(model, position) for model, position in self._positions.items() if model not in busy]

    def _unreserved(self, turns: Iterable[LayerGroupTask]) -> list[LayerGroupTask]:
        return [turn for turn in turns if turn not in self.reserved.values()]

    def _choose_turn(self, device: int, turns: Iterable[LayerGroupTask]) -> LayerGroupTask | None:
        own = range(device, len(self._steps), self._num_devices)
        allowed = (turn for turn in turns if turn.group is not None or (turn.phase == "load" and turn.model in own))
        return max(allowed, key=lambda turn: (self._remaining_seconds(turn), -turn.position), default=None)

    def _remaining_seconds(self, turn: LayerGroupTask) -> float:
        times = self._seconds[turn.model]
        if math.inf in times:
            return math.inf
        completed_steps, offset = divmod(turn.position, len(times))
        return (self._steps[turn.model] - completed_steps) * sum(times) + times[0] - sum(times[:offset])
