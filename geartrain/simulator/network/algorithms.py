"""Collective algorithms as data: the bytes sent between ranks, and the critical path.

    T = latency_terms * alpha + critical_bytes / bandwidth + reduced_bytes * gamma

Each algorithm maps `CollectiveArgs` to an `AlgorithmCost`, from which `geartrain.simulator.network.collectives` builds
a plan.

Sources: the ring formulas follow the comparison of parameter server, peer-to-peer and ring by Alqahtani and Demirbas
(2019, arXiv 1909.02061). Binomial trees, pipelines, and recursive doubling and halving are textbook algorithms.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from geartrain.comm.collectives.topology import power_of_two_ranks

MessageSpec = tuple[int, int, int]
"""A message as `(sender, receiver, bytes)`."""

MessageRounds = tuple[list[list[MessageSpec]], int]
"""The messages in each round of a collective, and the number of initial rounds whose receivers reduce the data."""

PIPELINE_SEGMENT_SIZE = 128 << 10
"""Segment size in bytes of a pipelined broadcast or reduce (an assumption)."""


def shard_sizes(nbytes: int, num_ranks: int, element_size: int = 1) -> tuple[int, ...]:
    """Return each rank's shard size in bytes. Leftover elements go to the first ranks."""
    num_elements, rest = divmod(nbytes, element_size)
    if rest:
        raise ValueError(f"{nbytes} bytes is not a multiple of the element size, {element_size} bytes")
    base, extra = divmod(num_elements, num_ranks)
    return tuple((base + (rank < extra)) * element_size for rank in range(num_ranks))


@dataclass(frozen=True)
class CollectiveArgs:
    """The inputs of a collective algorithm.

    Attributes:
        num_ranks: Group size, at least 2.
        nbytes: Size in bytes, whose meaning depends on the collective type.
        element_size: Granularity of sharding, in bytes.
        root: Root rank, for collectives that have one.
    """

    num_ranks: int
    nbytes: int
    element_size: int
    root: int

    @property
    def shard_sizes(self) -> tuple[int, ...]:
        """The size of each rank's shard in bytes."""
        return shard_sizes(self.nbytes, self.num_ranks, self.element_size)

    def rank(self, position: int) -> int:
        """Return the rank at offset `position` from the root."""
        return (self.root + position) % self.num_ranks


@dataclass(frozen=True)
class AlgorithmCost:
    """The critical path and traffic of a collective algorithm.

    Attributes:
        latency_terms: Number of messages on the critical path.
        critical_path_bytes: Bytes sent on the critical path.
        reduced_bytes: Bytes reduced on the critical path.
        messages: Number of messages sent by each rank.
        rank_pair_bytes: `(sender, receiver, bytes)`, with one entry per pair of ranks.
        bytes_per_target: For all-to-all, instead of `rank_pair_bytes`: bytes each rank gets from every other.
    """

    latency_terms: int
    critical_path_bytes: int
    reduced_bytes: int
    messages: tuple[int, ...]
    rank_pair_bytes: tuple[MessageSpec, ...] = ()
    bytes_per_target: tuple[int, ...] = ()


# Rings. Shards are forwarded without pause, so the largest one sets the time.


def _ring_all_reduce(call: CollectiveArgs) -> AlgorithmCost:
    """Return the ring all-reduce cost. Rank r sends all shards but r + 1 to reduce, and all but r + 2 to gather."""
    n = call.num_ranks
    shards = call.shard_sizes
    sizes = [2 * call.nbytes - shards[(rank + 1) % n] - shards[(rank + 2) % n] for rank in range(n)]
    return _ring_cost(2 * (n - 1), max(shards), (n - 1) * max(shards), sizes)


def _ring_reduce_scatter(call: CollectiveArgs) -> AlgorithmCost:
    """Return the ring reduce-scatter cost. Rank r ends with shard r, the only one it never sends."""
    n = call.num_ranks
    shards = call.shard_sizes
    return _ring_cost(n - 1, max(shards), (n - 1) * max(shards), [call.nbytes - shard for shard in shards])


def _ring_all_gather(call: CollectiveArgs) -> AlgorithmCost:
    """Return the ring all-gather cost. Rank r starts with shard r and never sends shard r + 1."""
    n = call.num_ranks
    shards = call.shard_sizes
    return _ring_cost(n - 1, max(shards), 0, [call.nbytes - shards[(rank + 1) % n] for rank in range(n)])


def _ring_cost(num_steps: int, largest: int, reduced_bytes: int, sizes: Sequence[int]) -> AlgorithmCost:
    n = len(sizes)
    pairs = tuple((rank, (rank + 1) % n, size) for rank, size in enumerate(sizes))
    return AlgorithmCost(num_steps, num_steps * largest, reduced_bytes, (num_steps,) * n, pairs)


def _pipeline_broadcast(call: CollectiveArgs) -> AlgorithmCost:
    """Return the cost of a broadcast that pipelines segments along a chain of ranks."""
    n = call.num_ranks
    num_segments = max(1, -(-call.nbytes // PIPELINE_SEGMENT_SIZE))
    messages = [num_segments] * n
    messages[call.rank(n - 1)] = 0
    pairs = tuple((call.rank(position), call.rank(position + 1), call.nbytes) for position in range(n - 1))
    critical = (n - 2) * min(PIPELINE_SEGMENT_SIZE, call.nbytes) + call.nbytes
    return AlgorithmCost(n - 2 + num_segments, critical, 0, tuple(messages), pairs)


def _pipeline_reduce(call: CollectiveArgs) -> AlgorithmCost:
    """Return the cost of a pipelined reduce: the broadcast chain reversed, reducing at each hop."""
    broadcast = _pipeline_broadcast(call)
    messages = list(broadcast.messages)
    messages[call.root] = 0
    messages[call.rank(call.num_ranks - 1)] = broadcast.messages[call.root]
    pairs = tuple((target, source, size) for source, target, size in broadcast.rank_pair_bytes)
    return AlgorithmCost(
        broadcast.latency_terms, broadcast.critical_path_bytes, broadcast.critical_path_bytes, tuple(messages), pairs
    )


def _pairwise_all_to_all(call: CollectiveArgs) -> AlgorithmCost:
    """Return the all-to-all cost if rank r sends to r + s in step s, paced by the largest shard."""
    n = call.num_ranks
    shards = call.shard_sizes
    return AlgorithmCost(n - 1, (n - 1) * max(shards), 0, (n - 1,) * n, bytes_per_target=shards)


def _linear_all_to_all(call: CollectiveArgs) -> AlgorithmCost:
    """Return the cost of an all-to-all that sends all messages concurrently."""
    n = call.num_ranks
    shards = call.shard_sizes
    critical = max(call.nbytes - min(shards), (n - 1) * max(shards))
    return AlgorithmCost(1, critical, 0, (n - 1,) * n, bytes_per_target=shards)


# Algorithms in rounds: everything follows from the messages of each round.


def _cost_of_message_rounds(
    num_ranks: int, rounds: Sequence[Sequence[MessageSpec]], num_reducing: int = 0
) -> AlgorithmCost:
    """Return a collective's cost from its messages per round. Receivers reduce in the first `num_reducing` rounds."""
    pairs: dict[tuple[int, int], int] = {}
    messages = [0] * num_ranks
    critical = reduced = 0
    for number, messages_of_round in enumerate(rounds):
        out: dict[int, int] = {}
        into: dict[int, int] = {}
        for source, target, size in messages_of_round:
            messages[source] += 1
            pairs[source, target] = pairs.get((source, target), 0) + size
            out[source] = out.get(source, 0) + size
            into[target] = into.get(target, 0) + size
        critical += max(max(out.values()), max(into.values()))
        reduced += max(into.values()) if number < num_reducing else 0
    return AlgorithmCost(
        len(rounds), critical, reduced, tuple(messages), tuple((*pair, size) for pair, size in pairs.items())
    )


def _reverse_message_flow(rounds: Sequence[Sequence[MessageSpec]]) -> list[list[MessageSpec]]:
    return [[(target, source, size) for source, target, size in messages] for messages in reversed(rounds)]


def _binomial_tree_message_rounds(call: CollectiveArgs, size: Callable[[int, int], int]) -> list[list[MessageSpec]]:
    """Return the messages, round by round, that move data up a binomial tree to the root rank.

    The subtree of the ranks at offsets `position` to `end - 1` from the root sends `size(position, end)` bytes.
    """
    n = call.num_ranks
    rounds = []
    distance = 1
    while distance < n:
        senders = range(distance, n, 2 * distance)
        rounds.append(
            [
                (call.rank(index), call.rank(index - distance), size(index, min(index + distance, n)))
                for index in senders
            ]
        )
        distance *= 2
    return rounds


def _full_buffer_tree_rounds(call: CollectiveArgs) -> list[list[MessageSpec]]:
    return _binomial_tree_message_rounds(call, lambda position, end: call.nbytes)


def _sharded_tree_rounds(call: CollectiveArgs) -> list[list[MessageSpec]]:
    shards = call.shard_sizes
    offsets = [0]
    for position in range(call.num_ranks):
        offsets.append(offsets[-1] + shards[call.rank(position)])
    return _binomial_tree_message_rounds(call, lambda position, end: offsets[end] - offsets[position])


def _tree_all_reduce(call: CollectiveArgs) -> MessageRounds:
    rounds = _full_buffer_tree_rounds(call)
    return [*rounds, *_reverse_message_flow(rounds)], len(rounds)


def _tree_reduce(call: CollectiveArgs) -> MessageRounds:
    rounds = _full_buffer_tree_rounds(call)
    return rounds, len(rounds)


def _tree_broadcast(call: CollectiveArgs) -> MessageRounds:
    return _reverse_message_flow(_full_buffer_tree_rounds(call)), 0


def _tree_gather(call: CollectiveArgs) -> AlgorithmCost:
    return _cost_of_message_rounds(call.num_ranks, _sharded_tree_rounds(call))


def _tree_scatter(call: CollectiveArgs) -> AlgorithmCost:
    return _cost_of_message_rounds(call.num_ranks, _reverse_message_flow(_sharded_tree_rounds(call)))


def _messages_to_root(call: CollectiveArgs, sizes: Sequence[int]) -> list[list[MessageSpec]]:
    return [[(rank, call.root, size) for rank, size in enumerate(sizes) if rank != call.root]]


def _linear_reduce(call: CollectiveArgs) -> AlgorithmCost:
    return _cost_of_message_rounds(call.num_ranks, _messages_to_root(call, [call.nbytes] * call.num_ranks), 1)


def _linear_broadcast(call: CollectiveArgs) -> AlgorithmCost:
    return _cost_of_message_rounds(
        call.num_ranks, _reverse_message_flow(_messages_to_root(call, [call.nbytes] * call.num_ranks))
    )


def _linear_gather(call: CollectiveArgs) -> AlgorithmCost:
    return _cost_of_message_rounds(call.num_ranks, _messages_to_root(call, call.shard_sizes))


def _linear_scatter(call: CollectiveArgs) -> AlgorithmCost:
    return _cost_of_message_rounds(call.num_ranks, _reverse_message_flow(_messages_to_root(call, call.shard_sizes)))


def _dissemination_barrier(call: CollectiveArgs) -> AlgorithmCost:
    """Return the cost of a dissemination barrier: in round k, rank r notifies rank r + 2^k."""
    n = call.num_ranks
    distances = [1 << k for k in range((n - 1).bit_length())]
    return _cost_of_message_rounds(
        n, [[(rank, (rank + distance) % n, 0) for rank in range(n)] for distance in distances]
    )


# Recursive algorithms need a power of two, so each surplus rank sends its data to the next rank and waits.


def _add_surplus_rank_rounds(
    call: CollectiveArgs, extras: Sequence[int], rounds: list[list[MessageSpec]], num_reducing: int
) -> MessageRounds:
    """Extend a power-of-two all-reduce to the leftover ranks, which send their data first and get the result last."""
    if extras:
        fold = [(rank, rank + 1, call.nbytes) for rank in extras]
        rounds = [fold, *rounds, *_reverse_message_flow([fold])]
        num_reducing = num_reducing + 1
    return rounds, num_reducing


def _recursive_doubling(call: CollectiveArgs) -> MessageRounds:
    """Return the messages of an all-reduce in whose round k ranks at distance 2^k exchange their full buffers."""
    participants, extras = power_of_two_ranks(call.num_ranks)
    rounds = []
    distance = 1
    while distance < len(participants):
        rounds.append([(rank, participants[index ^ distance], call.nbytes) for index, rank in enumerate(participants)])
        distance *= 2
    return _add_surplus_rank_rounds(call, extras, rounds, len(rounds))


def _halving_doubling_all_reduce(call: CollectiveArgs) -> MessageRounds:
    """Return the rounds of a recursive-halving reduce-scatter and a recursive-doubling all-gather."""
    participants, extras = power_of_two_ranks(call.num_ranks)
    shards = shard_sizes(call.nbytes, len(participants), call.element_size)
    offsets = [0]
    for shard in shards:
        offsets.append(offsets[-1] + shard)
    halving = []
    distance = len(participants) // 2
    while distance:
        messages = []
        for index, rank in enumerate(participants):
            partner = index ^ distance
            first = partner - partner % distance  # the half that the partner keeps
            messages.append((rank, participants[partner], offsets[first + distance] - offsets[first]))
        halving.append(messages)
        distance //= 2
    return _add_surplus_rank_rounds(call, extras, [*halving, *_reverse_message_flow(halving)], len(halving))


MESSAGE_ROUND_BUILDERS: dict[str, dict[str, Callable[[CollectiveArgs], MessageRounds]]] = {
    "all_reduce": {
        "halving_doubling": _halving_doubling_all_reduce,
        "recursive_doubling": _recursive_doubling,
        "tree": _tree_all_reduce,
    },
    "broadcast": {"tree": _tree_broadcast},
    "reduce": {"tree": _tree_reduce},
}
"""Functions that list the messages in each round of a tree or recursive collective, by type and algorithm."""


def _cost_fn_from_rounds(kind: str, name: str) -> Callable[[CollectiveArgs], AlgorithmCost]:
    return lambda call: _cost_of_message_rounds(call.num_ranks, *MESSAGE_ROUND_BUILDERS[kind][name](call))


COLLECTIVE_COST_FNS: dict[str, dict[str, Callable[[CollectiveArgs], AlgorithmCost]]] = {
    "all_reduce": {
        "ring": _ring_all_reduce,
        "halving_doubling": _cost_fn_from_rounds("all_reduce", "halving_doubling"),
        "recursive_doubling": _cost_fn_from_rounds("all_reduce", "recursive_doubling"),
        "tree": _cost_fn_from_rounds("all_reduce", "tree"),
    },
    "reduce_scatter": {"ring": _ring_reduce_scatter},
    "all_gather": {"ring": _ring_all_gather},
    "broadcast": {
        "tree": _cost_fn_from_rounds("broadcast", "tree"),
        "pipeline": _pipeline_broadcast,
        "linear": _linear_broadcast,
    },
    "reduce": {"tree": _cost_fn_from_rounds("reduce", "tree"), "pipeline": _pipeline_reduce, "linear": _linear_reduce},
    "gather": {"linear": _linear_gather, "tree": _tree_gather},
    "scatter": {"linear": _linear_scatter, "tree": _tree_scatter},
    "all_to_all": {"pairwise": _pairwise_all_to_all, "linear": _linear_all_to_all},
    "barrier": {"dissemination": _dissemination_barrier},
}
"""Cost functions by collective type and algorithm name."""
