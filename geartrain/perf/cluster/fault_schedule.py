"""When the planned events of a cluster happen: the same for the same seed, on every engine.

    event with `at`        once for each of its machines or wires
    event with `every`     after a time drawn from an exponential distribution, counted from the end of the one before;
                           every machine or wire has a random stream of its own

All times are divided by the cluster's `event_time_scale`.
"""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Literal

from geartrain.common.seeding import stream_seed
from geartrain.perf.cluster.event_targets import Target, targets
from geartrain.perf.cluster.events import OF_MEMBERSHIP, Action, Kind, PlannedEvent
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.spec import Cluster
from geartrain.perf.trace.log import Incident


@dataclass(frozen=True, slots=True)
class Occurrence:
    """An event that happens to one machine or wire; `until` is infinite where it does not end by itself."""

    time: float
    until: float
    target: Target
    action: Action


@dataclass(frozen=True, slots=True)
class Change:
    """A machine goes or comes.

    Attributes:
        how: "dies" without notice, "leaves" with notice, "joins": it is there from now on.
        back: when another one takes its place; infinite: never.
    """

    time: float
    node: int
    how: Literal["dies", "leaves", "joins"]
    back: float = math.inf


@dataclass(frozen=True, slots=True)
class LinkState:
    """What planned events leave of a link.

    Attributes:
        rate: bytes per second at most; infinite where no event limits it.
        loss: share of the packets that are lost.
        down: it carries nothing.
    """

    rate: float = math.inf
    loss: float = 0.0
    down: bool = False


def link_state(active: Iterable[Occurrence]) -> LinkState:
    """Of several events that hold at a time, the lowest rate counts, and losses add up."""
    actions = [one.action for one in active]
    return LinkState(
        min((action.value for action in actions if action.kind == "bandwidth"), default=math.inf),
        1 - math.prod(1 - action.value for action in actions if action.kind == "loses"),
        any(action.kind == "down" for action in actions),
    )


class Timetable:
    """See the module.

    Args:
        cluster: whose events.
        num_nodes: machines that the run uses, the first of the cluster.
        seed: of the run.
    """

    def __init__(self, cluster: Cluster, num_nodes: int, seed: int) -> None:
        self._seed, self._scale = seed, cluster.event_time_scale
        self._planned = [
            (number, event, target)
            for number, event in enumerate(cluster.events)
            for target in targets(cluster, event, num_nodes)
        ]

    def slowdowns(self, node: int) -> Iterator[Occurrence]:
        """What slows a machine down, in order of time; may never end."""
        return self._merged({"slows"}, node)

    def of_links(self) -> Iterator[Occurrence]:
        """What happens to links, in order of time; may never end."""
        return self._merged({"down", "loses", "bandwidth"})

    @property
    def changes_membership(self) -> bool:
        """Whether a machine ever goes or comes."""
        return any(event.action.kind in OF_MEMBERSHIP for _, event, _ in self._planned)

    def away_at_start(self) -> frozenset[int]:
        """Machines that join later: those of which joining is the first thing planned for a certain time."""
        first: dict[int, tuple[float, Kind]] = {}
        for _, event, target in self._planned:
            if event.action.kind in OF_MEMBERSHIP and event.at is not None:
                node = target.nodes[0]
                first[node] = min(first.get(node, (math.inf, "joins")), (event.at, event.action.kind))
        return frozenset(node for node, (_, kind) in first.items() if kind == "joins")

    def changes(self) -> Iterator[Change]:
        """Which machines go and come, in order of time; may never end.

        What happens to a machine that is away already has no effect, and neither has the joining of one that is there.
        """
        away: dict[int, float] = dict.fromkeys(self.away_at_start(), math.inf)
        returns: list[tuple[float, int]] = []
        for one in itertools.chain(self._merged(OF_MEMBERSHIP), (None,)):
            while returns and (one is None or returns[0][0] <= one.time):
                time, node = heapq.heappop(returns)
                if away.get(node) == time:
                    del away[node]
                    yield Change(time, node, "joins")
            if one is None:
                return
            node, how = one.target.nodes[0], one.action.kind
            if (how == "joins") != (node in away):
                continue
            if how == "joins":
                del away[node]
                yield Change(one.time, node, "joins")
            elif how == "dies" or how == "leaves":
                away[node] = one.until
                if one.until < math.inf:
                    heapq.heappush(returns, (one.until, node))
                yield Change(one.time, node, how, one.until)

    def happened(self, until: float) -> list[Occurrence]:
        """All that has begun before a moment, in order."""
        there = frozenset(event.action.kind for _, event, _ in self._planned)
        return list(itertools.takewhile(lambda one: one.time < until, self._merged(there)))

    def _merged(self, kinds: set[Kind] | frozenset[Kind], node: int | None = None) -> Iterator[Occurrence]:
        streams = [
            self._times(number, event, target)
            for number, event, target in self._planned
            if event.action.kind in kinds and (node is None or target.nodes == (node,))
        ]
        return heapq.merge(*streams, key=lambda one: one.time)

    def _times(self, number: int, event: PlannedEvent, target: Target) -> Iterator[Occurrence]:
        """When one event happens to one machine or wire."""
        scale, lasts = self._scale, event.action.lasts / self._scale
        if event.at is not None:
            yield Occurrence(event.at / scale, event.at / scale + lasts, target, event.action)
            return
        assert event.every is not None, "an event has one of both"
        draws = random.Random(stream_seed(self._seed, number, f"event of {target.name}"))
        now = 0.0
        while now < math.inf:
            begin = now + draws.expovariate(scale / event.every)
            now = begin + lasts
            yield Occurrence(begin, now, target, event.action)


def incidents(timetable: Timetable, place: Placement, end: float) -> list[Incident]:
    """What has happened to the machines and wires of a run that ended at a moment."""
    ranks = {node: tuple(rank for rank, at in enumerate(place.nodes) if at == node) for node in set(place.nodes)}
    return [
        Incident(
            begin=one.time,
            end=one.until,
            what=str(one.action),
            where=one.target.name,
            ranks=tuple(rank for node in one.target.nodes for rank in ranks.get(node, ())),
        )
        for one in timetable.happened(end)
    ]
