"""A linear regression on a stream."""

from dataclasses import dataclass

import torch
from torch import Tensor, nn

from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task
from geartrain.core.task.sharded_batches import ShardedBatches


class Line(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.w = nn.Parameter(torch.zeros(width, dtype=torch.float64))


@dataclass(frozen=True)
class Regression(Task):
    """Noisy linear regression on features of decreasing scale. Its metric is the excess risk.

    Attributes:
        rate: Learning rate of plain SGD.
        samples, data: Number of samples, and their seed.
    """

    name = "regression"
    source = "Gaussian, made for tests"

    rate: float
    samples: int
    data: int = 0
    width: int = 20
    noise: float = 1.0

    @property
    def sizes(self) -> Tensor:
        """Standard deviations of the features."""
        return torch.logspace(0, -1.5, self.width, dtype=torch.float64)

    def build_model(self, seed: int) -> nn.Module:
        return Line(self.width)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=self.rate)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return 0.5 * (batch.inputs @ model.w - batch.targets).square().mean()

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        return {"error": 0.5 * (self.sizes * (model.w - 1.0)).square().sum().item()}

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        generator = torch.Generator().manual_seed(self.data)
        inputs = torch.randn(self.samples, self.width, generator=generator, dtype=torch.float64) * self.sizes
        noise = self.noise * torch.randn(self.samples, generator=generator, dtype=torch.float64)
        return ShardedBatches(
            DataSource.from_tensors(inputs, inputs.sum(1) + noise),
            rank=rank,
            num_workers=num_workers,
            batch=batch,
            seed=seed,
        )
