"""`Callback`, through which a training is watched and steered, and the values that callbacks receive.

The trainer calls its callbacks once for the whole run, on the lowest live worker; see `reporting.py`. Those that are
given to `geartrain.train` are forwarded from there to the calling process.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option, Placeholder
from geartrain.common.resource_limits import check_int_range
from geartrain.core.task.definition import Task


@dataclass(frozen=True, kw_only=True)
class StepMetrics:
    """The measurements of a logged step, over all workers. A value that is unknown is None.

    Times and throughputs are means since the previous logged step, without pauses for evaluations and checkpoints. A
    simulated run gives them in virtual time.

    Attributes:
        step: Number of completed steps, as in the keys of `RunResult.quality.losses`.
        loss: Mean training loss of this step's global batch.
        learning_rate: Scheduled rate of the first parameter group in this step. None if the strategy keeps the
            optimizer elsewhere, such as on a server.
        grad_norm: 2-norm of the gradient before clipping; the workers' mean if each applies its own gradient. A sharded
            gradient has one only if the task sets `max_grad_norm`, because it takes a collective.
        step_time: Seconds per step of the slowest worker.
        samples_per_second: Throughput of all workers together.
        tokens_per_second: The same for the items that the task's loss counts, such as tokens with a label.
        mfu: Model FLOPs utilization, from 0 to 1. Needs a known GPU, and a traceable model with batches of one shape.
        peak_memory: Most bytes that any worker has held so far: allocated on its GPU, or resident if it is a CPU
            process. None in a simulated run.
        num_nodes: The current members of an elastic job, or None in another run. `loss` and the throughputs then cover
            all of them. With local steps, `loss` is that of the last exchange.
        evaluation: The task's metrics, if the model was evaluated after this step.
        strategy_metrics: The strategy's own values, such as AdaScale's "gain", as means over the workers.
    """

    step: int
    loss: float | None = None
    learning_rate: float | None = None
    grad_norm: float | None = None
    step_time: float | None = None
    samples_per_second: float | None = None
    tokens_per_second: float | None = None
    mfu: float | None = None
    peak_memory: int | None = None
    num_nodes: int | None = None
    evaluation: Mapping[str, float] | None = None
    strategy_metrics: Mapping[str, float] = field(default_factory=dict)


@dataclass(frozen=True, kw_only=True)
class SavedCheckpoint:
    """A complete checkpoint.

    Attributes:
        step: Number of steps completed when it was saved.
        path: Its folder.
        evaluation: The task's metrics, if the model was evaluated after that step.
    """

    step: int
    path: Path
    evaluation: Mapping[str, float] | None = None


class Action(enum.Flag):
    """What `Callback.on_log` may ask of all workers. Combine them with `|`.

    They act after the logged step. Under asynchronous and gossip strategies no worker waits for the callbacks, so they
    act after the first step that no worker has passed.

    Attributes:
        STOP: End the training as if this were its last step. `resume=True` continues it.
        CHECKPOINT: Save a checkpoint. The run needs `out`.
    """

    STOP = enum.auto()
    CHECKPOINT = enum.auto()


class Callback:
    """Base class for watching and steering a training. Override the events that you need.

    Callbacks run in the process that called `geartrain.train`, one at a time and in another thread. They see each event
    once, however many workers there are, and have no access to the model. If one raises, training stops as with
    `Action.STOP`, and `train` then raises that exception.

    Attributes:
        steers: Whether `on_log` may return an `Action`. If so, the workers wait for it. Set it to False in a callback
            that only watches. Its exception may then be raised only after the last step.
    """

    steers: bool = True

    def check(self, task: Task, evaluate_every: int) -> None:
        """Raise `ConfigurationError` if this callback cannot work in the run. Called before any worker starts."""

    def on_start(self, step: int) -> None:
        """Called when training starts or resumes, after `step` completed steps."""

    def on_step(self, step: int) -> None:
        """Called after every step of one worker, with the number of steps that it has completed."""

    def on_log(self, metrics: StepMetrics) -> Action | None:
        """Called for the first and the last step, every `log_every` steps, and after each periodic evaluation."""
        return None

    def on_standby(self, metrics: StepMetrics) -> None:
        """Called about once a second while this node of an elastic job stands by. `on_log` gets those steps later."""

    def on_checkpoint(self, checkpoint: SavedCheckpoint) -> None:
        """Called once a checkpoint is complete."""

    def on_end(self, step: int, evaluation: Mapping[str, float] | None) -> None:
        """Called with the metrics of the final model, if it was evaluated. Not called if the run fails."""

    def state_dict(self) -> dict[str, Any]:
        """Return the plain values to save in a checkpoint."""
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state from a checkpoint, before `on_start`."""


CallbackLike = Callback | Callable[[StepMetrics], object]
"""A callback, or a function that serves as its `on_log`."""


class CallbackList(Callback):
    """Calls several callbacks in order, and combines their actions."""

    def __init__(self, callbacks: Sequence[Callback]) -> None:
        self.callbacks = list(callbacks)
        self.steers = any(callback.steers for callback in self.callbacks)

    def _call(self, callback: Callback, event: str, *args: Any) -> Any:
        return getattr(callback, event)(*args)

    def _call_all(self, event: str, *args: Any) -> list[Any]:
        return [self._call(callback, event, *args) for callback in self.callbacks]

    def on_start(self, step: int) -> None:
        self._call_all("on_start", step)

    def on_step(self, step: int) -> None:
        self._call_all("on_step", step)

    def on_log(self, metrics: StepMetrics) -> Action:
        combined = Action(0)
        for action in self._call_all("on_log", metrics):
            if isinstance(action, Action):
                combined |= action
        return combined

    def on_standby(self, metrics: StepMetrics) -> None:
        self._call_all("on_standby", metrics)

    def on_checkpoint(self, checkpoint: SavedCheckpoint) -> None:
        self._call_all("on_checkpoint", checkpoint)

    def on_end(self, step: int, evaluation: Mapping[str, float] | None) -> None:
        self._call_all("on_end", step, evaluation)

    def state_dict(self) -> dict[str, Any]:
        states = zip(self._state_keys(), self._call_all("state_dict"), strict=True)
        return {key: state for key, state in states if state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        for key, callback in zip(self._state_keys(), self.callbacks, strict=True):
            if key in state:
                self._call(callback, "load_state_dict", state[key])

    def _state_keys(self) -> list[str]:
        """Name the callbacks by their classes, so that a resumed run may add or drop others."""
        names = [type(callback).__name__ for callback in self.callbacks]
        return [f"{name} {names[:index].count(name)}" for index, name in enumerate(names)]


class EarlyStopping(Callback):
    """Stops the training when a metric of the periodic evaluations no longer improves.

    The run returns the model as it is then, not the best one.

    Args:
        metric: The name of one of the task's metrics. `Task.lower_is_better` gives its direction.
        patience: Number of evaluations in a row without an improvement after which to stop.
        min_delta: A change of at most this much is no improvement.

    Attributes:
        best, best_step: The best value so far and its step, or None before the first evaluation.
    """

    def __init__(self, metric: str = "loss", patience: int = 3, min_delta: float = 0.0) -> None:
        check_int_range("patience", patience)
        if not 0 <= min_delta < math.inf:
            raise ConfigurationError(f"min_delta must be a finite number of at least 0, got {min_delta}")
        self.metric = metric
        self.patience = patience
        self.min_delta = min_delta
        self.best: float | None = None
        self.best_step: int | None = None
        self._evaluations_since_best = 0
        self._lower_is_better = True

    def check(self, task: Task, evaluate_every: int) -> None:
        if not evaluate_every:
            raise ConfigurationError("EarlyStopping needs {}", Option("evaluate_every", Placeholder("N")))
        self._lower_is_better = task.meets_target(self.metric, 0.0, 1.0)

    def on_start(self, step: int) -> None:
        if step == 0:  # the object may have served another run
            self.load_state_dict({"best": None, "best_step": None, "evaluations_since_best": 0})

    def on_log(self, metrics: StepMetrics) -> Action | None:
        if metrics.evaluation is None:
            return None
        if self.metric not in metrics.evaluation:
            raise ConfigurationError(
                f"EarlyStopping watches {self.metric!r}, but the task's metrics are {list(metrics.evaluation)}"
            )
        value = metrics.evaluation[self.metric]
        if self._is_improvement(value):
            self.best = value
            self.best_step = metrics.step
            self._evaluations_since_best = 0
            return None
        self._evaluations_since_best += 1
        return Action.STOP if self._evaluations_since_best >= self.patience else None

    def _is_improvement(self, value: float) -> bool:
        if self.best is None:
            return not math.isnan(value)
        if self._lower_is_better:
            return value < self.best - self.min_delta
        return value > self.best + self.min_delta

    def state_dict(self) -> dict[str, Any]:
        return {"best": self.best, "best_step": self.best_step, "evaluations_since_best": self._evaluations_since_best}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.best = state["best"]
        self.best_step = state["best_step"]
        self._evaluations_since_best = state["evaluations_since_best"]
