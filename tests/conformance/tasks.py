"""Small tasks with predictable numerics. They are picklable, so they also run on the real engine."""

from collections.abc import Sequence
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.data_source import DataSource
from geartrain.core.task.definition import Task
from geartrain.core.task.sharded_batches import ShardedBatches
from geartrain.tasks.digits import Digits

SHAPES = ((3, 5), (7,), (2, 2, 2), (1,))
"""Parameter shapes with 31 elements in total, which no worker count from 2 to 30 divides."""


class Coefficients(nn.Module):
    """Parameters of odd sizes; with `awkward` also a frozen, an unused and a tied one."""

    def __init__(self, awkward: bool) -> None:
        super().__init__()
        self.tensors = nn.ParameterList(nn.Parameter(torch.zeros(shape)) for shape in SHAPES)
        self.awkward = awkward
        if awkward:
            self.frozen = nn.Parameter(torch.ones(5), requires_grad=False)
            self.unused = nn.Parameter(torch.ones(4))
            self.tied = self.tensors[1]

    def forward(self, scale: Tensor) -> Tensor:
        used = [*self.tensors, self.tied, self.frozen] if self.awkward else list(self.tensors)
        return sum((factor * tensor.sum() for factor, tensor in enumerate(used, start=1)), torch.zeros(())) * scale


@dataclass(frozen=True)
class IntegerGradTask(Task):
    """A task with integer gradients: each parameter's is its factor times the mean of the batch.

    With a batch of 8, multiples of 8 as data, dyadic learning rates and few steps, all values are small dyadic
    rationals, so sums are exact in any order.
    """

    name = "golden"
    source = "made for tests"
    coupled_loss = False  # saves the split test in each of thousands of cases

    awkward: bool = False

    def build_model(self, seed: int) -> nn.Module:
        return Coefficients(self.awkward)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.25, momentum=0.5)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        # Divide by the count instead of using mean(): weight / count = 1 / batch is exact even for three samples.
        return model(batch.inputs.sum()) / len(batch.inputs)

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        numbers = 8.0 * torch.arange(-7, 9).float()
        return ShardedBatches(
            DataSource.from_tensors(numbers, numbers), rank=rank, num_workers=num_workers, batch=batch, seed=seed
        )


class Term(nn.Module):
    """Adds `factor * tensor.sum() * x` to a running total.

    Input and output have shape `(samples, 2)` and hold `x` and the total.
    """

    def __init__(self, factor: int, tensor: nn.Parameter) -> None:
        super().__init__()
        self.factor, self.tensor = factor, tensor

    def forward(self, state: Tensor) -> Tensor:
        scale, total = state.unbind(1)
        return torch.stack([scale, total + self.factor * self.tensor.sum() * scale], 1)


@dataclass(frozen=True)
class SequentialIntegerGradTask(Task):
    """A sequential form of `IntegerGradTask` with one block per tensor and the same gradients and weights."""

    name = "chain"
    source = "made for tests"
    coupled_loss = False

    awkward: bool = False

    def build_model(self, seed: int) -> nn.Module:
        terms = [Term(factor, nn.Parameter(torch.zeros(shape))) for factor, shape in enumerate(SHAPES, start=1)]
        if self.awkward:
            frozen = nn.Parameter(torch.ones(5), requires_grad=False)
            terms += [Term(len(SHAPES) + 1, terms[1].tensor), Term(len(SHAPES) + 2, frozen)]
            terms[0].unused = nn.Parameter(torch.ones(4))
        return nn.Sequential(*terms)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return IntegerGradTask().build_optimizer(model)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return model(batch.inputs)[:, 1].sum() / len(batch.inputs)

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        numbers = 8.0 * torch.arange(-7, 9).float()
        inputs = torch.stack([numbers, torch.zeros(len(numbers))], 1)
        return ShardedBatches(
            DataSource.from_tensors(inputs, numbers), rank=rank, num_workers=num_workers, batch=batch, seed=seed
        )

    def split_points(self) -> Sequence[str]:
        return tuple(str(index) for index in range(len(SHAPES) + 2 * self.awkward))


@dataclass(frozen=True)
class CurveFitTask(Task):
    """A small tanh network fits a curve; Adam, so that the optimizer has state of several kinds.

    With `linear` it is SGD with momentum, whose updates are linear in the gradients.
    """

    name = "curve"
    source = "made for tests"
    coupled_loss = False

    dtype: torch.dtype = torch.float32
    rate: float = 0.01
    linear: bool = False

    def build_model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return nn.Sequential(nn.Linear(3, 7), nn.Tanh(), nn.Linear(7, 2)).to(self.dtype)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        if self.linear:
            return torch.optim.SGD(model.parameters(), lr=self.rate, momentum=0.9)
        return torch.optim.Adam(model.parameters(), lr=self.rate)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return nn.functional.mse_loss(model(batch.inputs), batch.targets)

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        inputs = torch.randn(60, 3, generator=torch.Generator().manual_seed(1)).to(self.dtype)
        targets = torch.stack([inputs.prod(1), inputs.sum(1).sin()], 1)
        return ShardedBatches(
            DataSource.from_tensors(inputs, targets), rank=rank, num_workers=num_workers, batch=batch, seed=seed
        )

    def split_points(self) -> Sequence[str]:
        return ("0", "1", "2")


@dataclass(frozen=True)
class InfiniteLossTask(Task):
    """Like `CurveFitTask`, but the loss of one worker becomes infinite in one step while its gradients stay finite."""

    name = "exploding"
    source = "made for tests"

    rank: int = 1
    step: int = 2

    def build_model(self, seed: int) -> nn.Module:
        return CurveFitTask().build_model(seed)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return CurveFitTask().build_optimizer(model)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return CurveFitTask().batch_loss(model, batch) + batch.targets.amax()

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        return _ExplodingBatches(batch // num_workers, num_workers, self.step if rank == self.rank else -1)


class _ExplodingBatches:
    def __init__(self, samples: int, num_workers: int, step: int) -> None:
        self._samples, self._num_workers, self._remaining = samples, num_workers, step

    def take(self, num_samples: int | None = None) -> Batch:
        targets = torch.zeros(self._samples, 2)
        if self._remaining == 0:
            targets = torch.full_like(targets, float("inf"))
        self._remaining -= 1
        return Batch.pair(torch.ones(self._samples, 3), targets, 1 / self._num_workers)

    def state_dict(self) -> dict[str, int]:
        return {"remaining": self._remaining}

    def load_state_dict(self, state: dict[str, int]) -> None:
        self._remaining = state["remaining"]


@dataclass(frozen=True)
class DigitsWithLR(Digits):
    """The digits task with a configurable learning rate, for strategies whose updates have a different scale."""

    rate: float = 0.05
    momentum: float = 0.9

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=self.rate, momentum=self.momentum)


@dataclass(frozen=True)
class WideTask(Task):
    """Convolutions and pairs of linear layers, which most strategies can split. Its tensors have up to 0.5 MB."""

    name = "wide"
    source = "made for tests"

    def build_model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return nn.Sequential(
                nn.Sequential(nn.Conv2d(128, 128, 1), nn.Tanh()),
                nn.Sequential(nn.Conv2d(128, 256, 2), nn.Flatten()),
                nn.Sequential(nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 256)),
                nn.Sequential(nn.Linear(256, 256), nn.Tanh(), nn.Linear(256, 256)),
            )

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=0.01)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return nn.functional.mse_loss(model(batch.inputs), batch.targets)

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        inputs = torch.randn(256, 128, 2, 2, generator=torch.Generator().manual_seed(1))
        data = DataSource.from_tensors(inputs, inputs.flatten(1)[:, :256])
        return ShardedBatches(data, rank=rank, num_workers=num_workers, batch=batch, seed=seed)

    def split_points(self) -> Sequence[str]:
        return ("0", "1", "2", "3")
