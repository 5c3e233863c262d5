"""ParameterServer: workers push gradients to servers, which update the parameters that workers then pull."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Literal

from geartrain.common.errors import StrategyError
from geartrain.core.options.fields import RankCount, Size
from geartrain.core.services import ServicePlacement
from geartrain.core.strategy import Roles
from geartrain.strategies.data_parallel.ddp import DDP
from geartrain.strategies.options import CheckpointOptions
from geartrain.strategies.servers.partition import ServerPartition
from geartrain.strategies.servers.synchronous_strategy import SyncServerStrategy


@dataclass(frozen=True, kw_only=True)
class ParameterServer(CheckpointOptions, SyncServerStrategy):
    """Servers hold the parameters; workers push gradients and pull parameters.

        worker i:   push weight_i * g_i, a shard to each server;  pull the new shards
        server s:   w_s <- w_s - lr * sum_i weight_i * g_i,s        once all workers have pushed, in rank order

    Here g_i is the gradient of worker i, and weight_i its fraction of the global batch. A `codec` compresses the
    pushes, chunk by chunk. The new shards come back uncompressed, so it saves at most half of the traffic.

    Differs from the paper: a step is counted from push to pull, not from pull to push.

    Args:
        servers: number of servers, 1 or more. The paper compares one and several.
        placement: "dedicated": each server has its own machine; "colocated": server s shares the device of worker s.
        partition: how parameters are assigned to servers. "even": in equal slices; "tensors": entire tensors,
            round-robin, as in TensorFlow; a server with a large tensor then has more work than the others.
        chunk_size: largest size of a chunk. A server returns a chunk's new values as soon as all workers have sent its
            gradients, while other chunks are still in flight; this uses both directions of the network. none: one chunk
            per server, as in the paper. Needs partition "even".
        overlap: exchange each chunk during backward, as soon as its gradients are complete; off in the paper. Without
            chunk_size it gains little: the chunk with the first layer is complete only at the end of backward.

    Costs, per step, for M bytes of parameters on S servers: a worker sends M in S messages, server s sends W M_s in W
    messages (M_s its shard). Messages to a colocated server are counted, though they use no link. At the end of a run,
    outside steps, each worker sends each server one element.

        T = 2 (alpha + max(W M_max, M) / B),   pushes and pulls not overlapping;   a server holds W + 2 times its shard
        T = 2 alpha + (1 + 1/P) max(W M_max, M) / B,   with P chunks per shard

    Here W is the number of workers, alpha the latency of a message, and B the link bandwidth.

    Use it if servers have fast networks, with a chunk_size of about 4MiB, or with as many colocated servers as workers.
    Do not use few servers for many workers: the time grows with the workers per server. Partition "even" needs an
    element-wise optimizer (SGD, Adam, ...).

    Example:
        >>> str(ParameterServer(servers=4, placement="colocated"))
        'parameter_server:servers=4,placement=colocated'
    """

    name = "parameter_server"
    summary = "workers push gradients to servers and pull parameters"
    paper = DDP.paper

    servers: RankCount = 1
    placement: Literal["dedicated", "colocated"] = "dedicated"
    partition: Literal["even", "tensors"] = "even"
    chunk_size: Size | None = None
    overlap: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.chunk_size is not None and self.partition == "tensors":
            raise StrategyError("parameter_server: chunk_size splits tensors, which needs partition=even")

    def roles(self, num_workers: int) -> Roles:
        if self.placement == "dedicated":
            return Roles((ServicePlacement("server"),) * self.servers)
        if self.servers > num_workers:
            raise StrategyError(
                f"{self.servers} colocated servers need one worker each, but there are only {num_workers}.\n"
                f"  use servers={num_workers}, or placement=dedicated"
            )
        servers = [ServicePlacement("server", "colocated", colocated_with=worker) for worker in range(self.servers)]
        return Roles(tuple(servers))

    def make_partition(self, numels: Sequence[int], element_size: int) -> ServerPartition:
        return ServerPartition.from_numels(
            numels, element_size, self.servers, self.partition, self.chunk_size, self.overlap
        )
