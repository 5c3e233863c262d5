"""Measure how staleness affects the generalization of asynchronous SGD, at fixed and reduced step sizes.

    delay        tau_max = W - 1 of W equal workers, in {0, 1, 4, 16, 64}; the same number of updates for all
    fixed        w <- w - rate * g
    reduced      w <- w - rate / (1 + tau_max) * g
    gap          test loss - training loss
    twin         |w_S - w_S'|: the same run on a training set in which one sample is another one

Simulates plain SGD of a small network on a subset of `digits`, sampled with replacement. Results depend only on the
seed. A reduced step size is stable but makes less progress, so each row shows the training loss next to the gap.

Source: Regatti and others, 2019, arXiv 1909.13391, whose abstract says that the learning rate should be reduced as more
delay is allowed. Its data sets and figures were not read; these are our own.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from benchmarks.common.results import Header, Outputs
from geartrain.engines.simulated.engine import SimulatedEngine
from geartrain.models.tasks.digits import Digits
from geartrain.perf.cluster.files import load_cluster
from geartrain.strategies.servers.async_sgd import AsyncSGD
from geartrain.training.core.context import Context
from geartrain.training.core.worker import Service
from geartrain.training.task.batch import Batch, Batches
from geartrain.training.task.definition import Task

DELAYS = (0, 1, 4, 16, 64)
UPDATES = 2210
"""A multiple of every number of workers."""


@dataclass(frozen=True, kw_only=True)
class DigitsSubset(Task):
    """A subset of the digits, sampled with replacement.

    Args:
        samples: size of the training set.
        twin: whether to replace the first sample.
        rate: learning rate of plain SGD.
        share: local batch size.
    """

    name = "part-of-digits"
    source = Digits.source

    samples: int = 200
    twin: bool = False
    rate: float = 0.2
    share: int = 8

    def build_model(self, seed: int) -> nn.Module:
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            return nn.Sequential(nn.Flatten(), nn.Linear(64, 32), nn.Tanh(), nn.Linear(32, 10))

    def build_optimizer(self, model: nn.Module) -> torch.optim.Optimizer:
        return torch.optim.SGD(model.parameters(), lr=self.rate)

    def batch_loss(self, model: nn.Module, batch: Batch) -> Tensor:
        return F.cross_entropy(model(batch.inputs), batch.targets)

    def evaluate(self, model: nn.Module) -> dict[str, float]:
        inputs, targets = self.data()
        with torch.no_grad():
            training = F.cross_entropy(model(inputs), targets).item()
        test = Digits().evaluate(model)
        return {"training_loss": training, "test_loss": test["loss"], "accuracy": test["accuracy"]}

    def data(self) -> tuple[Tensor, Tensor]:
        """The training set."""
        whole = Digits().batches(0, 1, self.samples + 1, seed=0).take()
        order = torch.arange(self.samples)
        if self.twin:
            order[0] = self.samples
        return whole.inputs[order], whole.targets[order]

    def batches(self, rank: int, num_workers: int, batch: int, seed: int) -> Batches:
        return _ResampledBatches(*self.data(), self.share, 1 / num_workers, seed * 1000 + rank)


class _ResampledBatches:
    """Batches sampled with replacement from a per-worker random stream."""

    def __init__(self, inputs: Tensor, targets: Tensor, share: int, weight: float, seed: int) -> None:
        self._inputs = inputs
        self._targets = targets
        self._share = share
        self._weight = weight
        self._generator = torch.Generator().manual_seed(seed)

    def take(self, num_samples: int | None = None) -> Batch:
        drawn = torch.randint(len(self._inputs), (num_samples or self._share,), generator=self._generator)
        return Batch.pair(self._inputs[drawn], self._targets[drawn], self._weight)

    def state_dict(self) -> dict[str, Any]:
        return {"generator": self._generator.get_state()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._generator.set_state(state["generator"])


@dataclass(frozen=True)
class TrainAndEvaluate:
    """Per-rank program that trains and returns the model's metrics and weights."""

    strategy: AsyncSGD
    task: DigitsSubset
    updates: int
    seed: int

    def __call__(self, ctx: Context) -> tuple[dict[str, float], Tensor] | None:
        part = self.strategy.bind(ctx, self.task)
        if isinstance(part, Service):
            part.run()
            return None
        batches = self.task.batches(ctx.rank, ctx.num_workers, 0, self.seed)
        for step in range(self.updates // ctx.num_workers):
            ctx.mark_step(step, "begin")
            part.step(batches)
            ctx.mark_step(step, "end")
        part.finish()
        measured = self.task.evaluate(part.model) if ctx.rank == 0 else {}
        weights = torch.cat([parameter.detach().flatten() for parameter in part.model.parameters()])
        part.close()
        return measured, weights


@dataclass(frozen=True)
class Row:
    """Results of one configuration, averaged over seeds."""

    delay: int
    mean_staleness: float
    step: str
    training_loss: float
    test_loss: float
    gap: float
    accuracy: float
    twin: float


def train(delay: int, step: str, task: DigitsSubset, updates: int, seed: int) -> tuple[dict[str, float], Tensor, float]:
    """Train once and return the metrics, weights and mean staleness."""
    strategy = AsyncSGD(lr_schedule="static" if step == "reduced" else "constant")
    workers = delay + 1
    main = TrainAndEvaluate(strategy, task, updates, seed)
    services = strategy.roles(workers).services
    record = SimulatedEngine().run(main, load_cluster("ethernet-1g"), workers=workers, services=services, seed=seed)
    ages = [age for mark in record.logs[-1].steps for age in mark.values["staleness"]]
    measured, weights = record.results[0]
    return measured, weights, statistics.fmean(ages)


def study(updates: int, seeds: int, delays: Iterable[int] = DELAYS, samples: int = 200) -> list[Row]:
    """Run every configuration and return its row."""
    rows = []
    for delay in delays:
        for step in ("fixed", "reduced") if delay else ("fixed",):
            found = []
            for seed in range(seeds):
                measured, weights, age = train(delay, step, DigitsSubset(samples=samples), updates, seed)
                _, other, _ = train(delay, step, DigitsSubset(samples=samples, twin=True), updates, seed)
                found.append({**measured, "age": age, "twin": (weights - other).norm().item()})
            mean = {name: statistics.fmean(one[name] for one in found) for name in found[0]}
            gap = mean["test_loss"] - mean["training_loss"]
            losses = mean["training_loss"], mean["test_loss"], gap, mean["accuracy"], mean["twin"]
            rows.append(Row(delay, mean["age"], step, *losses))
    return rows


def generalization(quick: bool) -> Outputs:
    yield Header(
        "delay", "mean staleness", "step", "training loss", "test loss", "gap", "test accuracy", "twin distance"
    )
    for row in study(4, 1, delays=(0, 1)) if quick else study(UPDATES, 2):
        numbers = (row.training_loss, row.test_loss, row.gap, row.accuracy, row.twin)
        yield row.delay, f"{row.mean_staleness:.1f}", row.step, *(f"{number:.3g}" for number in numbers)
