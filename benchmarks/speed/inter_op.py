"""Inter-operator parallelism on an Inception block, measured on this machine."""

from dataclasses import dataclass

import numpy as np
import torch
from torch import nn

import geartrain as gt
from benchmarks.common.results import Header, Outputs
from benchmarks.common.timing import median_time
from geartrain.core.strategy_api import Context, Worker
from geartrain.runtime.real.engine import RealEngine
from geartrain.strategies import parse
from geartrain.tasks.models.googlenet import Inception

CONFIGURATIONS = {
    "eager, one thread": ("single", 1),
    "`inter_op:streams=1`": ("inter_op:streams=1", 1),
    "eager, two threads within each operator": ("single", 2),
    "`inter_op:streams=2`": ("inter_op:streams=2", 1),
}
"""Each strategy with its number of threads within an operator."""


def inception_3a() -> nn.Module:
    return Inception(192, (64, 96, 128, 16, 32, 32))


@dataclass(frozen=True)
class StepTimer:
    """A rank's entry point that returns the median step time by configuration and batch size."""

    task: gt.Task
    batches: tuple[int, ...]

    def __call__(self, ctx: Context) -> list[list[float]]:
        return [[self._time_steps(ctx, *config, batch) for batch in self.batches] for config in CONFIGURATIONS.values()]

    def _time_steps(self, ctx: Context, strategy: str, threads: int, batch: int) -> float:
        torch.set_num_threads(threads)
        worker = parse(strategy).bind(ctx, self.task)
        batches = self.task.batches(0, 1, batch, ctx.seed)
        assert isinstance(worker, Worker)
        worker.step(batches)  # records the graph
        return median_time(lambda: worker.step(batches), max(5, 20 // batch)).wall


def speed(quick: bool) -> Outputs:
    task = gt.Task(
        model=inception_3a,
        train_data=lambda: list(torch.randn(16, 192, 28, 28)),
        loss=lambda model, images: model(images).square().mean(),
        optimizer=lambda model: torch.optim.SGD(model.parameters(), lr=0.01),
    )
    timer = StepTimer(task, (1,) if quick else (1, 8))
    records = [RealEngine(isolated=True).run(timer, workers=1, seed=seed) for seed in range(1 if quick else 3)]
    milliseconds = 1e3 * np.array([record.results[0] for record in records]).transpose(1, 2, 0)
    yield Header("configuration", *(f"batch {batch}, ms" for batch in timer.batches))
    for label, by_batch in zip(CONFIGURATIONS, milliseconds, strict=True):
        yield label, *(f"{min(seeds):.1f} to {max(seeds):.1f}" for seeds in by_batch)
