"""Neighbor-sampled training, and the observations of Lin et al. about its step time."""

from functools import cache

import numpy as np
import pytest
import torch

import geartrain as gt
from geartrain.common.errors import StrategyError
from geartrain.papers.gnn_characterization.experiment import T4_SERVER_TOML, mean_phases
from geartrain.papers.gnn_characterization.sampler import NeighborSampler
from geartrain.papers.shared.graph.networks import import_graph_library
from geartrain.papers.shared.graph_tasks import simulate_graph_steps
from geartrain.papers.shared.lab import Lab
from geartrain.simulator.cluster import parse_cluster
from tests.graphs import SIMULATED, assert_matches_plain_loop, random_graph, tiny_graph_task


def test_sampled_edges_are_distinct_edges_of_the_graph():
    graph = random_graph(200, 1000)["edge_index"].unique(dim=1)
    nodes, edges, _ = NeighborSampler(graph, 200, [4, 2]).sample(torch.tensor([5, 0, 199]), np.random.default_rng(0))
    assert nodes[:3].tolist() == [5, 0, 199] and len(nodes.unique()) == len(nodes)
    pairs = set(map(tuple, nodes[edges].T.tolist()))
    assert len(pairs) == edges.shape[1] and pairs <= set(map(tuple, graph.T.tolist()))
    limits = torch.zeros_like(nodes)
    limits[: edges[0, edges[1] < 3].max() + 1] = 2
    limits[:3] = 4
    expected = graph[1].bincount(minlength=200)[nodes].minimum(limits)
    assert torch.equal(edges[1].bincount(minlength=len(nodes)), expected)


def test_neighbors_are_sampled_uniformly():
    seeds = torch.arange(5, 4005)
    graph = torch.cartesian_prod(torch.arange(5), seeds).T
    nodes, edges, _ = NeighborSampler(graph, 4005, [2]).sample(seeds, np.random.default_rng(0))
    assert nodes[edges[0]].bincount().tolist() == pytest.approx([1600] * 5, rel=0.07)


@pytest.mark.parametrize("nodes", [300, 3], ids=["partial neighborhoods", "empty shards"])
@pytest.mark.parametrize("model", ["gcn", "sage", "gat"])
def test_unlimited_fanout_matches_full_batch_pyg(model, nodes):
    data = random_graph(nodes, 2 * nodes)
    data["train_mask"][12:] = False
    assert_matches_plain_loop(model, "neighbor_sampling:fanouts=999-999", 3, data)


def test_an_epoch_uses_each_training_node_once():
    loaders = [tiny_graph_task().batches(rank, 3, 13, 0) for rank in range(3)]
    epochs = [torch.cat([loader.take_seed_nodes()[0] for _ in range(3) for loader in loaders]) for _ in range(2)]
    train_nodes = random_graph()["train_mask"].nonzero().flatten()
    assert all(torch.equal(epoch.sort().values, train_nodes) for epoch in epochs) and not torch.equal(*epochs)


def test_model_deeper_than_the_fanouts_is_rejected():
    task = tiny_graph_task(lambda: import_graph_library().nn.GraphSAGE(6, 8, 3, 3, norm="batch_norm", aggr="max"))
    with pytest.raises(StrategyError, match="2 hop"):
        gt.NeighborSampling().check_task(task, 2)
    gt.NeighborSampling(fanouts="3-3-3").check_task(task, 2)


@pytest.mark.parametrize("sparse", [False, True])
def test_cache_does_not_change_results(sparse):
    data = random_graph()
    task = tiny_graph_task(data=data | {"x": data["x"].relu().to_sparse()} if sparse else data)
    strategies = [gt.NeighborSampling(fanouts="3-2", cache=fraction) for fraction in (0.0, 0.3, 1.0)]
    losses = [
        gt.train(task, strategy=strategy, steps=2, batch=5, **SIMULATED).quality.losses for strategy in strategies
    ]
    assert losses[0] == losses[1] == losses[2]


@cache
def timed_steps(workers=1, model="gcn", features=128, host=None, **options):
    task = tiny_graph_task(model, random_graph(5000, 60_000, features, torch.float32))
    toml = T4_SERVER_TOML.replace('total_link_bandwidth = "24 GB/s"', host) if host else T4_SERVER_TOML
    strategy = gt.NeighborSampling(**options)
    return simulate_graph_steps(Lab("short"), task, strategy, parse_cluster(toml), workers, batch_per_worker=128)


def phases(workers=1, **options):
    return mean_phases(timed_steps(workers, **options))


def speedup(workers, **options):
    return workers * phases(1, **options).total / phases(workers, **options).total


def test_cache_saves_the_bytes_of_its_hits():
    cached = timed_steps(1, cache=0.2)[0].values
    uncached = timed_steps(1)[0].values
    assert cached["cache_hit_rate"] > 0.2 and phases(cache=0.2).loading < phases().loading
    assert cached["feature_bytes"] == pytest.approx((1 - cached["cache_hit_rate"]) * uncached["feature_bytes"])


def test_three_observations():
    one = phases(1)
    two = phases(2)
    four = phases(4)
    assert all(step.loading > max(step.compute, step.all_reduce) for step in (one, two, four))
    assert one.all_reduce < two.all_reduce < four.all_reduce and one.wait < four.wait
    assert 1 > speedup(2) / 2 > speedup(4) / 4
    for smaller in (phases(features=8), phases(fanouts="3-3")):
        assert smaller.loading / smaller.total < one.loading / one.total


def test_shared_host_link_limits_the_speedup():
    slow = 'total_link_bandwidth = "10 MB/s"'
    ample = 'optimizer_bandwidth = "1000 TB/s"'
    assert speedup(4, host=slow) == pytest.approx(1, rel=0.15)
    alone = phases(1, host=ample)
    four = phases(4, host=ample)
    assert four.total - four.all_reduce == pytest.approx(alone.total, rel=0.15)
    assert phases(4, host=slow).compute == pytest.approx(four.compute)  # no loading is counted as compute
