"""DLRM: a recommendation model with dense features and many embedding tables.

    d = bottom(dense)                          ReLU MLP whose output has the embedding dimension
    e_t = sum of the looked-up rows of table t
    z = all pairwise dot products of d, e_1, ..., e_T
    logit = top(d, z)                          ReLU MLP with one output

The tables hold most of the parameters but need almost no arithmetic. Their cache hit rate depends on the option `skew`,
a Zipf exponent: row i is looked up with probability proportional to i^-skew.

Source: Naumov et al.: Deep learning recommendation model (2019, arXiv 1906.00091, section 2); sizes of `dlrm` and
`dlrm-ddp`: Lin et al., universal performance modeling of recommendation (2024, arXiv 2404.12674; its code); of
`dlrm-mlperf`: MLPerf Training, click logs of Criteo with at most 40 million rows a table. Differs from them: gradients
of tables are dense, as DDP makes them; every table of a preset is looked up the same number of times.
"""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn


@dataclass(frozen=True, kw_only=True)
class DLRMSize:
    """The dimensions of a DLRM model.

    Attributes:
        bottom_mlp_sizes: Layer sizes of the bottom MLP, from the dense features to the embedding dimension.
        rows_per_table: Number of rows of each embedding table.
        top_mlp_sizes: Layer sizes of the top MLP, ending in 1.
        lookups: Lookups per sample and table.
    """

    bottom_mlp_sizes: tuple[int, ...]
    rows_per_table: tuple[int, ...]
    top_mlp_sizes: tuple[int, ...]
    lookups: int


def _mlp(widths: Sequence[int], last: nn.Module) -> nn.Sequential:
    layers: list[nn.Module] = []
    for inputs, outputs in itertools.pairwise(widths):
        layers += [nn.Linear(inputs, outputs), nn.ReLU()]
    return nn.Sequential(*layers[:-1], last)


class DotInteraction(nn.Module):
    """Computes pairwise dot products: `(batch, n, dim)` to `(batch, n (n - 1) / 2)`."""

    pairs: Tensor

    def __init__(self, count: int) -> None:
        super().__init__()
        lower_triangle = [row * count + column for row in range(count) for column in range(row)]
        self.register_buffer("pairs", torch.tensor(lower_triangle), persistent=False)

    def forward(self, vectors: Tensor) -> Tensor:
        products = vectors @ vectors.transpose(1, 2)
        return products.flatten(1).index_select(1, self.pairs)


class DLRM(nn.Module):
    """Maps dense `(batch, features)` and int64 `(batch, tables, lookups)` to click logits `(batch, 1)`."""

    def __init__(self, size: DLRMSize) -> None:
        super().__init__()
        embedding_dim = size.bottom_mlp_sizes[-1]
        count = len(size.rows_per_table) + 1
        self.bottom = _mlp(size.bottom_mlp_sizes, nn.ReLU())
        self.tables = nn.ModuleList(nn.EmbeddingBag(rows, embedding_dim, mode="sum") for rows in size.rows_per_table)
        self.products = DotInteraction(count)
        self.top = _mlp((embedding_dim + count * (count - 1) // 2, *size.top_mlp_sizes), nn.Identity())

    def forward(self, dense: Tensor, indices: Tensor) -> Tensor:
        dense_embedding = self.bottom(dense)
        embeddings = [table(indices[:, index]) for index, table in enumerate(self.tables)]
        products = self.products(torch.stack([dense_embedding, *embeddings], dim=1))
        logit: Tensor = self.top(torch.cat([dense_embedding, products], dim=1))
        return logit
