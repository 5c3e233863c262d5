"""Classification of Debian packages by their descriptions and their dependency graph."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

import numpy as np
import torch

from geartrain.papers.shared.graph.networks import import_graph_library
from geartrain.papers.shared.graph.task import GraphTask
from geartrain.tasks.debian_packages import DEBIAN_PACKAGES_FILE


def load_packages_graph() -> dict[str, Any]:
    """Return the undirected dependency graph with sparse word counts as features, under PyG's key names."""
    from scipy.sparse import csr_array  # slow to import

    with np.load(DEBIAN_PACKAGES_FILE) as data:
        edges = torch.from_numpy(np.stack([data["edge_source"], data["edge_target"]]).astype(np.int64))
        return {
            "x": csr_array((data["counts"], data["indices"], data["indptr"])),
            "edge_index": import_graph_library().utils.to_undirected(edges),
            "y": data["section"],
            "train_mask": data["split"] == 0,
            "val_mask": data["split"] == 1,
            "test_mask": data["split"] == 2,
        }


@dataclass(frozen=True)
class DebianPackageGraphTask(GraphTask):
    """Find the section of a package by its description and its dependencies.

    The data and the test set are those of `packages-text`. The optimizer is Adam with learning rate 0.01.

    Args:
        model: "gcn", "sage" or "gat", with two layers.
        hidden_size: Width of the hidden layer.
    """

    name = "packages-graph"
    source = "63,681 packages of a Debian release and their 292,962 dependencies, in the package"

    model: str = "gcn"
    hidden_size: int = 64

    def __post_init__(self) -> None:
        super().__init__(load_packages_graph, model=self.model, hidden_size=self.hidden_size, eval_mask="test_mask")
