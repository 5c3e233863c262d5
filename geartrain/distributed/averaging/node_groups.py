"""Grouping of workers by node, and model averaging across nodes."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from geartrain.distributed.averaging.model_average import FlatTensors
from geartrain.distributed.collectives.p2p import wait_all
from geartrain.distributed.gradient_exchange.all_reduce import start_all_reduce
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.comm.transfer_times import native_collective_cost
from geartrain.perf.step_cost import Traffic
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.context import Context


def group_ranks_by_node(nodes: Sequence[int]) -> list[list[int]]:
    """Return the ranks on each node, given the node of each rank.

    Example:
        >>> group_ranks_by_node([0, 0, 0, 1])
        [[0, 1, 2], [3]]
    """
    return [[rank for rank, node in enumerate(nodes) if node == node_id] for node_id in sorted({*nodes})]


def rotate_node_leaders(ranks_by_node: Sequence[Sequence[int]]) -> list[list[int]]:
    """Return, for each round, the rank of each node that joins the inter-node average.

    Example:
        >>> rotate_node_leaders([[0, 1, 2], [3]])
        [[0, 3], [1, 3], [2, 3]]
    """
    return [[workers[turn % len(workers)] for workers in ranks_by_node] for turn in range(max(map(len, ranks_by_node)))]


def intra_node_collective_cost(
    placement: Placement, kind: str, numel: int, workload: Workload
) -> tuple[float, list[Traffic]]:
    """Return the seconds and per-worker traffic of one collective within every node, run concurrently."""
    sent = [Traffic()] * placement.num_workers
    slowest = 0.0
    size = workload.element_size
    for workers in group_ranks_by_node(placement.nodes[: placement.num_workers]):
        seconds, rank_traffic = native_collective_cost(placement, kind, numel * size, size, ranks=workers)
        slowest = max(slowest, seconds)
        for rank, traffic in zip(workers, rank_traffic, strict=True):
            sent[rank] = traffic
    return slowest, sent


@dataclass(frozen=True)
class NodeAverageCost:
    """Estimated cost of one `NodeAverage`.

    Attributes:
        num_nodes: Number of nodes. With one node, nothing is averaged.
        inter_node_time: Seconds of the inter-node all-reduce, averaged over the leader rotation.
        broadcast_time: Seconds to broadcast the result within each node.
        sent: Traffic of each worker, averaged over the leader rotation.
    """

    num_nodes: int
    inter_node_time: float
    broadcast_time: float
    sent: Sequence[Traffic]


def node_average_cost(placement: Placement, workload: Workload) -> NodeAverageCost:
    """Estimate the cost of averaging the workload's model across nodes."""
    ranks_by_node = group_ranks_by_node(placement.nodes[: placement.num_workers])
    size = workload.element_size
    if len(ranks_by_node) == 1:
        return NodeAverageCost(1, 0.0, 0.0, [Traffic()] * placement.num_workers)
    broadcast_time, broadcast_traffic = intra_node_collective_cost(
        placement, "broadcast", workload.num_parameters, workload
    )
    sent = [Traffic()] * placement.num_workers
    inter_node_time = 0.0
    rounds = rotate_node_leaders(ranks_by_node)
    for turn, leaders in enumerate(rounds):
        seconds, rank_traffic = native_collective_cost(
            placement, "all_reduce", workload.gradient_bytes, size, ranks=leaders
        )
        inter_node_time += seconds / len(rounds)
        for rank, traffic in zip(leaders, rank_traffic, strict=True):
            sent[rank] += traffic
        for workers in ranks_by_node:
            for k, rank in enumerate(workers):
                # Rotate so that the leader is the root.
                sent[rank] += broadcast_traffic[workers[(k - turn) % len(workers)]]
    return NodeAverageCost(
        len(ranks_by_node), inter_node_time, broadcast_time, [traffic.amortized(len(rounds)) for traffic in sent]
    )


class NodeAverage:
    """Averages models across nodes asynchronously. The workers of a node take turns to communicate for it.

        start   avg <- sum_m q_m / W * x_m       non-blocking, on the current leader of each node m
        merge   x   <- w * x + (1 - w) * avg     on the leaders, which then broadcast x within their node

    Node m has q_m of the W workers, and w is `local_weight`. All workers must construct it and call its methods at the
    same points.

    Args:
        ctx: This rank's context.
        parameters: Parameters to average, identical on all workers of a node.

    Attributes:
        num_nodes: Number of nodes.
        node_weight: This node's fraction of all workers.
        local_group: Process group of this node's workers.
        in_flight: Whether an average has been started but not merged.
    """

    def __init__(self, ctx: Context, parameters: Sequence[nn.Parameter]) -> None:
        self._nodes = list(ctx.nodes[: ctx.num_workers])
        ranks_by_node = group_ranks_by_node(self._nodes)
        local_ranks = next(workers for workers in ranks_by_node if ctx.rank in workers)
        self.num_nodes = len(ranks_by_node)
        self.node_weight = len(local_ranks) / ctx.num_workers
        self._local_size = len(local_ranks)
        self.local_group = next(
            group for group in [ctx.group(workers) for workers in ranks_by_node] if group is not None
        )
        self._leader_groups = [ctx.group(leaders) for leaders in rotate_node_leaders(ranks_by_node)]
        self._flat = FlatTensors(parameters)
        self._works = list[dist.Work]()
        self._turn = 0
        self.in_flight = False

    def start(self) -> None:
        """Start averaging a snapshot of the current models."""
        self.in_flight, group = True, self._leader_groups[self._turn]
        if group is not None:
            self._flat.pack_parameters()
            flats = [flat.mul_(self.node_weight) for flat in self._flat.flats]
            self._works = [start_all_reduce(flat, group, dist.ReduceOp.SUM) for flat in flats]

    def wait(self) -> None:
        """Block until the all-reduce completes. `in_flight` stays true until `merge`."""
        wait_all(self._works)
        self._works.clear()

    @torch.no_grad()
    def merge(self, local_weight: float) -> None:
        """Wait for the average and blend it into the model. `local_weight=0` replaces the model."""
        self.wait()
        is_leader = self._leader_groups[self._turn] is not None
        turn = self._turn
        self._turn = (turn + 1) % len(self._leader_groups)
        self.in_flight = False
        if is_leader:
            for parameter, average in self._flat.param_views():
                parameter.lerp_(average, 1.0 - local_weight)
        if self._local_size == 1:
            return
        if is_leader:
            self._flat.pack_parameters()
        for flat in self._flat.flats:
            dist.broadcast(flat, group=self.local_group, group_src=turn % self._local_size)
        if not is_leader:
            self._flat.unpack_parameters()

    def average_now(self) -> None:
        """Replace all models with their current average, discarding any stale one in flight."""
        self.wait()
        self.start()
        self.merge(local_weight=0.0)

    def state_dict(self) -> dict[str, Any]:
        """Return checkpoint state: which worker leads each node next and, after waiting, any unmerged model average."""
        self.wait()
        return {"nodes": self._nodes, "turn": self._turn, "average": self._flat.flats if self.in_flight else None}

    def load_state_dict(self, state: dict[str, Any]) -> bool:
        """Restore the state. Return False, restoring nothing, if the rank-to-node mapping has changed."""
        if state["nodes"] != self._nodes:
            return False
        self._turn = state["turn"]
        self.in_flight = state["average"] is not None
        for flat, saved in zip(self._flat.flats, state["average"] or (), strict=self.in_flight):
            flat.copy_(saved)
        return True
