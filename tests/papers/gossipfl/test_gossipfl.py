"""Tests of GossipFL and SAPS-PSGD (arXiv 2002.09692): averaging, traffic and peer selection."""

import networkx
import numpy as np
import pytest
import torch

from geartrain.comm.averaging.gossip_graphs import pairwise_mixing_matrix, squared_consensus_rate
from geartrain.papers.gossipfl.peer_selection import (
    PeerSelector,
    high_bandwidth_pairs,
    measure_exchange_times,
)
from geartrain.simulator.cluster import parse_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.simulator.step_cost import Traffic
from geartrain.strategies import parse
from tests.conformance.cases import real_engine
from tests.conformance.harness import StepRunner, run, sent_per_step
from tests.conformance.tasks import CurveFitTask
from tests.strategies.quadratic import Quadratic, history

FOUR = Quadratic(weights=(0.25,) * 4)
TWO_NODES = """
name = "two-nodes"
source = "chosen"
[[nodes]]
name = "node"
count = 2
devices_per_node = 2
device = { name = "d", memory = "16 GiB", memory_bandwidth = "300 GB/s", flops = { fp32 = "5 TFLOP/s" }, source = "-" }
[topology]
kind = "star"
link = { bandwidth = "10 Mbit/s", latency = "20 ms" }
intra_node = { bandwidth = "80 Gbit/s", latency = "3 us" }
"""


def test_two_dense_workers_equal_dpsgd_and_synchronous():
    late, dpsgd, result, ddp = (
        history(text, Quadratic(), 6).x[0]
        for text in ("gossipfl:density=1.0,order=combine_then_adapt", "dpsgd", "gossipfl:density=1.0", "ddp")
    )
    assert all(map(torch.equal, late, dpsgd))
    for actual, reference in zip(result, ddp, strict=True):
        torch.testing.assert_close(actual, reference, rtol=1e-13, atol=1e-13)


@pytest.mark.parametrize("order", ["adapt_then_combine", "combine_then_adapt"])
def test_mean_model_follows_mean_gradient(order):
    run = history(f"gossipfl:density=0.34,order={order}", FOUR, 8)
    for t in range(8):
        expected = run.mean(t) - FOUR.rate * run.mean_gradient(t)
        torch.testing.assert_close(run.mean(t + 1), expected, rtol=1e-13, atol=1e-13)
    assert all(torch.equal(end, run.end[0]) for end in run.end)


def test_all_pairs_average_the_same_indices():
    run = history("gossipfl:density=0.34", FOUR, 8)
    for t in range(1, 9):
        different = [len({float(x[t][index]) for x in run.x}) for index in range(3)]
        assert sorted(different) == [2, 4, 4]


def test_each_step_sends_one_sparse_message():
    record = run(SimulatedEngine(), StepRunner(parse("gossipfl:density=0.25"), CurveFitTask(), 4, 8), 4)
    assert sent_per_step(record, 4) == [Traffic(nbytes=4 * 44 // 4, messages=1)] * 4


@pytest.mark.parametrize("density", [1.0, 0.25])
def test_consensus_rate_matches_random_matchings(density):
    """A step shrinks the squared distance only in the exchanged coordinates."""
    peers = PeerSelector(np.ones((8, 8), dtype=bool), window=20, seed=0)
    draws = np.random.default_rng(0)
    x = draws.normal(size=(8, 64))
    left = []
    x -= x.mean(0)
    for step in range(300):
        indices = draws.permutation(64)[: int(density * 64)]
        mixed = x.copy()
        mixed[:, indices] = pairwise_mixing_matrix(peers.pairs(step), 8) @ x[:, indices]
        left.append(np.square(mixed).sum() / np.square(x).sum())
    expected = 1 - density + density * squared_consensus_rate(graph="matching", ranks=8)
    assert np.mean(left[10:]) == pytest.approx(expected, rel=0.03)


@pytest.mark.parametrize("size", [8, 7])
def test_pairs_are_matchings_that_connect_all_workers(size):
    peers = PeerSelector(high_bandwidth_pairs(1 / bandwidths(size, 0), 0.3), window=5, seed=1)
    steps = [peers.pairs(step) for step in range(60)]
    for pairs in steps:
        assert len(pairs) == size // 2 and len({worker for pair in pairs for worker in pair}) == 2 * len(pairs)
    for begin in range(6, 50):  # all pairs count as recent before
        graph = networkx.Graph([pair for pairs in steps[begin : begin + 9] for pair in pairs])
        assert len(graph) == size and networkx.is_connected(graph)


def bandwidths(size, seed):
    """Symmetric, between 0 and 5, as in the authors' simulation."""
    upper = np.triu(np.random.default_rng(seed).uniform(0.01, 5, (size, size)), 1)
    return upper + upper.T + np.diag([np.inf] * size)


@pytest.mark.parametrize(
    ("fast_above", "window", "networks", "steps", "expected"),
    [(0, 9, 100, 6, 0.66), (3, 2, 10, 60, 1.92), (3, 9, 10, 60, 3.29)],
)
def test_chosen_pairs_have_a_faster_slowest_link(fast_above, window, networks, steps, expected):
    """The expected means are from an independent simulation of the authors' rule, for fourteen workers."""
    slowest = []
    for seed in range(networks):
        upper = np.triu(np.random.default_rng(seed).uniform(0, 5, (14, 14)), 1)
        bandwidths = upper + upper.T
        peers = PeerSelector(bandwidths > fast_above, window=window, seed=seed)
        slowest += [min(bandwidths[pair] for pair in peers.pairs(step)) for step in range(steps)]
    assert np.mean(slowest) == pytest.approx(expected, rel=0.1)


@pytest.mark.extended
@pytest.mark.multi
def test_real_run_matches_simulation():
    """Two of them: the mean of three models at the end depends on the order in which a backend adds."""
    main = StepRunner(parse("gossipfl:density=0.5"), CurveFitTask(), 3, 8)
    real, simulated = (run(engine, main, 2).results for engine in (real_engine(), SimulatedEngine()))
    for actual, reference in zip(real, simulated, strict=True):
        assert all(map(torch.equal, actual["weights"], reference["weights"]))


def test_times_are_measured_between_all_pairs():
    def main(ctx):
        return measure_exchange_times(ctx, torch.zeros(1000))

    times = SimulatedEngine().run(main, parse_cluster(TWO_NODES), workers=4).results
    assert all(np.array_equal(one, times[0]) for one in times)
    inside = times[0][[0, 2], [1, 3]]
    between = times[0][[0, 0, 1, 1], [2, 3, 2, 3]]
    assert (inside < 1e-4).all() and (between >= 0.02).all()
