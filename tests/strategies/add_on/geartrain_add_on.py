"""Example plugin: after `pip install`, geartrain finds its strategy and task by name."""

from dataclasses import dataclass

import torch
import torch.distributed as dist
from torch import nn

from geartrain import Strategy, Task
from geartrain.core.strategy_api import BucketExchange, Paper, Requirements, Size, bucketed_hooks
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.sharded_batches import ShardedBatches


@dataclass(frozen=True, kw_only=True)
class HalfSum(Strategy):
    """Sums gradients as numbers of 16 bits."""

    name = "half_sum"
    paper = Paper(title="An example", authors="geartrain", year=2026, venue="docs/research/write-a-strategy.md")
    effect = "lossy"
    requirements = Requirements(attachable=True)

    bucket_size: Size | None = None

    def attach(self, ctx, loop):
        return bucketed_hooks(ctx, loop, lambda layouts: Halves(ctx), bucket_size=self.bucket_size, overlap=False)


class Halves(BucketExchange):
    def __init__(self, ctx):
        self.ctx = ctx

    def start(self, flat):
        half = flat.bfloat16()
        dist.all_reduce(half, group=self.ctx.workers)
        flat.copy_(half)


@dataclass(frozen=True)
class Line(Task):
    """Find the line y = 2 x + 1."""

    name = "line"
    source = "an example"

    def build_model(self, seed):
        model = nn.Linear(1, 1)
        nn.init.zeros_(model.weight)
        nn.init.zeros_(model.bias)
        return model

    def build_optimizer(self, model):
        return torch.optim.SGD(model.parameters(), lr=0.1)

    def batch_loss(self, model, batch):
        return nn.functional.mse_loss(model(batch.inputs), batch.targets)

    def batches(self, rank, num_workers, batch, seed):
        x = torch.linspace(-1, 1, 64).view(-1, 1)
        return ShardedBatches(
            DataSource.from_tensors(x, 2 * x + 1), rank=rank, num_workers=num_workers, batch=batch, seed=seed
        )
