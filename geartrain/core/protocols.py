"""Optional protocols, for abilities that few strategies need.

A worker, or a strategy's step hooks, opts in by defining the members. It need not inherit from the protocol.
"""

from __future__ import annotations

from typing import Protocol, runtime_checkable

from torch import Tensor, nn

from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.task.batch import Batches


@runtime_checkable
class DefersUpdates(Protocol):
    """`StepHooks` whose update may still be pending when a step begins, and is applied during forward, as in DeAR."""

    def apply_update_to(self, parameter: nn.Parameter) -> None:
        """Apply any pending update to `parameter`, which the caller is about to read."""


@runtime_checkable
class HasOptimizerStep(Protocol):
    """A `Worker` that updates the model with one `OptimizerStep`, whose learning rate and gradient norm are logged."""

    @property
    def optimizer_step(self) -> OptimizerStep: ...


@runtime_checkable
class PreparesData(Protocol):
    """A `Worker` that converts its data once, like the workers of sparse linear models."""

    def prepare_data(self, batches: Batches) -> None:
        """Preprocess this worker's data. Called before the first step, so that it does not count as step time."""


@runtime_checkable
class SendsWeightsToEvaluate(Protocol):
    """A `Worker` whose weights reach the evaluating rank only because of the evaluation."""

    def send_weights(self) -> None:
        """Send the weights that evaluation needs. All workers call it inside the step, so its cost is counted."""


@runtime_checkable
class EndsEarly(Protocol):
    """A `Worker` that advances the learning rate schedule by more than one step per update, as in AdaScale."""

    def has_completed_schedule(self, total_steps: int) -> bool:
        """Return whether the schedule has reached `total_steps`, which ends the training. All workers must agree."""


@runtime_checkable
class EvaluatesAcrossWorkers(Protocol):
    """A `Worker` that evaluates together with the others because none holds the whole model, or all the data.

    Attributes:
        distributed_metrics: The task's metrics, set by `Worker.prepare_evaluation`. If None, one rank evaluates
            `Worker.evaluation_model` as usual.
    """

    distributed_metrics: dict[str, float] | None


@runtime_checkable
class AveragesInBackground(Protocol):
    """A `Worker` whose replica changes during a step, while `Worker.model` is a snapshot of it, as in AD-PSGD."""

    def live_weights(self) -> dict[str, Tensor]:
        """Return views of the replica's trained parameters, by name."""


@runtime_checkable
class ExchangesPerJobStep(Protocol):
    """`StepHooks` that share a `StepBudget`, but must exchange once in each of the job's steps, as in PC-ASGD."""

    def begin_job_step(self, *, has_batch: bool) -> None:
        """Called before the worker's batches of a step. The other hooks run once for each batch."""
