"""Two levels of a cluster: workers that share a machine, and an average of the machines' models."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from geartrain.distributed.averaging.model_average import FlatTensors
from geartrain.distributed.collectives.messages import wait_all
from geartrain.distributed.exchange.all_reduce import begin_all_reduce
from geartrain.perf.cluster.placement import Placement
from geartrain.perf.comm.on_topology import native_collective
from geartrain.perf.step_cost import Traffic
from geartrain.perf.workload.spec import Workload
from geartrain.training.core.context import Context


def by_machine(nodes: Sequence[int]) -> list[list[int]]:
    """The workers of each machine, from the node of each worker.

    Example:
        >>> by_machine([0, 0, 0, 1])
        [[0, 1, 2], [3]]
    """
    return [[rank for rank, node in enumerate(nodes) if node == one] for one in sorted({*nodes})]


def turns(machines: Sequence[Sequence[int]]) -> list[list[int]]:
    """Who averages for their machines, turn by turn, until all workers have.

    Example:
        >>> turns([[0, 1, 2], [3]])
        [[0, 3], [1, 3], [2, 3]]
    """
    return [[workers[turn % len(workers)] for workers in machines] for turn in range(max(map(len, machines)))]


def in_each(place: Placement, kind: str, numel: int, workload: Workload) -> tuple[float, list[Traffic]]:
    """Seconds until every machine has made a collective of so many elements inside, and what each worker sends."""
    sent, slowest, size = [Traffic()] * place.num_workers, 0.0, workload.element_size
    for workers in by_machine(place.nodes[: place.num_workers]):
        seconds, each = native_collective(place, kind, numel * size, size, ranks=workers)
        slowest = max(slowest, seconds)
        for rank, traffic in zip(workers, each, strict=True):
            sent[rank] = traffic
    return slowest, sent


@dataclass(frozen=True)
class AverageCost:
    """What a `MachineAverage` takes.

    Attributes:
        machines: how many there are; with one nothing is averaged.
        between: seconds of the sum between machines, the mean over the turns.
        inside: seconds in which its result is handed out inside them.
        sent: by each worker, the mean over the turns.
    """

    machines: int
    between: float
    inside: float
    sent: Sequence[Traffic]


def average_cost(place: Placement, workload: Workload) -> AverageCost:
    """The closed form of a `MachineAverage` of a workload's model."""
    machines, size = by_machine(place.nodes[: place.num_workers]), workload.element_size
    if len(machines) == 1:
        return AverageCost(1, 0.0, 0.0, [Traffic()] * place.num_workers)
    handing, handed = in_each(place, "broadcast", workload.num_parameters, workload)
    sent, between, rounds = [Traffic()] * place.num_workers, 0.0, turns(machines)
    for turn, senders in enumerate(rounds):
        seconds, each = native_collective(place, "all_reduce", workload.gradient_bytes, size, ranks=senders)
        between += seconds / len(rounds)
        for rank, traffic in zip(senders, each, strict=True):
            sent[rank] += traffic
        for workers in machines:
            for k, rank in enumerate(workers):
                sent[rank] += handed[workers[(k - turn) % len(workers)]]  # what the first one sends, who sends does
    return AverageCost(len(machines), between, handing, [traffic.per(len(rounds)) for traffic in sent])


class MachineAverage:
    """The average of the machines' models, which one worker of each machine makes, in turn; one travels at most.

        begin   avg <- sum_m q_m / W * x_m        on the worker of each machine m whose turn it is; does not wait
        merge   x   <- kept * x + (1 - kept) * avg    on these workers, who then hand x to the others of their machine

    for machines of q_m workers, W in all. All workers make it, and call its methods, at the same points.

    Args:
        ctx: of the rank.
        parameters: what is averaged; alike on all workers of a machine.

    Attributes:
        count: how many machines there are.
        part: this machine's share of all workers.
        inside: the group of this machine's workers.
        in_flight: whether an average has begun that is not merged.
    """

    def __init__(self, ctx: Context, parameters: Sequence[nn.Parameter]) -> None:
        self._nodes = list(ctx.nodes[: ctx.num_workers])
        machines = by_machine(self._nodes)
        mine = next(workers for workers in machines if ctx.rank in workers)
        self.count, self.part, self._size = len(machines), len(mine) / ctx.num_workers, len(mine)
        self.inside = next(group for group in [ctx.group(workers) for workers in machines] if group is not None)
        self._senders = [ctx.group(senders) for senders in turns(machines)]
        self._flat, self._works, self._turn = FlatTensors(parameters), list[dist.Work](), 0
        self.in_flight = False

    def begin(self) -> None:
        """Begin to average the models as they are now."""
        self.in_flight, group = True, self._senders[self._turn]
        if group is not None:
            self._flat.pack_parameters()
            flats = [flat.mul_(self.part) for flat in self._flat.flats]
            self._works = [begin_all_reduce(flat, group, dist.ReduceOp.SUM) for flat in flats]

    def wait(self) -> None:
        """Until the average is there. It stays in flight until it is merged."""
        wait_all(self._works)
        self._works.clear()

    @torch.no_grad()
    def merge(self, kept: float) -> None:
        """Wait, and take the average in; 0 keeps nothing of a machine's own model."""
        self.wait()
        sends, turn = self._senders[self._turn] is not None, self._turn
        self._turn, self.in_flight = (turn + 1) % len(self._senders), False
        if sends:
            for parameter, average in self._flat.pairs():
                parameter.lerp_(average, 1.0 - kept)
        if self._size == 1:
            return
        if sends:
            self._flat.pack_parameters()
        for flat in self._flat.flats:
            dist.broadcast(flat, group=self.inside, group_src=turn % self._size)
        if not sends:
            self._flat.unpack_parameters()

    def now(self) -> None:
        """All models become their average; what travels is dropped, as it would only undo progress."""
        self.wait()
        self.begin()
        self.merge(kept=0.0)

    def state_dict(self) -> dict[str, Any]:
        """Whose turn it is, and what travels, once it has come."""
        self.wait()
        return {"nodes": self._nodes, "turn": self._turn, "average": self._flat.flats if self.in_flight else None}

    def load_state_dict(self, state: dict[str, Any]) -> bool:
        """False where the workers were in other machines when this was saved; then nothing is in flight."""
        if state["nodes"] != self._nodes:
            return False
        self._turn, self.in_flight = state["turn"], state["average"] is not None
        for flat, saved in zip(self._flat.flats, state["average"] or (), strict=self.in_flight):
            flat.copy_(saved)
        return True
