"""Checks that a model gives the same outputs on a partitioned graph as on the whole one."""

from __future__ import annotations

from dataclasses import dataclass, replace

import torch
from torch import Tensor, nn

from geartrain.core.strategy_api import StrategyError, Task
from geartrain.papers.shared.graph.data import NodeGraph, compute_gcn_degrees, select_rows
from geartrain.papers.shared.graph.message_passing import LocalGraph, patch_layers_for_subgraph
from geartrain.papers.shared.graph.networks import import_graph_library
from geartrain.papers.shared.graph.subgraph_check import find_subgraph_output_mismatch

_LIKELY_CAUSE = (
    "its outputs change when the graph is partitioned. It pools or normalizes over nodes, or has a layer that computes "
    "degrees, self-loops or a softmax itself (of those, GCNConv, GATConv and GATv2Conv work with default options)"
)


def check_model_can_be_partitioned(task: Task) -> None:
    """Raise `StrategyError` unless the task's model gives the same outputs on a partitioned graph."""
    for training in (False, True):
        reason = find_subgraph_output_mismatch(
            task, _forward_partitioned, training=training, likely_cause=_LIKELY_CAUSE
        )
        if reason:
            raise StrategyError(f"distgnn cannot train this model: {reason}.\n  try neighbor_sampling, or use single")


@dataclass
class _InProcessReplicaReducer:
    """Combines the rows of one tensor that are copies of the same graph node in different partitions."""

    node_ids: Tensor
    includes_all_replicas = True

    def sum(self, values: Tensor) -> Tensor:
        return self._reduce(values, "sum")

    def max(self, values: Tensor) -> Tensor:
        return self._reduce(values, "max")

    def _reduce(self, values: Tensor, operation: str) -> Tensor:
        reduced: Tensor = import_graph_library().utils.scatter(values, self.node_ids, reduce=operation)
        return reduced[self.node_ids]


def _forward_partitioned(model: nn.Module, graph: NodeGraph) -> tuple[Tensor, Tensor]:
    """Run `model` on two partitions that each hold all nodes and half the edges, stacked into one graph.

    A third block of unrelated, isolated nodes exposes operations over all nodes, such as pooling.
    """
    for name, module in model.named_modules():
        if isinstance(module, nn.BatchNorm1d) and module.training:
            raise StrategyError(f"{name} is a batch norm, which would see only one partition; nn.LayerNorm works")
    num_nodes = graph.num_nodes
    nodes = torch.arange(num_nodes)
    unrelated = select_rows(graph.features, torch.zeros_like(nodes))
    if unrelated.is_floating_point():
        unrelated = unrelated * 10  # large enough to change any statistic over the nodes
    features = torch.cat([graph.features, graph.features, unrelated])
    node_ids = torch.cat([nodes, nodes, nodes + num_nodes])

    # The edges alternate between the partitions, and the second holds the roots.
    edge_parts = torch.arange(graph.edge_index.shape[1]) % 2
    edges = graph.edge_index + num_nodes * edge_parts
    is_root = torch.arange(3 * num_nodes) >= num_nodes
    degrees = compute_gcn_degrees(replace(graph, features=features))[node_ids]
    subgraph = LocalGraph(edges, graph.edge_inputs, degrees, is_root)
    with patch_layers_for_subgraph(model, subgraph, _InProcessReplicaReducer(node_ids)):
        outputs = model(features, edges, **graph.edge_inputs)
    return node_ids[: 2 * num_nodes], outputs[: 2 * num_nodes]
