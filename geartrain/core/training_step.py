"""The training step: forward, backward, gradient synchronization and the optimizer step.

Read `HookedWorker.step` first. Most data-parallel strategies and all parallel layouts run it. They differ in how a
worker computes its gradients, which is up to the subclass, and in what it exchanges with other model replicas, which is
up to the `StepHooks`.
"""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass

import torch
from torch import Tensor, nn

from geartrain.core.clock import Stopwatch
from geartrain.core.context import Context
from geartrain.core.deferred_read import DeferredRead
from geartrain.core.gradients.buckets import clear_unused_gradients
from geartrain.core.hooks import StepHooks
from geartrain.core.membership import RepeatStep
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.worker import StepResult, Worker


@dataclass(frozen=True, kw_only=True)
class BackwardResult:
    """What the forward and backward passes of one step produced, besides the gradients.

    Attributes:
        replica_loss: Mean loss of this model replica, a detached scalar. The strategy observes it.
        worker_loss: The loss to report for this worker. It differs if several workers make up one replica.
        items: Number of items, such as tokens, that `worker_loss` averages. None if the task does not count them.
        unused_parameters: Trainable parameters that received no gradient in this replica.
    """

    replica_loss: Tensor
    worker_loss: Tensor | float
    items: float | Tensor | None
    unused_parameters: Sequence[nn.Parameter]


@dataclass(frozen=True, kw_only=True)
class ComputedGradients:
    """A worker's own part of a step. `seconds` covers loading the `samples`, forward and backward."""

    samples: int
    seconds: Stopwatch
    backward: BackwardResult


class HookedWorker(Worker):
    """Base class for workers that call a strategy's `StepHooks` around an ordinary training step.

    `TaskWorker` holds the whole model, and `ParallelWorker` a part of it. The constructor of a subclass sets `_ctx`,
    `_optimizer` and `step_hooks`.

    Attributes:
        step_hooks: The strategy's callbacks.
        microbatch_sizes: If the loop sets them, they replace the strategy's `num_microbatches`.
        allows_fewer_microbatches: Whether a batch may have fewer samples than `num_microbatches`.
        on_gradients: If the loop sets it, the step is timed, and this is called before it waits for other workers.
        is_step_void: If the loop sets it and it holds after the exchange, the step ends with `RepeatStep`.
    """

    step_hooks: StepHooks
    microbatch_sizes: Sequence[int] | None = None
    allows_fewer_microbatches = False
    on_gradients: Callable[[ComputedGradients], None] | None = None
    is_step_void: Callable[[], bool] | None = None
    can_defer_reads = True
    _ctx: Context
    _optimizer: OptimizerStep
    _stopwatch: Stopwatch | None = None

    @property
    def optimizer_step(self) -> OptimizerStep:
        """See `HasOptimizerStep`."""
        return self._optimizer

    @property
    def replica_weight(self) -> float:
        return self.step_hooks.replica_weight

    @property
    def fixed_num_microbatches(self) -> int | None:
        """The number of micro-batches, if `microbatch_sizes` must not change it."""
        return None

    def eval_mode_weights(self) -> dict[str, Tensor]:
        by_parameter = self._optimizer.eval_mode_weights()
        if not by_parameter:
            return {}
        held = self.model_state_dict().keys()
        weights = {}
        for name, parameter in self.model.named_parameters(remove_duplicate=False):
            if name in held and parameter in by_parameter:
                weights[name] = by_parameter[parameter]
        return weights

    def step(self, batches: Batches) -> StepResult:
        hooks = self.step_hooks
        optimizer = self._optimizer

        if self.on_gradients is not None:
            self._stopwatch = self._ctx.stopwatch()
            self._stopwatch.start()
        batch = self._take_batch(batches).to(self._ctx.device)
        optimizer.zero_grad()

        # A gossip strategy starts sending its weights here, so that the transfer overlaps with the computation.
        with self._not_computing():
            hooks.before_forward()

        # Communication can begin inside backward: DDP's `hooks.on_grad_ready` starts an all-reduce whenever a bucket
        # of gradients is complete. Under FSDP and the other layouts, the gradients come back reduced and normalized,
        # and the hooks do nothing unless a `replicate` strategy is given.
        backward = self._forward_backward(batch)
        if backward is None:
            return StepResult(None, batch.num_samples)
        # Started here, these reads are complete once the host has waited for an exchange.
        items = DeferredRead(backward.items) if isinstance(backward.items, Tensor) else backward.items
        deferred_loss = None
        if self.defers_reads and isinstance(backward.worker_loss, Tensor):
            deferred_loss = DeferredRead(backward.worker_loss)
        if self.on_gradients is not None and self._stopwatch is not None:
            self._stopwatch.stop()
            self.on_gradients(ComputedGradients(samples=batch.num_samples, seconds=self._stopwatch, backward=backward))
        hooks.observe(backward.replica_loss)

        # DDP waits for its all-reduces here. From now on, `.grad` holds the gradient that this worker will apply.
        hooks.after_backward()
        if self.is_step_void is not None and self.is_step_void():
            hooks.after_step()
            raise RepeatStep

        # With float16, this is a collective. It must not come earlier: until `after_backward`, ranks may have started
        # different numbers of all-reduces, and collectives are matched by their order.
        self._check_overflow(backward.replica_loss)

        def clip_and_update() -> None:
            # The exchange fills missing gradients with zeros. An optimizer would apply weight decay and momentum to
            # those, whereas in a single process it skips a parameter without a gradient.
            self._clear_unused_gradients(backward.unused_parameters)
            optimizer.clip()
            optimizer.update()

        hooks.before_step()
        # The default just calls the function. A strategy that delays its updates may call it later, or not at all.
        hooks.step(clip_and_update)
        # Local SGD and DiLoCo average the weights here.
        hooks.after_step()

        # The schedule counts batches, so it advances even if the update was delayed or skipped after an overflow.
        optimizer.advance_lr_schedule()
        self._after_update()

        # Reading the loss makes the host wait for the device, so it comes after all the work has been launched.
        loss = self._read_loss(backward.worker_loss) if deferred_loss is None else None
        if loss is not None and not math.isfinite(loss):
            # The trainer is about to raise on this worker, and the others may still need its part of the exchange.
            hooks.apply_pending_updates()

        values = {}
        if optimizer.scaler:
            values["loss_scale"] = optimizer.loss_scale
        values.update(hooks.step_metrics())
        return StepResult(loss, batch.num_samples, items=items, values=values, deferred_loss=deferred_loss)

    def skip_step(self) -> bool:
        """Take part in a step without a batch. Return whether other workers' gradients updated the weights."""
        optimizer = self._optimizer
        has_updated = False

        def clip_and_update() -> None:
            nonlocal has_updated
            has_updated = True
            self._check_overflow(torch.zeros(()))  # that of the other members
            self._clear_unused_gradients(optimizer.parameters)
            optimizer.clip()
            optimizer.update()

        optimizer.zero_grad()
        self.step_hooks.skip_step(clip_and_update)
        if self.is_step_void is not None and self.is_step_void():
            raise RepeatStep
        optimizer.advance_lr_schedule()
        self._after_update()
        return has_updated or self.step_hooks.look_ahead is not None  # such hooks step the optimizer themselves

    @abstractmethod
    def _forward_backward(self, batch: Batch) -> BackwardResult | None:
        """Compute the gradients of `batch`, in micro-batches if needed.

        `TaskWorker` leaves their reduction to the hooks. `ParallelWorker` also reduces and normalizes them and checks
        for a float16 overflow.

        Returns None to abandon the step, if forward reveals that another worker's previous loss was not finite.
        """

    def has_overflow(self) -> bool:
        """Return whether the gradients that this worker is exchanging have overflowed in float16."""
        return False

    def skip_update(self) -> None:
        """Leave out this step's update, because a member's gradients have overflowed."""
        self._optimizer.skips_next_update = True

    def discard_step(self) -> None:
        """Forget a step that `RepeatStep` has interrupted."""
        return

    def discard_gradients(self) -> None:
        """Forget a step whose forward or backward pass has raised an exception, so that it can be run again."""
        self.step_hooks.discard_gradients()
        self._optimizer.zero_grad()
        self.discard_step()

    def _not_computing(self) -> AbstractContextManager[None]:
        """Return the context for a part of the step that may wait for other workers."""
        return nullcontext() if self._stopwatch is None else self._stopwatch.paused()

    def _take_batch(self, batches: Batches) -> Batch:
        return batches.take()

    def _check_overflow(self, loss: Tensor) -> None:
        """Agree on whether a float16 gradient overflowed, unless `_forward_backward` has done that."""
        return

    def _clear_unused_gradients(self, parameters: Sequence[nn.Parameter]) -> None:
        """Set the gradients of those `parameters` that no other replica used either to None."""
        clear_unused_gradients(parameters)

    def _after_update(self) -> None:
        """Do any work that remains once the weights are updated."""
        return

    def _read_loss(self, loss: Tensor | float) -> float | None:
        if self._ctx.uses_meta_tensors:
            return None
        return loss.item() if isinstance(loss, Tensor) else loss

    def apply_pending_updates(self) -> None:
        self.step_hooks.apply_pending_updates()
