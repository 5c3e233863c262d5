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
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from geartrain.simulator.models.tracing.model_preset import EMBEDDING_SKEW_OPTION, ModelPreset

_CRITEO_TABLE_ROWS = (
    *(39_884_406, 39_043, 17_289, 7_420, 20_263, 3, 7_120, 1_543, 63, 38_532_951, 2_953_546, 403_346, 10),
    *(2_208, 11_938, 155, 4, 976, 14, 39_979_771, 25_641_295, 39_664_984, 585_935, 12_972, 108, 36),
)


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


def _click_loss(logits: Tensor) -> Tensor:
    return F.binary_cross_entropy_with_logits(logits, torch.empty_like(logits))


def _preset(size: DLRMSize, num_parameters: int, source: str) -> ModelPreset:
    def model(lookups: int) -> DLRM:
        return DLRM(replace(size, lookups=lookups))

    def example(lookups: int, **_: Any) -> tuple[Tensor, Tensor]:
        indices = torch.empty(1, len(size.rows_per_table), lookups, dtype=torch.long)
        return torch.empty(1, size.bottom_mlp_sizes[0]), indices

    return ModelPreset(
        model=model,
        example_input=example,
        num_parameters=num_parameters,
        source=source,
        loss=_click_loss,
        options={"lookups": size.lookups, EMBEDDING_SKEW_OPTION: 0.0},
    )


_DEFAULT_MODEL_SIZE = DLRMSize(
    bottom_mlp_sizes=(512, 512, 64), rows_per_table=(1_000_000,) * 8, top_mlp_sizes=(1024, 1024, 1024, 1), lookups=100
)
_MLPERF_MODEL_SIZE = DLRMSize(
    bottom_mlp_sizes=(13, 512, 256, 128),
    rows_per_table=_CRITEO_TABLE_ROWS,
    top_mlp_sizes=(1024, 1024, 512, 256, 1),
    lookups=1,
)
_DDP_MODEL_SIZE = DLRMSize(
    bottom_mlp_sizes=(128,) * 4, rows_per_table=(80_000,) * 8, top_mlp_sizes=(512, 512, 512, 256, 1), lookups=100
)

PRESETS = {
    "dlrm": _preset(
        _DEFAULT_MODEL_SIZE,
        514_499_137,
        "Naumov et al. 2019, arXiv 1906.00091; 8 tables of 1,000,000 x 64, 100 lookups in each",
    ),
    "dlrm-ddp": _preset(
        _DDP_MODEL_SIZE,
        82_710_913,
        "Naumov et al. 2019, arXiv 1906.00091; 8 tables of 80,000 x 128, 100 lookups in each (chosen)",
    ),
    "dlrm-mlperf": _preset(
        _MLPERF_MODEL_SIZE,
        24_036_595_969,
        "MLPerf Training, DLRM on Criteo's click logs; 26 tables of at most 40 million rows x 128",
    ),
}
