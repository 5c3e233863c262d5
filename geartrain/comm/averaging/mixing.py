"""The weights with which workers mix their models in one step of gossip, from a named graph or from the user's own.

    x_i <- sum_j W_ij x_j

A user's graph gets the Metropolis weights W_ij = 1 / (1 + max(degree_i, degree_j)), with which the mean of the models
stays the same. As an option's value, it is one of these texts:

    0-1/1-2/2-0          edges
    0.9_0.1/0.1_0.9      the rows of W
    links.edges          a file with an edge "i j" in each line, as networkx writes it
    weights.csv          a file with the rows of W
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any, get_args

import numpy as np

from geartrain.comm.averaging import gossip_graphs
from geartrain.comm.averaging.gossip_graphs import GossipGraphName, MixingMatrix, NeighborLists
from geartrain.common.errors import StrategyError
from geartrain.common.input_files import read_text, record_input_file

GRAPH_NAMES: tuple[GossipGraphName, ...] = get_args(GossipGraphName)

_EDGES = re.compile(r"\d+-\d+(/\d+-\d+)*")
_ROWS = re.compile(r"[-+.\de_/]+")


@dataclass(frozen=True)
class Mixing:
    """One step of gossip.

    Attributes:
        sources: The workers that each worker receives from.
        weights: For each worker, the weight of its own model, followed by those of its sources.
    """

    sources: NeighborLists
    weights: tuple[tuple[float, ...], ...]

    @classmethod
    def with_equal_weights(cls, sources: NeighborLists) -> Mixing:
        weights = []
        for peers in sources:
            count = len(peers) + 1
            weights.append((1 / count,) * count)
        return cls(sources, tuple(weights))

    @cached_property
    def targets(self) -> NeighborLists:
        """The workers that each worker sends to."""
        return gossip_graphs.out_neighbors(self.sources)


def load_mixing(graph: str, size: int, seed: int = 0, step: int = 0) -> Mixing:
    """Return the mixing of `size` workers. Only "random_ring" depends on `seed` and `step`.

    Raises:
        StrategyError: If the user's graph is invalid, or has another size.
    """
    if graph in GRAPH_NAMES:
        return _named_mixing(graph, size, seed, step if graph == "random_ring" else 0)
    mixing = load_user_mixing(graph)
    if len(mixing.sources) != size:
        raise StrategyError(
            f"graph={graph} has {len(mixing.sources)} nodes, but {size} replicas of the model take part.\n"
            "  give as many workers as the graph has nodes, which are numbered from 0"
        )
    return mixing


@lru_cache(maxsize=64)  # simulated workers share a process, and all ask for the same
def _named_mixing(graph: GossipGraphName, size: int, seed: int, step: int) -> Mixing:
    return Mixing.with_equal_weights(gossip_graphs.in_neighbors(graph, size, seed, step))


def load_user_mixing(graph: str) -> Mixing:
    """Return the mixing that a text of this module's docstring describes."""
    if _EDGES.fullmatch(graph):
        return _parse(graph.replace("/", "\n").replace("-", " "), graph, is_matrix=False)
    if _ROWS.fullmatch(graph):
        return _parse(graph.replace("/", "\n").replace("_", " "), graph, is_matrix=True)
    if "." not in graph:
        raise StrategyError(
            f"graph={graph!r} is invalid; expected {', '.join(GRAPH_NAMES)}, edges like 0-1/1-2, or a file"
        )
    text = read_text(graph, "gossip graph", StrategyError)
    record_input_file(graph)
    return _parse(text, graph, is_matrix=graph.endswith(".csv"))


@lru_cache(maxsize=8)
def _parse(text: str, source: str, *, is_matrix: bool) -> Mixing:
    rows: list[list[Any]] = []
    for number, line in enumerate(text.splitlines(), start=1):
        words = line.partition("#")[0].replace(",", " ").split()
        if not words:
            continue
        try:
            if is_matrix:
                rows.append([float(word) for word in words])
            else:
                first, second = words[:2]
                rows.append([int(first), int(second)])
        except ValueError:
            expected = "numbers" if is_matrix else "the numbers of two workers"
            raise StrategyError(f"graph={source}: row {number} is {line!r}; expected {expected}") from None
    if not is_matrix:
        return _mixing_from_matrix(_metropolis_matrix(rows, source), source)
    if not rows or any(len(row) != len(rows) for row in rows):
        raise StrategyError(f"graph={source} is not a square matrix; give a row and a column for each worker")
    return _mixing_from_matrix(np.array(rows), source)


def _metropolis_matrix(edges: list[list[int]], source: str) -> MixingMatrix:
    nodes = np.array(edges)
    if not edges or nodes.min() < 0 or nodes.max() >= gossip_graphs.MAX_GRAPH_SIZE:
        raise StrategyError(f"graph={source} needs edges between workers 0 to {gossip_graphs.MAX_GRAPH_SIZE - 1}")
    linked = np.zeros((nodes.max() + 1, nodes.max() + 1), dtype=bool)
    linked[nodes[:, 0], nodes[:, 1]] = True
    linked |= linked.T
    np.fill_diagonal(linked, False)
    degrees = linked.sum(axis=1)
    matrix: MixingMatrix = linked / (1 + np.maximum.outer(degrees, degrees))
    np.fill_diagonal(matrix, 1 - matrix.sum(axis=1))
    return matrix


def _mixing_from_matrix(matrix: MixingMatrix, source: str) -> Mixing:
    import networkx  # takes half a second

    sources = []
    weights = []
    for worker, row in enumerate(matrix):
        if not (row.min() >= 0 and abs(row.sum() - 1) < 1e-3):
            raise StrategyError(
                f"graph={source}: the weights of worker {worker} sum to {row.sum():.4g}, and the least is "
                f"{row.min():.4g}.\n  give rows that sum to 1, without negative weights"
            )
        peers = [int(peer) for peer in np.flatnonzero(row) if peer != worker]
        sources.append(tuple(peers))
        # Weights with few digits, such as 0.333, would shrink the model in every step.
        weights.append(tuple((row[[worker, *peers]] / row.sum()).tolist()))
    parts = list(networkx.strongly_connected_components(networkx.DiGraph(matrix > 0)))
    if len(parts) > 1:
        raise StrategyError(
            f"graph={source} has no path in both directions between workers {min(parts[0])} and {min(parts[1])}, so "
            "their models would never agree.\n  connect all workers"
        )
    return Mixing(tuple(sources), tuple(weights))


def format_graph(graph: Any) -> str:
    """Return the text for an undirected networkx graph, an adjacency matrix or a mixing matrix.

    Example:
        >>> format_graph([[0, 1, 0], [1, 0, 1], [0, 1, 0]]), format_graph([[0.9, 0.1], [0.1, 0.9]])
        ('0-1/1-2', '0.9_0.1/0.1_0.9')
    """
    if hasattr(graph, "is_directed"):
        import networkx

        if graph.is_directed():
            raise StrategyError("graph is directed, so it has no default weights; give its mixing matrix")
        nodes = list(graph)
        if set(nodes) == set(range(len(nodes))):  # then they are ranks, in whatever order they were added
            nodes.sort()
        graph = networkx.to_numpy_array(graph, nodelist=nodes, weight=None) > 0
    try:
        matrix = np.asarray(graph, dtype=np.float64)
    except (TypeError, ValueError):
        matrix = np.zeros(0)
    if matrix.ndim != 2 or matrix.shape[0] != matrix.shape[1]:
        raise StrategyError(f"graph={graph!r} is invalid; expected a name, a file, a networkx graph or a square matrix")
    if np.isin(matrix, (0, 1)).all() and (matrix == matrix.T).all() and len(matrix) > 1:
        # A loop keeps a node without edges in the graph, where it is then reported.
        is_alone = ~matrix.any(axis=1)
        edges = np.argwhere(np.triu(matrix, 1) + np.diag(is_alone))
        return "/".join(f"{first}-{second}" for first, second in edges)
    return "/".join("_".join(repr(value).removesuffix(".0") for value in row) for row in matrix.tolist())
