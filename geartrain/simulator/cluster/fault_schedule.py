"""Times of a cluster's injected faults. A given seed yields the same times on every engine.

    fault with `at`        occurs once on each of its nodes or links
    fault with `every`     recurs an exponentially distributed time after the previous occurrence ends;
                           each node or link has its own random stream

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

from geartrain.common.seeding import derive_seed
from geartrain.core.trace.fault_event import FaultEvent
from geartrain.simulator.cluster.fault_targets import FaultTarget, resolve_fault_targets
from geartrain.simulator.cluster.injected_faults import MEMBERSHIP_FAULTS, FaultAction, FaultKind, InjectedFault
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster


@dataclass(frozen=True, slots=True)
class FaultOccurrence:
    """One occurrence of a fault on a node or link. `until` is infinite if it is permanent."""

    time: float
    until: float
    target: FaultTarget
    action: FaultAction


@dataclass(frozen=True, slots=True)
class MembershipChange:
    """A node leaving or joining the run.

    Attributes:
        kind: "dies" (without notice), "leaves" (with notice) or "joins".
    """

    time: float
    node: int
    kind: Literal["dies", "leaves", "joins"]


@dataclass(frozen=True, slots=True)
class LinkState:
    """The state of a link under its active faults.

    Attributes:
        bandwidth: Limit in bytes per second, or infinity if no fault limits it.
        loss: Fraction of packets lost.
        down: Whether the link is down.
    """

    bandwidth: float = math.inf
    loss: float = 0.0
    down: bool = False


def link_state(active: Iterable[FaultOccurrence]) -> LinkState:
    """Combine concurrent link faults: the lowest bandwidth applies and losses compound."""
    actions = [occurrence.action for occurrence in active]
    return LinkState(
        min((action.value for action in actions if action.kind == "bandwidth"), default=math.inf),
        1 - math.prod(1 - action.value for action in actions if action.kind == "loses"),
        any(action.kind == "down" for action in actions),
    )


class FaultSchedule:
    """The deterministic schedule of a cluster's injected faults for one run.

    Args:
        cluster: Cluster that defines the faults.
        num_nodes: Number of nodes in use, counted from node 0.
        seed: Seed of the run.
    """

    def __init__(self, cluster: Cluster, num_nodes: int, seed: int) -> None:
        self._seed = seed
        self._scale = cluster.event_time_scale
        self._faults = [
            (index, event, target)
            for index, event in enumerate(cluster.events)
            for target in resolve_fault_targets(cluster, event, num_nodes)
        ]

    def slowdowns(self, node: int) -> Iterator[FaultOccurrence]:
        """Return a possibly infinite iterator over the slowdowns of `node`, in time order."""
        return self._merge_occurrences({"slows"}, node)

    def link_faults(self) -> Iterator[FaultOccurrence]:
        """Return a possibly infinite iterator over all link faults, in time order."""
        return self._merge_occurrences({"down", "loses", "bandwidth"})

    @property
    def changes_membership(self) -> bool:
        """Whether any node dies, leaves or joins."""
        return any(event.action.kind in MEMBERSHIP_FAULTS for _, event, _ in self._faults)

    def nodes_absent_at_start(self) -> frozenset[int]:
        """Return the nodes that start outside the run, because their first scheduled event is to join it."""
        first: dict[int, tuple[float, FaultKind]] = {}
        for _, event, target in self._faults:
            if event.action.kind in MEMBERSHIP_FAULTS and event.at is not None:
                node = target.nodes[0]
                first[node] = min(first.get(node, (math.inf, "joins")), (event.at, event.action.kind))
        return frozenset(node for node, (_, kind) in first.items() if kind == "joins")

    def membership_changes(self) -> Iterator[MembershipChange]:
        """Yield the departures and arrivals of nodes in time order, possibly forever.

        Departures of absent nodes and joins of present nodes are ignored.
        """
        absent_until: dict[int, float] = dict.fromkeys(self.nodes_absent_at_start(), math.inf)
        returns: list[tuple[float, int]] = []
        for occurrence in itertools.chain(self._merge_occurrences(MEMBERSHIP_FAULTS), (None,)):
            while returns and (occurrence is None or returns[0][0] <= occurrence.time):
                time, node = heapq.heappop(returns)
                if absent_until.get(node) == time:
                    del absent_until[node]
                    yield MembershipChange(time, node, "joins")
            if occurrence is None:
                return
            node = occurrence.target.nodes[0]
            kind = occurrence.action.kind
            if (kind == "joins") != (node in absent_until):
                continue
            if kind == "joins":
                del absent_until[node]
                yield MembershipChange(occurrence.time, node, "joins")
            elif kind == "dies" or kind == "leaves":
                absent_until[node] = occurrence.until
                if occurrence.until < math.inf:
                    heapq.heappush(returns, (occurrence.until, node))
                yield MembershipChange(occurrence.time, node, kind)

    def occurrences_before(self, until: float) -> list[FaultOccurrence]:
        """Return the fault occurrences that start before `until`, in time order."""
        kinds = frozenset(event.action.kind for _, event, _ in self._faults)
        return list(itertools.takewhile(lambda occurrence: occurrence.time < until, self._merge_occurrences(kinds)))

    def _merge_occurrences(
        self, kinds: set[FaultKind] | frozenset[FaultKind], node: int | None = None
    ) -> Iterator[FaultOccurrence]:
        streams = [
            self._occurrences(index, event, target)
            for index, event, target in self._faults
            if event.action.kind in kinds and (node is None or target.nodes == (node,))
        ]
        return heapq.merge(*streams, key=lambda occurrence: occurrence.time)

    def _occurrences(self, index: int, event: InjectedFault, target: FaultTarget) -> Iterator[FaultOccurrence]:
        """Yield the occurrences of one fault on one node or link."""
        scale = self._scale
        duration = event.action.duration / self._scale
        if event.at is not None:
            yield FaultOccurrence(event.at / scale, event.at / scale + duration, target, event.action)
            return
        assert event.every is not None, "an event has either `at` or `every`"
        rng = random.Random(derive_seed(self._seed, index, f"event of {target.name}"))
        now = 0.0
        while now < math.inf:
            begin = now + rng.expovariate(scale / event.every)
            now = begin + duration
            yield FaultOccurrence(begin, now, target, event.action)


def list_fault_events(schedule: FaultSchedule, placement: Placement, end: float) -> list[FaultEvent]:
    """Return the faults that occurred in a run of `end` seconds, with the ranks they affected."""
    ranks = {
        node: tuple(rank for rank, rank_node in enumerate(placement.nodes) if rank_node == node)
        for node in set(placement.nodes)
    }
    return [
        FaultEvent(
            begin=occurrence.time,
            end=occurrence.until,
            what=str(occurrence.action),
            where=occurrence.target.name,
            ranks=tuple(rank for node in occurrence.target.nodes for rank in ranks.get(node, ())),
        )
        for occurrence in schedule.occurrences_before(end)
    ]
