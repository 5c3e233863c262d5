"""The synthetic tasks of the paper on data streams. Their metric "error" is the distance from the known solution."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cache

import torch
from torch import Tensor, nn
from torch.nn import functional as F
from torch.optim.lr_scheduler import LambdaLR
from torch.utils.data import TensorDataset

from geartrain.core.task.definition import Task

NUM_FEATURES = 20
_NUM_TEST_SAMPLES = 10_000


@dataclass(frozen=True, kw_only=True)
class LogisticStreamTask(Task):
    """Logistic regression by plain SGD, on Gaussian features whose standard deviations fall from 1 to 0.1.

    The true weights are all 1. The error is the expected loss minus that of the true weights.
    """

    name = "logistic-stream"
    source = "synthetic"

    lr: float
    samples: int

    def __post_init__(self) -> None:
        Task.__init__(
            self,
            model=lambda: nn.Linear(NUM_FEATURES, 1, bias=False),
            train_data=lambda: TensorDataset(*_labeled_samples(self.samples, seed=0)),
            loss=lambda model, batch: F.binary_cross_entropy_with_logits(model(batch[0]), batch[1]),
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=self.lr),
        )

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        features, _ = _labeled_samples(_NUM_TEST_SAMPLES, seed=1)
        true_logits = features.sum(1, keepdim=True).double()
        probabilities = true_logits.sigmoid()
        loss = F.binary_cross_entropy_with_logits(model(features).double(), probabilities)
        return {"error": (loss - F.binary_cross_entropy_with_logits(true_logits, probabilities)).item()}


@dataclass(frozen=True, kw_only=True)
class KrasulinaPCATask(Task):
    """Learn the first principal component v of five-dimensional Gaussian samples x, by Krasulina's rule.

    In step k, v <- v + c/k * mean of x (x'v) - (x'v / |v|)^2 v. The error is the squared sine of the angle between v
    and the first principal component of all `samples`, as in the code for arXiv 2001.01017.
    """

    name = "krasulina"
    source = "synthetic, as in the code for arXiv 2001.01017"

    c: float
    samples: int

    def __post_init__(self) -> None:
        Task.__init__(
            self,
            model=_random_direction,
            train_data=lambda: TensorDataset(_gaussian_samples(self.samples)),
            loss=_krasulina_loss,
            optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=self.c),
            lr_scheduler=lambda optimizer: LambdaLR(optimizer, lambda step: 1 / (step + 1)),
        )

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        rows = _gaussian_samples(self.samples).double()
        _, vectors = torch.linalg.eigh(rows.T @ rows)
        v = model.get_parameter("weight")[0].double()
        return {"error": 1 - ((v @ vectors[:, -1]).square() / v.square().sum()).item()}


@cache
def _labeled_samples(count: int, seed: int) -> tuple[Tensor, Tensor]:
    generator = torch.Generator().manual_seed(seed)
    features = torch.randn(count, NUM_FEATURES, generator=generator) * torch.logspace(0, -1, NUM_FEATURES)
    return features, torch.bernoulli(features.sum(1, keepdim=True).sigmoid(), generator=generator)


@cache
def _gaussian_samples(count: int) -> Tensor:
    # The authors divide by the largest value of a million samples, which is about 5.
    deviations = torch.tensor([0.2, 0.4, 0.6, 0.8, 1.0]) / 5
    return torch.randn(count, 5, generator=torch.Generator().manual_seed(0)) * deviations


def _random_direction() -> nn.Module:
    model = nn.Linear(5, 1, bias=False)
    model.weight = nn.Parameter(F.normalize(torch.randn(1, 5)))
    return model


def _krasulina_loss(model: nn.Module, batch: tuple[Tensor]) -> Tensor:
    """Return a loss whose gradient gives Krasulina's update: the variance along v, times a constant -|v|^2 / 2."""
    squared_norm = model.get_parameter("weight").square().sum()
    variance: Tensor = model(batch[0]).square().mean() / squared_norm
    return -0.5 * variance * squared_norm.detach()
