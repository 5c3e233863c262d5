"""Learning rate tuning."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache
from statistics import fmean, stdev
from typing import Any

import geartrain as gt
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import NonFiniteLossError
from geartrain.common.metric_names import is_lower_better
from geartrain.simulator.cluster.files import load_cluster
from geartrain.simulator.simulated.engine import SimulatedEngine
from geartrain.strategies import parse
from geartrain.training.strategy_api import Context
from geartrain.training.trainer import Trainer, WorkerResult

TEST_SEEDS = (1, 2, 3)
"""Seeds for the reported runs. Learning rates are tuned on seed 0."""


def best_rate(objective: Callable[[float], Any], start: float) -> float:
    """Double or halve the learning rate until neither neighbor has a lower objective, and return it."""
    objective = cache(objective)
    best = start
    for factor in (2.0, 0.5):
        while objective(best) > objective(best * factor):
            best *= factor
    return best


def format_mean(values: Sequence[float], decimals: int = 3) -> str:
    """Return the mean and the standard deviation."""
    return f"{fmean(values):.{decimals}f} ± {stdev(values):.{decimals}f}"


def tuned_metric(task: gt.Task, strategy: str, *, workers: int, batch: int, steps: int) -> tuple[float, list[float]]:
    """Return the best learning rate multiplier on seed 0, and the task's main metric with it for seeds 0 to 2."""

    @cache
    def objective(lr_scale: float, seed: int) -> float:
        scaled = task.with_lr_scale(lr_scale)
        trainer = Trainer(strategy=parse(strategy), task=scaled, steps=steps, batch=batch, seed=seed)
        return _final_objective(trainer, workers)

    best = best_rate(lambda lr_scale: objective(lr_scale, 0), 1.0)
    return best, [abs(objective(best, seed)) for seed in range(3)]


def _final_objective(trainer: Trainer, workers: int) -> float:
    """Return the main metric after training, negated if higher is better, or infinity if training diverges."""

    def train_untimed(ctx: Context) -> WorkerResult | None:
        with untimed():
            return trainer(ctx)

    try:
        record = SimulatedEngine().run(train_untimed, load_cluster("ethernet-10g"), workers=workers, seed=trainer.seed)
    except NonFiniteLossError:
        return math.inf
    name, value = next(iter(record.results[0].metrics.items()), ("loss", math.inf))
    return float(value if is_lower_better(name, trainer.task.lower_is_better) else -value)
