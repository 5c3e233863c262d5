"""Gossip graphs of decentralized strategies, their mixing matrices and their consensus rates.

In one gossip step, each of the n workers averages its model with those that it receives:

    X <- X T       X = [x_1 ... x_n], and T is doubly stochastic
    T_ji = 1 / (1 + number of workers that i receives from)   if j = i or i receives from j, and 0 otherwise

    ring          i receives from i - 1 and i + 1
    random_ring   a ring whose order is shuffled in every step, in the same way on all workers
    exponential   i receives from i - 1, i - 2, i - 4, ..., i - 2^k with 2^k < n; T is circulant but not symmetric
    uniform       every worker receives from all others

The consensus distance is the mean of ||x_i - mean x|| over the workers. Without gradients, each step multiplies its
square by at most this *contraction*:

    fixed graphs      s^2, for the second largest singular value s of T; |lambda_2|^2 if T is symmetric or circulant
    shuffled graphs   (||T||_F^2 - 1) / (n - 1) in expectation, as E[T T'] has one eigenvalue besides that of the mean

The spectral gap is 1 - |lambda_2| of T, or of E[T] if T is random.

Random draws depend only on the seed and the step, so there is no state to save.

Source: the formulas are derived here. The ring with weights 1/3 and the random ring follow Lian et al. 2017 (arXiv
1705.09056) and Zhang et al. 2020 (arXiv 2002.01119). The exponential graph is standard; its pairwise variant uses the
odd hops of facebookresearch/stochastic_gradient_push.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import cache
from typing import Any, Literal

import numpy as np

from geartrain.common.errors import StrategyError, UnknownNameError

GossipGraphName = Literal["ring", "random_ring", "exponential", "uniform"]
PairwiseGossipGraphName = Literal["random", "ring", "exponential"]
MixingMatrix = np.ndarray[Any, np.dtype[np.float64]]
NeighborLists = tuple[tuple[int, ...], ...]
"""The neighbors of each worker in a gossip graph, in a fixed order."""

MAX_GRAPH_SIZE = 2048
"""Largest gossip graph to analyze. Chosen because larger ones take minutes."""

_RING_RNG_STREAM = 1
_PARTNER_RNG_STREAM = 2
_MATCHING_RNG_STREAM = 3


def ring_neighbors(order: Sequence[int]) -> NeighborLists:
    """Return each worker's distinct neighbors on a ring arranged in `order`.

    Example:
        >>> ring_neighbors([0, 2, 1, 3])
        ((3, 2), (2, 3), (0, 1), (1, 0))
    """
    size = len(order)
    neighbors: list[tuple[int, ...]] = [()] * size
    for position, worker in enumerate(order):
        left = order[position - 1]
        right = order[(position + 1) % size]
        if size == 2:
            neighbors[worker] = (left,)
        elif size > 2:
            neighbors[worker] = (left, right)
    return tuple(neighbors)


def seeded_permutation(size: int, seed: int, step: int) -> tuple[int, ...]:
    """Return a permutation of `range(size)` determined by `seed` and `step`."""
    return tuple(np.random.default_rng([_RING_RNG_STREAM, seed, step]).permutation(size).tolist())


def in_neighbors(graph: GossipGraphName, size: int, seed: int = 0, step: int = 0) -> NeighborLists:
    """Return the ranks each worker receives from. Only `random_ring` uses `seed` and `step`."""
    neighbors = []
    match graph:
        case "ring":
            return ring_neighbors(range(size))
        case "random_ring":
            return ring_neighbors(seeded_permutation(size, seed, step))
        case "exponential":
            hops = [1 << k for k in range((size - 1).bit_length())]
            for worker in range(size):
                neighbors.append(tuple((worker - hop) % size for hop in hops))
            return tuple(neighbors)
        case "uniform":
            for worker in range(size):
                neighbors.append(tuple(other for other in range(size) if other != worker))
            return tuple(neighbors)
    raise UnknownNameError("mixing graph", graph, ("ring", "random_ring", "exponential", "uniform"))


def out_neighbors(neighbors: NeighborLists) -> NeighborLists:
    """Return the ranks each worker sends to, in rank order, given the ranks each receives from."""
    receivers: list[list[int]] = [[] for _ in neighbors]
    for receiver, senders in enumerate(neighbors):
        for sender in senders:
            receivers[sender].append(receiver)
    return tuple(tuple(ranks) for ranks in receivers)


def mixing_matrix(neighbors: NeighborLists) -> MixingMatrix:
    """Return the `(n, n)` mixing matrix, whose column i holds the averaging weights of worker i."""
    matrix = np.zeros((len(neighbors), len(neighbors)))
    for worker, peers in enumerate(neighbors):
        matrix[[worker, *peers], worker] = 1 / (len(peers) + 1)
    return matrix


# AD-PSGD: pairs


def bipartite_gossip_peers(graph: PairwiseGossipGraphName, size: int) -> NeighborLists:
    """For asynchronous gossip, return the peers that each worker may contact; `()` for workers that only respond.

    Even ranks are active and odd ranks passive, which prevents deadlock. Hops are therefore odd, in both directions: 1
    on a ring, and 1, 3, 5, 9, ..., 1 + 2^k < n on the exponential graph. With an odd worker count, the first and last
    are both active and hops that wrap around are omitted.

    Example:
        >>> bipartite_gossip_peers("exponential", 12)[0]
        (11, 1, 9, 3, 7, 5)
    """
    hops = [1]
    if graph == "exponential":
        hops += [1 + (1 << k) for k in range(1, (size - 2).bit_length())]

    neighbors: list[tuple[int, ...]] = [()] * size
    for worker in range(0, size, 2):
        if graph == "random":
            neighbors[worker] = tuple(range(1, size, 2))
            continue
        peers = []
        for hop in hops:
            for peer in ((worker - hop) % size, (worker + hop) % size):
                is_passive = peer % 2 == 1
                if is_passive and peer not in peers:
                    peers.append(peer)
        neighbors[worker] = tuple(peers)
    return tuple(neighbors)


def sample_gossip_peer(candidates: Sequence[int], seed: int, worker: int, count: int) -> int:
    """Pick the peer for `worker`'s `count`-th gossip exchange, uniformly from `candidates` and reproducibly."""
    rng = np.random.default_rng([_PARTNER_RNG_STREAM, seed, worker, count])
    return candidates[int(rng.integers(len(candidates)))]


def random_matching(size: int, seed: int, step: int) -> tuple[tuple[int, int], ...]:
    """Return random disjoint pairs of `size` workers. If `size` is odd, one worker is left out."""
    order = np.random.default_rng([_MATCHING_RNG_STREAM, seed, step]).permutation(size).tolist()
    return tuple(zip(order[0 : size - 1 : 2], order[1::2], strict=True))


def pairwise_mixing_matrix(pairs: Sequence[tuple[int, int]], size: int) -> MixingMatrix:
    """Return the mixing matrix for averaging within `pairs`. Unpaired workers keep their model."""
    matrix = np.eye(size)
    for i, j in pairs:
        matrix[np.ix_((i, j), (i, j))] = 0.5
    return matrix


@cache
def expected_pairwise_mixing_matrix(graph: PairwiseGossipGraphName, size: int) -> MixingMatrix:
    """Return the mean mixing matrix of one AD-PSGD exchange, in which a random worker and neighbor average models."""
    candidates = bipartite_gossip_peers(graph, _check_graph_size(size))
    active = [worker for worker in range(size) if candidates[worker]]
    expected = np.eye(size)
    for worker in active:
        others = list(candidates[worker])
        # Each pair is drawn with probability 1 / (active workers * candidates), and moves half of either model.
        weight = 0.5 / (len(active) * len(candidates[worker]))
        expected[worker, others] += weight
        expected[others, worker] += weight
        expected[others, others] -= weight
        expected[worker, worker] -= weight * len(others)
    expected.setflags(write=False)  # The cached matrix is shared by all callers.
    return expected


# Consensus rates


def spectral_gap(matrix: MixingMatrix) -> float:
    """Return a symmetric matrix's spectral gap: 1 minus its second largest eigenvalue magnitude; 1 for one worker."""
    magnitudes = np.sort(np.abs(np.linalg.eigvalsh(matrix)))
    if len(magnitudes) <= 1:
        return 1.0
    return float(1 - magnitudes[-2])


def second_eigenvalue_magnitude(graph: GossipGraphName, ranks: int) -> float:
    """Return the second largest eigenvalue magnitude of a fixed gossip graph's mixing matrix.

    The matrix is circulant, so its eigenvalues are the FFT of one column.
    """
    column = np.zeros(ranks)
    peers = in_neighbors(graph, ranks)[0]
    column[[0, *peers]] = 1 / (len(peers) + 1)
    magnitudes = np.abs(np.fft.fft(column))
    return float(np.max(magnitudes[1:], initial=0.0))  # Entry 0 is the largest eigenvalue, which is 1.


def shuffled_graph_consensus_rate(matrix: MixingMatrix) -> float:
    """Return the expected shrink factor of the squared distance between models under randomly permuted gossip."""
    size = len(matrix)
    if size <= 1:
        return 0.0
    return max(0.0, float((np.sum(matrix**2) - 1) / (size - 1)))


def graph_spectral_gap(*, graph: GossipGraphName, ranks: int) -> float:
    """Return the spectral gap of a graph's mixing matrix, or of its expectation for a random ring.

    Example:
        >>> tuple(round(graph_spectral_gap(graph=graph, ranks=16), 4) for graph in ("ring", "exponential"))
        (0.0507, 0.4)
    """
    size = _check_graph_size(ranks)
    if graph != "random_ring":
        return 1 - second_eigenvalue_magnitude(graph, size)
    if size == 1:
        return 1.0
    # Shuffling keeps the trace. E[T] has the eigenvalue 1 once, and its other n - 1 eigenvalues are equal.
    matrix = mixing_matrix(in_neighbors(graph, size))
    eigenvalue = (np.trace(matrix) - 1) / (size - 1)
    return 1 - abs(float(eigenvalue))


def squared_consensus_rate(*, graph: GossipGraphName | Literal["matching", "pair"], ranks: int) -> float:
    """Return the factor by which one gossip step scales the squared distance of the models from their average.

    This is an upper bound for fixed graphs and an expectation for random ones.

    Args:
        graph: A graph name, "matching" for a random perfect matching, or "pair" for one random pair.
        ranks: Number of workers.

    Example:
        >>> round(squared_consensus_rate(graph="random_ring", ranks=16), 4)
        0.2889
    """
    size = _check_graph_size(ranks)
    match graph:
        case "random_ring":
            return shuffled_graph_consensus_rate(mixing_matrix(ring_neighbors(range(size))))
        case "matching":
            return shuffled_graph_consensus_rate(pairwise_mixing_matrix(random_matching(size, 0, 0), size))
        case "pair":
            pairs = [(0, 1)] if size > 1 else []
            return shuffled_graph_consensus_rate(pairwise_mixing_matrix(pairs, size))
        case _:
            return second_eigenvalue_magnitude(graph, size) ** 2


def describe_consensus_speed(graph: GossipGraphName, size: int) -> str:
    """Describe for the user how quickly gossip on `graph` makes the models of `size` workers agree."""
    contraction = squared_consensus_rate(graph=graph, ranks=size)
    qualifier = "on average" if graph == "random_ring" else "at most"
    if contraction < 1e-12:
        rounds = "1 step"
    else:
        rounds = f"{math.log(0.01) / math.log(contraction):.1f} steps"
    return (
        f"spectral gap {graph_spectral_gap(graph=graph, ranks=size):.4g} for {size} replica group(s) on {graph}: "
        f"a step leaves {qualifier} {contraction:.4g} of the squared consensus distance; 1% remains after {rounds}"
    )


def _check_graph_size(ranks: int) -> int:
    if ranks < 1:
        raise StrategyError(f"a mixing graph needs at least 1 worker, got {ranks}")
    if ranks > MAX_GRAPH_SIZE:
        raise StrategyError(
            f"a mixing graph of {ranks:,} workers is too large for a dense matrix; "
            f"use {MAX_GRAPH_SIZE:,} or fewer, or hierarchical=true, which groups the workers of a node"
        )
    return ranks
