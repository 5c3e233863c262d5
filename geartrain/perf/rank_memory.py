"""Predicted peak memory of each rank, and whether it fits on the device and host."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Literal

from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.topology import SWITCH_NODE_INDEX
from geartrain.perf.compute.host_work import host_resources_per_rank
from geartrain.perf.memory import TIGHT_MEMORY_FRACTION, gpu_memory_overhead
from geartrain.perf.step_cost import Cost

MemoryVerdict = Literal["fits", "tight", "does not fit"]


@dataclass(frozen=True)
class MemoryUsage:
    """The bytes that a rank needs and the bytes that it has, on its device or else on the host."""

    required: int
    capacity: int
    on_host: bool = False

    @property
    def location(self) -> str:
        """The kind of memory, as it is named in a sentence about the rank."""
        return "its share of the host" if self.on_host else "its device"


@dataclass(frozen=True, kw_only=True, slots=True)
class RankMemory:
    """Peak memory of one rank, in bytes.

    Attributes:
        rank, role: The rank and its role.
        kinds: Device memory by category.
        total: Sum of `kinds`, comparable to `torch.cuda.max_memory_allocated()`.
        overhead: What a GPU needs besides tensors: "allocator" (fragmentation), "CUDA context" and "NCCL buffers".
        cached: Freed memory that the allocator keeps as long as there is room.
        limit: Device capacity; None for a service on the switch, which has no device.
        host: Host memory by category.
        host_limit: This rank's share of host memory; None if unknown.
    """

    rank: int
    role: str
    kinds: Mapping[str, int]
    total: int
    limit: int | None
    overhead: Mapping[str, int] = field(default_factory=dict)
    cached: int = 0
    host: Mapping[str, int] = field(default_factory=dict)
    host_limit: int | None = None

    @property
    def required(self) -> int:
        """The minimum device memory, in bytes, that the rank needs: its tensors plus `overhead`."""
        return self.total + sum(self.overhead.values())

    @property
    def reserved(self) -> int:
        """The memory that the caching allocator holds, comparable to `torch.cuda.max_memory_reserved()`."""
        room = max(0, (self.limit or 0) - self.required)
        return self.total + self.overhead.get("allocator", 0) + min(self.cached, room)

    @property
    def fits(self) -> bool:
        """Whether the rank fits in both device and host memory, even if only tightly."""
        return self.shortage is None

    @property
    def verdict(self) -> MemoryVerdict:
        """Whether the rank fits in memory. It is "tight" if less than 8 % of the device stays free."""
        if not self.fits:
            return "does not fit"
        if self.limit and self.required > TIGHT_MEMORY_FRACTION * self.limit:
            return "tight"
        return "fits"

    @property
    def shortage(self) -> MemoryUsage | None:
        """The memory that the rank runs out of, or None if it fits."""
        on_host = sum(self.host.values())
        if self.host_limit is not None and on_host > self.host_limit:
            return MemoryUsage(on_host, self.host_limit, on_host=True)
        if self.limit is not None and self.required > self.limit:
            return MemoryUsage(self.required, self.limit)
        return None

    @property
    def limiting_usage(self) -> MemoryUsage:
        """The memory that the rank runs out of, or else that of its device."""
        return self.shortage or MemoryUsage(self.required, self.limit or 0)


def rank_memory(cost: Cost, placement: Placement) -> tuple[RankMemory, ...]:
    """Return the predicted peak memory of each worker, and of each server rank that `cost` has an estimate for.

    Analytical models give the highest peak of any worker, which is an upper bound for the others.
    """
    memory = [_build_rank_memory(rank, cost.memory, cost, placement) for rank in range(placement.num_workers)]
    for rank, kinds in enumerate(cost.services, start=placement.num_workers):
        memory.append(_build_rank_memory(rank, kinds, cost, placement))
    return tuple(memory)


def most_memory_constrained_rank(memory: Iterable[RankMemory]) -> RankMemory:
    """Return the rank that uses the largest fraction of its device memory."""
    return max(memory, key=lambda usage: usage.required / usage.limit if usage.limit else 0.0)


def _build_rank_memory(rank: int, kinds: Mapping[str, int], cost: Cost, placement: Placement) -> RankMemory:
    limit = None
    overhead = {}
    if placement.node(rank) != SWITCH_NODE_INDEX:  # a service on the switch has no device
        device = placement.device(rank)
        limit = device.memory
        num_groups = cost.num_process_groups if placement.num_workers > 1 else 0
        overhead = gpu_memory_overhead(device, kinds.get("activations", 0), num_groups)

    cached = 0
    host: Mapping[str, int] = {}
    host_limit = None
    if rank < placement.num_workers:
        if overhead:  # only GPUs have overhead, and only they have a caching allocator
            cached = cost.cached_memory
        host = cost.host
        if host:
            host_limit = host_resources_per_rank(placement, rank).memory
    return RankMemory(
        rank=rank,
        role=placement.role(rank),
        kinds=kinds,
        total=sum(kinds.values()),
        limit=limit,
        overhead=overhead,
        cached=cached,
        host=host,
        host_limit=host_limit,
    )
