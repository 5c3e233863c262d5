"""Tests on a small random graph whether a model gives the same outputs on subgraphs as on the whole graph."""

from __future__ import annotations

from collections.abc import Callable

import torch
from torch import Tensor, nn

from geartrain.common.errors import StrategyError
from geartrain.core.task.definition import Task
from geartrain.core.task.dropout import DropoutDisabled
from geartrain.core.task.rng import fork_rng
from geartrain.papers.shared.graph.batches import NodeBatch
from geartrain.papers.shared.graph.data import NodeGraph
from geartrain.papers.shared.graph.dry_run import build_dry_run_graph, build_dry_run_model, wrap_dry_run_errors
from geartrain.papers.shared.graph.task import GraphTask

_RELATIVE_TOLERANCE = 1e-4

SubgraphForward = Callable[[nn.Module, NodeGraph], tuple[Tensor, Tensor]]
"""Runs a model on parts of a graph, and returns some node numbers with the outputs for those nodes."""


def find_subgraph_output_mismatch(
    task: Task, forward: SubgraphForward, *, training: bool, likely_cause: str
) -> str | None:
    """Return why `forward` does not reproduce the model's outputs on the whole graph, or None if it does.

    Args:
        training: The model's mode. Dropout is off in both. If outputs are still random, it must only run.
        likely_cause: The reason to return if the outputs differ.

    Raises:
        TaskError: If the unchanged model, its loss or its metrics fail on the test graph.
    """
    with fork_rng(0), torch.no_grad():
        graph = build_dry_run_graph(task.unwrap(GraphTask).graph_source.load())
        reference = build_dry_run_model(task, training)
        model = build_dry_run_model(task, training)
        with DropoutDisabled():
            expected = _compute_reference_outputs(task, reference, graph)
            is_random = False
            if training:
                repeated = reference(graph.features, graph.edge_index, **graph.edge_inputs)
                is_random = not torch.equal(expected, repeated)
            try:
                nodes, actual = forward(model, graph)
            except StrategyError as error:
                return str(error)
            except (RuntimeError, IndexError, TypeError, ValueError) as error:
                return f"it fails on a subgraph ({error})"
    max_error = (actual - expected[nodes]).abs().max()
    if is_random or max_error <= _RELATIVE_TOLERANCE * expected.abs().max():
        return None
    return likely_cause


def _compute_reference_outputs(task: Task, model: nn.Module, graph: NodeGraph) -> Tensor:
    with wrap_dry_run_errors(graph):
        outputs: Tensor = model(graph.features, graph.edge_index, **graph.edge_inputs)
        task.unwrap(GraphTask).sum_metrics(model, NodeBatch.from_mask(graph, graph.train_mask))
    return outputs
