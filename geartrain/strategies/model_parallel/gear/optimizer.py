"""The optimizer of one pipeline stage, which may step while other micro-batches are still in flight."""

from __future__ import annotations

from collections.abc import Hashable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import astuple
from typing import Any

from torch import Tensor
from torch.autograd.graph import saved_tensors_hooks

from geartrain.distributed.parallel.uneven_pipeline.executor import PipelineStepExecutor
from geartrain.distributed.parallel.uneven_pipeline.gradient_sync import LossSums, ReplicatedParameters
from geartrain.distributed.parallel.uneven_pipeline.stage_model import StageModel
from geartrain.training.core.optimizer_step import OptimizerStep


class MultiratePipelineOptimizer:
    """Updates one pipeline stage with the mean gradient of the micro-batches since its last update.

    Args:
        replicas: The stage's trainable parameters and the ranks that hold them.
        lr_scale: Multiplier of the task's learning rate.

    Attributes:
        num_updates: Number of optimizer steps so far.
        num_samples: Number of samples, over all replicas, whose gradients have not been applied yet.
        overflowed: Whether an update was skipped for a float16 overflow since the last `end_step`.
    """

    def __init__(self, stage: StageModel, replicas: ReplicatedParameters, lr_scale: float) -> None:
        self._replicas = replicas
        self.parameters = replicas.parameters
        self._optimizer = OptimizerStep(stage.task, stage.model, lr_scale=lr_scale)
        self._optimizer.replace_parameters({parameter: [parameter] for parameter in self.parameters})
        self._stashed_weights: dict[Hashable, list[Tensor]] = {}
        self._sums = LossSums()
        self._batch_size = 1
        self.num_updates = 0
        self.num_samples = 0
        self.overflowed = False

    def count_accumulated_microbatch(self, step: PipelineStepExecutor, microbatch: int, sums: LossSums) -> None:
        """Count a micro-batch whose gradients have been accumulated. `sums` is the loss of this rank's samples."""
        self._sums += sums
        self.num_samples += len(step.microbatches[microbatch])
        self._batch_size = step.batch_size

    def update(self, loss_scale: float = 1.0) -> LossSums:
        """All-reduce, average, clip and apply the accumulated gradients. Return their loss over all replicas."""
        sums = self._replicas.all_reduce_gradients(self._sums)
        if self.parameters:
            batch_fraction = self.num_samples / self._batch_size
            self._apply_gradients(sums.gradient_divisor(batch_fraction), loss_scale)
        self._sums = LossSums()
        self.num_samples = 0
        return sums

    def _apply_gradients(self, divisor: float, loss_scale: float) -> None:
        optimizer = self._optimizer
        if optimizer.scaler:
            optimizer.scaler.scale = loss_scale  # all gears share one scale, which changes only between steps
        optimizer.normalize_gradients(divisor)
        if optimizer.scaler and optimizer.scaler.overflowed:
            self.overflowed = True
        if self._stashed_weights:
            # The optimizer updates in place, so it gets a copy, and the micro-batches in flight keep the old storage.
            self._set_weights([parameter.data.clone() for parameter in self.parameters])
        optimizer.clip()
        optimizer.update()
        optimizer.zero_grad()
        self.num_updates += 1

    def end_step(self) -> None:
        """Advance the learning rate schedule. Call once per global batch, however many updates it has."""
        self._optimizer.advance_lr_schedule()
        self.overflowed = False

    @contextmanager
    def stash_weights_for_backward(self, key: Hashable, *, stash: bool = True) -> Iterator[None]:
        """Run a forward pass whose backward pass may follow an optimizer step.

        Args:
            key: Identifies the micro-batch in `use_stashed_weights`.
            stash: Whether backward uses the weights of this forward pass, as in PipeDream, or the updated ones.
        """
        if stash:
            self._stashed_weights[key] = [parameter.data for parameter in self.parameters]
        with saved_tensors_hooks(Tensor.detach, lambda tensor: tensor):  # turns off autograd's version check
            yield

    @contextmanager
    def use_stashed_weights(self, key: Hashable) -> Iterator[None]:
        """Restore the weights of a micro-batch's forward pass, if they were stashed, and release them on exit."""
        if key not in self._stashed_weights:
            yield
            return
        current = [parameter.data for parameter in self.parameters]
        self._set_weights(self._stashed_weights.pop(key))  # activation checkpointing reads them again
        yield
        self._set_weights(current)

    def _set_weights(self, weights: Sequence[Tensor]) -> None:
        for parameter, weight in zip(self.parameters, weights, strict=True):
            parameter.data = weight

    def state_dict(self) -> dict[str, Any]:
        return {
            "optimizer": self._optimizer.state_dict(),
            "num_updates": self.num_updates,
            "num_samples": self.num_samples,
            "batch_size": self._batch_size,
            "loss_sums": astuple(self._sums),
            "gradients": [parameter.grad for parameter in self.parameters],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._optimizer.load_state_dict(state["optimizer"])
        self.num_updates = state["num_updates"]
        self.num_samples = state["num_samples"]
        self._batch_size = state["batch_size"]
        self._sums = LossSums(*state["loss_sums"])
        for parameter, gradient in zip(self.parameters, state["gradients"], strict=True):
            parameter.grad = None if gradient is None else gradient.to(parameter.device)
