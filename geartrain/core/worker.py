"""Interfaces for training ranks (`Worker`) and for other ranks, such as parameter servers (`Service`).

A `Worker` builds its model and optimizer from a `Task` and runs one training step at a time. A `Service`, such as a
parameter server, supports the workers and does not train.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from typing import Any, Literal, SupportsFloat

from torch import Tensor, nn

from geartrain.core.deferred_read import DeferredRead
from geartrain.core.gradients.buckets import find_nonfinite_flag_param
from geartrain.core.task.batch import Batches


@dataclass(frozen=True)
class StepResult:
    """The result of one training step on one worker.

    Attributes:
        loss: Mean loss over this worker's samples. None if it had no samples or ran on meta tensors.
        samples: Number of samples that this worker processed.
        staleness: Age, in updates, of the weights used to compute the gradient. None if not applicable.
        values: Extra values to log for the step, e.g. `{"consensus_distance": 0.3}`.
        items: Number of items, such as tokens, that `loss` averages. None if the task does not count them.
            It may be on its way from the GPU.
        deferred_loss: The loss on its way from the GPU, instead of `loss`; see `Worker.defers_reads`.
    """

    loss: float | None
    samples: int
    staleness: float | None = None
    values: Mapping[str, float] = field(default_factory=dict)
    items: SupportsFloat | None = None
    deferred_loss: DeferredRead | None = None

    @property
    def loss_weight(self) -> float:
        """The weight of `loss` in the mean over all workers."""
        return self.samples if self.items is None else float(self.items)


WritableParameters = Literal["all", "frozen", "none"]


@dataclass(frozen=True, kw_only=True)
class ParameterAccess:
    """What a task may do to the parameters of `Worker.model`. `ParameterGuard` stops a run that does more.

    Attributes:
        forward: The parameters that the forward pass and the loss may write to.
        after_step: Those that `Task.after_step` may write to.
        attributes: Whether `after_step` may run even with "none", to set attributes and buffers.
        freeze: Whether a trained parameter may be frozen during the run, and unfrozen again.
        unfreeze: Whether a parameter that was built frozen may be unfrozen; see `Worker.start_training`.
    """

    forward: WritableParameters = "none"
    after_step: WritableParameters = "none"
    attributes: bool = False
    freeze: bool = False
    unfreeze: bool = False


FULL_ACCESS = ParameterAccess(forward="all", after_step="all", freeze=True)
"""For a worker whose optimizer updates the model's own parameters, once in each step."""

FROZEN_ACCESS = ParameterAccess(forward="frozen", after_step="frozen", freeze=True)
"""For a worker that holds the whole model, but overwrites the trained parameters, such as with those of a server."""


class Worker(ABC):
    """Base class for running a strategy on a training rank. Create all state in the constructor.

    A subclass defines `step`, `state_dict` and `load_state_dict`. The other defaults suit a worker that holds the whole
    model and leaves nothing in flight between steps. Rarer abilities are in `protocols.py`.

    Attributes:
        model: The model being trained.
        notes: Remarks for the user on how the strategy was applied to this model, such as layers left unsplit.
        parameter_access: What the task may do to the parameters. By default, it may only read them.
        averaged_weights: The moving averages of entries of `model_state_dict`, which the trainer maintains.
        evaluates_averaged_weights: Whether `prepare_evaluation` and `evaluation_model` use them.
        can_defer_reads, defers_reads: Whether a step on a GPU can, and does, return before its loss is known. The
            caller who sets the latter must call `apply_pending_updates` before it stops for a loss that is not finite.
    """

    model: nn.Module
    notes: tuple[str, ...] = ()
    parameter_access: ParameterAccess = ParameterAccess()
    averaged_weights: Mapping[str, Tensor] = {}
    evaluates_averaged_weights = False
    can_defer_reads = False
    defers_reads = False

    @property
    def nonfinite_flag_param(self) -> Tensor:
        """A tensor whose first element becomes NaN when another worker's loss is non-finite; see `is_nonfinite`.

        By default it is a parameter, which the NaN reaches with the gradients. A worker that learns of the loss in
        another way may return any tensor.
        """
        return find_nonfinite_flag_param(self.model)

    @property
    def holds_whole_model(self) -> bool:
        """Whether `model` can be evaluated as it is."""
        gathers = type(self).gather_full_model is not Worker.gather_full_model
        return not gathers and type(self).prepare_evaluation is Worker.prepare_evaluation

    @property
    def replica_weight(self) -> float:
        """The weight of this worker's replica in the run's model, relative to the others; see `RunModel`."""
        return 1.0

    @abstractmethod
    def step(self, batches: Batches) -> StepResult:
        """Run one training step on the next samples from `batches`."""
        ...

    @abstractmethod
    def state_dict(self) -> dict[str, Any]:
        """Return the state needed to resume exactly: model, optimizer, residuals, counters and in-flight data.

        The entries "model" (see `model_state_dict`) and "optimizer" (see `optimizer_state_by_name`) of all workers are
        saved as one PyTorch distributed checkpoint. Other entries may hold tensors, arrays and plain values.
        """

    @abstractmethod
    def load_state_dict(self, state: dict[str, Any]) -> None: ...

    def model_state_dict(self) -> dict[str, Any]:
        """Return this worker's part of the model under the original model's `state_dict` keys, without gathering it.

        Sharded tensors are DTensors, and a pipeline stage has only its own keys. Called on all workers at the same
        point, to export the final model and to find the shards to load from a checkpoint.
        """
        return self.model.state_dict()

    def eval_mode_weights(self) -> dict[str, Tensor]:
        """Return the entries of `model_state_dict` that the optimizer's `eval()` changes, if it has that method."""
        return {}

    def averaged_state_dict(self) -> dict[str, Any]:
        """Return `model_state_dict` with the `averaged_weights` or the `eval_mode_weights`, if there are any."""
        state = self.model_state_dict()
        for name, average in {**self.eval_mode_weights(), **self.averaged_weights}.items():
            state[name] = average.to(state[name].dtype)
        return state

    def start_training(self, parameters: Sequence[nn.Parameter]) -> None:
        """Train parameters that were built frozen, from the next backward pass on.

        Called on all workers at the same point, and only if `parameter_access.unfreeze` is set.
        """
        raise NotImplementedError

    def pause(self) -> None:
        """Prepare to pause for checkpointing or evaluation, so that no rank is left waiting for this one.

        Called on all workers after the same step.
        """
        return

    def apply_pending_updates(self) -> None:
        """Apply deferred updates so that `model` can be read between steps. Must not change the training result.

        Called on all workers at the same point, before periodic evaluation and before checkpointing.
        """
        return

    def finish(self) -> None:
        """Complete in-flight communication so that `model` has its final weights. Called once, after the last step."""
        return

    def gather_full_model(self) -> None:
        """Gather the full weights into `model` if this worker holds only a shard. The next step uses the shard again.

        Called on all workers at the same point.
        """
        return

    def prepare_evaluation(self) -> None:
        """Make the full weights available to the rank that runs evaluation. Called on all workers at the same point."""
        self.gather_full_model()

    def evaluation_model(self) -> AbstractContextManager[nn.Module]:
        """Provide the unsplit model on the lowest live rank, after `prepare_evaluation`."""
        return nullcontext(self.model)

    def close(self) -> None:
        """Remove hooks, shut down server ranks and stop background tasks. Called once, even after an error."""
        return


class Service(ABC):
    """Base class for running a strategy on a non-training rank, such as a parameter server."""

    @abstractmethod
    def run(self) -> None:
        """Serve requests until the workers report that they have finished."""

    def state_dict(self) -> dict[str, Any]:
        return {}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        return
