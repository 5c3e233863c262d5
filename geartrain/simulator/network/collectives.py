"""Analytical models of collectives: time, bytes, messages and link loads of each algorithm.

    T = latency_terms * alpha + critical_bytes / bandwidth + reduced_bytes * gamma

A `CollectivePlan` is plain data. The simulator runs its traffic as one fluid flow, the analytical models call `time`,
and the two agree. Byte counts are exact integers, even with unequal shards.

With n ranks, `nbytes` is the size of:

    all_reduce, reduce, broadcast   one rank's buffer
    reduce_scatter                  one rank's input, of which it keeps one of n shards
    all_gather                      one rank's output, to which it contributes one of n shards
    gather, scatter                 all n shards at the root
    all_to_all                      one rank's input: n shards, including its own
    barrier                         nothing

The thresholds in `choose_algorithm` are assumed, not measured. For sources, see
`geartrain.simulator.network.algorithms`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache

from geartrain.common.errors import UnknownNameError
from geartrain.simulator.network.algorithms import COLLECTIVE_COST_FNS, AlgorithmCost, CollectiveArgs, MessageSpec

_RECURSIVE_DOUBLING_MAX_BYTES = 16 << 10  # largest all-reduce by recursive doubling (lowest latency)
_HALVING_DOUBLING_MAX_BYTES = 1 << 20  # largest all-reduce by halving-doubling (low latency, few bytes)
_TREE_MAX_BYTES = 128 << 10  # largest broadcast, reduce, gather or scatter that uses a tree
_LINEAR_ALL_TO_ALL_MAX_BYTES = 32 << 10  # largest all-to-all shard for which all messages are sent at once


@dataclass(frozen=True, kw_only=True)
class CollectivePlan:
    """The critical path and traffic of one collective under one algorithm.

    Attributes:
        kind, algorithm, num_ranks, nbytes: Arguments of `plan_collective`.
        latency_terms: Number of messages on the critical path.
        critical_path_bytes: Bytes sent on the critical path.
        reduced_bytes: Bytes reduced on the critical path.
        sent, received: Bytes per rank.
        messages: Number of messages sent by each rank.
        rank_pair_bytes: `(sender, receiver, bytes)` per pair of ranks. Empty if `bytes_per_target` is set.
        bytes_per_target: For all-to-all, the bytes that rank j receives from every other rank. This avoids storing n (n
            - 1) pairs.
    """

    kind: str
    algorithm: str
    num_ranks: int
    nbytes: int
    latency_terms: int
    critical_path_bytes: int
    reduced_bytes: int
    sent: tuple[int, ...]
    received: tuple[int, ...]
    messages: tuple[int, ...]
    rank_pair_bytes: tuple[MessageSpec, ...] = ()
    bytes_per_target: tuple[int, ...] = ()

    @property
    def busiest_rank_bytes(self) -> int:
        """Bytes through the busiest rank, in its busier direction."""
        return max(max(self.sent), max(self.received))

    def traffic(self) -> Iterator[MessageSpec]:
        """Yield `(sender, receiver, bytes)` once per communicating pair. The byte count may be zero."""
        yield from self.rank_pair_bytes
        for target, nbytes in enumerate(self.bytes_per_target):
            for source in range(self.num_ranks):
                if source != target:
                    yield source, target, nbytes

    def link_bytes(self, route: Callable[[int, int], Sequence[int]]) -> dict[int, int]:
        """Return the bytes that the collective sends over each network link, in order of first use.

        `route` maps a sender and a receiver to link indices. An all-to-all calls it for every ordered pair of ranks.
        """
        loads: dict[int, int] = {}
        for source, target, nbytes in self.traffic():
            if nbytes:
                for link in route(source, target):
                    loads[link] = loads.get(link, 0) + nbytes
        return loads

    def time(self, alpha: float, bandwidth: float, gamma: float = 0.0) -> float:
        """Return the collective's duration in seconds without competing traffic.

        Args:
            alpha: Latency per message in seconds.
            bandwidth: Bytes per second of each rank's link, per direction.
            gamma: Seconds to reduce one byte.
        """
        return self.fixed_time(alpha, bandwidth, gamma) + self.busiest_rank_bytes / bandwidth

    def fixed_time(self, alpha: float, bandwidth: float, gamma: float = 0.0) -> float:
        """Return the part of a collective's time that contention does not affect: all but its busiest link's transfer.

        It covers latency, reduction and critical-path transfers on other links, as in a tree that reduces before it
        broadcasts.
        """
        waiting = self.critical_path_bytes - self.busiest_rank_bytes
        return self.latency_terms * alpha + waiting / bandwidth + self.reduced_bytes * gamma


def plan_collective(
    kind: str,
    num_ranks: int,
    nbytes: int,
    *,
    element_size: int = 1,
    root: int = 0,
    algorithm: str | None = None,
) -> CollectivePlan:
    """Return the per-rank traffic and critical path of a collective, from which its time follows. Cached.

    Args:
        kind: Collective type, a key of `COLLECTIVE_COST_FNS`.
        num_ranks: Group size.
        nbytes: Size in bytes (see the module docstring); a multiple of `element_size`.
        element_size: Granularity of sharding, in bytes.
        root: Root rank, for collectives that have one.
        algorithm: Algorithm name, or None to select by size.

    Example:
        >>> plan = plan_collective("all_reduce", 4, 40, element_size=4, algorithm="ring")
        >>> plan.latency_terms, plan.sent, sum(plan.sent)
        (6, (60, 64, 60, 56), 240)
    """
    return _build_plan(
        kind, choose_algorithm(kind, num_ranks, nbytes, algorithm), num_ranks, nbytes, element_size, root
    )


def choose_algorithm(kind: str, num_ranks: int, nbytes: int, algorithm: str | None = None) -> str:
    """Choose a collective algorithm, unless given: low-latency for small messages, bandwidth-efficient for large."""
    if kind not in COLLECTIVE_COST_FNS:
        raise UnknownNameError("collective", kind, COLLECTIVE_COST_FNS)
    if algorithm is not None:
        if algorithm not in COLLECTIVE_COST_FNS[kind]:
            raise UnknownNameError(f"algorithm of {kind}", algorithm, COLLECTIVE_COST_FNS[kind])
        return algorithm
    if kind == "all_reduce":
        if nbytes <= _RECURSIVE_DOUBLING_MAX_BYTES:
            return "recursive_doubling"
        return "halving_doubling" if nbytes <= _HALVING_DOUBLING_MAX_BYTES else "ring"
    if kind in ("broadcast", "reduce"):
        return "tree" if nbytes <= _TREE_MAX_BYTES or num_ranks <= 2 else "pipeline"
    if kind in ("gather", "scatter"):
        return "tree" if nbytes <= _TREE_MAX_BYTES else "linear"
    if kind == "all_to_all":
        return "linear" if nbytes <= _LINEAR_ALL_TO_ALL_MAX_BYTES * num_ranks else "pairwise"
    return next(iter(COLLECTIVE_COST_FNS[kind]))


@lru_cache(maxsize=4096)
def _build_plan(kind: str, algorithm: str, num_ranks: int, nbytes: int, element_size: int, root: int) -> CollectivePlan:
    if num_ranks < 1 or not 0 <= root < num_ranks or nbytes < 0 or element_size < 1:
        arguments = f"{num_ranks} ranks, root {root}, {nbytes} bytes, elements of {element_size}"
        raise ValueError(
            f"invalid arguments for {kind}: {arguments}; sizes must be positive and the root must be one of the ranks"
        )
    if num_ranks == 1:
        cost = AlgorithmCost(0, 0, 0, (0,))
    else:
        cost = COLLECTIVE_COST_FNS[kind][algorithm](CollectiveArgs(num_ranks, nbytes, element_size, root))
    sent = [0] * num_ranks
    received = [0] * num_ranks
    for source, target, size in cost.rank_pair_bytes:
        sent[source] += size
        received[target] += size
    if cost.bytes_per_target:
        sent = [sum(cost.bytes_per_target) - shard for shard in cost.bytes_per_target]
        received = [(num_ranks - 1) * shard for shard in cost.bytes_per_target]
    return CollectivePlan(
        kind=kind,
        algorithm=algorithm,
        num_ranks=num_ranks,
        nbytes=nbytes,
        latency_terms=cost.latency_terms,
        critical_path_bytes=cost.critical_path_bytes,
        reduced_bytes=cost.reduced_bytes,
        sent=tuple(sent),
        received=tuple(received),
        messages=cost.messages,
        rank_pair_bytes=cost.rank_pair_bytes,
        bytes_per_target=cost.bytes_per_target,
    )
