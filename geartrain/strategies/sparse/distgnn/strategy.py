"""DistGNN: full-batch training of a graph neural network on a partitioned graph."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Annotated, Any

import torch
from torch import Tensor, nn

from geartrain.models.tasks.graph.data import NodeGraph, compute_gcn_degrees, select_rows
from geartrain.models.tasks.graph.networks import import_graph_library
from geartrain.models.tasks.graph.task import GRAPH_TASKS, GraphTask
from geartrain.strategies.sparse.distgnn.partition import Partitioner
from geartrain.strategies.sparse.distgnn.worker import AggregateExchange, GraphPartitionWorker
from geartrain.strategies.sparse.message_passing import LocalGraph, is_attention_layer, patch_layers_for_subgraph
from geartrain.strategies.sparse.subgraph_check import find_subgraph_output_mismatch
from geartrain.training.core.strategy import TrainingEffect
from geartrain.training.strategy_api import Context, Equivalence, Paper, Range, Strategy, StrategyError, Task, Worker

_DEFAULT_DELAY = 5

_LIKELY_CAUSE = (
    "its outputs change when the graph is partitioned. It pools or normalizes over nodes, or has a layer that computes "
    "degrees, self-loops or a softmax itself (of those, GCNConv, GATConv and GATv2Conv work with default options)"
)


@dataclass(frozen=True, kw_only=True)
class DistGNN(Strategy):
    """Each worker holds a part of a graph's edges, and a replica of every node that they touch. A step is one epoch.

        in each layer:  partial[v] <- sum of the messages on this worker's edges into v
                        total[v]   <- sum of partial[v] over the replicas of v
        after backward: all-reduce the weight gradients

    Differs from the paper: by default, backward also sums over replicas, which gives the gradient of one process. Each
    training node counts once in the loss, not once per replica.

    Args:
        exchange: "exact": in forward and backward. "forward": in forward only (the paper's cd-0). "delayed": for some
            nodes in each step, in the background (cd-r). "none": workers see only their own edges (0c).
        delay: with exchange=delayed, one node in `delay` is exchanged per step, and is used that many steps later.
        partitioner: "libra", the paper's greedy vertex cut, or "metis".

    Costs, over all workers, for N nodes with R replicas each: a layer that aggregates d values sends 2 (R - 1) N d
    values in forward, and as many in an exact backward. A mean adds one to d, for the edge count. "delayed" divides the
    forward traffic by `delay`. A worker holds the features and activations of about R N / W nodes.

    Use it for a graph task that is too large or too slow for one device. Evaluation always uses exact aggregates.

    Example:
        >>> str(DistGNN(exchange="delayed", delay=3))
        'distgnn:exchange=delayed,delay=3'
    """

    name = "distgnn"
    paper = Paper(
        title="DistGNN: Scalable Distributed Training for Large-Scale Graph Neural Networks",
        authors="Vasimuddin Md et al.",
        year=2021,
        venue="arXiv 2104.06700",
        section="the algorithms as in the authors' pull requests to DGL",
    )
    task_kind = GRAPH_TASKS
    on_resize = "equal"
    matches_single_process = False  # the fused aggregation rounds differently
    attach_unsupported_reason = "it partitions the graph of a GraphTask"

    exchange: AggregateExchange = "exact"
    delay: Annotated[int, Range(1, 1000)] = _DEFAULT_DELAY
    partitioner: Partitioner = "libra"

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.delay != _DEFAULT_DELAY and self.exchange != "delayed":
            raise StrategyError(f"distgnn: delay={self.delay} has no effect without exchange=delayed; add that option")

    @property
    def effect(self) -> TrainingEffect:
        return "exact" if self.exchange == "exact" else "subgraph"

    @property
    def has_layout_independent_state(self) -> bool:
        return self.exchange == "exact"

    @property
    def steps_per_period(self) -> int:
        return self.delay if self.exchange == "delayed" else 1

    def check_task(self, task: Task, num_workers: int) -> None:
        if self.partitioner == "metis":
            import_graph_library("pymetis")
        _check_model_can_be_partitioned(task)
        if self.exchange == "delayed":
            modules = task.build_model(0).modules()
            if any(is_attention_layer(module) for module in modules):
                raise StrategyError("attention needs the current softmax over all edges of a node; use exchange=exact")

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        return ("each step uses all training nodes, whatever the batch size",)

    def samples_per_step(self, task: Task, batch: int) -> int:
        return task.unwrap(GraphTask).graph_source.num_train_nodes

    def bind(self, ctx: Context, task: Task) -> Worker:
        return GraphPartitionWorker(ctx, task, self.partitioner, self.exchange, self.delay)

    def reshard_state(self, states: Sequence[dict[str, Any]], rank: int, num_workers: int) -> dict[str, Any]:
        """Keep the model and optimizer on resize, but drop the stale neighbor sums of the old graph partitions."""
        return {key: value for key, value in states[0].items() if key != "delayed"}

    def equivalences(self) -> tuple[Equivalence, ...]:
        if self.exchange == "exact":
            return ()
        return (Equivalence(self, "equals", DistGNN(), num_workers=1),)


def _check_model_can_be_partitioned(task: Task) -> None:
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
