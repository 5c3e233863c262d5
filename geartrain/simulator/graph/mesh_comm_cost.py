"""Time and traffic of a device mesh's collectives and pipeline sends on a cluster's network.

All process groups of a pipeline stage communicate at once and share links. On a uniform cluster most groups have the
same traffic pattern on different nodes, so each pattern is routed only once. That keeps thousands of ranks cheap
without approximating.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property

import numpy as np
from numpy.typing import ArrayLike, NDArray

from geartrain.core.layout import MeshAxes, ParallelLayout, exclude_axes
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import SwitchedTopology, TwoLevelTopology
from geartrain.simulator.graph.nodes import MeshCollective, StageSend
from geartrain.simulator.network.transfer_times import (
    CommTime,
    comm_time,
    native_collective_time,
    route_collective,
    time_with_link_contention,
    transfer_time,
)

_Ranks = NDArray[np.int64]


@dataclass
class _CommCost:
    """The time of a call, and the bytes and messages that each of its ranks sends."""

    time: CommTime
    sent: ArrayLike

    @cached_property
    def traffic(self) -> NDArray[np.float64]:
        """`sent` as an array. Most calls are only timed, which is faster than this conversion."""
        return np.array(self.sent, dtype=float)


def pipeline_stage_rank_groups(layout: ParallelLayout, axes: MeshAxes, stages: Sequence[int]) -> _Ranks:
    """Return the process groups along mesh `axes` that span pipeline `stages`, shaped `(groups, ranks per group)`."""
    return np.hstack([layout.group_array(exclude_axes(axes, ("pp",)), stage) for stage in stages])


def deduplicate_moe_dispatch_tokens(
    collective: MeshCollective, layout: ParallelLayout, stage: int, node_by_rank: Sequence[int]
) -> MeshCollective:
    """Shrink an MoE all-to-all to one copy of a token per destination node, or per rank within a single node.

    Routing is assumed to be uniformly random, and forwarding inside a node to hide behind the transfer between nodes.
    Other collectives are returned unchanged. Source: DeepSeek-AI 2024, arXiv 2412.19437.
    """
    copies = collective.copies_per_token
    if copies == 1:
        return collective
    groups = pipeline_stage_rank_groups(layout, collective.axes, (stage,)).tolist()
    num_nodes = max(len({node_by_rank[rank] for rank in group}) for group in groups)
    destinations = num_nodes if num_nodes > 1 else len(groups[0])
    # The expected number of distinct values among `copies` uniform draws.
    distinct_copies = destinations * (1 - (1 - 1 / destinations) ** copies)
    numel = round(collective.nbytes / collective.element_size * distinct_copies / copies)
    return collective._replace(nbytes=numel * collective.element_size, copies_per_token=1)


class MeshCommCostModel:
    """Estimates the time and traffic of a device mesh's collectives and pipeline sends on a cluster."""

    def __init__(self, layout: ParallelLayout, placement: Placement) -> None:
        self._layout = layout
        self._placement = placement
        self._sets = dict[Hashable, dict[Hashable, _Ranks]]()
        self._times = dict[Hashable, CommTime]()

    def seconds(self, node: MeshCollective | StageSend, stage: int) -> float:
        """Return the seconds that a collective or send takes in the slowest process group of a pipeline stage."""
        return self.time(node, stage).seconds

    def time(self, node: MeshCollective | StageSend, stage: int) -> CommTime:
        """Return those seconds, and how long the call occupies links that the stage's other calls use too."""
        time = self._times.get((node, stage))
        if time is None:
            time = self._time_of_slowest_group(node, stage)
            self._times[node, stage] = time
        return time

    def _time_of_slowest_group(self, node: MeshCollective | StageSend, stage: int) -> CommTime:
        times = [cost.time for _, cost in self._group_comm_costs(node, stage)]
        return CommTime(*map(max, zip(*times, strict=True)))

    def traffic(self, counts: Mapping[MeshCollective | StageSend, int], stage: int) -> NDArray[np.float64]:
        """Return the bytes and messages sent per rank, shaped `(world_size, 2)`. Only the stage's rows are valid."""
        sent = np.zeros((self._layout.world_size, 2))
        # Most calls use the same few sets of groups, so their traffic is summed before it is spread over the ranks.
        totals: dict[int, tuple[_Ranks, NDArray[np.float64] | float]] = {}
        for node, count in counts.items():
            for ranks, cost in self._group_comm_costs(node, stage):
                _, total = totals.get(id(ranks), (ranks, 0.0))
                totals[id(ranks)] = (ranks, total + count * cost.traffic)
        for ranks, total in totals.values():
            sent[ranks] += total
        return sent

    def _group_comm_costs(self, node: MeshCollective | StageSend, stage: int) -> Iterator[tuple[_Ranks, _CommCost]]:
        if isinstance(node, StageSend):
            key: tuple[MeshAxes, tuple[int, ...]] = ((), (stage, node.stage))
            call = ("send", node.nbytes, 1, 0)
        else:
            node = deduplicate_moe_dispatch_tokens(node, self._layout, stage, self._placement.nodes)
            key = (node.axes, node.stages or (stage,))
            call = (node.kind, node.nbytes, node.element_size, node.root)
        cache = self._placement.cache
        if key not in self._sets:
            all_groups = pipeline_stage_rank_groups(self._layout, *key)
            groups_key = ("groups", all_groups.shape, all_groups.tobytes())  # other meshes have the same ones
            if groups_key not in cache:
                cache[groups_key] = self._split_groups_by_bottleneck(all_groups)
            self._sets[key] = cache[groups_key]
        for signature, copies in self._sets[key].items():
            if (call, signature) not in cache:
                groups = cache.setdefault(signature, copies[0].tolist())  # the same ranks, so routes are reused
                cache[call, signature] = self._comm_cost_from_link_routes(*call, groups)
            yield copies, cache[call, signature]

    def _comm_cost_from_link_routes(
        self, kind: str, nbytes: int, element_size: int, root: int, groups: list[list[int]]
    ) -> _CommCost:
        placement = self._placement
        if kind == "send":
            seconds = transfer_time(placement, [(source, target, nbytes) for source, target in groups])
            loads = Counter[int]()
            for source, target in groups:
                loads.update(dict.fromkeys(placement.route(source, target).links, nbytes))
            return _CommCost(comm_time(placement, seconds, loads), [[nbytes, 1], [0, 0]])
        if len(groups) == 1 and not root:
            time, sent = native_collective_time(placement, kind, nbytes, element_size, groups[0])
            return _CommCost(time, [(traffic.nbytes, traffic.messages) for traffic in sent])
        routed = []
        for group in groups:
            routed.append(route_collective(placement, kind, group, nbytes, element_size=element_size, root=root))
        time = time_with_link_contention(placement, routed)
        return _CommCost(time, [collective.traffic_per_rank for collective in routed])

    @cached_property
    def _node_by_rank(self) -> _Ranks:
        return np.array(self._placement.nodes)

    def _split_groups_by_bottleneck(self, groups: _Ranks) -> dict[Hashable, _Ranks]:
        """Split process groups into sets that share no bottleneck link and can thus be timed independently.

        Sets with the same traffic pattern are stacked under one key, so that only one of them needs to be timed.
        """
        cluster = self._placement.cluster
        nodes = self._node_by_rank[groups]
        topology = cluster.topology
        per_node = cluster.nodes[0].devices_per_node
        everything: dict[Hashable, _Ranks] = {(groups.shape, groups.tobytes()): groups[None]}
        uniform = isinstance(topology, SwitchedTopology) and len(cluster.nodes) == 1 and not cluster.overrides.links
        if not uniform or (nodes != groups // per_node).any():
            return everything

        # Groups compete only within a domain: a node, or a leaf switch if they cross its oversubscribed uplink.
        leaves = np.zeros_like(nodes)
        domains = nodes
        if isinstance(topology, TwoLevelTopology) and topology.nodes_per_switch:
            leaves = nodes // topology.nodes_per_switch
            if topology.oversubscription > 1 and np.ptp(leaves, axis=1).any():
                domains = leaves

        # A set is the groups with the same first domain. Sets must not share a domain, and must be equally large.
        labels = domains.min(axis=1, keepdims=True)
        owner = np.zeros(domains.max() + 1, dtype=np.int64)
        owner[domains] = labels
        sizes = np.unique(labels, return_counts=True)[1]
        if (owner[domains] != labels).any() or np.ptp(sizes):
            return everything

        # Sets have the same traffic pattern if their ranks and leaves are equal up to a shift.
        order = np.argsort(labels.ravel(), kind="stable").reshape(len(sizes), -1)
        ranks = groups[order]
        nodes = nodes[order]
        leaves = leaves[order]
        relative = np.stack([ranks - nodes[:, :1, :1] * per_node, leaves - leaves[:, :1, :1]], axis=1)
        if (relative == relative[0]).all():
            return {(relative[0].shape, relative[0].tobytes()): ranks}
        equivalent = dict[Hashable, list[int]]()
        for index, pattern in enumerate(relative):
            equivalent.setdefault((pattern.shape, pattern.tobytes()), []).append(index)
        return {signature: ranks[indices] for signature, indices in equivalent.items()}


def mesh_comm_cost_model(layout: ParallelLayout, placement: Placement) -> MeshCommCostModel:
    """Return the cost model that all layouts with this device mesh and rank order share."""
    key = ("mesh", layout.mesh, layout.rank_order)
    if key not in placement.cache:
        placement.cache[key] = MeshCommCostModel(layout, placement)
    network: MeshCommCostModel = placement.cache[key]
    return network
