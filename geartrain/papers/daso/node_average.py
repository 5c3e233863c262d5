"""DASO's route for the changes in weights: between one worker of each node, and then within the nodes."""

from __future__ import annotations

from collections.abc import Sequence

import torch.distributed as dist

from geartrain.comm.averaging.flat_tensors import FlatTensors
from geartrain.comm.averaging.node_groups import group_ranks_by_node
from geartrain.comm.exchange.rounds import FlatChannel
from geartrain.comm.exchange_options import ExchangeOptions
from geartrain.core.context import Context
from geartrain.core.membership import Members
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.step_cost import Traffic


def rotate_node_leaders(nodes: Sequence[int], options: ExchangeOptions) -> list[list[int]]:
    """Return, for each turn, the rank of each node that exchanges for it, given the node of each rank.

    Example:
        >>> rotate_node_leaders([0, 0, 0, 1], ExchangeOptions())
        [[0, 3], [1, 3], [2, 3]]
    """
    ranks_by_node = group_ranks_by_node(nodes)
    sizes = [len(workers) for workers in ranks_by_node]
    # Workers share state of a codec, such as the seed of a mask, so each must always meet the same others.
    num_turns = max(sizes) if options.codec == "none" else min(sizes)
    turns = []
    for turn in range(num_turns):
        turns.append([workers[turn % len(workers)] for workers in ranks_by_node])
    return turns


class LeaderChannel(FlatChannel):
    """Combines the changes of the nodes' current leaders, each of which then broadcasts the result in its node.

    A node's weight is its fraction of all workers.

    Args:
        node_group: The workers of this node.

    Attributes:
        turn: The index of the current leaders.
    """

    def __init__(
        self,
        options: ExchangeOptions,
        ctx: Context,
        tensors: dict[int, FlatTensors],
        node_group: dist.ProcessGroup,
        *,
        background: bool,
    ) -> None:
        super().__init__(options, ctx, tensors, background=background)
        self._node_group = node_group
        self._leaders: list[Members | None] = []  # None in the turns of this node's other workers
        for ranks in rotate_node_leaders(ctx.nodes[: ctx.num_workers], options):
            group = ctx.group(ranks)
            nodes = tuple(ctx.nodes[rank] for rank in ranks)
            self._leaders.append(None if group is None else Members(group=group, nodes=nodes))
        self.turn = 0

    @property
    def is_leader(self) -> bool:
        return self._leaders[self.turn] is not None

    def end_turn(self) -> None:
        self.turn = (self.turn + 1) % len(self._leaders)

    def start(self, phase: int, weight: float, members: Members) -> None:
        leaders = self._leaders[self.turn]
        if leaders is not None:
            super().start(phase, self._node_group.size() / self._ctx.num_workers, leaders)

    def wait(self) -> None:
        super().wait()
        self.broadcast()

    def broadcast(self) -> None:
        """Give all workers of this node the leader's tensors."""
        size = self._node_group.size()
        if size == 1:
            return
        for flat in self.tensors[0].flats:
            dist.broadcast(flat, group=self._node_group, group_src=self.turn % size)


def intra_node_collective_cost(
    placement: Placement, kind: str, numel: int, element_size: int, turn: int = 0
) -> tuple[float, list[Traffic]]:
    """Return the seconds and each worker's traffic of one collective within every node, run concurrently.

    Args:
        turn: Selects the root of a broadcast.
    """
    sent = [Traffic()] * placement.num_workers
    slowest = 0.0
    for workers in group_ranks_by_node(placement.nodes[: placement.num_workers]):
        seconds, traffic = native_collective_cost(placement, kind, numel * element_size, element_size, ranks=workers)
        slowest = max(slowest, seconds)
        for position, rank in enumerate(workers):
            sent[rank] = traffic[(position - turn) % len(workers)]
    return slowest, sent
