"""The cache-blocked aggregation against a dense adjacency matrix, and its cost against hand-computed values."""

from types import SimpleNamespace

import pytest
import torch

from geartrain.common.compute_accounting import redirect_op_costs_to
from geartrain.papers.distgnn import cache_blocking
from geartrain.papers.distgnn.cache_blocking import BlockedSum, count_blocks
from geartrain.papers.shared.cpu_clusters import CPU_CORE, xeon_machines
from geartrain.simulator.cluster.device import load_device
from tests import graphs
from tests.graphs import assert_matches_plain_loop, random_graph

NODES = 41  # no multiple of the blocks or the tiles
EDGES = NODES * 32 * 3  # enough for three blocks


@pytest.fixture
def splits(monkeypatch):
    """Shrink the cache and the tiles to the size of a tiny graph, and collect the block counts that are used."""
    monkeypatch.setattr(cache_blocking, "_CORE_CACHE_BYTES", 64)
    monkeypatch.setattr(cache_blocking, "_TARGETS_PER_TILE", 13)
    counts = []
    split = BlockedSum._split_into_tiles

    def recording_split(self, num_blocks):
        counts.append(num_blocks)
        return split(self, num_blocks)

    monkeypatch.setattr(BlockedSum, "_split_into_tiles", recording_split)
    return counts


@pytest.mark.parametrize(
    ("nodes", "edges_per_node", "row_bytes", "expected"),
    [
        (2**14, 640, 256, 4),  # 4 MiB of features
        (2**12, 640, 256, 1),  # they fit in a core's cache
        (2**18, 640, 256, 20),  # each block keeps 32 edges of a target
        (2**18, 63, 256, 1),
        (2**18, 64, 256, 2),
        (2**19, 64, 256, 1),  # a block of 64 MiB would fit in no cache
    ],
)
def test_number_of_blocks(nodes, edges_per_node, row_bytes, expected):
    assert count_blocks(nodes, nodes * edges_per_node, row_bytes) == expected


@pytest.mark.parametrize("is_weighted", [False, True])
def test_sums_and_gradients_match_a_dense_matrix(is_weighted, splits):
    graph = random_graph(NODES, EDGES)  # its last tile has only isolated nodes
    source, target = graph["edge_index"]
    weights = torch.linspace(-1, 2, EDGES, dtype=torch.float64) if is_weighted else None
    adjacency = torch.zeros(NODES, NODES, dtype=torch.float64)
    for edge, (row, column) in enumerate(zip(target.tolist(), source.tolist(), strict=True)):
        adjacency[row, column] += weights[edge] if is_weighted else 1
    features = graph["x"].requires_grad_()
    sums_gradient = features.detach().cos()

    sums = BlockedSum(graph["edge_index"], NODES, weights)(features)
    sums.backward(sums_gradient)

    assert splits == [3, 3]  # forward and backward
    torch.testing.assert_close(sums, adjacency @ features)
    torch.testing.assert_close(features.grad, adjacency.T @ sums_gradient)


def test_each_block_of_sources_is_read_once(splits):
    neighbor_sum = BlockedSum(random_graph(NODES, EDGES)["edge_index"], NODES)
    tiles = neighbor_sum._split_into_tiles(3)
    blocks = torch.cat([edges.sources for _, edges in tiles]) // 14
    assert blocks.tolist() == sorted(blocks.tolist())
    assert len(blocks) == EDGES


@pytest.mark.parametrize(("span", "expected"), [(1, []), (2, [3])])
def test_neighbors_within_the_cache_need_no_blocks(span, expected, splits):
    target = torch.arange(EDGES) % NODES
    BlockedSum(torch.stack([(target + span) % NODES, target]), NODES)(torch.ones(NODES, 12))  # rows of 48 bytes
    assert splits == expected


def test_only_a_simulated_cpu_is_charged_for_blocks(splits):
    graph = random_graph(NODES, EDGES, features=6, dtype=torch.float32)
    costs = []
    for device in (load_device("a100"), CPU_CORE):
        with redirect_op_costs_to(SimpleNamespace(simulated_device=(device, None), add_op_time=costs.append)):
            BlockedSum(graph["edge_index"], NODES)(graph["x"])
    (cost,) = costs
    assert splits == [3]
    assert cost.flop == EDGES * 6
    # Each edge reads an index and misses the cache for part of a row. Each block reads and writes the sums.
    assert cost.nbytes == pytest.approx(EDGES * (8 + 24 / 3**0.5) + 6 * NODES * 24)


@pytest.mark.extended
@pytest.mark.parametrize("model", ["gcn", "sage"])
def test_training_on_simulated_cpus_matches_pyg(model, splits, monkeypatch):
    cluster = xeon_machines(cores=1, bandwidth="10 Gbit/s", latency="50 us")
    monkeypatch.setitem(graphs.SIMULATED, "cluster", cluster)
    assert_matches_plain_loop(model, "distgnn", 2, random_graph(NODES, 2 * EDGES))
    assert splits
