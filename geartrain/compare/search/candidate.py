"""`Candidate`, one way to train that the search tries, and `Curve`, how far it has come."""

from __future__ import annotations

import hashlib
import math
from dataclasses import dataclass

from geartrain.common.metric_names import is_lower_better, loss_name
from geartrain.core.results.run_result import RunResult
from geartrain.core.strategy import Strategy
from geartrain.core.task.definition import Task
from geartrain.core.task.evaluation import evaluate_metrics, with_loss
from geartrain.trainer.run.options import RunOptions


@dataclass(frozen=True, kw_only=True)
class Candidate:
    """A strategy with a number of workers, a global batch size and a multiple of the task's learning rate.

    Attributes:
        is_timed: Whether its operators are timed. Otherwise it trains a little faster, and its clock counts steps.
    """

    strategy: Strategy
    workers: int
    batch: int
    lr_scale: float = 1.0
    is_timed: bool = True

    def __str__(self) -> str:
        text = f"{self.strategy} on {self.workers} worker(s), batch {self.batch}, lr scale {self.lr_scale:g}"
        return text if self.is_timed else f"{text}, untimed"

    @property
    def folder_name(self) -> str:
        """A name that is short and valid on every platform, whatever the strategy's options are."""
        return hashlib.sha256(str(self).encode()).hexdigest()[:16]


@dataclass(frozen=True)
class QualityMetric:
    """The metric that ranks candidates before they have reached the target.

    Attributes:
        sign: 1 if higher is better, otherwise -1.
        untrained: Its value before the first step.
        is_loss: Whether it is the task's loss, and not its main metric.
    """

    name: str
    sign: int
    untrained: float
    is_loss: bool

    @staticmethod
    def of(task: Task, options: RunOptions) -> QualityMetric:
        """Return the task's main metric, or its loss if it has none or only the loss has a target."""
        model = task.build_model(options.seed)
        metrics = evaluate_metrics(task, model)
        uses_loss = not metrics or (options.target_loss is not None and options.target_metric is None)
        if uses_loss:
            metrics = with_loss(task, model, metrics)
            return QualityMetric(loss_name(metrics), -1, metrics[loss_name(metrics)], is_loss=True)
        name = next(iter(metrics))
        sign = -1 if is_lower_better(name, task.lower_is_better) else 1
        return QualityMetric(name, sign, metrics[name], is_loss=False)


@dataclass(frozen=True)
class Evaluation:
    """The quality after some steps, and the seconds that these took."""

    steps: int
    seconds: float
    value: float


@dataclass(frozen=True, kw_only=True)
class Curve:
    """A candidate's training so far. An untimed step counts as one second.

    Attributes:
        steps: The steps that it was given. It took fewer if it reached the target or failed.
        step_time: Mean seconds per step, or None if it has finished none.
        compute: The seconds of a step in which the busiest worker neither communicates nor waits.
        steps_to_target, time_to_target: None unless it has reached the target.
        error: Why it failed, or why it would not fit in memory.
        diverged: Whether the error is that the loss became NaN or infinite.
    """

    steps: int = 0
    step_time: float | None = None
    compute: float = 0.0
    evaluations: tuple[Evaluation, ...] = ()
    steps_to_target: float | None = None
    time_to_target: float | None = None
    error: str | None = None
    diverged: bool = False

    @staticmethod
    def of(result: RunResult, quality: QualityMetric, *, is_timed: bool) -> Curve:
        """Reduce the result of a run, which includes the steps before it was resumed."""
        evaluations = []
        for steps, metrics in sorted(result.quality.evaluations.items()):
            value = metrics.get(quality.name, math.nan)
            seconds = result.timing.evaluation_times.get(steps) if is_timed else steps
            if seconds is not None and math.isfinite(value):
                evaluations.append(Evaluation(steps, seconds, value))
        step_time = result.timing.step_time
        if evaluations:
            step_time = evaluations[-1].seconds / evaluations[-1].steps
        error = result.error
        if is_timed and not error and result.memory.shortage:
            error = f"out of memory: {result.memory.shortage}"
        if error:
            return Curve(
                steps=result.setup.max_steps, evaluations=tuple(evaluations), error=error, diverged=result.diverged
            )
        return Curve(
            steps=result.setup.max_steps,
            step_time=step_time if is_timed else 1.0,
            compute=result.timing.max_compute,
            evaluations=tuple(evaluations),
            steps_to_target=result.quality.steps_to_target,
            time_to_target=result.timing.time_to_target if is_timed else result.quality.steps_to_target,
        )

    @property
    def has_ended(self) -> bool:
        """Whether it has reached the target or failed."""
        return self.time_to_target is not None or self.error is not None

    @property
    def has_failed(self) -> bool:
        """Whether it could not run. Diverging is an outcome of its training instead."""
        return self.error is not None and not self.diverged

    def best_value(self, quality: QualityMetric, deadline: float = math.inf) -> float:
        """Return the best quality that it had by `deadline` seconds, interpolated between evaluations."""
        previous = Evaluation(0, 0.0, quality.untrained)
        values = []
        for evaluation in self.evaluations:
            if evaluation.seconds > deadline:
                fraction = (deadline - previous.seconds) / (evaluation.seconds - previous.seconds)
                values.append(previous.value + fraction * (evaluation.value - previous.value))
                break
            values.append(evaluation.value)
            previous = evaluation
        finite = [value for value in values if math.isfinite(value)]
        return max(finite, key=lambda value: quality.sign * value, default=-quality.sign * math.inf)
