"""The slowest wire over which two workers average in a step, for the ways in which GossipFL's code finds pairs."""

from __future__ import annotations

from functools import cache
from typing import Literal

import numpy as np

from geartrain.perf.cluster import load_cluster
from geartrain.perf.cluster.spec import Matrix as MatrixTopology
from geartrain.strategies.decentralized.gossipfl.peer_selection import Matrix, Pairs, Peers

_ROUNDS = {"fast": (10, 60), "random": (100, 6), "ring": (600, 1)}
"""Drawn networks, and steps on each."""


def slowest_rate(
    *,
    pairs: Literal["fast", "random", "ring"],
    workers: int = 14,
    links: Literal["drawn", "sites", "sites by half"] = "drawn",
    above: float = 3.0,
    back: int = 10,
) -> float:
    """Mean over the steps of the rate of the slowest pair, in the unit of the wires.

    Args:
        pairs: "fast": as `geartrain.strategies.decentralized.gossipfl.peer_selection` finds them; "random": any; "ring": each worker and the next one.
        workers: of drawn networks.
        wires: "drawn": evenly between 0 and 5, alike both ways; "sites": the preset sites-14 in MB/s, where a pair
            is as fast as its slower way; "sites by half": the same, but only the way from the later site to the earlier
            one says whether a pair is fast.
        above: pairs with a higher rate are fast.
        back: the authors' threshold of time: steps for which a meeting counts, that of today included.
    """
    draws, steps = _ROUNDS[pairs]
    slowest = []
    for seed in range(draws):
        rates, judged = _drawn(workers, seed) if links == "drawn" else _sites(by_half=links == "sites by half")
        peers = Peers(judged > above if pairs == "fast" else judged >= 0, window=back - 1, seed=seed)
        ring: Pairs = tuple((worker - 1, worker) for worker in range(len(rates)))
        slowest += [min(rates[i, j] for i, j in (ring if pairs == "ring" else peers.pairs(k))) for k in range(steps)]
    return float(np.mean(slowest))


def _drawn(workers: int, seed: int) -> tuple[Matrix, Matrix]:
    upper = np.triu(np.random.default_rng(seed).uniform(0, 5, (workers, workers)), 1)
    return upper + upper.T, upper + upper.T


@cache
def _sites(*, by_half: bool) -> tuple[Matrix, Matrix]:
    """What the rate of a pair is, and by what it is judged."""
    topology = load_cluster("sites-14").topology
    assert isinstance(topology, MatrixTopology), "sites are joined by links of their own"
    ways = np.array([[(rate or 0.0) / 1e6 for rate in row] for row in topology.bandwidth])
    lower = np.tril(ways)
    rates = np.minimum(ways, ways.T)
    return rates, lower + lower.T if by_half else rates
