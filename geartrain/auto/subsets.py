"""The subsets of a cluster's nodes that `auto` tries. There are too many to try them all."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import cache

from geartrain.auto.job import AutoJob
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.models import step_times

Ranks = tuple[int, ...]

_MIN_DIFFERENCE = 1.25
"""Nodes count as alike if their speeds, links or memories differ by less than this factor."""

_NUM_PEERS = 8
"""A node's own link is judged by its best route to this many others."""


@dataclass(frozen=True, kw_only=True)
class _Node:
    """A node's workers, their total samples per second, and the bytes of one device."""

    ranks: Ranks
    throughput: float
    memory: int


class NodeSubsets:
    """Lists promising subsets of the workers of `job`, and bounds their step times."""

    def __init__(self, job: AutoJob) -> None:
        self._job = job
        placement = job.placement

        @cache
        def seconds_alone(device: Device) -> float:
            return max(step_times(job.workload, device, job.batch, job.compute_model, buckets=False).total, 1e-12)

        self._throughputs = []
        ranks_by_node: dict[int, list[int]] = {}
        for rank in job.all_ranks:
            self._throughputs.append(job.batch * placement.speed(rank) / seconds_alone(placement.device(rank)))
            ranks_by_node.setdefault(placement.node(rank), []).append(rank)

        self._nodes = []
        for ranks in ranks_by_node.values():
            throughput = sum(self._throughputs[rank] for rank in ranks)
            memory = placement.device(ranks[0]).memory
            self._nodes.append(_Node(ranks=tuple(ranks), throughput=throughput, memory=memory))
        self._nodes.sort(key=lambda node: -node.throughput)

    def ideal_step_time(self, ranks: Ranks) -> float:
        """Return the seconds per step of these workers if they scaled perfectly."""
        return self._job.batch / sum(self._throughputs[rank] for rank in ranks)

    def single_machines(self) -> list[Ranks]:
        """Return the fastest node of each kind, with all its devices and with only one."""
        fastest_by_kind: dict[tuple[int, int], Ranks] = {}
        for node in self._nodes:
            fastest_by_kind.setdefault((node.memory, len(node.ranks)), node.ranks)
        whole_nodes = list(fastest_by_kind.values())
        if self._job.needs_replica_per_node:  # a node stands by as a whole
            return whole_nodes
        return whole_nodes + [ranks[:1] for ranks in whole_nodes if len(ranks) > 1]

    def several_machines(self) -> list[Ranks]:
        """Return sets of two or more nodes, largest first.

        They drop the nodes with the slowest links, the slowest devices or the least memory, or several of these.
        """
        if len(self._nodes) == 1:
            return []
        hub = self._find_hub()
        seconds = {node: self._transfer_time(hub, node) for node in self._nodes if node is not hub}
        seconds[hub] = min(seconds.values())

        subsets: list[list[_Node]] = []
        for connected in _without_worst(self._nodes, lambda node: 1 / seconds[node]):
            for large in _without_worst(connected, lambda node: node.memory):
                subsets += _without_worst(large, lambda node: node.throughput)
            # Even among equal nodes, fewer have less latency, and put less traffic on a shared link.
            count = 2
            while count < len(connected):
                subsets.append(connected[:count])
                count *= 2
        distinct = dict.fromkeys(_ranks_of(nodes) for nodes in subsets if len(nodes) > 1)
        return sorted(distinct, key=lambda ranks: -len(ranks))

    def _find_hub(self) -> _Node:
        """Return the fastest of the best connected nodes."""
        best_seconds = {}
        for index, node in enumerate(self._nodes):
            others = self._nodes[index + 1 :] + self._nodes[:index]
            best_seconds[node] = min(self._transfer_time(node, peer) for peer in others[:_NUM_PEERS])
        limit = _MIN_DIFFERENCE * min(best_seconds.values())
        return next(node for node in self._nodes if best_seconds[node] <= limit)

    def _transfer_time(self, first: _Node, second: _Node) -> float:
        """Return the seconds in which two nodes can swap their gradients."""
        placement = self._job.placement
        source = first.ranks[0]
        target = second.ranks[0]
        bandwidth = min(placement.bandwidth(source, target), placement.bandwidth(target, source))
        return placement.route(source, target).delay + self._job.workload.gradient_bytes / bandwidth


def _without_worst(nodes: Sequence[_Node], quality: Callable[[_Node], float]) -> Iterator[list[_Node]]:
    """Yield `nodes`, and then what remains each time the worst ones are dropped. The order is kept."""
    remaining = list(nodes)
    while remaining:
        yield remaining
        limit = _MIN_DIFFERENCE * min(quality(node) for node in remaining)
        remaining = [node for node in remaining if quality(node) > limit]


def _ranks_of(nodes: Sequence[_Node]) -> Ranks:
    return tuple(sorted(rank for node in nodes for rank in node.ranks))
