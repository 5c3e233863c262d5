"""Targets, and the evaluations that are compared with them.

A target is met by a model, never by a training loss: replicas can fit their batches well while the model that the
strategy makes of them is ruined. One worker evaluates the run's model, and requests the stop; see `requests.py`.
A run takes one step after the evaluation, or more if simulated workers drift apart.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.metric_names import is_lower_better, loss_name
from geartrain.core.control_plane import CoordinationMessage, LogSummary

FIRST_EVAL_INTERVAL = 10
"""Steps between the first evaluations of a run with a target. A heuristic."""

_MIN_EVALUATIONS_BEFORE_DOUBLING = 10
"""The default interval doubles whenever it would still be at most a tenth of the steps so far."""


@dataclass(frozen=True, kw_only=True)
class StoppingTargets:
    """Configures early stopping and periodic evaluation. With two targets, one evaluation must meet both.

    Args:
        loss: Stop when the evaluation loss is at most this.
        metric: Stop when the task's main metric is at least this (at most, if it is in `Task.lower_is_better`).
        evaluate_every: Steps between evaluations; see `evaluates_after`.
        count_evaluation: Count evaluation time. Otherwise it takes no virtual time; on a real clock all workers pause
            for it, and it is excluded from the time to target.
        evaluate_last_step: Evaluate after the last step even if it does not end an interval.
    """

    loss: float | None = None
    metric: float | None = None
    evaluate_every: int = 0
    count_evaluation: bool = False
    evaluate_last_step: bool = False

    def __post_init__(self) -> None:
        if self.evaluate_every < 0:
            raise ConfigurationError(f"the evaluation interval must be at least 1 step, got {self.evaluate_every}")

    @property
    def can_stop_early(self) -> bool:
        """Whether there is a target, and not only periodic evaluation."""
        return self.loss is not None or self.metric is not None

    def evaluates_after(self, steps: int, steps_per_period: int) -> bool:
        """Return whether a periodic evaluation follows `steps` completed steps.

        With a target, the interval is rounded up to whole periods of the strategy, because within a period a replica
        is not the model that the strategy would return. The default interval grows with the run, so that evaluations
        do not cost more than training. It does not depend on the run's length, which may be raised on resume.
        """
        if not self.can_stop_early:
            return self.evaluate_every > 0 and steps % self.evaluate_every == 0
        interval = self.evaluate_every or FIRST_EVAL_INTERVAL
        interval = math.ceil(interval / steps_per_period) * steps_per_period
        if not self.evaluate_every:
            while 2 * interval * _MIN_EVALUATIONS_BEFORE_DOUBLING <= steps:
                interval *= 2
        return steps % interval == 0

    def crossing(
        self, previous: Mapping[str, float], metrics: Mapping[str, float], lower_is_better: Collection[str]
    ) -> float | None:
        """Return where between two evaluations the targets were met, or None if `metrics` miss one of them.

        The value is a fraction of the way from `previous` to `metrics`, by linear interpolation. It is 1 if there is
        no previous evaluation.
        """
        goals = []
        if self.loss is not None:
            goals.append((loss_name(metrics), self.loss, 1))
        if self.metric is not None:
            main_metric = next(iter(metrics))
            sign = 1 if is_lower_better(main_metric, lower_is_better) else -1
            goals.append((main_metric, self.metric, sign))
        if not goals:
            return None

        fraction = 0.0
        for name, target, sign in goals:
            gap = sign * (metrics[name] - target)
            previous_gap = sign * (previous.get(name, math.nan) - target)
            if math.isnan(gap) or gap > 0:
                return None
            if not math.isfinite(previous_gap - gap):
                fraction = 1.0
            elif previous_gap > 0:
                fraction = max(fraction, previous_gap / (previous_gap - gap))
        return fraction


@dataclass(frozen=True, kw_only=True)
class ReachedTarget:
    """When a run met its targets.

    Attributes:
        time, steps: Seconds since the first step began, and steps, both interpolated between two evaluations.
        evaluated_step: The index of the step after which the model met them.
        by_final_model: Whether only the model at the end of training met them, such as the average of the replicas.
    """

    time: float
    steps: float
    evaluated_step: int
    by_final_model: bool


@dataclass(frozen=True)
class FirstStepBegan(CoordinationMessage):
    """A worker began its first step at `time` seconds."""

    time: float


class EarliestStart(LogSummary):
    """Finds the earliest `FirstStepBegan`, so that simulated workers need not each read those of all others."""

    def __init__(self) -> None:
        self.message: FirstStepBegan | None = None

    def follow(self, messages: Iterable[CoordinationMessage]) -> bool:
        for message in messages:
            if isinstance(message, FirstStepBegan) and (self.message is None or message.time < self.message.time):
                self.message = message
        return False


@dataclass(frozen=True)
class ModelEvaluated(CoordinationMessage):
    """The evaluation after `step`, at `time` seconds. `crossing` is from `StoppingTargets.crossing`."""

    step: int
    crossing: float | None
    time: float
    metrics: dict[str, float]


class EarlyStoppingMonitor:
    """Tracks the evaluations, and measures the time to the targets.

    Attributes:
        evaluations: Metrics by step.
        evaluation_times: Their training time in seconds, by step.
        reached: When the targets were met, or None.
    """

    def __init__(self) -> None:
        self.evaluations: dict[int, dict[str, float]] = {}
        self.evaluation_times: dict[int, float] = {}
        self.reached: ReachedTarget | None = None
        self._start_time: float | None = None

    @property
    def last_evaluated_step(self) -> int:
        """The last step after which the model was evaluated, or -1."""
        return max(self.evaluations, default=-1)

    @property
    def last_evaluation(self) -> dict[str, float]:
        """The metrics of the last evaluation. Empty before the first."""
        return self.evaluations.get(self.last_evaluated_step, {})

    def process_entries(self, entries: Iterable[CoordinationMessage]) -> None:
        """Record when the training began, and its evaluations."""
        for entry in entries:
            if isinstance(entry, ModelEvaluated):
                self.record_evaluation(entry.step, entry.crossing, entry.time, entry.metrics)
            elif isinstance(entry, FirstStepBegan) and (self._start_time is None or entry.time < self._start_time):
                self._start_time = entry.time

    def record_evaluation(
        self, step: int, crossing: float | None, time: float, metrics: dict[str, float], is_final: bool = False
    ) -> None:
        """Record the evaluation after `step`, at `time` seconds. `crossing` is from `StoppingTargets.crossing`."""
        if crossing is not None and self.reached is None:
            assert self._start_time is not None, "a worker posts its first step before its evaluation"
            remaining = 1 - crossing
            previous_time = self.evaluation_times.get(self.last_evaluated_step, 0.0)
            self.reached = ReachedTarget(
                time=time - remaining * (time - previous_time) - self._start_time,
                steps=step + 1 - remaining * (step - self.last_evaluated_step),
                evaluated_step=step,
                by_final_model=is_final,
            )
        self.evaluations[step] = metrics
        self.evaluation_times[step] = time

    def state_dict(self) -> dict[str, Any]:
        """Return the early-stopping state. Call between steps, after processing all workers' reports."""
        return {
            "start_time": self._start_time,
            "reached": None if self.reached is None else asdict(self.reached),
            "evaluations": dict(self.evaluations),
            "evaluation_times": dict(self.evaluation_times),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._start_time = state["start_time"]
        if state["reached"] is not None:
            self.reached = ReachedTarget(**state["reached"])
        self.evaluations.update(state["evaluations"])
        self.evaluation_times.update(state["evaluation_times"])
