"""Communication times of each pipeline replica on a network whose links differ, such as a wide-area network."""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from geartrain.core.layout import ParallelLayout
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Cluster, Matrix
from geartrain.simulator.graph.mesh_comm_cost import MeshCommCostModel
from geartrain.simulator.graph.nodes import MeshCollective, StageSend
from geartrain.simulator.network.transfer_times import CommTime, busiest_link_seconds, comm_time, route_collective


def has_heterogeneous_replicas(layout: ParallelLayout, placement: Placement) -> bool:
    """Return whether the replicas of a pipeline may have different links or devices, so each needs its own schedule."""
    return layout.pp > 1 and (layout.rank_order is not None or is_heterogeneous_cluster(placement.cluster))


def is_heterogeneous_cluster(cluster: Cluster) -> bool:
    """Return whether the cluster's nodes may differ in their devices or links."""
    has_overrides = bool(cluster.overrides.links or cluster.overrides.nodes)
    return has_overrides or isinstance(cluster.topology, Matrix) or len(cluster.nodes) > 1


def ranks_by_replica_and_stage(layout: ParallelLayout) -> NDArray[np.int64]:
    """Return the ranks of each pipeline replica, shaped `(replicas, stages, ranks that work in lockstep)`."""
    coupled: set[str] = set()
    for plan in layout.plans:
        coupled.update(plan.tensor, plan.context, plan.expert)
    return np.stack([layout.group_array(coupled, stage) for stage in range(layout.pp)], axis=1)


@dataclass(frozen=True)
class _Transfer:
    """A collective or send, with the ranks that wait for it."""

    ranks: list[int]
    fixed_seconds: float
    bytes_per_link: Mapping[int, int]


class PipelineCommCostModel(MeshCommCostModel):
    """Times the collectives and sends of one pipeline replica, while all other replicas and stages use the links too.

    Args:
        ranks: The replica's ranks, shaped `(stages, ranks per stage)`.
    """

    def __init__(self, layout: ParallelLayout, placement: Placement, ranks: NDArray[np.int64]) -> None:
        super().__init__(layout, placement)
        self._ranks = ranks
        key = ("times by rank", layout.mesh, layout.rank_order)  # shared by all replicas
        self._times_by_rank: dict[Hashable, NDArray[np.float64]] = placement.cache.setdefault(key, {})

    def _time_of_slowest_group(self, node: MeshCollective | StageSend, stage: int) -> CommTime:
        if isinstance(node, MeshCollective) and node.stages:
            return super()._time_of_slowest_group(node, stage)
        call = node
        if isinstance(node, StageSend):
            call = StageSend(node.stage - stage, node.nbytes, 0)
        if call not in self._times_by_rank:
            self._times_by_rank[call] = self._time_on_all_ranks(call)
        return CommTime(*self._times_by_rank[call][self._ranks[stage]].max(axis=0).tolist())

    def _time_on_all_ranks(self, call: MeshCollective | StageSend) -> NDArray[np.float64]:
        """Return each rank's `CommTime` of a collective or send that all start at once, shaped `(world_size, 3)`.

        A send's `stage` is relative to the sender.
        """
        layout = self._layout
        placement = self._placement
        transfers = []
        if isinstance(call, StageSend):
            senders = [stage for stage in range(layout.pp) if 0 <= stage + call.stage < layout.pp]
            for pipeline in layout.groups(("pp",)):
                for stage in senders:
                    route = placement.route(pipeline[stage], pipeline[stage + call.stage])
                    transfers.append(_Transfer([pipeline[stage]], route.delay, dict.fromkeys(route.links, call.nbytes)))
        else:
            for group in layout.groups(call.axes):
                routed = route_collective(placement, call.kind, group, call.nbytes, element_size=call.element_size)
                transfers.append(_Transfer(list(group), routed.overhead_seconds, routed.bytes_per_link))

        # A transfer ends when the busiest of its links has carried the bytes of all transfers.
        loads = Counter[int]()
        for transfer in transfers:
            loads.update(transfer.bytes_per_link)
        times = np.zeros((layout.world_size, len(CommTime._fields)))
        for transfer in transfers:
            own_loads = {link: loads[link] for link in transfer.bytes_per_link}
            seconds = transfer.fixed_seconds + busiest_link_seconds(placement, own_loads)
            times[transfer.ranks] = comm_time(placement, seconds, own_loads)
        return times
