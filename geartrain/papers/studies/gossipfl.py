"""Bandwidth of the slowest pair of workers under each of GossipFL's peer selection rules."""

from __future__ import annotations

from functools import cache
from typing import Literal

import numpy as np

from geartrain.perf.cluster import load_cluster
from geartrain.perf.cluster.spec import Matrix as MatrixTopology
from geartrain.strategies.decentralized.gossipfl.peer_selection import ExchangeTimeMatrix, PeerSelector, RankPairs

_NUM_NETWORKS_AND_STEPS = {"fast": (10, 60), "random": (100, 6), "ring": (600, 1)}
"""The numbers of (random networks, gossip steps per network) to average over, for each way of selecting peers."""


def slowest_pair_bandwidth(
    *,
    pairs: Literal["fast", "random", "ring"],
    workers: int = 14,
    links: Literal["drawn", "sites", "sites by half"] = "drawn",
    above: float = 3.0,
    back: int = 10,
) -> float:
    """Return the link bandwidth of the slowest pair of workers in a gossip step, averaged over steps.

    The result has the unit of the bandwidths that `links` selects.

    Args:
        pairs: "fast" for GossipFL's peer selection, "random" for any peers, or "ring" for adjacent workers.
        workers: Number of workers in random networks.
        links: "drawn" for symmetric bandwidths uniform in [0, 5]; "sites" for the preset sites-14 in MB/s, using each
            pair's slower direction; "sites by half" for the same, but selecting pairs only by the direction from the
            later site to the earlier.
        above: Bandwidth above which a pair counts as fast.
        back: The authors' time threshold: the number of steps, including the current one, for which a pairing counts.
    """
    draws, steps = _NUM_NETWORKS_AND_STEPS[pairs]
    slowest = []
    for seed in range(draws):
        bandwidths, selection_bandwidths = (
            _random_bandwidths(workers, seed)
            if links == "drawn"
            else _wide_area_bandwidth_matrices(by_half=links == "sites by half")
        )
        peers = PeerSelector(
            selection_bandwidths > above if pairs == "fast" else selection_bandwidths >= 0, window=back - 1, seed=seed
        )
        ring: RankPairs = tuple((worker - 1, worker) for worker in range(len(bandwidths)))
        slowest += [
            min(bandwidths[i, j] for i, j in (ring if pairs == "ring" else peers.pairs(k))) for k in range(steps)
        ]
    return float(np.mean(slowest))


def _random_bandwidths(workers: int, seed: int) -> tuple[ExchangeTimeMatrix, ExchangeTimeMatrix]:
    upper = np.triu(np.random.default_rng(seed).uniform(0, 5, (workers, workers)), 1)
    return upper + upper.T, upper + upper.T


@cache
def _wide_area_bandwidth_matrices(*, by_half: bool) -> tuple[ExchangeTimeMatrix, ExchangeTimeMatrix]:
    """Return the pairwise bandwidths, in MB/s, between the 14 locations of the `sites-14` cluster preset.

    The first matrix has each pair's slower direction. The second is used to select gossip peers: it is the same or,
    with `by_half`, has the direction from the higher index to the lower.
    """
    topology = load_cluster("sites-14").topology
    assert isinstance(topology, MatrixTopology), "sites are joined by links of their own"
    directed = np.array([[(rate or 0.0) / 1e6 for rate in row] for row in topology.bandwidth])
    lower = np.tril(directed)
    bandwidths = np.minimum(directed, directed.T)
    return bandwidths, lower + lower.T if by_half else bandwidths
