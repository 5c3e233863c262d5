"""Cost of work on the host: offloaded parameters and optimizer steps, graph mini-batches, and compiled loops.

    copy     bytes / link_bandwidth                     per device and direction
    update   bytes / (optimizer_bandwidth / workers)    the workers of a node share its CPUs
    disk     bytes / storage_bandwidth                  reads and writes take turns
    gather   like update, for reading and writing node features
    sample   edges / (edges per second * min(1, cores / workers))
    loop     like sample, for the multiply-adds of a compiled loop

The update of n bytes of parameters reads them, their gradients and the optimizer's state, and writes all but the
gradients: (3 + 2 state) n, where `state` counts copies of the parameters (SGD with momentum 1, Adam 2).
"""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.common.op_cost import (
    DISK_OP,
    HOST_COPY_OP,
    HOST_GATHER_OP,
    HOST_UPDATE_OP,
    OpCost,
)
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.cluster.spec import Host

_HOST_SAMPLING_OP = "sample edges on the host"
_HOST_LOOP_OP = "compiled loop on the host"
HOST_OPS = frozenset({HOST_COPY_OP, HOST_UPDATE_OP, HOST_GATHER_OP, _HOST_SAMPLING_OP, _HOST_LOOP_OP, DISK_OP})

_SAMPLED_EDGES_PER_SECOND = 6e6  # on one core; our sampler reached 3.7 to 6.3 million
_SCATTERED_MULTIPLY_ADDS_PER_SECOND = 5e8  # on one core; real runs are within a factor of two
_CONTIGUOUS_SPEEDUP = 3
_ROW_START_MULTIPLY_ADDS = 2  # the time to enter a vectorized loop
_VECTOR_SPEEDUP = 16  # on rows in the cache
_OPTIMIZER_BANDWIDTH = 11e9
_STORAGE_BANDWIDTH = 1e9  # assumed for one process that serializes tensors and writes them to a local SSD

DEFAULT_HOST = Host(
    link_bandwidth=12e9,
    optimizer_bandwidth=_OPTIMIZER_BANDWIDTH,
    source="""
default: link: about what PCIe 3.0 x16 leaves of 15.75 GB/s; update: fitted, as a step of LLaMA 7B on 8 A800 takes \
16.8 s more when two Intel 8358 update its 6.7 billion parameters (DeepSpeed; gist chenyaofo/d4cd6a20)""",
)
"""The host-device and CPU optimizer bandwidths assumed for offloading if the cluster does not specify them."""


@dataclass(frozen=True)
class HostResourcesPerRank:
    """One worker's share of its node's bandwidth and memory.

    Attributes:
        link_bandwidth: Host-device bytes per second, or None if no copy is needed.
        optimizer_bandwidth: Memory bytes per second during the optimizer step.
        memory: Capacity in bytes, or None if unknown.
        core_fraction: The share of one CPU core, at most 1.
        cores: Number of CPU cores, or None if unknown.
        storage_bandwidth: Bytes per second read from or written to disk.
    """

    link_bandwidth: float | None
    optimizer_bandwidth: float
    memory: int | None
    core_fraction: float
    cores: float | None
    storage_bandwidth: float

    def seconds(self, op_cost: OpCost) -> float | None:
        """Return the seconds of a host-device copy or of work on the host, or None for any other operator."""
        if op_cost.name == HOST_COPY_OP:
            return op_cost.nbytes / self.link_bandwidth if self.link_bandwidth else 0.0
        if op_cost.name == DISK_OP:
            return op_cost.nbytes / self.storage_bandwidth
        if op_cost.name == _HOST_LOOP_OP:
            return op_cost.flop / (_SCATTERED_MULTIPLY_ADDS_PER_SECOND * self.core_fraction)
        if op_cost.name == _HOST_SAMPLING_OP:
            return op_cost.flop / (_SAMPLED_EDGES_PER_SECOND * self.core_fraction)
        return op_cost.nbytes / self.optimizer_bandwidth if op_cost.name in (HOST_UPDATE_OP, HOST_GATHER_OP) else None


def host_resources_per_rank(placement: Placement, rank: int) -> HostResourcesPerRank:
    """Return the host memory and bandwidth that a rank can use for offloading. A node's workers share equally."""
    host = placement.host(rank) or DEFAULT_HOST
    workers = max(1, placement.workers_per_node[placement.node(rank)])
    bandwidth = (
        (host.optimizer_bandwidth or _OPTIMIZER_BANDWIDTH) / workers
        if host.link_bandwidth
        else placement.device(rank).memory_bandwidth
    )
    link_bandwidth = host.link_bandwidth
    if host.total_link_bandwidth:
        link_bandwidth = min(link_bandwidth or host.total_link_bandwidth, host.total_link_bandwidth / workers)
    core_fraction = min(1.0, (host.cores or workers) / workers)
    return HostResourcesPerRank(
        link_bandwidth,
        bandwidth,
        host.memory and host.memory // workers,
        core_fraction,
        host.cores and host.cores / workers,
        host.storage_bandwidth or _STORAGE_BANDWIDTH,
    )


def host_graph_sampling_cost(num_edges: int) -> OpCost:
    """Return the cost of sampling `num_edges` edges of a graph on one CPU core."""
    return OpCost(_HOST_SAMPLING_OP, flop=num_edges, nbytes=0.0)


def compiled_cpu_loop_cost(scattered: float, contiguous: float = 0) -> OpCost:
    """Return the cost of a compiled loop on one CPU core, from its multiply-adds on scattered and contiguous memory."""
    return OpCost(_HOST_LOOP_OP, flop=scattered + contiguous / _CONTIGUOUS_SPEEDUP, nbytes=0.0)


def count_row_multiply_adds(rows: float, width: int) -> float:
    """Return the scattered multiply-adds that take as long as adding `rows` scaled rows of `width` adjacent values."""
    if width <= 1:
        return rows * width
    return rows * (_ROW_START_MULTIPLY_ADDS + width / _VECTOR_SPEEDUP)
