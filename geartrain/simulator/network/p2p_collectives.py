"""Exact traffic and phases of the collectives implemented with sends and receives.

    time = sum over phases of count * (one round of concurrent messages + the reduction, if any)

Algorithm names and byte counts match `geartrain.simulator.network.collectives`. This module also specifies which
messages are concurrent, and counts no message for an empty shard. "hierarchical" exists only here, because plans do not
know which ranks share a node:

    fold            ranks beyond the size of the smallest node send their buffer to one of their node's first ranks
    reduce-scatter  a ring within each node: rank i ends with shard i of the node's sum
    all-reduce      for each i, a ring through the ranks that hold shard i, one per node
    all-gather      a ring within each node, after which the folded ranks receive the result

Sources: derived; the hierarchical scheme is the textbook one.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from geartrain.comm.collectives.topology import Hierarchy, build_hierarchy
from geartrain.common.errors import UnknownNameError
from geartrain.simulator.network.algorithms import MESSAGE_ROUND_BUILDERS, CollectiveArgs, MessageSpec, shard_sizes
from geartrain.simulator.network.collectives import plan_collective
from geartrain.simulator.step_cost import Traffic

P2P_ALGORITHMS: dict[str, tuple[str, ...]] = {
    "all_reduce": ("ring", "halving_doubling", "recursive_doubling", "tree", "hierarchical"),
    "reduce_scatter": ("ring",),
    "all_gather": ("ring",),
    "broadcast": ("tree",),
    "reduce": ("tree",),
}
"""The algorithms with a point-to-point implementation, by collective type."""

_RING_SKIPPED_OFFSETS = {"all_reduce": (1, 2), "reduce_scatter": (0,), "all_gather": (1,)}
"""For each ring phase, the offset from a rank's own index of the shard that it does not send."""


@dataclass(frozen=True)
class CollectivePhase:
    """Consecutive identical rounds of a collective.

    Attributes:
        messages: Concurrent messages of one round. Rings, whose shards may differ by one element, use the largest.
        count: Number of rounds.
        reduces: Whether received data is added to the local buffer.
    """

    messages: tuple[MessageSpec, ...]
    count: int = 1
    reduces: bool = False


def p2p_traffic(kind: str, algorithm: str, numel: int, element_size: int, nodes: Sequence[int]) -> tuple[Traffic, ...]:
    """Return the bytes and messages that each rank sends in one point-to-point collective.

    Args:
        kind, algorithm: An entry of `P2P_ALGORITHMS`.
        numel: Size in elements; see `geartrain.simulator.network.collectives` for its meaning per type.
        element_size: Bytes per element.
        nodes: Node index of each rank. Algorithms other than "hierarchical" use only its length.

    Example:
        >>> p2p_traffic("all_reduce", "halving_doubling", 100, 4, range(3))[0]
        Traffic(nbytes=400, messages=1)
    """
    _check_algorithm(kind, algorithm)
    nbytes = numel * element_size
    size = len(nodes)
    if algorithm == "hierarchical":
        return _hierarchical_traffic(nbytes, element_size, build_hierarchy(nodes))
    plan = plan_collective(kind, size, nbytes, element_size=element_size, algorithm=algorithm)
    if size == 1:
        messages: Sequence[int] = (0,)
    elif algorithm == "ring":
        nonempty = [shard > 0 for shard in shard_sizes(nbytes, size, element_size)]
        skipped = _RING_SKIPPED_OFFSETS[kind]
        messages = [
            len(skipped) * sum(nonempty) - sum(nonempty[(rank + k) % size] for k in skipped) for rank in range(size)
        ]
    else:
        rounds, _ = MESSAGE_ROUND_BUILDERS[kind][algorithm](CollectiveArgs(size, nbytes, element_size, root=0))
        counted = Counter(source for round_messages in rounds for source, _, sent in round_messages if sent)
        messages = [counted[rank] for rank in range(size)]
    return tuple(Traffic(nbytes=sent, messages=count) for sent, count in zip(plan.sent, messages, strict=True))


def p2p_phases(
    kind: str, algorithm: str, numel: int, element_size: int, nodes: Sequence[int]
) -> tuple[CollectivePhase, ...]:
    """Return a collective's rounds of concurrent messages, in order. See `p2p_traffic` for the arguments."""
    _check_algorithm(kind, algorithm)
    nbytes = numel * element_size
    size = len(nodes)
    if size == 1:
        return ()
    if algorithm == "hierarchical":
        return tuple(_hierarchical_phases(nbytes, element_size, build_hierarchy(nodes)))
    if algorithm == "ring":
        reducing = _ring_phase([range(size)], [shard_sizes(nbytes, size, element_size)[0]], reduces=True)
        forwarding = CollectivePhase(reducing.messages, reducing.count)
        return {"all_reduce": (reducing, forwarding), "reduce_scatter": (reducing,), "all_gather": (forwarding,)}[kind]
    rounds, num_reducing = MESSAGE_ROUND_BUILDERS[kind][algorithm](CollectiveArgs(size, nbytes, element_size, root=0))
    return tuple(
        CollectivePhase(tuple(round_messages), reduces=number < num_reducing)
        for number, round_messages in enumerate(rounds)
    )


def _check_algorithm(kind: str, algorithm: str) -> None:
    if kind not in P2P_ALGORITHMS:
        raise UnknownNameError("point-to-point collective", kind, P2P_ALGORITHMS)
    if algorithm not in P2P_ALGORITHMS[kind]:
        raise UnknownNameError(f"point-to-point {kind} algorithm", algorithm, P2P_ALGORITHMS[kind])


def _hierarchical_traffic(nbytes: int, element_size: int, ranks: Hierarchy) -> tuple[Traffic, ...]:
    """Return the per-rank traffic of a hierarchical all-reduce, summed over its phases."""
    sent = [Traffic() for node in ranks.nodes for _ in node]
    full_buffer = Traffic(nbytes=nbytes, messages=1) if nbytes else Traffic()
    for rank, receiver in ranks.surplus_rank_pairs():
        sent[rank] += full_buffer
        sent[receiver] += full_buffer
    intra_node = [
        p2p_traffic(kind, "ring", nbytes // element_size, element_size, range(ranks.min_ranks_per_node))
        for kind in ("reduce_scatter", "all_gather")
    ]
    for index, shard in enumerate(shard_sizes(nbytes, ranks.min_ranks_per_node, element_size)):
        inter_node = p2p_traffic("all_reduce", "ring", shard // element_size, element_size, range(len(ranks.nodes)))
        for node, between in zip(ranks.nodes, inter_node, strict=True):
            sent[node[index]] += intra_node[0][index] + between + intra_node[1][index]
    return tuple(sent)


def _hierarchical_phases(nbytes: int, element_size: int, ranks: Hierarchy) -> Iterator[CollectivePhase]:
    width = ranks.min_ranks_per_node
    num_nodes = len(ranks.nodes)
    parts = shard_sizes(nbytes, width, element_size)
    layers: dict[int, list[MessageSpec]] = {}
    for node in ranks.nodes:
        for index in range(width, len(node)):
            layers.setdefault(index // width, []).append((node[index], node[index % width], nbytes))
    yield from (CollectivePhase(tuple(messages), reduces=True) for messages in layers.values())
    intra_node = _ring_phase([node[:width] for node in ranks.nodes], [parts[0]] * num_nodes, reduces=True)
    columns = [[node[index] for node in ranks.nodes] for index in range(width)]
    inter_node = _ring_phase(columns, [shard_sizes(part, num_nodes, element_size)[0] for part in parts], reduces=True)
    yield from (
        intra_node,
        inter_node,
        CollectivePhase(inter_node.messages, inter_node.count),
        CollectivePhase(intra_node.messages, intra_node.count),
    )
    for messages in layers.values():
        yield CollectivePhase(tuple((target, source, size) for source, target, size in messages))


def _ring_phase(rings: Sequence[Sequence[int]], largest: Sequence[int], *, reduces: bool) -> CollectivePhase:
    """Return the message rounds of equally long rings that run concurrently, each sized by its largest shard."""
    messages = [
        (rank, ring[(index + 1) % len(ring)], shard)
        for ring, shard in zip(rings, largest, strict=True)
        for index, rank in enumerate(ring)
        if len(ring) > 1
    ]
    return CollectivePhase(tuple(messages), len(rings[0]) - 1, reduces)
