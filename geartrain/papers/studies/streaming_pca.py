"""Reproduce a published experiment on distributed streaming PCA with Krasulina's stochastic update rule."""

from __future__ import annotations

import statistics
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.perf.cluster.files import load_cluster
from geartrain.strategies import parse
from geartrain.training.task.batch import Batch, Batches
from geartrain.training.task.data_source import DataSource
from geartrain.training.task.definition import Task
from geartrain.training.task.sharded_batches import ShardedBatches
from geartrain.training.trainer import Trainer

FEATURE_STD_DEVS = torch.tensor([0.2, 0.4, 0.6, 0.8, 1.0], dtype=torch.float64)


class PrincipalDirection(nn.Module):
    """The learnable estimate of the first principal component: a 5-vector, initially random with unit length."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        start = torch.randn(5, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
        self.v = nn.Parameter(start / start.norm())


class HarmonicDecaySGD(torch.optim.SGD):
    """SGD with learning rate c / k at step k."""

    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            group["k"] = group.get("k", 0) + 1
            group["lr"] = group["c"] / group["k"]
        return super().step(closure)


@cache
def gaussian_samples(samples: int, data: int) -> Tensor:
    """Return Gaussian data of shape `(samples, 5)` with standard deviations `FEATURE_STD_DEVS / 5`.

    The authors divide by the largest value, which is about 5. `data` is the seed.
    """
    return (
        torch.randn(samples, 5, generator=torch.Generator().manual_seed(data), dtype=torch.float64)
        * FEATURE_STD_DEVS
        / 5
    )


@cache
def first_principal_component(samples: int, data: int) -> Tensor:
    """Return the first principal component of the synthetic Gaussian data set, of shape `(5,)`.

    It is computed from the samples, as in the code of the reproduced paper.
    """
    rows = gaussian_samples(samples, data)
    _, vectors = torch.linalg.eigh(rows.T @ rows)
    first: Tensor = vectors[:, -1]
    return first


@dataclass(frozen=True)
class KrasulinaPCATask(Task):
    """Streaming PCA task that learns the first principal component v by Krasulina's rule.

    At step k, for samples x and a learning-rate constant c: v <- v + c/k * mean of x (x'v) - (x'v / |v|)^2 v.
    """

    name = "krasulina"
    source = "Gaussian, as in the authors' code"

    c: float
    samples: int
    data: int = 0

    def build_model(self, seed: int) -> nn.Module:
        return PrincipalDirection(self.data)

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return HarmonicDecaySGD([{"params": list(model.parameters()), "c": self.c}], lr=1.0)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Return a surrogate loss whose gradient is Krasulina's update.

        It is |v|^2 / 2, detached, times the negated variance along v.
        """
        v = model.get_parameter("v")
        squared_projection = (batch.inputs @ v).square()
        return -0.5 * (squared_projection / v.square().sum()).mean() * v.detach().square().sum()

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        v = model.get_parameter("v")
        q = first_principal_component(self.samples, self.data)
        return {"error": 1 - ((v @ q).square() / v.square().sum()).item()}

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        rows = gaussian_samples(self.samples, self.data)
        return ShardedBatches(
            DataSource.from_tensors(rows, rows), rank=rank, num_workers=num_workers, batch=batch, seed=seed
        )


def principal_component_error(*, batch: int, c: float, samples: int, draws: int) -> float:
    """Return the squared sine of the angle between the learned and the empirical first principal component.

    It is taken after `samples` samples and averaged over `draws` data sets. Two simulated workers train with the
    `streams` strategy, each on half of every batch.
    """
    errors = []
    for data in range(draws):
        task = KrasulinaPCATask(c=c, samples=samples, data=data)
        main = Trainer(strategy=parse("streams"), task=task, steps=samples // batch, batch=batch)
        result = SimulatedEngine().run(main, load_cluster("ethernet-1g"), workers=2).results[0]
        errors.append(result.metrics["error"])
    return statistics.fmean(errors)
