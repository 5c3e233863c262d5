"""Runs a graph model on a small random graph, to find errors before training starts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch import Tensor, nn

from geartrain.common.errors import TaskError
from geartrain.core.task.definition import Task
from geartrain.core.task.rng import fork_rng
from geartrain.papers.shared.graph.data import NodeGraph, select_rows

_NUM_TEST_NODES = 96
_NUM_TEST_EDGES = 256


def build_dry_run_graph(graph: NodeGraph) -> NodeGraph:
    """Return a small random graph on some training nodes for a dry run, with self-loops only if `graph` has any."""
    train_nodes = graph.train_mask.nonzero().flatten()
    nodes = train_nodes[torch.randint(len(train_nodes), (_NUM_TEST_NODES,))]
    edges = torch.randint(_NUM_TEST_NODES, (2, _NUM_TEST_EDGES))
    edges = edges[:, edges[0] != edges[1]]
    if (graph.edge_index[0] == graph.edge_index[1]).any():
        edges = torch.cat([edges, torch.arange(0, _NUM_TEST_NODES, 2).expand(2, -1)], 1)
    mask = graph.train_mask[nodes]
    edge_inputs = {name: _random_edge_attribute(values, edges.shape[1]) for name, values in graph.edge_inputs.items()}
    return NodeGraph(select_rows(graph.features, nodes), edges, graph.labels[nodes], mask, mask, edge_inputs)


def _random_edge_attribute(values: Tensor, count: int) -> Tensor:
    """Return edge weights or features like `values` for `count` edges. Floats vary, as equal ones can hide errors."""
    rows = values[torch.randint(len(values), (count,))] if len(values) else values.new_ones(count, *values.shape[1:])
    return rows * (0.5 + torch.rand_like(rows)) if rows.is_floating_point() else rows


def build_dry_run_model(task: Task, training: bool) -> nn.Module:
    """Build the task's model for a dry run in train or eval mode, with all-zero parameters randomized."""
    model = task.build_model(0).train(training)
    with fork_rng(0):
        for parameter in model.parameters():
            if not parameter.any():  # a zero weight would hide the layers before it
                parameter.normal_(std=0.1)
    return model


@contextmanager
def wrap_dry_run_errors(graph: NodeGraph) -> Iterator[None]:
    """Turn an error of the user's model or loss on the test `graph` into a `TaskError`."""
    try:
        yield
    except (RuntimeError, IndexError, TypeError, ValueError, AttributeError) as error:
        keywords = "".join(f", {name}=..." for name in graph.edge_inputs)
        raise TaskError(
            f"the task's model or loss fails on a subgraph of {graph.num_nodes} nodes: {error}\n"
            f"  model(x, edge_index{keywords}) must accept any number of nodes and return one row for each"
        ) from None


def check_model_uses_edge_attributes(task: Task, graph: NodeGraph) -> None:
    """Raise `TaskError` if the model's output does not depend on the graph's edge weights or edge features.

    PyTorch Geometric's models accept both, and drop those that their layers do not support.
    """
    with fork_rng(0), torch.no_grad():
        test_graph = build_dry_run_graph(graph)

        def run_model(edge_inputs: dict[str, Tensor]) -> Tensor:
            model = build_dry_run_model(task, training=False)  # a new one, since layers may cache their edges
            with fork_rng(0), wrap_dry_run_errors(test_graph):
                return torch.as_tensor(model(test_graph.features, test_graph.edge_index, **edge_inputs))

        outputs = run_model(test_graph.edge_inputs)
        if not outputs.isfinite().all():
            raise TaskError("the model's output is NaN or infinite; if it has a GCNConv, give no negative edge_weight")
        for name, values in test_graph.edge_inputs.items():
            shifted = values.roll(1, 0)
            if not shifted.equal(values) and outputs.equal(run_model(test_graph.edge_inputs | {name: shifted})):
                raise TaskError(
                    f"the model ignores the graph's {name}; delete it from the graph, or use a model that reads it "
                    "(gcn reads edge_weight)"
                )
