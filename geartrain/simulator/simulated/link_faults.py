"""Applies scheduled link faults to the simulated network.

    down               capacity 0: flows on the link stall
    bandwidth r        capacity r
    loss rate p        packets are retransmitted and TCP slows down:
                       capacity (1 - p) * min(capacity, MSS / RTT * sqrt(3 / (2 p)))

The last formula is the throughput of one connection under random loss, from Mathis, Semke, Mahdavi and Ott (The
macroscopic behavior of the TCP congestion avoidance algorithm, 1997), with the round-trip time of two such links. In
reality, several connections on one link achieve more. Datagrams that cross the link are dropped with probability p.
"""

from __future__ import annotations

import math
import random
from collections.abc import Iterator, Sequence

from geartrain.common.seeding import derive_seed
from geartrain.simulator.cluster.fault_schedule import FaultOccurrence, FaultSchedule, link_state
from geartrain.simulator.cluster.spec import Matrix
from geartrain.simulator.simulated.state import SimulationState

_DEFAULT_PAYLOAD_BYTES = 1448
"""Payload of an Ethernet frame of 1500 bytes, for clusters that give no mtu."""


class SimulatedLinkFaults:
    """Changes link capacities in the simulated network as scheduled faults start and end.

    Args:
        simulation: The simulation to inject faults into. Its fault schedule is created here.
        seed: Seed of the run.
    """

    def __init__(self, simulation: SimulationState, seed: int) -> None:
        placement = simulation.placement
        simulation.fault_schedule = FaultSchedule(placement.cluster, placement.num_nodes, seed)
        self._simulation = simulation
        self._upcoming = simulation.fault_schedule.link_faults()
        self._active: dict[int, list[FaultOccurrence]] = {}
        self._rng = random.Random(derive_seed(seed, 0, "lost datagrams"))
        simulation.loses_datagrams = any(event.action.kind == "loses" for event in placement.cluster.events)
        simulation.sample_delivery = self.sample_packet_delivery
        self._schedule_next_fault()

    def _schedule_next_fault(self) -> None:
        fault = next(self._upcoming, None)
        if fault is not None:
            self._simulation.scheduler.schedule_background_timer(fault.time, lambda: self._begin_fault(fault))

    def _begin_fault(self, fault: FaultOccurrence) -> None:
        scheduler = self._simulation.scheduler
        links = list(self._affected_links(fault))
        for link in links:
            self._active.setdefault(link, []).append(fault)
            self._update_capacity(link)
        if fault.until < math.inf:
            # The end of an outage unblocks ranks, so it rules out a deadlock. The end of any other fault does not.
            schedule = scheduler.call_at if fault.action.kind == "down" else scheduler.schedule_background_timer
            schedule(fault.until, lambda: self._end_fault(fault, links))
        self._schedule_next_fault()

    def _end_fault(self, fault: FaultOccurrence, links: Sequence[int]) -> None:
        for link in links:
            self._active[link].remove(fault)
            self._update_capacity(link)

    def _affected_links(self, fault: FaultOccurrence) -> Iterator[int]:
        pattern = fault.target.links
        assert pattern is not None, "a link fault names its links"
        return (i for i, link in enumerate(self._simulation.placement.links) if pattern.fullmatch(link.name))

    def _update_capacity(self, link: int) -> None:
        link_spec = self._simulation.placement.links[link]
        state = link_state(self._active[link])
        capacity = min(link_spec.capacity, state.bandwidth)
        if state.loss:
            capacity = (1 - state.loss) * min(capacity, self._tcp_throughput(link_spec.latency, state.loss))
        if state.down:
            capacity = 0.0
        self._simulation.network.set_capacity(
            self._simulation.scheduler.now, link, capacity * self._simulation.collective_efficiency
        )

    def _tcp_throughput(self, latency: float, loss: float) -> float:
        topology = self._simulation.placement.cluster.topology
        if isinstance(topology, Matrix):
            payload = _DEFAULT_PAYLOAD_BYTES
            round_trip = 2 * latency
        else:
            link_spec = topology.link
            payload = _DEFAULT_PAYLOAD_BYTES if link_spec.mtu is None else link_spec.mtu - link_spec.header
            round_trip = 4 * latency
        return payload / round_trip * math.sqrt(1.5 / loss) if round_trip else math.inf

    def sample_packet_delivery(self, links: Sequence[int]) -> bool:
        """Sample whether a datagram sent over `links` is delivered."""
        delivery_probability = math.prod(1 - link_state(self._active.get(link, ())).loss for link in links)
        return delivery_probability == 1 or self._rng.random() < delivery_probability
