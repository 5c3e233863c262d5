"""What is planned for the links of a simulated network, done to it when its time comes.

    down               capacity 0: what is on the link waits
    rate r             capacity r
    loses a share p    packets are sent again, and TCP sends more slowly:
                       capacity (1 - p) * min(capacity, MSS / RTT * sqrt(3 / (2 p)))

The last one is the throughput of one connection under random losses by Mathis, Semke, Mahdavi and Ott (The macroscopic
behavior of the TCP congestion avoidance algorithm, 1997), with the round trip of two such wires; several connections on
one link get more in reality. Datagrams that cross the link are lost with probability p.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator, Sequence

from geartrain.common.seeding import stream_seed
from geartrain.engines.simulated.fabric import Fabric
from geartrain.perf.cluster.fault_schedule import Occurrence, Timetable, link_state
from geartrain.perf.cluster.spec import Matrix

_PAYLOAD = 1448
"""Payload of an Ethernet frame of 1500 bytes, for clusters that give no mtu."""


class PlannedLinks:
    """See the module.

    Args:
        fabric: whose network; its timetable is made here.
        seed: of the run.
    """

    def __init__(self, fabric: Fabric, seed: int) -> None:
        placement = fabric.placement
        fabric.timetable = Timetable(placement.cluster, placement.num_nodes, seed)
        self._fabric, self._coming = fabric, fabric.timetable.of_links()
        self._active: dict[int, list[Occurrence]] = {}
        self._draws = random.Random(stream_seed(seed, 0, "lost datagrams"))
        fabric.loses_datagrams = any(event.action.kind == "loses" for event in placement.cluster.events)
        fabric.keep = self.keep
        self._plan_next()

    def _plan_next(self) -> None:
        one = next(self._coming, None)
        if one is not None:
            self._fabric.kernel.plan(one.time, lambda: self._begin(one))

    def _begin(self, one: Occurrence) -> None:
        kernel, links = self._fabric.kernel, list(self._links(one))
        for link in links:
            self._active.setdefault(link, []).append(one)
            self._set(link)
        if one.until < math.inf:
            # Whoever waits for a link that is down goes on by itself; all else that ends keeps nobody going.
            plan = kernel.at if one.action.kind == "down" else kernel.plan
            plan(one.until, lambda: self._end(one, links))
        self._plan_next()

    def _end(self, one: Occurrence, links: Sequence[int]) -> None:
        for link in links:
            self._active[link].remove(one)
            self._set(link)

    def _links(self, one: Occurrence) -> Iterator[int]:
        pattern = one.target.links
        assert pattern is not None, "it happens to links"
        return (i for i, link in enumerate(self._fabric.placement.links) if pattern.fullmatch(link.name))

    def _set(self, link: int) -> None:
        found, state = self._fabric.placement.links[link], link_state(self._active[link])
        capacity = min(found.capacity, state.rate)
        if state.loss:
            capacity = (1 - state.loss) * min(capacity, self._one_connection(found.latency, state.loss))
        if state.down:
            capacity = 0.0
        self._fabric.network.set_capacity(self._fabric.kernel.now, link, capacity)

    def _one_connection(self, latency: float, loss: float) -> float:
        topology = self._fabric.placement.cluster.topology
        if isinstance(topology, Matrix):
            payload, round_trip = _PAYLOAD, 2 * latency
        else:
            wire = topology.link
            payload, round_trip = _PAYLOAD if wire.mtu is None else wire.mtu - wire.header, 4 * latency
        return payload / round_trip * math.sqrt(1.5 / loss) if round_trip else math.inf

    def keep(self, links: Sequence[int]) -> bool:
        """Whether a datagram that takes these links arrives."""
        kept = math.prod(1 - link_state(self._active.get(link, ())).loss for link in links)
        return kept == 1 or self._draws.random() < kept
