"""Tunes the options of an exact strategy with the planner's search, and times a step."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass, replace

from geartrain.auto.layout_search.base import LayoutSearch
from geartrain.common.errors import InsufficientMemoryError
from geartrain.core.options.formatting import format_options
from geartrain.core.strategy import Strategy
from geartrain.core.strategy_parser import split_name_and_options, with_options
from geartrain.core.task.definition import Task
from geartrain.papers.shared.lab import FullSizeJob, Lab, TrainingJob
from geartrain.planning.predictor import Predictor
from geartrain.planning.search import search, tune_strategy_options
from geartrain.simulator.prediction.analytical import predict
from geartrain.simulator.prediction.prediction import Prediction
from geartrain.strategies import parse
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


class _RestrictedPredictor(Predictor):
    """Keeps a search among the allowed strategies. Filtering its results would lose their best allowed options."""

    def __init__(self, job: FullSizeJob, is_allowed: Callable[[Strategy], bool]) -> None:
        super().__init__(replace(job.plan_request(), num_alternatives=0))
        self._is_allowed = is_allowed

    def __call__(self, strategy: Strategy, ranks: int, batch: int) -> Prediction | None:
        if strategy.name == "spp":  # idle workers are fewer workers
            strategy = with_options(strategy, {"allow_idle": "false"})
        return super().__call__(strategy, ranks, batch) if self._is_allowed(strategy) else None


def best_exact(job: FullSizeJob) -> Timeable:
    """Return the exact strategy with the shortest predicted step on the job's workers, without further machines."""

    def is_allowed(strategy: Strategy) -> bool:
        return all(service.where == "colocated" for service in strategy.roles(job.workers).services)

    predictor = _RestrictedPredictor(job, is_allowed)
    found = search(predictor, job.workers, [])
    # The planner starts from dedicated servers, and would not get here by changing one option at a time.
    servers = parse(f"parameter_server:servers={job.workers},placement=colocated")
    colocated = tune_strategy_options(predictor, servers, job.workers, job.batch)
    if colocated is not None and job.workers > 1:
        found.append(colocated)
    return min(found, key=lambda candidate: candidate.step_time).strategy if found else "ddp"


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
    return start if best is None else best.strategy


def step_time(job: FullSizeJob, method: Timeable) -> float:
    """Return the seconds in which `method` trains on `job.batch` samples, or infinity if it does not fit in memory."""
    if isinstance(method, Timed):
        return method.step_time(job)
    try:
        step = predict(job.spec(method))
    except InsufficientMemoryError:
        return math.inf
    return job.batch / step.throughput if step.fits else math.inf
