"""`TaskWorker`, the default `Worker`. It holds the whole model and runs the step in `training_step.py`.

A worker whose loss is not finite raises an error. If the strategy sums gradients, that worker also adds NaN to one
element of its gradient. The NaN reaches one weight of each worker that shares the sum, where the trainer finds it after
the step. So these workers stop together, without an extra message. Under gossip or local updates the others do not
learn of it in that step, and the engine ends them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.hooks import RemovableHandle

from geartrain.common.compute_accounting import is_repeatable_hook, repeatable_hook, trace_forward
from geartrain.core.context import Context
from geartrain.core.gradients.backward import is_nonfinite
from geartrain.core.gradients.buckets import bucket_layouts, find_nonfinite_flag_param, trainable, trainable_parameters
from geartrain.core.gradients.finite import MIN_LOSS_SCALE
from geartrain.core.gradients.task_backward import TaskBackward
from geartrain.core.hooks import StepHooks, TaskLoop, TrainingLoop
from geartrain.core.optim.optimizer_step import OptimizerStep, reason_update_needs_all_gradients
from geartrain.core.protocols import DefersUpdates
from geartrain.core.sync.initial_sync import check_same_weights, start_from_first_worker
from geartrain.core.task.batch import Batch, Batches
from geartrain.core.task.definition import Task
from geartrain.core.task.initial_model import take_initial_model
from geartrain.core.task.loss import BatchLoss
from geartrain.core.training_step import BackwardResult, HookedWorker
from geartrain.core.worker import FROZEN_ACCESS, FULL_ACCESS, ParameterAccess


class _StepAbandoned(Exception):
    """Another worker's previous loss was not finite."""


class TaskWorker(HookedWorker):
    """Builds a task's model and optimizer and trains them with a strategy's `StepHooks`.

    Args:
        ctx: This rank's context.
        task: The task to train.
        attach: Creates the hooks; see `Strategy.attach`.
        next_batch: Returns the samples for a step. Defaults to this worker's shard of the next global batch.
        num_microbatches: Micro-batches per step, whose gradients are accumulated.
        model, optimizer: An existing model and its optimizer to train, instead of new ones.

    Attributes:
        on_close: Called at the end of `close`.
        added_microbatches: The next step adds their gradients to its own, and keeps its weight among the workers.
    """

    def __init__(
        self,
        ctx: Context,
        task: Task,
        attach: Callable[[Context, TrainingLoop], StepHooks],
        next_batch: Callable[[Batches], Batch] = lambda batches: batches.take(),
        num_microbatches: int = 1,
        *,
        model: nn.Module | None = None,
        optimizer: OptimizerStep | None = None,
    ) -> None:
        self._ctx = ctx
        self._task = task
        self.next_batch = next_batch
        self.on_close: Callable[[], None] = lambda: None
        self.added_microbatches: Sequence[Batch] = ()
        are_replicas_equal = False
        if model is None:
            model = take_initial_model(task, ctx.seed).to(ctx.device)
            # Simulated workers share their files and processor, and a server builds its own weights.
            if not ctx.control_plane.has_virtual_clock and 1 < ctx.num_workers == ctx.world_size:
                are_replicas_equal = start_from_first_worker(model, ctx)
        self.model = model
        self._parameters = trainable_parameters(model)
        self._nonfinite_flag_param = find_nonfinite_flag_param(model)
        self._optimizer = optimizer or OptimizerStep(task, model)
        self._backward = TaskBackward(task, model, scaler=self._optimizer.scaler, num_microbatches=num_microbatches)
        self._backward.waiting = self._not_computing
        if ctx.node_role.rejects_nonfinite_updates:
            self._backward.min_loss_scale = MIN_LOSS_SCALE
        self._batch: Batch | None = None  # the current step's batch
        self._batch_weight = 1.0

        loop = TaskLoop(
            model=model,
            optimizer=self._optimizer.optimizer,
            num_microbatches=num_microbatches,
            batch_weight=lambda: self._batch_weight,
            recompute_gradients=self._recompute_gradients,
            clip_gradients=self._optimizer.clip,
            needs_all_gradients=lambda: reason_update_needs_all_gradients(task, self._optimizer.optimizer) is not None,
            loss_weight=self._loss_weight,
            agree_on_overflow=self._backward.count_overflows,
            has_overflowed=lambda: self._optimizer.scaler is not None and self._optimizer.scaler.overflowed,
            release_gradients=self._release_gradients,
            on_hooks_changed=self._follow_hooks,
        )
        if ctx.adapter is not None:
            attach = ctx.adapter.attach
        hooks = attach(ctx, loop)
        self.step_hooks = hooks
        self._deferring_hooks = hooks if isinstance(hooks, DefersUpdates) else None
        self.parameter_access = self._access_of_hooks()
        gradient_group = hooks.gradient_group(ctx)
        self._backward.group = gradient_group
        # Replicas that may diverge must start out equal. Under gossip, a sum covers only some of the workers.
        if not are_replicas_equal and (not hooks.sums_gradients or gradient_group is not ctx.workers):
            check_same_weights(model, ctx)

        self._bucket_size: int | None = None
        self._num_hook_changes = 0
        self._hook_handles: list[RemovableHandle] = []
        self._register_grad_hooks(self._parameters)

    def _access_of_hooks(self) -> ParameterAccess:
        if self._deferring_hooks is not None:
            # The forward pass may read parameters whose update is still pending.
            return ParameterAccess(after_step="all", freeze=True)
        if self.step_hooks.look_ahead is not None:
            # A write to the provisional weights would be undone.
            return ParameterAccess(forward="frozen", after_step="all", freeze=True)
        return FROZEN_ACCESS if self.step_hooks.owns_step else FULL_ACCESS

    def _follow_hooks(self) -> None:
        self._num_hook_changes += 1
        self.parameter_access = replace(self.parameter_access, forward=self._access_of_hooks().forward)
        self._batch_weight = 1.0
        self._backward.group = self.step_hooks.gradient_group(self._ctx)
        if not self._hook_handles:
            with trainable(self._parameters):
                self._register_grad_hooks(self._parameters)

    def _register_grad_hooks(self, parameters: Sequence[nn.Parameter]) -> None:
        if self.step_hooks.needs_grad_hooks:
            for parameter in parameters:
                self._hook_handles.append(parameter.register_post_accumulate_grad_hook(self._on_grad_ready))

    def allow_unfreezing(self, bucket_size: int | None) -> None:
        """Let the task unfreeze parameters. Only for hooks whose `replace_buckets` keeps their state, as in DDP."""
        self._bucket_size = bucket_size
        self.parameter_access = replace(self.parameter_access, unfreeze=True)

    def start_training(self, parameters: Sequence[nn.Parameter]) -> None:
        self._optimizer.add_parameters(parameters)
        self._backward.add_parameters(parameters)
        self._register_grad_hooks(parameters)
        # In the model's order, so that a resumed run, which unfreezes them all at once, gets the same buckets.
        trained = {*self._parameters, *parameters}
        self._parameters = [parameter for parameter in self.model.parameters() if parameter in trained]
        self.step_hooks.replace_buckets(bucket_layouts(self._parameters, self._bucket_size))

    def _take_batch(self, batches: Batches) -> Batch:
        return self.next_batch(batches)

    def _forward_backward(self, batch: Batch) -> BackwardResult | None:
        self._batch = batch
        self._backward.microbatch_sizes = self.microbatch_sizes
        self._backward.allows_fewer_microbatches = self.allows_fewer_microbatches
        signal = None
        if self.step_hooks.sums_gradients:  # the weight scales the loss, which saves a pass over the gradients
            signal = partial(self.step_hooks.signal_nonfinite_loss, self._nonfinite_flag_param)
        else:
            self._batch_weight = batch.weight  # the strategy decides whether to apply it
            batch = replace(batch, weight=1.0)
        added = [each.to(self._ctx.device) for each in self.added_microbatches]
        try:
            with self._trace_forward("step"):
                loss = self._backward.accumulate(batch, self._compute_loss, signal, added)
        except _StepAbandoned:
            return None
        unused = [parameter for parameter in self._parameters if parameter.grad is None]
        return BackwardResult(replica_loss=loss.mean, worker_loss=loss.mean, items=loss.items, unused_parameters=unused)

    def skip_step(self) -> bool:
        self._backward.count_no_items()
        return super().skip_step()

    def discard_step(self) -> None:
        self._backward.discard()
        self.added_microbatches = ()

    def _after_update(self) -> None:
        self.added_microbatches = ()

    def _release_gradients(self) -> None:
        self._batch = None
        if self._task.after_step is None:
            self._optimizer.zero_grad()

    def _loss_weight(self) -> tuple[float, float]:
        assert self._batch is not None, "a step has begun"
        own, of_group = self._backward.items_per_sample()
        return self._batch.weight * own / of_group, of_group

    def _trace_forward(self, purpose: str) -> AbstractContextManager[None]:
        """Let the simulator detect repeated backward passes, unless the strategy's hooks may vary."""
        hooks = self.step_hooks
        if hooks.needs_grad_hooks and not is_repeatable_hook(hooks.on_grad_ready):
            return nullcontext()
        # Unfreezing a parameter changes the buckets, even if the loss does not depend on it.
        return trace_forward(self.model, purpose, len(self._parameters), self._num_hook_changes)

    def _compute_loss(self, batch: Batch) -> BatchLoss:
        loss = self._task.compute_loss(self.model, batch, count_on_device=self.defers_reads)
        if self._deferring_hooks is not None:
            # The previous update was deferred, so a NaN in it was not yet in the weights when the trainer looked.
            self._deferring_hooks.apply_update_to(self._nonfinite_flag_param)
            can_read = not (self._ctx.uses_meta_tensors or self.defers_reads)
            if can_read and is_nonfinite(self._nonfinite_flag_param):
                raise _StepAbandoned
        return loss

    @repeatable_hook  # if the strategy's is; see `_trace_forward`
    def _on_grad_ready(self, parameter: Any) -> None:
        # Earlier micro-batches only accumulate.
        if self._backward.in_last_microbatch and not self._backward.is_extra_pass:
            self.step_hooks.on_grad_ready(parameter, last=True)

    @contextmanager
    def extra_passes(self) -> Iterator[None]:
        """Hide the backward passes of this block from the strategy. Use it between steps, and leave no gradients."""
        self._backward.is_extra_pass = True
        try:
            yield
        finally:
            self._backward.is_extra_pass = False

    def has_overflow(self) -> bool:
        return self._backward.has_overflow()

    def skip_update(self) -> None:
        super().skip_update()
        self._backward.assume_overflow()

    def _check_overflow(self, loss: Tensor) -> None:
        self._backward.check_overflow(loss)

    def _recompute_gradients(self) -> None:
        """Recompute the current batch's gradients at the current weights and accumulate them."""
        batch = self._batch
        assert batch is not None, "a step has begun"
        with self._trace_forward("again"), torch.enable_grad():
            for microbatch in self._backward.split(batch):
                self._backward.backward(self._compute_loss(microbatch), microbatch, microbatch.weight)

    def state_dict(self) -> dict[str, Any]:
        # Get the hooks' state first, because that waits for in-flight communication.
        hooks_state = self.step_hooks.state_dict()
        return {"model": self.model.state_dict(), "optimizer": self._optimizer.state_dict(), "hooks": hooks_state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
        if state.get("hooks"):  # absent or empty if another layout or a single worker saved it
            self.step_hooks.load_state_dict(state["hooks"])

    def finish(self) -> None:
        self.step_hooks.finish()

    def close(self) -> None:
        for hook in self._hook_handles:
            hook.remove()
        self._backward.close()
        self.step_hooks.close()
        self._optimizer.zero_grad()
        self.on_close()
