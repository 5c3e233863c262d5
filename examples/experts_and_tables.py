"""A mixture of experts with a capacity factor, and recommendation models for table-wise and column-wise sharding.

geartrain train --task examples/experts_and_tables.py:recommender --strategy table_wise --workers 2 --out runs/tables
"""

import math

import torch
from torch import nn
from torch.nn import functional as F

import geartrain as gt

WIDTH, NUM_EXPERTS, NUM_ROWS = 16, 4, 50


class StackedExperts(nn.Module):
    """Experts with the stacked weights and the three arguments that `ep` recognizes, for top-1 routing."""

    def __init__(self):
        super().__init__()
        self.up = nn.Parameter(torch.randn(NUM_EXPERTS, WIDTH, 64) / 4)
        self.down = nn.Parameter(torch.randn(NUM_EXPERTS, 64, WIDTH) / 8)

    def forward(self, tokens, experts, weights):
        outputs = torch.zeros_like(tokens)
        for expert, (up, down) in enumerate(zip(self.up, self.down, strict=True)):
            selected = experts[:, 0] == expert
            outputs[selected] = (tokens[selected] @ up).relu() @ down
        return outputs * weights


class CapacityLimitedMoE(nn.Module):
    """Gives each expert at most `capacity_factor` times its even share of a sequence. Further tokens skip the layer.

    Source: Fedus et al., Switch Transformers (arXiv 2101.03961), section 2.2.
    """

    def __init__(self, capacity_factor=1.25):
        super().__init__()
        self.router, self.experts = nn.Linear(WIDTH, NUM_EXPERTS), StackedExperts()
        self.capacity_factor = capacity_factor

    def forward(self, hidden):
        weights, experts = self.router(hidden).softmax(-1).max(-1, keepdim=True)
        queue_position = F.one_hot(experts[..., 0], NUM_EXPERTS).cumsum(1).gather(-1, experts)[..., 0]
        kept = queue_position <= math.ceil(self.capacity_factor * hidden.shape[1] / NUM_EXPERTS)
        return hidden.index_put((kept,), hidden[kept] + self.experts(hidden[kept], experts[kept], weights[kept]))


class Recommender(nn.Module):
    """Maps indices `(batch, 3, lookups)` to scores. Each of its tables consists of `column_shards` narrower ones."""

    def __init__(self, column_shards=1):
        super().__init__()
        self.tables = nn.ModuleList(
            nn.ModuleList(
                nn.EmbeddingBag.from_pretrained(columns.contiguous(), freeze=False, sparse=True)
                for columns in torch.randn(NUM_ROWS, WIDTH).chunk(column_shards, dim=1)
            )
            for _ in range(3)
        )
        self.head = nn.Linear(3 * WIDTH, 1)

    def forward(self, indices):
        vectors = [shard(indices[:, feature]) for feature, shards in enumerate(self.tables) for shard in shards]
        return self.head(torch.cat(vectors, dim=1))[:, 0]


def make_recommender_task(column_shards):
    return gt.Task(
        model=lambda: Recommender(column_shards),
        train_data=list(torch.randint(NUM_ROWS, (512, 3, 4), generator=torch.Generator().manual_seed(0))),
        loss=lambda model, indices: F.mse_loss(model(indices), (indices % 2).float().mean((1, 2))),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.1),
    )


recommender = make_recommender_task(column_shards=1)
column_shards = make_recommender_task(column_shards=2)
expert_capacity = gt.Task(
    model=CapacityLimitedMoE,
    train_data=list(torch.randn(512, 16, WIDTH, generator=torch.Generator().manual_seed(0))),
    loss=lambda model, hidden: F.mse_loss(model(hidden), hidden.flip(-1)),
    optimizer=lambda model: torch.optim.AdamW(model.parameters(), lr=0.01),
)
