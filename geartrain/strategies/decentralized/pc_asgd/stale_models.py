"""`LateModels`: models of neighbours that are used when they come, and not waited for.

    begin    this worker's model of the step sets out to its neighbours, and theirs to it
    take     of each neighbour the model that is `age` steps old, which is there by then
    end      how the step has changed the model follows, for receivers that predict what has become of it since

A neighbour's age is given, or found out: a worker that had to wait for a neighbour expects its models so many steps
later from then on, and now and then one step earlier again. Every message is received, in order, by a step that follows
from steps alone, so the state can be saved in mid-flight, and given ages make the same run everywhere.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.distributed.collectives.messages import post_exchange, wait_all
from geartrain.training.core.context import Context

LATEST = 16
"""Steps, of ages that are found out: for what is older a worker waits (chosen)."""

_NOTICED, _RETRY = 0.1, 50  # of a step's time, that is waiting; steps until an earlier model is tried (chosen)

Flats = list[Tensor]


@dataclass(eq=False)
class _Step:
    """What a neighbour sends in one of its steps: its model as the step begins, and how the step changes it."""

    model: Flats
    change: Flats = field(default_factory=list)
    taken: bool = False
    works: list[dist.Work] = field(default_factory=list)

    def wait(self) -> None:
        wait_all(self.works)
        self.works.clear()


@dataclass(frozen=True, eq=False)
class Neighbour:
    """A neighbour's model, as it is there.

    Attributes:
        age: steps since it was sent; 0: it is of this step.
        model: flat tensors.
        change: by the step that it was sent in; empty where that is not sent.
        moved: sum over the steps since of how far this worker's own model had come from where it was then.
    """

    age: int
    model: Flats
    change: Flats
    moved: Flats


class _Link:
    """Messages to and from one other worker.

    Attributes:
        age: of the models that are taken from it.
    """

    def __init__(self, group: dist.ProcessGroup, peer: int, age: int, *, sends: bool, receives: bool, changes: bool):
        self._group, self._peer, self.age = group, peer, age
        self._sends, self.receives, self._changes = sends, receives, changes
        self.steps: deque[_Step] = deque()

    def begin(self, model: Flats) -> None:
        step = _Step([])
        step.model = self._exchange(model, step)
        self.steps.append(step)

    def end(self, change: Flats) -> None:
        if self._changes:
            self.steps[-1].change = self._exchange(change, self.steps[-1])

    def _exchange(self, mine: Flats, step: _Step) -> Flats:
        theirs = [torch.empty_like(flat) for flat in mine] if self.receives else []
        sent = mine if self._sends else []
        step.works += post_exchange([(t, self._peer) for t in theirs], [(t, self._peer) for t in sent], self._group)
        return theirs

    def take(self) -> _Step | None:
        """Wait for the messages of the step that is `age` steps back; None while there was no such step."""
        while len(self.steps) > self.age + 1:
            self.steps.popleft().wait()
        oldest = self.steps[0]
        if len(self.steps) <= self.age and not oldest.taken:
            return None
        oldest.wait()
        oldest.taken = True
        return oldest


class LateModels:
    """See the module. All workers make it at the same point, and take the same number of steps.

    Args:
        ctx: of the rank.
        sources, targets: workers that models come from and go to.
        ages: of the models from and to each worker; None: found out.
        changes: whether changes are sent too, where models may be late.
    """

    def __init__(
        self,
        ctx: Context,
        sources: Sequence[int],
        targets: Sequence[int],
        ages: Sequence[int] | None,
        *,
        changes: bool,
    ) -> None:
        self._ctx, self._measures = ctx, ages is None
        self.group = ctx.group(range(ctx.num_workers)) or ctx.workers
        self._links = [
            _Link(
                self.group,
                peer,
                ages[peer] if ages else 0,
                sends=peer in targets,
                receives=peer in sources,
                changes=changes and (ages is None or ages[peer] > 0),
            )
            for peer in dict.fromkeys([*sources, *targets])
        ]
        self._own: deque[Flats] = deque()
        self._count, self._left = 0, self._now()

    def _now(self) -> float:
        """Only asked for where ages are found out: with given ones nothing depends on time."""
        return self._ctx.clock.now() if self._measures else 0.0

    def begin(self, model: Flats) -> None:
        """A step begins with this model, whose tensors must stay as they are."""
        self._own.append(model)
        for link in self._links:
            link.begin(model)

    def take(self) -> list[Neighbour]:
        """The neighbours' models, in the order of `sources`, without those of whom nothing has come yet."""
        found = []
        own_time = self._now() - self._left
        for link in self._links:
            begun = self._now()
            step = link.take()
            if step is not None and link.receives:
                age = len(link.steps) - 1
                found.append(Neighbour(age, step.model, step.change, self._moved(age) if step.change else []))
            if self._measures:
                self._adjust(link, self._now() - begun, own_time)
        while len(self._own) > max(len(link.steps) for link in self._links):
            self._own.popleft()
        self._count += 1
        self._left = self._now()
        return found

    def _moved(self, age: int) -> Flats:
        start, *later = islice(self._own, len(self._own) - 1 - age, len(self._own) - 1)
        moved = [torch.zeros_like(flat) for flat in start]
        for flats in later:
            for total, flat, begin in zip(moved, flats, start, strict=True):
                total.add_(flat).sub_(begin)
        return moved

    def _adjust(self, link: _Link, waited: float, own_time: float) -> None:
        """Expect later what was waited for."""
        if waited > _NOTICED * own_time:
            link.age = min(link.age + math.ceil(min(waited / max(own_time, 1e-9), LATEST)), LATEST)
        elif self._count % _RETRY == _RETRY - 1:
            link.age = max(link.age - 1, 0)

    def end(self, change: Flats) -> None:
        """The step has changed the model by so much."""
        for link in self._links:
            link.end(change)

    def drain(self) -> None:
        """Wait for all that is on its way."""
        for link in self._links:
            for step in link.steps:
                step.wait()

    def state_dict(self) -> dict[str, Any]:
        """With what was on its way, once it has come."""
        self.drain()
        # All leave at one moment, or the time in which some wait for others would be lost to who goes on from here.
        dist.barrier(group=self.group)
        links = [
            {"age": link.age, "steps": [(step.model, step.change, step.taken) for step in link.steps]}
            for link in self._links
        ]
        return {"workers": self._ctx.num_workers, "count": self._count, "own": list(self._own), "links": links}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """That of another number of workers has nothing for this one: then all begin anew."""
        self._left = self._now()
        if state["workers"] != self._ctx.num_workers:
            return
        device = self._ctx.device
        self._count, self._own = state["count"], deque(_moved_to(device, flats) for flats in state["own"])
        for link, saved in zip(self._links, state["links"], strict=True):
            link.age = saved["age"]
            link.steps = deque(
                _Step(_moved_to(device, model), _moved_to(device, change), taken)
                for model, change, taken in saved["steps"]
            )


def _moved_to(device: torch.device, flats: Sequence[Tensor]) -> Flats:
    return [flat.to(device) for flat in flats]
