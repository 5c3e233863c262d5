"""An MLP of identical layers, in which the number of layers per block sets the block's compute time.

A layer of the given width takes 2 width^2 operations per sample forward and 4 width^2 backward.
"""

from collections import OrderedDict
from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task
from geartrain.core.task.sharded_batches import ShardedBatches


@dataclass(frozen=True)
class MLPTask(Task):
    """Regression with tanh layers, in double precision by default.

    Attributes:
        layers: Number of layers in each block. The last block also has a single-output layer.
        width: Hidden size of all layers.
        explode: Index of a sample whose target is infinite, or None.
    """

    name = "tower"
    source = "made for tests"

    layers: tuple[int, ...] = (1, 1)
    width: int = 3
    rate: float = 0.05
    momentum: float = 0.0
    dtype: torch.dtype = torch.float64
    samples: int = 64
    explode: int | None = None

    def build_model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            parts = OrderedDict()
            for index, count in enumerate(self.layers):
                modules = [module for _ in range(count) for module in (nn.Linear(self.width, self.width), nn.Tanh())]
                parts[f"part{index}"] = nn.Sequential(*modules)
            parts[f"part{len(self.layers) - 1}"].append(nn.Linear(self.width, 1))
            return nn.Sequential(parts).to(self.dtype)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=self.rate, momentum=self.momentum)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return nn.functional.mse_loss(model(batch.inputs), batch.targets)

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        generator = torch.Generator().manual_seed(5)
        inputs = torch.randn(self.samples, self.width, generator=generator, dtype=torch.float64)
        targets = inputs.sin().sum(1, keepdim=True)
        if self.explode is not None:
            targets[self.explode] = torch.inf
        inputs, targets = inputs.to(self.dtype), targets.to(self.dtype)
        return ShardedBatches(
            DataSource.from_tensors(inputs, targets), rank=rank, num_workers=num_workers, batch=batch, seed=seed
        )

    def split_points(self) -> Sequence[str]:
        return tuple(f"part{index}" for index in range(len(self.layers)))
