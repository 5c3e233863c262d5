"""Memory of each rank: what a closed form says of it, and whether its device has room for it."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace

from geartrain.perf.cluster.placement import Placement
from geartrain.perf.cluster.topology import SWITCH
from geartrain.perf.compute.hosts import host_share
from geartrain.perf.step_cost import Cost


@dataclass(frozen=True, kw_only=True)
class RankMemory:
    """The peak of one rank, in bytes.

    Attributes:
        rank, role: whose.
        kinds: what it consists of.
        total: their sum.
        limit: the memory of its device; None for a service at the switch, which has none.
        fits: there is room for it, also on the host.
        host: what it has in the memory of its host, by kind.
        host_limit: its share of that memory; None: unknown.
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
        """Bytes that are needed and that there are, and where, if they are too few."""
        on_host = sum(self.host.values())
        if self.host_limit is not None and on_host > self.host_limit:
            return on_host, self.host_limit, "its share of the host"
        return None if self.limit is None or self.total <= self.limit else (self.total, self.limit, "its device")


def rank_memory(cost: Cost, place: Placement) -> tuple[RankMemory, ...]:
    """The memory of every worker, and of every service that the closed form has counted.

    A closed form knows the worker that needs most: of the others, this is an upper bound.
    """
    workers = [_of(rank, cost.memory, place, cost.host) for rank in range(place.num_workers)]
    services = [_of(place.num_workers + index, kinds, place) for index, kinds in enumerate(cost.services)]
    return (*workers, *services)


def fullest(memory: Iterable[RankMemory]) -> RankMemory:
    """The rank that has least room left, as a share of what its device has."""
    return max(memory, key=lambda one: one.total / one.limit if one.limit else 0.0)


def _of(rank: int, kinds: Mapping[str, int], place: Placement, host: Mapping[str, int] | None = None) -> RankMemory:
    limit = None if place.node(rank) == SWITCH else place.device(rank).memory
    total = sum(kinds.values())
    room = host_share(place, rank).memory if host else None
    found = RankMemory(
        rank=rank,
        role=place.role(rank),
        kinds=kinds,
        total=total,
        limit=limit,
        fits=True,
        host=host or {},
        host_limit=room,
    )
    return replace(found, fits=found.shortage is None)
