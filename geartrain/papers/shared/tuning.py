"""Tunes the options of an exact strategy for a full-size job, and times a step."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from geartrain.auto.layout_search.base import LayoutSearch
from geartrain.auto.layout_search.predictor import LayoutPredictor
from geartrain.auto.layout_search.request import LayoutRequest
from geartrain.common.errors import InsufficientMemoryError
from geartrain.core.options.formatting import format_options
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import split_name_and_options, with_options
from geartrain.core.task.definition import Task
from geartrain.papers.shared.lab import FullSizeJob, Lab, TrainingJob
from geartrain.papers.shared.option_search import tune_strategy_options
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.trainer.run.arguments import StrategyLike, resolve_strategy


@dataclass(frozen=True)
class Timed:
    """A way to train that `predict` cannot time. `step_time` returns the seconds for a job's global batch."""

    name: str
    step_time: Callable[[FullSizeJob], float]

    def __str__(self) -> str:
        return self.name


Timeable = StrategyLike | Timed


def timed_by_training(lab: Lab, task: Task, strategy: str, steps: int) -> Timed:
    """Time a strategy whose steps depend on real tensors, by the first `steps` simulated steps of `task`."""

    def train(job: FullSizeJob) -> float:
        start = TrainingJob(task=task, cluster=job.cluster, workers=job.workers, batch=job.batch, steps=steps)
        return lab.train(start, strategy).step_time

    return Timed(strategy, train)


class _RestrictedPredictor(LayoutPredictor):
    """Keeps a search among the allowed strategies. Filtering its results would lose their best allowed options."""

    def __init__(self, job: FullSizeJob, is_allowed: Callable[[Strategy], bool]) -> None:
        spec = job.spec("ddp")
        super().__init__(LayoutRequest(workload=spec.workload, cluster=spec.cluster, compute_model=job.compute))
        self._is_allowed = is_allowed

    def __call__(self, strategy: Strategy, ranks: int, batch: int) -> Prediction | None:
        if strategy.name == "spp":  # idle workers are fewer workers
            strategy = with_options(strategy, {"allow_idle": "false"})
        return super().__call__(strategy, ranks, batch) if self._is_allowed(strategy) else None


def tune(job: FullSizeJob, method: Timeable) -> Timeable:
    """Return `method` with the best values of the options that it does not name. None of them changes learning."""
    if isinstance(method, Timed):
        return method
    start = resolve_strategy(method)
    if isinstance(start, LayoutSearch) or start.effect != "exact":  # a search tunes itself
        return start
    _, named = split_name_and_options(str(method))
    fixed = format_options(start)

    def is_allowed(strategy: Strategy) -> bool:
        options = format_options(strategy)  # the search also predicts other strategies, which lack some
        return all(options.get(option, "none") == fixed[option] for option in named)

    best = tune_strategy_options(_RestrictedPredictor(job, is_allowed), start, job.workers, job.batch)
    return start if best is None else best.spec.strategy


def step_time(job: FullSizeJob, method: Timeable) -> float:
    """Return the seconds in which `method` trains on `job.batch` samples, or infinity if it does not fit in memory."""
    if isinstance(method, Timed):
        return method.step_time(job)
    try:
        step = predict(job.spec(method))
    except InsufficientMemoryError:
        return math.inf
    return job.batch / step.throughput if step.fits else math.inf
