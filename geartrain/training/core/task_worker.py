"""The default `Worker`, which trains a task by calling a strategy's `StepHooks`.

Each step runs forward and backward, calling `on_grad_ready` for each gradient, and then calls `after_backward`,
`before_step`, `step` and `after_step`.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.training.core.backward import (
    cache_op_costs_if_static_graph,
    find_nonfinite_flag_param,
    is_nonfinite,
)
from geartrain.training.core.buckets import clear_unused_gradients, trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import StepHooks, TrainingLoop
from geartrain.training.core.initial_sync import check_same_weights
from geartrain.training.core.optimizer_step import OptimizerStep, reason_update_needs_all_gradients
from geartrain.training.core.task_backward import TaskBackward
from geartrain.training.core.worker import StepResult, Worker
from geartrain.training.task.batch import Batch, Batches
from geartrain.training.task.definition import Task
from geartrain.training.task.loss import BatchLoss


class TaskWorker(Worker):
    """Builds a task's model and optimizer and trains them with a strategy's `StepHooks`.

    Args:
        ctx: This rank's context.
        task: The task to train.
        attach: Creates the hooks; see `Strategy.attach`.
        next_batch: Returns the samples for a step. Defaults to this worker's shard of the next global batch.
        num_microbatches: Micro-batches per step, for strategies that sum gradients and inspect those of each
            micro-batch. None runs the batch in one pass.
        model, optimizer: An existing model and its optimizer to train, instead of new ones.

    Attributes:
        step_hooks: The hooks returned by `attach`.
    """

    def __init__(
        self,
        ctx: Context,
        task: Task,
        attach: Callable[[Context, TrainingLoop], StepHooks],
        next_batch: Callable[[Batches], Batch] = lambda batches: batches.take(),
        num_microbatches: int | None = None,
        *,
        model: nn.Module | None = None,
        optimizer: OptimizerStep | None = None,
    ) -> None:
        self._ctx = ctx
        self._task = task
        self._next_batch = next_batch
        self._num_microbatches = num_microbatches
        self.model = task.build_model(ctx.seed).to(ctx.device) if model is None else model
        self._nonfinite_flag_param, self._parameters = (
            find_nonfinite_flag_param(self.model),
            trainable_parameters(self.model),
        )
        self._optimizer = optimizer or OptimizerStep(task, self.model)
        self._backward = TaskBackward(task, self.model, scaler=self._optimizer.scaler)
        self._batch_weight = 1.0
        self._batch: Batch | None = None  # the current step's batch
        loop = TrainingLoop(
            self.model,
            self._optimizer.optimizer,
            num_microbatches or 1,
            lambda: self._batch_weight,
            skip_unused=False,
            is_task_loop=True,
            static_graph=task.static_graph,
            recompute_gradients=self._recompute_gradients,
            clip_gradients=self._optimizer.clip,
            needs_all_gradients=lambda: reason_update_needs_all_gradients(task, self._optimizer.optimizer) is not None,
        )
        self.step_hooks = attach(ctx, loop)
        if not self.step_hooks.sums_gradients:  # replicas that may diverge must start out equal
            check_same_weights(self.model, ctx)
        self._backward.group = self.step_hooks.gradient_group(ctx)
        self._backward.on_rescale = self.step_hooks.on_gradients_rescaled
        self._in_last_microbatch = True
        grad_hook: Any = (
            partial(self.step_hooks.on_grad_ready, last=True) if num_microbatches is None else self._on_grad_ready
        )
        hooked_params = self._parameters if self.step_hooks.needs_grad_hooks else ()
        self._hook_handles = [parameter.register_post_accumulate_grad_hook(grad_hook) for parameter in hooked_params]

    def step(self, batches: Batches) -> StepResult:
        batch = self._next_batch(batches).to(self._ctx.device)
        step_hooks = self.step_hooks
        self._batch = batch
        self._optimizer.zero_grad()
        step_hooks.before_forward()
        # A deferred update runs inside forward, so forward is not the same in every step.
        with (
            nullcontext()
            if step_hooks.defers_updates
            else cache_op_costs_if_static_graph(self._task, self.model, batch)
        ):
            loss = (
                self._forward_backward(batch)
                if self._num_microbatches is None
                else self._accumulate_microbatches(batch, self._num_microbatches)
            )
        if loss is None:
            return StepResult(None, batch.num_samples, updates=0)
        self._finish_step(loss.mean)
        loss_value = None if self._ctx.uses_meta_tensors else loss.mean.item()
        if loss_value is not None and not math.isfinite(loss_value):
            step_hooks.apply_pending_updates()  # this worker is about to exit, and others may be waiting for it
        values = {"loss_scale": self._optimizer.loss_scale} if self._optimizer.scaler else {}
        return StepResult(
            loss_value, batch.num_samples, items=loss.items, values={**values, **step_hooks.step_metrics()}
        )

    def _finish_step(self, loss: Tensor) -> None:
        step_hooks = self.step_hooks
        locally_unused = [parameter for parameter in self._parameters if parameter.grad is None]
        step_hooks.observe(loss)
        step_hooks.after_backward()
        self._backward.check_overflow(loss)  # not earlier: ranks may have dispatched different numbers of buckets
        step_hooks.before_step()
        step_hooks.step(partial(self._clip_and_step, locally_unused))
        step_hooks.after_step()
        self._advance_lr_schedule()

    def _advance_lr_schedule(self) -> None:
        self._optimizer.advance_lr_schedule()

    def _clip_and_step(self, locally_unused: Sequence[Tensor]) -> None:
        clear_unused_gradients(locally_unused)
        self._optimizer.clip()
        self._optimizer.update()

    def _forward_backward(self, batch: Batch) -> BatchLoss | None:
        """Compute the gradients and return the loss, or None if another worker's last loss was non-finite."""
        loss = self._task.compute_loss(self.model, batch)
        step_hooks = self.step_hooks
        if step_hooks.defers_updates:
            step_hooks.after_forward(self._nonfinite_flag_param)
            if not self._ctx.uses_meta_tensors and is_nonfinite(self._nonfinite_flag_param):
                return None
        detached = loss.detach()
        if step_hooks.sums_gradients:
            # loss - loss is 0, or NaN where the loss is not finite: all workers see it after the step (`is_nonfinite`).
            step_hooks.signal_nonfinite_loss(self._nonfinite_flag_param, detached.mean - detached.mean)
        else:
            self._batch_weight = batch.weight
        self._backward.count_loss_items(loss, batch)
        self._backward.backward(loss, batch, batch.weight if step_hooks.sums_gradients else 1.0)
        return detached

    def _recompute_gradients(self) -> None:
        """Recompute the current batch's gradients at the current weights and accumulate them."""
        batch = self._batch
        assert batch is not None, "a step has begun"
        with cache_op_costs_if_static_graph(self._task, self.model, batch, "again"), torch.enable_grad():
            self._backward.backward(self._task.compute_loss(self.model, batch), batch, batch.weight)

    def _accumulate_microbatches(self, batch: Batch, num_microbatches: int) -> BatchLoss:
        """Run forward and backward on each micro-batch and return their combined loss."""
        losses = []
        for index, microbatch in enumerate(batch.split(num_microbatches)):
            self._in_last_microbatch = index == num_microbatches - 1
            loss = self._task.compute_loss(self.model, microbatch)
            losses.append(loss.detach())
            if self._in_last_microbatch:
                total = BatchLoss.combine(losses)
                self.step_hooks.signal_nonfinite_loss(self._nonfinite_flag_param, total.mean - total.mean)
            self._backward.count_loss_items(loss, microbatch, last=self._in_last_microbatch)
            self.step_hooks.after_microbatch(self._backward.backward(loss, microbatch, microbatch.weight))
        return total

    def _on_grad_ready(self, parameter: Any) -> None:
        if self._in_last_microbatch:
            self.step_hooks.on_grad_ready(parameter, last=True)

    def apply_pending_updates(self) -> None:
        self.step_hooks.apply_pending_updates()

    def state_dict(self) -> dict[str, Any]:
        # Get the hooks' state first, because that waits for in-flight communication.
        hooks_state = self.step_hooks.state_dict()
        return {"model": self.model.state_dict(), "optimizer": self._optimizer.state_dict(), "attachment": hooks_state}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
        if state.get("attachment"):  # absent or empty if another layout or a single worker saved it
            self.step_hooks.load_state_dict(state["attachment"])

    def finish(self) -> None:
        self.step_hooks.finish()

    def close(self) -> None:
        for hook in self._hook_handles:
            hook.remove()
        self._backward.close()
        self.step_hooks.close()
        self._optimizer.zero_grad()
