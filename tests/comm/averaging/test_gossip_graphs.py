"""Tests of gossip graphs, mixing matrices and consensus rates."""

import numpy as np
import pytest

from geartrain.comm.averaging import gossip_graphs

GRAPHS = ("ring", "random_ring", "exponential", "uniform")


def test_spectral_gaps_match_known_values():
    gaps = {8: 0.1953, 16: 0.0507, 32: 0.01281, 64: 0.003210, 128: 0.000803}
    for ranks, gap in gaps.items():
        assert gossip_graphs.graph_spectral_gap(graph="ring", ranks=ranks) == pytest.approx(gap, rel=1e-3)
    for ranks, rate in {16: 0.2889, 64: 0.3228, 128: 0.3281}.items():
        assert gossip_graphs.squared_consensus_rate(graph="random_ring", ranks=ranks) == pytest.approx(rate, rel=1e-3)
    for ranks in (8, 64):
        pair, matching = (gossip_graphs.squared_consensus_rate(graph=g, ranks=ranks) for g in ("pair", "matching"))
        assert pair == pytest.approx(1 - 1 / (ranks - 1))
        assert matching == pytest.approx(0.5 - 1 / (2 * (ranks - 1)))
    assert gossip_graphs.graph_spectral_gap(graph="exponential", ranks=64) == pytest.approx(
        2 / (1 + 6)
    )  # 2/(1 + log2 n), derived


@pytest.mark.parametrize("graph", GRAPHS)
@pytest.mark.parametrize("size", [1, 2, 3, 7, 8])
def test_matrices_are_doubly_stochastic_and_sends_match_receives(graph, size):
    received = gossip_graphs.in_neighbors(graph, size, 5, 3)
    matrix = gossip_graphs.mixing_matrix(received)
    np.testing.assert_allclose([matrix.sum(0), matrix.sum(1)], np.ones((2, size)))
    assert (matrix >= 0).all() and all(worker not in peers for worker, peers in enumerate(received))
    sent = gossip_graphs.out_neighbors(received)
    assert {(j, i) for i, peers in enumerate(received) for j in peers} == {
        (i, j) for i, peers in enumerate(sent) for j in peers
    }


@pytest.mark.parametrize("graph", ["ring", "random", "exponential"])
@pytest.mark.parametrize("size", range(1, 12))
def test_roles_are_bipartite_and_cover_all_workers(graph, size):
    candidates = gossip_graphs.bipartite_gossip_peers(graph, size)
    active = {i for i in range(size) if candidates[i]}
    passive = {j for peers in candidates for j in peers}
    assert not active & passive
    assert size == 1 or active | passive == set(range(size))


def test_exponential_pair_graph_is_sparse_with_gap_near_random_graph():
    assert gossip_graphs.bipartite_gossip_peers("exponential", 32)[4] == (3, 5, 1, 7, 31, 9, 27, 13, 19, 21)
    assert gossip_graphs.bipartite_gossip_peers("exponential", 7) == (
        (1, 3, 5),
        (),
        (1, 3, 5),
        (),
        (3, 5, 1),
        (),
        (5, 3, 1),
    )
    gaps = {
        graph: gossip_graphs.spectral_gap(gossip_graphs.expected_pairwise_mixing_matrix(graph, 64))
        for graph in ("random", "exponential", "ring")
    }
    assert gaps["random"] == pytest.approx(1 / 64)
    assert gaps["exponential"] > 0.6 * gaps["random"] > 100 * gaps["ring"]
