"""Small tasks with enough blocks to test pipeline parallelism."""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

import torch
from torch import Tensor, nn

from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task
from geartrain.core.task.sharded_batches import ShardedBatches


@dataclass(frozen=True)
class DeepMLPTask(Task):
    """Fits a curve with a tanh network of `depth` blocks, in float64 with Adam."""

    name = "deep"
    source = "made for tests"

    depth: int = 6
    width: int = 5
    poison: int | None = None

    def build_model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            sizes = [3] + [self.width] * (self.depth - 1)
            layers = [nn.Sequential(nn.Linear(a, self.width), nn.Tanh()) for a in sizes[:-1]]
            return nn.Sequential(*layers, nn.Linear(sizes[-1], 2)).double()

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.Adam(model.parameters(), lr=0.01)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return nn.functional.mse_loss(model(batch.inputs), batch.targets)

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        with torch.no_grad():
            return {"error": self.batch_loss(model, self.batches(0, 1, 60, 0).take()).item()}

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        inputs = torch.randn(60, 3, generator=torch.Generator().manual_seed(1)).double()
        targets = torch.stack([inputs.prod(1), inputs.sum(1).sin()], 1)
        if self.poison is not None:
            targets[self.poison] = float("inf")
        return ShardedBatches(
            DataSource.from_tensors(inputs, targets), rank=rank, num_workers=num_workers, batch=batch, seed=seed
        )

    def split_points(self) -> Sequence[str]:
        return tuple(str(index) for index in range(self.depth))


class PairedLinearTask(DeepMLPTask):
    """Task with two linear layers per block, for tensor parallelism."""

    def build_model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            sizes = [3] + [self.width] * (self.depth - 1) + [2]
            pairs = [(nn.Linear(a, 4), nn.Tanh(), nn.Linear(4, b)) for a, b in pairwise(sizes)]
            return nn.Sequential(*(nn.Sequential(*pair) for pair in pairs)).double()


class NonSequentialModel(nn.Module):
    """Model with operations between its blocks."""

    def __init__(self, blocks: Iterable[nn.Module]) -> None:
        super().__init__()
        self.blocks = nn.ModuleList(blocks)

    def forward(self, x: Tensor) -> Tensor:
        for place, block in enumerate(self.blocks):
            x = block(x + torch.arange(x.shape[1]) * place)
        return x


class TiedWeightsTask(DeepMLPTask):
    """Task whose first and last linear layers share a weight. Requires `width=3`."""

    def build_model(self, seed: int) -> nn.Module:
        model = super().build_model(seed)
        first, last = model[0][0], nn.Linear(3, 3, bias=False)  # type: ignore[index]
        last.weight = first.weight
        return NonSequentialModel([*[*model][:-1], last])

    def split_points(self) -> None:
        return None

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return nn.functional.mse_loss(model(batch.inputs)[:, :2], batch.targets)


def with_infinite_target(task: DeepMLPTask, sample: int) -> DeepMLPTask:
    """Return `task` with one target that makes the loss infinite."""
    return replace(task, poison=sample)
