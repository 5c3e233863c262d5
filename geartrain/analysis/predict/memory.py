"""Predicted peak memory of each rank, and whether it fits on the device and host."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.topology import SWITCH_NODE_INDEX
from geartrain.perf.compute.offload import host_share
from geartrain.perf.step_cost import Cost


@dataclass(frozen=True, kw_only=True, slots=True)
class RankMemory:
    """Peak memory of one rank, in bytes.

    Attributes:
        rank, role: The rank and its role.
        kinds: Device memory by category.
        total: Sum of `kinds`.
        limit: Device capacity; None for a service on the switch, which has no device.
        fits: Whether the rank fits in both device and host memory.
        host: Host memory by category.
        host_limit: This rank's share of host memory; None if unknown.
    """

    rank: int
    role: str
    kinds: Mapping[str, int]
    total: int
    limit: int | None
    fits: bool
    host: Mapping[str, int] = field(default_factory=dict)
    host_limit: int | None = None

    @property
    def shortage(self) -> tuple[int, int, str] | None:
        """(bytes needed, bytes available, device or host) if the rank runs out of memory, else None."""
        on_host = sum(self.host.values())
        if self.host_limit is not None and on_host > self.host_limit:
            return on_host, self.host_limit, "its share of the host"
        return None if self.limit is None or self.total <= self.limit else (self.total, self.limit, "its device")


def rank_memory(cost: Cost, placement: Placement) -> tuple[RankMemory, ...]:
    """Return the predicted peak memory of each worker, and of each server rank that `cost` has an estimate for.

    Analytical models give the peak of the fullest worker, which is an upper bound for the others.
    """
    workers = [_build_rank_memory(rank, cost.memory, placement, cost.host) for rank in range(placement.num_workers)]
    services = [
        _build_rank_memory(placement.num_workers + index, kinds, placement) for index, kinds in enumerate(cost.services)
    ]
    return (*workers, *services)


def most_memory_constrained_rank(memory: Iterable[RankMemory]) -> RankMemory:
    """Return the rank that uses the largest fraction of its device memory."""
    return max(memory, key=lambda usage: usage.total / usage.limit if usage.limit else 0.0)


def _build_rank_memory(
    rank: int, kinds: Mapping[str, int], placement: Placement, host: Mapping[str, int] | None = None
) -> RankMemory:
    limit = None if placement.node(rank) == SWITCH_NODE_INDEX else placement.device(rank).memory
    total = sum(kinds.values())
    host_limit = host_share(placement, rank).memory if host else None
    return RankMemory(
        rank=rank,
        role=placement.role(rank),
        kinds=kinds,
        total=total,
        limit=limit,
        fits=(limit is None or total <= limit) and (not host or host_limit is None or sum(host.values()) <= host_limit),
        host=host or {},
        host_limit=host_limit,
    )
