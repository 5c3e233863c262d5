"""Steps a task's `ReduceLROnPlateau` with the result of each periodic evaluation, on all ranks."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from geartrain.checkpoint.barrier import CheckpointBarrier
from geartrain.common.errors import TaskError
from geartrain.common.metric_names import is_lower_better, loss_name
from geartrain.core.context import Context
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.task.definition import Task


class PlateauSchedule:
    """Passes the metric from the worker that evaluates to the `optimizers` of this rank, which may be a server.

    Args:
        mode: "min" follows the loss, and "max" the first metric for which higher is better.
    """

    def __init__(self, ctx: Context, task: Task, mode: str, optimizers: Sequence[OptimizerStep]) -> None:
        self._task = task
        self._mode = mode
        self._optimizers = optimizers
        self._barrier = CheckpointBarrier(ctx)

    def step(self, steps: int, metrics: Mapping[str, float] | None) -> None:
        """Step the schedulers after `steps` steps. All ranks call this, and the one that evaluated gives `metrics`."""
        own_value = None if metrics is None else self._select_metric(metrics)
        posted = self._barrier.arrive_and_wait("evaluated", steps, own_value, services=True)
        values = [value for value in posted.values() if value is not None]
        if values:  # there is none if the evaluating worker was lost
            for optimizer in self._optimizers:
                optimizer.follow_metric(values[0])
        self._barrier.arrive_and_wait("scheduled", steps, services=True)  # before a server gets the next gradient

    def follow_workers(self) -> None:
        """On a server, call `step` whenever the workers do. Never returns."""
        steps = 0
        while True:
            steps = self._barrier.wait_for_workers("evaluated", after=steps)
            self.step(steps, None)

    def _select_metric(self, metrics: Mapping[str, float]) -> float:
        if self._mode == "min":
            return metrics[loss_name(metrics)]
        for name, value in metrics.items():
            if not is_lower_better(name, self._task.lower_is_better):
                return value
        raise TaskError(
            f'ReduceLROnPlateau(mode="max") needs a metric that should rise, but the task has {list(metrics)}.\n'
            '  give Task(metrics=...), or use mode="min", which follows the loss'
        )
