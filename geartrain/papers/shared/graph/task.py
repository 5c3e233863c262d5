"""`GraphTask`: node classification or regression on one graph."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from geartrain.common.errors import TaskError, UnknownNameError
from geartrain.common.resource_limits import check_int_range
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.definition import Task
from geartrain.core.task.kind import TaskKind
from geartrain.papers.shared.graph.batches import GraphBatches, NodeBatch
from geartrain.papers.shared.graph.data import GraphSource, add_reverse_edges, is_class_labels, read_edge_list
from geartrain.papers.shared.graph.dry_run import check_model_uses_edge_attributes
from geartrain.papers.shared.graph.networks import GNN_CLASS_NAMES, build_gnn

GRAPH_TASKS = TaskKind(
    description="a graph task",
    example="packages-graph or a geartrain.GraphTask",
    strategies=("distgnn", "neighbor_sampling"),
)

_DEFAULT_HIDDEN_SIZE = 64


def _cross_entropy_per_node(logits: Tensor, labels: Tensor) -> Tensor:
    if not is_class_labels(labels):
        raise TaskError("the default loss needs one integer class per node; convert y, or give GraphTask(loss=...)")
    return functional.cross_entropy(logits, labels, reduction="none")


def _accuracy_per_node(logits: Tensor, labels: Tensor) -> dict[str, Tensor]:
    is_multiclass = is_class_labels(labels) and logits.dim() == 2 and logits.shape[1] > 1
    return {"accuracy": logits.argmax(1) == labels} if is_multiclass else {}


class GraphTask(Task):
    """Predict labels of the nodes of one graph. Needs the extra `graphs`.

        task = gt.GraphTask(data, model="sage")

    `distgnn` and `single` train on the whole graph in each step, and `neighbor_sampling` on mini-batches.

    Args:
        data: A PyTorch Geometric `Data` object or a dict with `x` (dense or sparse), `edge_index`, `y` and
            `train_mask`; or a function that returns one. A mask may also be a list of node numbers.
        model: "gcn", "sage" or "gat" for two layers, or a function that returns a new module. That is called as
            `model(x, edge_index)` and returns one row per node. If the graph has `edge_weight` or `edge_attr`, the
            model gets them as keyword arguments and must use them.
        hidden_size: The width of a named model. Default: 64.
        optimizer: Maps the model to its optimizer. Default: Adam with learning rate 0.01.
        loss: Maps the outputs and labels of some nodes to one loss per node. Default: cross entropy.
        metrics: Maps the same to `{name: one value per node}`, whose means are reported. Default: accuracy.
        eval_mask: The key of the nodes to evaluate. Default: "val_mask" if present, else "test_mask" if present.
        lr_scheduler, max_grad_norm, name: See `Task`.

    Raises:
        TaskError: If the graph is malformed, for example if an edge is out of range.
    """

    name = "graph"
    kind = GRAPH_TASKS
    batch_per_worker = 1024
    graph_source: GraphSource
    _node_loss: Callable[[Tensor, Tensor], Tensor]
    _node_metrics: Callable[[Tensor, Tensor], Mapping[str, Tensor]]

    def __init__(
        self,
        data: Any,
        *,
        model: str | Callable[[], nn.Module] = "gcn",
        hidden_size: int | None = None,
        optimizer: Callable[[Any], Optimizer] = lambda model: torch.optim.Adam(model.parameters(), lr=0.01),
        loss: Callable[[Tensor, Tensor], Tensor] = _cross_entropy_per_node,
        metrics: Callable[[Tensor, Tensor], Mapping[str, Tensor]] = _accuracy_per_node,
        eval_mask: str | None = None,
        lr_scheduler: Callable[[Optimizer], LRScheduler] | None = None,
        max_grad_norm: float | None = None,
        name: str | None = None,
    ) -> None:
        source = GraphSource(data, eval_mask)
        vars(self).update(graph_source=source, _node_loss=loss, _node_metrics=metrics)  # subclasses may be frozen
        super().__init__(
            model=_resolve_model_factory(model, source, hidden_size),
            train_data=source.load,
            loss=self._mean_loss,
            optimizer=optimizer,
            lr_scheduler=lr_scheduler,
            max_grad_norm=max_grad_norm,
            name=name,
        )

    @staticmethod
    def from_edge_list(
        edges: Any,
        *,
        x: Any,
        y: Any,
        train_mask: Any,
        val_mask: Any = None,
        directed: bool = False,
        weighted: bool = False,
        **options: Any,
    ) -> GraphTask:
        """Create a task from an edge list and arrays with one row per node.

        Args:
            edges: `(source, target)` pairs, or the path of a text file with one pair per line, separated by spaces or
                a comma. Nodes are numbered from 0, and `#` begins a comment.
            x, y, train_mask, val_mask: Features, labels and boolean masks, as tensors or NumPy or SciPy arrays.
            directed: Pass messages only from source to target. Otherwise each edge is used once in each direction.
            weighted: Each edge has a third number, its `edge_weight`.
            options: The other arguments of `GraphTask`.
        """
        edge_index, weights = read_edge_list(edges, weighted)
        data = {"x": x, "y": y, "train_mask": train_mask, "edge_index": edge_index, "edge_weight": weights}
        if val_mask is not None:
            data["val_mask"] = val_mask
        task = GraphTask(data, **options)  # reports a bad edge by its position in the user's list
        if directed:
            return task
        data["edge_index"], data["edge_weight"] = add_reverse_edges(edge_index, weights)
        return GraphTask(data, **options)

    def check_model(self) -> None:
        graph = self.graph_source.load()
        if graph.edge_inputs:
            check_model_uses_edge_attributes(self, graph)

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        return GraphBatches(self.graph_source, rank, num_workers, batch, seed)

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        """Return the metrics of the held-out nodes, from one forward pass over the whole graph."""
        graph = self.graph_source.load()
        count = int(graph.eval_mask.sum())
        if not count:
            return {}
        batch = Batch(NodeBatch.from_mask(graph, graph.eval_mask), count).to(next(model.parameters()).device)
        return {name: total / count for name, total in self.sum_metrics(model, batch.data).items()}

    def sum_metrics(self, model: nn.Module, batch: NodeBatch) -> dict[str, float]:
        """Return each metric and the loss, summed over the labeled nodes of `batch`."""
        outputs = model(batch.features, batch.edge_index, **batch.edge_inputs).index_select(0, batch.nodes)
        metrics = {**self._node_metrics(outputs, batch.labels), "loss": self._node_loss(outputs, batch.labels)}
        return {
            name: _check_one_value_per_node(name, values, batch).double().sum().item()
            for name, values in metrics.items()
        }

    def _mean_loss(self, model: nn.Module, batch: NodeBatch) -> Tensor:
        outputs = model(batch.features, batch.edge_index, **batch.edge_inputs).index_select(0, batch.nodes)
        losses = _check_one_value_per_node("loss", self._node_loss(outputs, batch.labels), batch)
        if batch.loss_weights is None:
            return losses.sum() / max(len(losses), 1)
        return (losses * batch.loss_weights.to(losses.dtype)).sum()


def _resolve_model_factory(
    model: str | Callable[[], nn.Module], source: GraphSource, hidden_size: int | None
) -> Callable[[], nn.Module]:
    if not isinstance(model, str):
        if hidden_size is not None:
            raise TaskError("hidden_size applies only to the models gcn, sage and gat; leave it out")
        return model
    if model not in GNN_CLASS_NAMES:
        raise UnknownNameError("graph model", model, GNN_CLASS_NAMES)
    width = _DEFAULT_HIDDEN_SIZE if hidden_size is None else hidden_size
    check_int_range("hidden_size", width, minimum=1)
    return lambda: build_gnn(model, source.example_features, width, source.num_outputs)


def _check_one_value_per_node(name: str, values: Tensor, batch: NodeBatch) -> Tensor:
    shape = tuple(getattr(values, "shape", ()))
    if shape != (len(batch.nodes),):
        raise TaskError(
            f"the task's {name} has shape {shape} for {len(batch.nodes)} nodes; return one value per node, as "
            'cross_entropy(..., reduction="none") does'
        )
    return values
