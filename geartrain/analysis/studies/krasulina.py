"""Krasulina's rule for the first principal component of a stream, as the survey of streams compares it."""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.data import DealtBatches
from geartrain.perf.cluster.load import load_cluster
from geartrain.strategies import parse
from geartrain.training.core.worker import Batch, Batches, Task
from geartrain.training.trainer import Training

SIZES = torch.tensor([0.2, 0.4, 0.6, 0.8, 1.0], dtype=torch.float64)


class Direction(nn.Module):
    """A vector of 5 numbers, at first a random one of length 1."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        start = torch.randn(5, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)
        self.v = nn.Parameter(start / start.norm())


class Harmonic(torch.optim.SGD):
    """The rate of step k is c / k."""

    def step(self, closure: Any = None) -> Any:
        for group in self.param_groups:
            group["k"] = group.get("k", 0) + 1
            group["lr"] = group["c"] / group["k"]
        return super().step(closure)


@cache
def gaussian(samples: int, data: int) -> Tensor:
    """Standard deviations `SIZES`, divided by 5: the authors divide by the largest number, which is about that."""
    return torch.randn(samples, 5, generator=torch.Generator().manual_seed(data), dtype=torch.float64) * SIZES / 5


@cache
def component(samples: int, data: int) -> Tensor:
    """The first principal component of the samples, (5,), as in the authors' code; not that of their distribution."""
    rows = gaussian(samples, data)
    _, vectors = torch.linalg.eigh(rows.T @ rows)
    first: Tensor = vectors[:, -1]
    return first


@dataclass(frozen=True)
class Krasulina(Task):
    """The first principal component of a stream: v <- v + c/k * mean of x (x'v) - (x'v / |v|)^2 v."""

    name = "krasulina"
    source = "Gaussian, as in the authors' code"

    c: float
    samples: int
    data: int = 0

    def model(self, seed: int) -> nn.Module:
        return Direction(self.data)

    def optimizer(self, params: Iterable[nn.Parameter]) -> torch.optim.Optimizer:
        return Harmonic([{"params": list(params), "c": self.c}], lr=1.0)

    def loss(self, model: nn.Module, batch: Batch) -> Tensor:
        """Whose gradient is that step: half of |v|^2, held fixed, times the share of variance that v misses."""
        v = model.get_parameter("v")
        along = (batch.inputs @ v).square()
        return -0.5 * (along / v.square().sum()).mean() * v.detach().square().sum()

    def metric(self, model: nn.Module) -> dict[str, float]:
        v, q = model.get_parameter("v"), component(self.samples, self.data)
        return {"error": 1 - ((v @ q).square() / v.square().sum()).item()}

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        rows = gaussian(self.samples, self.data)
        return DealtBatches(rows, rows, rank=rank, num_workers=num_workers, batch=batch, seed=seed)


def error(*, batch: int, c: float, samples: int, draws: int) -> float:
    """1 - (v'q)^2 / |v|^2 after so many samples, q their first principal component; mean of several draws of them.

    Two simulated workers train with `streams`, half of each batch each.
    """
    found = []
    for data in range(draws):
        task = Krasulina(c=c, samples=samples, data=data)
        main = Training(strategy=parse("streams"), task=task, steps=samples // batch, batch=batch)
        result = SimulatedEngine().run(main, load_cluster("ethernet-1g"), workers=2).results[0]
        found.append(result["metric"]["error"])
    return statistics.fmean(found)
