"""ParameterServer: workers push gradients to servers, which update the parameters that workers then pull."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.distributed.servers.partition import Parts
from geartrain.distributed.servers.sync_server import SynchronousServers
from geartrain.strategies import papers
from geartrain.strategies.data_parallel.synchronous import Synchronous
from geartrain.training.authoring import Equivalence, Ranks, Roles, ServicePlace, Size, StrategyError


@dataclass(frozen=True, kw_only=True)
class ParameterServer(SynchronousServers):
    """Servers hold the parameters; workers push gradients and pull parameters.

        worker i:   push weight_i * g_i, a shard to each server;  pull the new shards
        server s:   w_s <- w_s - lr * sum_i weight_i * g_i,s        once all workers have pushed, in their order

    Differs from the paper: a cycle is counted from push to pull, not from pull to push.

    Args:
        servers: number of servers, 1 or more. The paper compares one and several.
        placement: "own": each server has a machine of its own; "colocated": server s shares the device of worker s.
        shard: what a server keeps. "even": an equal part of the parameters; "tensors": whole tensors in turn, as in
            TensorFlow; a server with a large tensor then has more work than the others.
        part_size: largest size of a part. A server sends back the new values of a part as soon as all workers have sent
            its gradients, while other parts are still on their way; this uses both directions of the network. none: one
            part per server, as in the paper. Needs shard "even".
        overlap: exchange each part during backward, as soon as its gradients are complete; off in the paper. Without
            part_size it gains little: the part with the first layer is complete only at the end of backward.

    Costs, per step, for M bytes of parameters: a worker sends M in S messages, server s sends W M_s in W messages (M_s
    its shard). Messages to a colocated server are counted, though they use no wire. At the end of a run, outside steps,
    each worker sends each server one element.

        T = 2 (alpha + max(W M_max, M) / B),   pushes and pulls not overlapping;   a server holds W + 2 times its shard
        T = 2 alpha + (1 + 1/P) max(W M_max, M) / B,   with P parts in a shard

    Use it where servers have fast networks, with a part_size of about 4MiB, or with as many colocated servers as
    workers. Do not use few servers for many workers: the time grows with the workers per server. Shard "even" needs an
    optimizer that works element by element (SGD, Adam, ...).

    Example:
        >>> str(ParameterServer(servers=4, placement="colocated"))
        'parameter_server:servers=4,placement=colocated'
    """

    name = "parameter_server"
    paper = papers.PS_P2P_RING
    searched = {
        "servers": (),
        "placement": ("dedicated", "colocated"),
        "chunk_size": ("none", "4MiB"),
        "overlap": ("false", "true"),
        "partition": ("even", "tensors"),
    }

    servers: Ranks = 1
    placement: Literal["dedicated", "colocated"] = "dedicated"
    partition: Literal["even", "tensors"] = "even"
    chunk_size: Size | None = None
    overlap: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.chunk_size is not None and self.partition == "tensors":
            raise StrategyError("parameter_server: chunk_size cuts through tensors, which needs partition=even")

    def roles(self, num_workers: int) -> Roles:
        if self.placement == "dedicated":
            return Roles((ServicePlace("server"),) * self.servers)
        if self.servers > num_workers:
            raise StrategyError(
                f"{self.servers} colocated servers need as many workers to live beside; there are {num_workers}.\n"
                f"  use servers={num_workers}, or placement=dedicated"
            )
        return Roles(tuple(ServicePlace("server", "colocated", beside=worker) for worker in range(self.servers)))

    def equivalences(self) -> tuple[Equivalence, ...]:
        return (
            Equivalence(ParameterServer(), "equals", Synchronous()),
            Equivalence(ParameterServer(servers=2), "equals", Synchronous()),
            Equivalence(ParameterServer(servers=2, partition="tensors"), "equals", Synchronous()),
            Equivalence(ParameterServer(servers=2, partition="tensors", overlap=True), "equals", Synchronous()),
            Equivalence(ParameterServer(servers=2, chunk_size=64), "equals", Synchronous()),
            Equivalence(ParameterServer(servers=2, chunk_size=64, overlap=True), "equals", Synchronous()),
        )

    def cut(self, numels: Sequence[int], element: int) -> Parts:
        return Parts.cut(numels, element, self.servers, self.partition, self.chunk_size, self.overlap)
