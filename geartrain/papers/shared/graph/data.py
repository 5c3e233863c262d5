"""Reads and validates a graph with node features, labels and a train/evaluation split."""

from __future__ import annotations

import warnings
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from geartrain.common.errors import TaskError
from geartrain.common.input_files import record_input_file
from geartrain.common.lazy_pickle import LazyPickledData
from geartrain.core.task.rng import fork_rng
from geartrain.papers.shared.graph.networks import import_graph_library


@dataclass(frozen=True, eq=False)
class NodeGraph:
    """A directed graph whose nodes have features and labels.

    Attributes:
        features: Shape `(nodes, features)`, dense or coalesced sparse COO.
        edge_index: int64 source and target node of each edge, shape `(2, edges)`.
        labels: Shape `(nodes, ...)`.
        train_mask, eval_mask: bool, shape `(nodes,)`.
        edge_inputs: The model's keyword arguments `edge_weight` and `edge_attr`, if any, with one row per edge.
    """

    features: Tensor
    edge_index: Tensor
    labels: Tensor
    train_mask: Tensor
    eval_mask: Tensor
    edge_inputs: dict[str, Tensor]

    @property
    def num_nodes(self) -> int:
        return len(self.features)

    def select_edge_attributes(self, edges: Tensor) -> dict[str, Tensor]:
        """Return the edge weights and features (`edge_inputs`) of the edges selected by indices or a mask."""
        return {name: values[edges] for name, values in self.edge_inputs.items()}


class GraphSource:
    """Provides the graph of a `GraphTask`. A worker process holds none of it until it calls `load`."""

    def __init__(self, data: Any, eval_mask: str | None) -> None:
        is_function = callable(data) and not hasattr(data, "to_dict")  # PyG's Data objects are callable too
        self._graph = None if is_function else build_node_graph(data, eval_mask)
        if self._graph is None:
            self._read_graph: Callable[[], NodeGraph] = lambda: build_node_graph(data(), eval_mask)
        else:
            self._read_graph = LazyPickledData(self._graph)

    def load(self, *, cache: bool = True) -> NodeGraph:
        """Return the validated graph. With `cache`, this process keeps it in memory for later calls."""
        if self._graph is not None:
            return self._graph
        with fork_rng(0), torch.device("cpu"):  # the caller may be building a model on the meta device
            graph = self._read_graph()
        if cache:
            self._graph = graph
        return graph

    @cached_property
    def example_features(self) -> Tensor:
        """The features of one node, which give workers their width, dtype and layout without the graph."""
        return select_rows(self.load().features, torch.tensor([0], device="cpu"))

    @cached_property
    def num_outputs(self) -> int:
        """The number of classes or, for floating-point or multi-column labels, of values per node."""
        labels = self.load().labels
        return int(labels.max()) + 1 if is_class_labels(labels) else labels[0].numel()

    @cached_property
    def num_train_nodes(self) -> int:
        return int(self.load().train_mask.sum())

    def __getstate__(self) -> dict[str, Any]:
        return {**vars(self), "_graph": None}


def is_class_labels(labels: Tensor) -> bool:
    """Return whether `labels` holds one class index per node."""
    return labels.dim() == 1 and not labels.is_floating_point()


def select_rows(matrix: Tensor, rows: Tensor) -> Tensor:
    """Return a copy of the given rows of a dense or sparse COO matrix."""
    selected = matrix.index_select(0, rows)
    return selected.coalesce() if selected.is_sparse else selected


def compute_gcn_degrees(graph: NodeGraph) -> Tensor:
    """Return what `GCNConv` needs to know about each node's edges, with shape `(nodes, 1)` or `(nodes, 3)`.

    The first column counts the incoming edges other than self-loops. If the graph has an `edge_weight`, the second
    sums their weights, and the third is the weight of the node's self-loop, or NaN if it has none.
    """
    source, target = graph.edge_index
    is_loop = source == target
    counts = torch.bincount(target[~is_loop], minlength=graph.num_nodes)
    weights = graph.edge_inputs.get("edge_weight")
    if weights is None:
        return counts.unsqueeze(1)
    sums = weights.new_zeros(graph.num_nodes).index_add_(0, target[~is_loop], weights[~is_loop])
    loop_weights = torch.full_like(sums, torch.nan)
    loop_weights[target[is_loop]] = weights[is_loop]
    return torch.stack([counts, sums, loop_weights], 1)


def build_node_graph(data: Any, eval_mask: str | None = None) -> NodeGraph:
    """Convert a PyG `Data` object or a dict with the same keys; see `GraphTask`. Raises `TaskError` if invalid."""
    entries = data.to_dict() if hasattr(data, "to_dict") else data
    if not isinstance(entries, Mapping) or hasattr(data, "edge_types"):
        raise TaskError(f"the graph is a {type(data).__name__}; give one homogeneous PyG Data object, or a dict")
    features = _read_features(entries)
    num_nodes = len(features)
    train_mask = _read_mask(entries, "train_mask", num_nodes)
    eval_mask = eval_mask or next((key for key in ("val_mask", "test_mask") if key in entries), None)
    held_out = _read_mask(entries, eval_mask, num_nodes) if eval_mask else torch.zeros_like(train_mask)
    labels = _read_labels(entries, train_mask | held_out)
    edges = _read_edges(entries, num_nodes)
    dtype = features.dtype if features.is_floating_point() else torch.float32
    edge_inputs = {
        key: _read_edge_attribute(entries, key, edges.shape[1], dtype)
        for key in ("edge_weight", "edge_attr")
        if entries.get(key) is not None
    }
    return NodeGraph(features, edges, labels, train_mask, held_out, edge_inputs)


def _read_graph_tensor(entries: Mapping[str, Any], key: str) -> Tensor:
    value = entries.get(key)
    if value is None:
        raise TaskError(f"the graph has no {key}; it has {', '.join(entries) or 'nothing'}")
    if hasattr(value, "tocoo"):
        matrix = value.tocoo()
        indices = torch.from_numpy(np.stack([matrix.row, matrix.col]))
        with torch.sparse.check_sparse_tensor_invariants():
            return torch.sparse_coo_tensor(indices, matrix.data, matrix.shape)
    try:
        return torch.as_tensor(value).detach().cpu()
    except (TypeError, ValueError, RuntimeError) as error:
        raise TaskError(f"the graph's {key} is not an array of numbers: {error}") from None


def _read_features(entries: Mapping[str, Any]) -> Tensor:
    features = _read_graph_tensor(entries, "x")
    if features.dim() != 2 or not features.numel():
        raise TaskError(f"the graph's x has shape {tuple(features.shape)}; expected (nodes, features)")
    if not isinstance(entries["x"], Tensor):  # NumPy and SciPy default to float64
        features = features.float()
    if features.layout != torch.strided:
        features = features.to_sparse().coalesce()
    if not (features.values() if features.is_sparse else features).isfinite().all():
        raise TaskError("the graph's x contains NaN or infinity; fill in the missing values")
    return features


def _read_mask(entries: Mapping[str, Any], key: str, num_nodes: int) -> Tensor:
    mask = _read_graph_tensor(entries, key)
    if mask.shape == (num_nodes,) and ((mask == 0) | (mask == 1)).all():
        mask = mask.bool()
    elif _is_distinct_node_list(mask, num_nodes):
        mask = torch.zeros(num_nodes, dtype=torch.bool).index_fill_(0, mask.long(), True)
    else:
        raise TaskError(
            f"the graph's {key} is {mask.dtype} of shape {tuple(mask.shape)}; expected {num_nodes} bools, or "
            f"distinct node numbers from 0 to {num_nodes - 1}"
        )
    if not mask.any():
        raise TaskError(f"the graph's {key} selects no node; select at least one")
    return mask


def _is_distinct_node_list(values: Tensor, num_nodes: int) -> bool:
    if values.dim() != 1 or values.dtype not in (torch.int32, torch.int64):
        return False
    return bool(((values >= 0) & (values < num_nodes)).all()) and len(values.unique()) == len(values)


def _read_labels(entries: Mapping[str, Any], is_used: Tensor) -> Tensor:
    labels = _read_graph_tensor(entries, "y")
    if labels.shape[:1] != is_used.shape:
        raise TaskError(f"the graph's y has shape {tuple(labels.shape)}; expected {len(is_used)} labels, one per node")
    if labels.is_floating_point() or labels.numel() != len(labels):
        return labels
    labels = labels.flatten().long()
    if (labels[is_used] < 0).any():
        raise TaskError("the graph's y has negative classes; leave unlabeled nodes out of the masks")
    return labels


def _read_edges(entries: Mapping[str, Any], num_nodes: int) -> Tensor:
    edges = _read_graph_tensor(entries, "edge_index")
    if edges.dim() != 2 or len(edges) != 2 or (edges.is_floating_point() and edges.numel()):
        raise TaskError(
            f"the graph's edge_index is {edges.dtype} of shape {tuple(edges.shape)}; expected integers of shape "
            "(2, edges). For a list of pairs, use GraphTask.from_edge_list"
        )
    edges = edges.long().contiguous()
    out_of_range = ((edges < 0) | (edges >= num_nodes)).any(0).nonzero()
    if len(out_of_range):
        index = int(out_of_range[0])
        source, target = edges[:, index].tolist()
        raise TaskError(
            f"edge {index} ({source} -> {target}) is out of range: x has {num_nodes} rows, so number the nodes from 0 "
            f"to {num_nodes - 1}"
        )
    return edges


def _read_edge_attribute(entries: Mapping[str, Any], key: str, num_edges: int, dtype: torch.dtype) -> Tensor:
    values = _read_graph_tensor(entries, key)
    is_weight = key == "edge_weight"
    if values.shape[:1] != (num_edges,) or (is_weight and values.numel() != num_edges):
        raise TaskError(
            f"the graph's {key} has shape {tuple(values.shape)}; expected one for each of {num_edges} edges"
        )
    if not values.isfinite().all():
        raise TaskError(f"the graph's {key} contains NaN or infinity; fill in the missing values")
    if is_weight:
        return values.flatten().to(dtype)
    return values.to(dtype) if values.is_floating_point() else values


def read_edge_list(edges: Any, weighted: bool) -> tuple[Tensor, Tensor | None]:
    """Return the `(2, edges)` index and the weights, if any, of an edge list; see `GraphTask.from_edge_list`."""
    if isinstance(edges, str | Path):
        edges = _read_edge_file(Path(edges))
    try:
        rows = np.asarray(edges, np.float64, order="C")
    except (TypeError, ValueError) as error:
        raise TaskError(f"the edge list is not a table of numbers: {error}") from None
    width = 3 if weighted else 2
    if rows.size and (rows.shape[1:] != (width,) or (rows[:, :2] != rows[:, :2].round()).any()):
        expected = (
            "and a weight per edge" if weighted else "per edge. If a third column holds weights, give weighted=True"
        )
        raise TaskError(f"the edge list has shape {rows.shape}; expected two integers {expected}")
    columns = torch.tensor(rows).reshape(-1, width).T
    return columns[:2].long(), columns[2] if weighted else None


def add_reverse_edges(edge_index: Tensor, weights: Tensor | None) -> tuple[Tensor, Tensor | None]:
    """Return each edge once in each direction. Raises `TaskError` if an edge is listed with different weights."""
    to_undirected = import_graph_library().utils.to_undirected
    if weights is None:
        return to_undirected(edge_index), None
    undirected, smallest = to_undirected(edge_index, weights, reduce="min")
    _, largest = to_undirected(edge_index, weights, reduce="max")
    if not torch.equal(smallest, largest):
        source, target = undirected[:, smallest != largest][:, 0].tolist()
        raise TaskError(
            f"the edge between {source} and {target} has several weights; merge them, or give directed=True"
        )
    return undirected, smallest


def _read_edge_file(path: Path) -> Any:
    try:
        with path.open(encoding="utf-8-sig") as file, warnings.catch_warnings():
            warnings.filterwarnings("error", message=".*input contained no data")
            pairs = np.loadtxt((line.replace(",", " ") for line in file), ndmin=2)
    except (OSError, ValueError, UserWarning) as error:
        reason = "it has no edges" if isinstance(error, UserWarning) else str(error).partition(";")[0]
        raise TaskError(
            f"cannot read the edge list {str(path)!r}: {reason}\n"
            "  each line must hold two node numbers, like '0 5' or '0,5'; begin a header with #"
        ) from None
    record_input_file(path)
    return pairs
