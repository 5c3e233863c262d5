"""Barriers in a coordination log, at which each live rank contributes a JSON value. They cause no traffic."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from geartrain.core.context import Context
from geartrain.core.control_plane import CoordinationMessage, LogSummary, WorkerLost


@dataclass(frozen=True)
class Arrival(CoordinationMessage):
    """`rank` has reached `phase` after `steps` steps, and waits for the live ranks below `num_ranks`."""

    phase: str
    steps: int
    num_ranks: int
    rank: int
    value: Any


@dataclass(frozen=True)
class GatheringsAbandoned(CoordinationMessage):
    """A rank will not come to the remaining gatherings after `steps` steps."""

    steps: int


class Gathering:
    """The ranks that have arrived at one point.

    Attributes:
        values: By rank. Once the gathering is complete, they are in rank order.
        missing: The live ranks that have yet to arrive.
    """

    def __init__(self, missing: set[int]) -> None:
        self.values: dict[int, Any] = {}
        self.missing = missing

    @cached_property
    def mismatched_ranks(self) -> list[int]:
        """The ranks of a complete gathering whose value differs from that of the lowest rank."""
        first = next(iter(self.values.values()))
        return [rank for rank, value in self.values.items() if value != first]

    @cached_property
    def representatives(self) -> list[int]:
        """For each distinct value of a complete gathering, the lowest rank that has it. The values must be hashable."""
        lowest_ranks: dict[Any, int] = {}
        for rank, value in self.values.items():
            lowest_ranks.setdefault(value, rank)
        return list(lowest_ranks.values())


class Gatherings(LogSummary):
    """The gatherings of a log. A rank that arrives at the same point again joins a new one.

    Args:
        ranks: The ranks that take part, if not all do.

    Attributes:
        live_ranks: The ranks that are not known to be lost.
        latest: By phase and rank, the gathering at which the rank arrived last. A complete one is kept only here.
        attended_by_workers: By phase, the steps of the gatherings at which all live workers have arrived.
        abandoned: The steps whose gatherings will not be completed.
    """

    def __init__(self, num_workers: int, world_size: int, ranks: tuple[int, ...] = ()) -> None:
        self.live_ranks = set(ranks or range(world_size))
        self.latest: dict[tuple[str, int], Gathering] = {}
        self.attended_by_workers = defaultdict[str, set[int]](set)
        self.abandoned: set[int] = set()
        self._num_workers = num_workers
        self._num_services = world_size - num_workers
        self._open: dict[tuple[str, int], list[Gathering]] = {}  # by phase and steps, oldest first

    def follow(self, messages: Iterable[CoordinationMessage]) -> bool:
        has_news = False
        for message in messages:
            # A worker that was given up may wake up again.
            if isinstance(message, Arrival) and message.rank in self.live_ranks:
                self._add_arrival(message)
                has_news |= self._update(message.phase, message.steps)
            elif isinstance(message, WorkerLost):
                self._remove_rank(message.rank)
                has_news = True
            elif isinstance(message, GatheringsAbandoned):
                self.abandoned.add(message.steps)
                has_news = True
        return has_news

    def _add_arrival(self, arrival: Arrival) -> None:
        gatherings = self._open.setdefault((arrival.phase, arrival.steps), [])
        gathering = next((gathering for gathering in gatherings if arrival.rank in gathering.missing), None)
        if gathering is None:
            gathering = Gathering(self.live_ranks.intersection(range(arrival.num_ranks)))
            gatherings.append(gathering)
        gathering.values[arrival.rank] = arrival.value
        gathering.missing.discard(arrival.rank)
        self.latest[arrival.phase, arrival.rank] = gathering

    def _remove_rank(self, rank: int) -> None:
        self.live_ranks.discard(rank)
        for (phase, steps), gatherings in list(self._open.items()):
            for gathering in gatherings:
                gathering.missing.discard(rank)
            self._update(phase, steps)

    def _update(self, phase: str, steps: int) -> bool:
        """Close the complete gatherings at this point. Return whether all workers have arrived at one."""
        gatherings = self._open[phase, steps]
        missing = gatherings[0].missing
        if len(missing) > self._num_services or any(rank < self._num_workers for rank in missing):
            return False
        self.attended_by_workers[phase].add(steps)
        while gatherings and not gatherings[0].missing:
            gathering = gatherings.pop(0)
            gathering.values = dict(sorted(gathering.values.items()))
        if not gatherings:
            del self._open[phase, steps]
        return True


class WorkerGatherings:
    """One worker's access to the gatherings in the log `name`, which is also what the report of a hang says."""

    def __init__(self, ctx: Context, name: str) -> None:
        self._ctx = ctx
        self._log = ctx.control_plane.open_coordination_log(name)
        self._gatherings = self._log.summarize(Gatherings, ctx.num_workers, ctx.num_workers)

    def gather(self, value: Any) -> Gathering:
        """Contribute the JSON `value`, and wait until all live workers have made the matching call."""
        self._log.post(Arrival("", 0, self._ctx.num_workers, self._ctx.rank, value))
        gathering = self._gatherings.read().latest["", self._ctx.rank]
        while gathering.missing:
            self._gatherings.wait()
        return gathering
