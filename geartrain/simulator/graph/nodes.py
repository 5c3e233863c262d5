"""The operations of a modeled training step. They hold FLOPs and bytes, not seconds, and so suit any cluster.

A rank issues its nodes in order. An `OpCost` runs on the compute stream. Asynchronous nodes signal a named event, and
`WaitEvent` makes the compute stream depend on it. Equal blocks and micro-batches share a `Subgraph`, and a run of
equal blocks can be one `Repeat`.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from geartrain.common.op_cost import OpCost
from geartrain.core.layout import CollectiveKind, MeshAxes


class MeshCollective(NamedTuple):
    """A blocking collective within each group of ranks along `axes`.

    Attributes:
        nbytes: Size of the unsharded buffer; see `geartrain.simulator.network.collectives`.
        stages: The pipeline stages that take part, if `axes` includes "pp".
        root: Index in the group of the source of a broadcast, or the destination of a reduce.
        copies_per_token: For an all-to-all of MoE tokens, how many copies of each token `nbytes` includes, if copies
            for the same rank or node are sent only once.
    """

    kind: CollectiveKind
    axes: MeshAxes
    nbytes: int
    element_size: int
    stages: tuple[int, ...] = ()
    root: int = 0
    copies_per_token: int = 1


class AsyncCollective(NamedTuple):
    """A non-blocking collective that signals `event` when it completes.

    It starts once the event `after` is signaled and earlier collectives of the same process group have finished.
    """

    collective: MeshCollective
    event: Hashable
    after: Hashable = None


class AsyncHostOp(NamedTuple):
    """A host-device copy or CPU work that overlaps with compute, and signals `event` when it completes.

    It starts once the event `after` is signaled and earlier operations of the same `stream` have finished.
    """

    op: OpCost
    stream: str
    event: Hashable
    after: Hashable = None


class StageSend(NamedTuple):
    """A non-blocking send to the corresponding rank of another pipeline stage."""

    stage: int
    nbytes: int
    tag: int


class StageRecv(NamedTuple):
    """A non-blocking receive from another pipeline stage, which signals the event `tag`."""

    stage: int
    nbytes: int
    tag: int


class WaitEvent(NamedTuple):
    """Blocks the compute stream until `event` is signaled. With `blocks_host`, the host waits for the stream too."""

    event: Hashable
    blocks_host: bool = False


NEXT_GATHER = "next gather"
"""The event of all parameter gathers in a graph with a `Repeat`. Each wait is for the oldest that has had none."""


class Allocate(NamedTuple):
    """Allocates device memory of a category such as "activations", or frees it if `nbytes` is negative."""

    category: str
    nbytes: int


class MemoryUse(NamedTuple):
    """Net device bytes allocated by a sequence of operations, per memory category, at its peak and at its end."""

    peak: dict[str, int]
    end: dict[str, int]


@dataclass(frozen=True, eq=False)
class Subgraph:
    """A sequence of kernels, communication and allocations in a training step. Hashed by identity for fast caching."""

    nodes: tuple[GraphNode, ...]

    def __iter__(self) -> Iterator[GraphNode]:
        """Yield all nodes in order, expanding nested subgraphs."""
        for node in self.nodes:
            if isinstance(node, Subgraph):
                yield from node
            else:
                yield node

    @cached_property
    def operations(self) -> list[GraphNode]:
        """The nodes without the allocations, which are about half of them and take no time."""
        return [node for node in self.nodes if type(node) is not Allocate]

    @cached_property
    def memory(self) -> MemoryUse:
        """The net device bytes that this subgraph allocates, per memory category, at its peak and at its end."""
        live: dict[str, int] = {}
        peak: dict[str, int] = {}
        total = 0
        peak_total = 0
        for node in self.nodes:
            if type(node) is Allocate:
                category, nbytes = node
                live[category] = live.get(category, 0) + nbytes
                total += nbytes
                if total > peak_total:
                    peak_total = total
                    peak = live.copy()
            elif isinstance(node, Subgraph):
                highest_total, end_total = node.total_bytes
                if total + highest_total > peak_total:
                    peak_total = total + highest_total
                    peak = live.copy()
                    _add_bytes(peak, node.memory.peak)
                _add_bytes(live, node.memory.end)
                total += end_total
        return MemoryUse(peak, live)

    @cached_property
    def total_bytes(self) -> tuple[int, int]:
        """The sums of `memory` over all categories, which are faster to find."""
        live = 0
        peak = 0
        for node in self.nodes:
            if type(node) is Allocate:
                live += node.nbytes
                if live > peak:
                    peak = live
            elif isinstance(node, Subgraph):
                highest, end = node.total_bytes
                if live + highest > peak:
                    peak = live + highest
                live += end
        return peak, live

    @cached_property
    def peak_bytes_by_category(self) -> Mapping[str, int]:
        """The most bytes that each memory category holds at any time. The categories may peak at different times."""
        live: dict[str, int] = {}
        peaks: dict[str, int] = {}
        for node in self.nodes:
            if type(node) is Allocate:
                category, nbytes = node
                live[category] = live.get(category, 0) + nbytes
                if live[category] > peaks.setdefault(category, 0):
                    peaks[category] = live[category]
            elif isinstance(node, Subgraph):
                for category, nbytes in node.peak_bytes_by_category.items():
                    peaks[category] = max(peaks.get(category, 0), live.get(category, 0) + nbytes)
                _add_bytes(live, node.memory.end)
        return peaks

    @cached_property
    def comm_call_counts(self) -> Mapping[MeshCollective | StageSend, int]:
        """The number of calls of each collective and send. Sends are counted regardless of their tags."""
        counts: dict[MeshCollective | StageSend, int] = {}
        nested: dict[Subgraph, int] = {}
        sends: dict[tuple[int, int], int] = {}
        for node in self.operations:
            if type(node) is MeshCollective:
                counts[node] = counts.get(node, 0) + 1
            elif type(node) is AsyncCollective:
                counts[node.collective] = counts.get(node.collective, 0) + 1
            elif type(node) is StageSend:
                send = (node.stage, node.nbytes)
                sends[send] = sends.get(send, 0) + 1
            elif isinstance(node, Subgraph):
                nested[node] = nested.get(node, 0) + 1
        for (stage, nbytes), count in sends.items():
            counts[StageSend(stage, nbytes, 0)] = count
        for subgraph, repeats in nested.items():
            for call, count in subgraph.comm_call_counts.items():
                counts[call] = counts.get(call, 0) + repeats * count
        return counts


def _add_bytes(totals: dict[str, int], added: Mapping[str, int]) -> None:
    for category, nbytes in added.items():
        totals[category] = totals.get(category, 0) + nbytes


@dataclass(frozen=True, eq=False)
class Repeat(Subgraph):
    """Nodes that run `count` times in a row."""

    count: int

    def __iter__(self) -> Iterator[GraphNode]:
        for _ in range(self.count):
            yield from self._once

    @cached_property
    def _once(self) -> Subgraph:
        return Subgraph(self.nodes)

    @cached_property
    def memory(self) -> MemoryUse:
        peak = dict(self._once.memory.peak)
        end = self._once.memory.end
        if sum(end.values()) > 0:  # the peak is then in the last repetition
            _add_bytes(peak, {category: (self.count - 1) * nbytes for category, nbytes in end.items()})
        return MemoryUse(peak, {category: self.count * nbytes for category, nbytes in end.items()})

    @cached_property
    def total_bytes(self) -> tuple[int, int]:
        peak, end = self._once.total_bytes
        return peak + (self.count - 1) * max(0, end), self.count * end

    @cached_property
    def peak_bytes_by_category(self) -> Mapping[str, int]:
        end = self._once.memory.end
        peaks = self._once.peak_bytes_by_category
        return {category: peak + (self.count - 1) * max(0, end[category]) for category, peak in peaks.items()}

    @cached_property
    def comm_call_counts(self) -> Mapping[MeshCollective | StageSend, int]:
        return {call: self.count * count for call, count in self._once.comm_call_counts.items()}


class OverlappedOp(Subgraph):
    """An operator or subgraph and the asynchronous collectives that run beside it, followed by a wait for them."""

    @classmethod
    def build(cls, op: OpCost | Subgraph, collectives: Sequence[MeshCollective]) -> OverlappedOp:
        """Return the graph nodes that overlap `op` with `collectives`, which run in sequence on one process group."""
        event = "overlapped collective" if isinstance(op, OpCost) else "overlapped all-to-all"  # these can nest
        return cls((*(AsyncCollective(collective, event) for collective in collectives), op, WaitEvent(event)))


GraphNode = (
    OpCost | MeshCollective | AsyncCollective | AsyncHostOp | StageSend | StageRecv | WaitEvent | Allocate | Subgraph
)
