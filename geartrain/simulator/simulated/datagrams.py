"""Simulated datagrams: each batch of packets is one fire-and-forget transfer.

    sent      the batches from one rank to another leave one after another, each as one flow over the route's links;
              a batch to several ranks is a flow to each of them, as a switch has a port for each
    arrived   one latency after the last byte has left, all packets of the batch together, into an unbounded inbox

A packet is therefore in flight as long as its batch; send packets individually to time them individually. Packets are
dropped only by the cluster's injected faults. To model other losses, sample them from a seeded generator at the
receiver.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import numpy as np

from geartrain.core.datagrams import DatagramEndpoint, Packets
from geartrain.core.trace.rank_log import CommOp
from geartrain.simulator.simulated.discrete_event.scheduler import SimEvent
from geartrain.simulator.simulated.state import SimulationState

_INBOX_CAPACITY = 1 << 62  # inboxes are unbounded


@dataclass(slots=True)
class _PacketBatch:
    packets: Packets
    op: CommOp
    is_last: bool  # the last batch of a multicast completes the operation


@dataclass(eq=False)
class DatagramHub:
    """State shared by the datagram endpoints of one name: inboxes and in-flight batches."""

    inboxes: dict[int, deque[Packets]] = field(default_factory=dict)
    arrival_events: dict[int, SimEvent] = field(default_factory=dict)
    send_queues: dict[tuple[int, int], deque[_PacketBatch]] = field(default_factory=dict)


class SimulatedDatagrams(DatagramEndpoint):
    """A rank's datagram endpoint on the simulated network.

    Args:
        simulation: Shared simulation state.
        name: Unique name of the endpoint, the same on all ranks.
        rank: The rank that owns the endpoint.
    """

    receive_buffer_bytes = _INBOX_CAPACITY

    def __init__(self, simulation: SimulationState, name: str, rank: int) -> None:
        self._simulation = simulation
        self._name = name
        self._rank = rank
        self.reliable = not simulation.loses_datagrams
        self._hub = simulation.shared_objects_of_type(DatagramHub).setdefault(name, DatagramHub())
        self._hub.inboxes.setdefault(rank, deque())
        self._operation: CommOp | None = None
        self._num_operations = self._num_sends = 0

    def send(self, targets: Sequence[int], packets: Packets) -> None:
        if not len(packets) or not targets:
            return
        thread = self._simulation.scheduler.run_earlier_events()
        op = self._operation
        if op is None:
            key = (self._name, "d", self._rank, self._num_sends)
            op = CommOp(key, "send", 0, 0, thread.now, thread.name, (self._rank,), packets.nbytes)
            thread.state.rank.log.ops.append(op)
            self._num_sends += 1
        op.nbytes += packets.nbytes * len(targets)
        op.messages += len(packets) * len(targets)
        packets_copy = packets.copy()
        for target in targets:
            send_queue = self._hub.send_queues.setdefault((self._rank, target), deque())
            send_queue.append(_PacketBatch(packets_copy, op, op is not self._operation and target == targets[-1]))
            if len(send_queue) == 1:
                self._transfer(target, send_queue)

    def _transfer(self, target: int, send_queue: deque[_PacketBatch]) -> None:
        simulation = self._simulation
        scheduler = self._simulation.scheduler
        batch = send_queue[0]
        route = simulation.placement.route(self._rank, target)

        def on_sent(now: float) -> None:
            if batch.is_last:
                batch.op.done = scheduler.now
            packets = batch.packets
            if simulation.loses_datagrams:
                packets = packets[[simulation.sample_delivery(route.links) for _ in packets]]
            scheduler.call_at(scheduler.now + route.latency, lambda: self._deliver(target, packets))
            send_queue.popleft()
            if send_queue:
                self._transfer(target, send_queue)

        scheduler.network.start(scheduler.now, float(batch.packets.nbytes), route.links, on_sent)

    def _deliver(self, target: int, packets: Packets) -> None:
        if not len(packets):
            return
        self._hub.inboxes.setdefault(target, deque()).append(packets)
        event = self._hub.arrival_events.pop(target, None)
        if event is not None:
            self._simulation.scheduler.fire_event(event)

    def receive(self, deadline: float | None = None, preferred_count: int = 1) -> list[Packets]:
        simulation = self._simulation
        inbox = self._hub.inboxes[self._rank]
        simulation.scheduler.run_earlier_events()
        while not inbox:
            event = self._hub.arrival_events.setdefault(self._rank, SimEvent(f"packets of {self._name}"))
            key = self._operation.key if self._operation is not None else None
            if not simulation.wait(event, key, "datagrams", deadline) and not inbox:
                return []
        batches_by_size: dict[int, list[Packets]] = {}
        for packets in inbox:
            batches_by_size.setdefault(packets.shape[1], []).append(packets)
        inbox.clear()
        return [np.concatenate(batches) if len(batches) > 1 else batches[0] for batches in batches_by_size.values()]

    @contextmanager
    def operation(self, kind: str, size: int, ranks: Sequence[int]) -> Iterator[None]:
        thread = self._simulation.scheduler.run_earlier_events()
        key = (self._name, "c", self._num_operations)
        self._num_operations += 1
        op = CommOp(key, kind, 0, 0, thread.now, thread.name, tuple(ranks), size)
        thread.state.rank.log.ops.append(op)
        self._operation = op
        yield
        self._operation = None
        op.done = thread.now
        thread.state.rank.overlap.record_transfer(op.posted, op.done)
