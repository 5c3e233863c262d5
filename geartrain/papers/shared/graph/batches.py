"""The batches of a graph task: the whole graph, or seed nodes whose neighborhoods a strategy samples."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import Tensor

from geartrain.core.splits import shard_range
from geartrain.core.task.batch import Batch, Batches
from geartrain.papers.shared.graph.data import GraphSource, NodeGraph


@dataclass(frozen=True)
class NodeBatch:
    """A graph or subgraph, and the nodes of it that enter the loss.

    Attributes:
        features, edge_index, edge_inputs: The model's arguments.
        nodes, labels: The labeled rows of the model's output, and their labels.
        loss_weights: The weight of each of these nodes in the mean loss, summing to 1. None weights them equally.
    """

    features: Tensor
    edge_index: Tensor
    edge_inputs: dict[str, Tensor]
    nodes: Tensor
    labels: Tensor
    loss_weights: Tensor | None = None

    @classmethod
    def from_mask(cls, graph: NodeGraph, mask: Tensor) -> NodeBatch:
        """Return all of `graph`, with the labels of the nodes in the boolean `mask`."""
        return cls(graph.features, graph.edge_index, graph.edge_inputs, mask.nonzero().flatten(), graph.labels[mask])


class GraphBatches(Batches):
    """One worker's loader for a graph task. It loads the graph only once a batch is taken."""

    def __init__(self, source: GraphSource, rank: int, num_workers: int, batch: int, seed: int) -> None:
        self._source = source
        self._batch = batch
        self._seed = seed
        self._rank = rank
        self._num_workers = num_workers
        self._epoch = 0
        self._batch_in_epoch = 0
        self._shuffled_nodes: Tensor | None = None

    def take(self, num_samples: int | None = None) -> Batch:
        """Return the whole graph with all training labels, whatever the batch size."""
        graph = self._source.load()
        data = NodeBatch.from_mask(graph, graph.train_mask)
        return Batch(data, len(data.nodes))

    def take_seed_nodes(self) -> tuple[Tensor, float]:
        """Return this worker's shard of the next global batch of training nodes, and its fraction of that batch.

        An epoch uses each training node once, so its last batch may be smaller, and a shard of that may be empty.
        """
        if self._shuffled_nodes is None:
            train_nodes = np.flatnonzero(self._source.load().train_mask.numpy())
            rng = np.random.default_rng([self._seed, self._epoch])
            self._shuffled_nodes = torch.from_numpy(rng.permutation(train_nodes))
        start = self._batch_in_epoch * self._batch
        nodes = self._shuffled_nodes[start : start + self._batch]
        self._batch_in_epoch += 1
        if self._batch_in_epoch == math.ceil(len(self._shuffled_nodes) / self._batch):
            self.load_state_dict({"epoch": self._epoch + 1, "batch_in_epoch": 0})
        shard = shard_range(len(nodes), self._num_workers, self._rank)
        return nodes[shard.start : shard.stop], len(shard) / len(nodes)

    def state_dict(self) -> dict[str, Any]:
        return {"epoch": self._epoch, "batch_in_epoch": self._batch_in_epoch}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._epoch = state["epoch"]
        self._batch_in_epoch = state["batch_in_epoch"]
        self._shuffled_nodes = None
