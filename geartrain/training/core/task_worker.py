"""`TaskWorker`: trains a task by a strategy's `Attachment`, as a loop of the user's would.

g_i <- d(mean loss of worker i)/dw                    the attachment hears of gradients as they come
gradients_ready, before_step, step, after_step        what they do is the method
"""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from typing import Any

import torch
from torch import Tensor

from geartrain.training.core.backward import (
    is_nonfinite,
    nonfinite_flag_of,
    on_device,
    same_pass,
    update,
    weighted_backward,
)
from geartrain.training.core.buckets import trainable
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import Attachment, Loop
from geartrain.training.core.initial_sync import check_equal
from geartrain.training.core.worker import Batch, Batches, StepResult, Task, Worker, in_passes


class TaskWorker(Worker):
    """Makes the task's model and optimizer, and drives what `attach` gives for them.

    Args:
        ctx: of the rank.
        task: what is trained.
        attach: the strategy's, see `Strategy.attach`.
        take: how a step gets its samples; the worker's share of the next global batch unless given.
        passes: forwards and backwards of a step, each on a part of the samples, for a method that sums gradients and
            looks at those of each part; None: one with all samples.

    Attributes:
        attachment: the running method.
    """

    def __init__(
        self,
        ctx: Context,
        task: Task,
        attach: Callable[[Context, Loop], Attachment],
        take: Callable[[Batches], Batch] = lambda batches: batches.take(),
        passes: int | None = None,
    ) -> None:
        self._ctx, self._task, self._take, self._passes = ctx, task, take, passes
        self.model = task.model(ctx.seed).to(ctx.device)
        self._nonfinite_flag, self._parameters = nonfinite_flag_of(self.model), trainable(self.model)
        self._optimizer = task.optimizer(self._parameters)
        self._share = 1.0
        self._batch: Batch | None = None  # of the step that is being taken
        loop = Loop(
            self.model,
            self._optimizer,
            passes or 1,
            lambda: self._share,
            skip_unused=False,
            of_task=True,
            steady=task.steady,
            again=self._backward_again,
        )
        self.attachment = attach(ctx, loop)
        if not self.attachment.sums_gradients:  # models that part must have been the same
            check_equal(self.model, ctx)
        self._update = partial(update, task, self._optimizer)
        self._in_last_pass = True
        arrived: Any = partial(self.attachment.arrived, last=True) if passes is None else self._arrived
        hearing = self._parameters if self.attachment.hears_arrivals else ()
        self._hooks = [parameter.register_post_accumulate_grad_hook(arrived) for parameter in hearing]

    def step(self, batches: Batches) -> StepResult:
        batch, attachment = on_device(self._take(batches), self._ctx.device), self.attachment
        self._batch = batch
        for parameter in self._parameters:
            parameter.grad = None
        attachment.step_begins()
        # With an update in it, forward is not the same each time.
        with nullcontext() if attachment.applies_late else same_pass(self._task, self.model, batch):
            loss = self._backward(batch) if self._passes is None else self._backwards(batch, self._passes)
        if loss is None:
            return StepResult(None, batch.num_samples, updates=0)
        attachment.observe(loss)
        attachment.gradients_ready()
        attachment.before_step()
        attachment.step(self._update)
        attachment.after_step()
        value = None if self._ctx.meta else loss.item()
        if value is not None and not math.isfinite(value):
            attachment.apply_pending_updates()  # this worker leaves, and others may wait for its part of an update
        return StepResult(value, batch.num_samples, values=attachment.record())

    def _backward(self, batch: Batch) -> Tensor | None:
        """Make the gradients; the mean loss over the samples. None where another worker's was not finite before."""
        loss = self._task.loss(self.model, batch)
        if self.attachment.applies_late:
            self.attachment.forward_ended(self._nonfinite_flag)
            if not self._ctx.meta and is_nonfinite(self._nonfinite_flag):
                return None
        if self.attachment.sums_gradients:
            # loss - loss is 0, or NaN where the loss is not finite: all workers see it after the step (`is_nonfinite`).
            self.attachment.flag_nonfinite(self._nonfinite_flag, loss.detach() - loss.detach())
            weighted_backward(loss, batch.weight)
        else:
            self._share = batch.weight
            loss.backward()
        return loss.detach()

    def _backward_again(self) -> None:
        """See `Loop.again`."""
        batch = self._batch
        assert batch is not None, "a step has begun"
        with same_pass(self._task, self.model, batch, "again"), torch.enable_grad():
            weighted_backward(self._task.loss(self.model, batch), batch.weight)

    def _backwards(self, batch: Batch, passes: int) -> Tensor:
        """`_backward`, part by part."""
        parts, total, flag = list(in_passes(batch, passes)), None, None
        for part in parts:
            self._in_last_pass = part is parts[-1]
            loss = self._task.loss(self.model, part)
            mine, share = loss.detach(), part.weight / batch.weight
            total = mine * share if total is None else total + mine * share
            flag = mine - mine if flag is None else flag + (mine - mine)
            if self._in_last_pass:
                self.attachment.flag_nonfinite(self._nonfinite_flag, flag)
            weighted_backward(loss, part.weight)
            self.attachment.pass_ended(part.weight)
        assert total is not None, "there is at least one pass"
        return total

    def _arrived(self, parameter: Any) -> None:
        if self._in_last_pass:
            self.attachment.arrived(parameter, last=True)

    def apply_pending_updates(self) -> None:
        self.attachment.apply_pending_updates()

    def state_dict(self) -> dict[str, Any]:
        # The attachment first: it waits for what is in flight.
        attachment = self.attachment.state_dict()
        return {"model": self.model.state_dict(), "optimizer": self._optimizer.state_dict(), "attachment": attachment}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._optimizer.load_state_dict(state["optimizer"])
        if state["attachment"]:  # one worker alone may have left none
            self.attachment.load_state_dict(state["attachment"])

    def finish(self) -> None:
        self.attachment.finish()

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()
        self.attachment.close()
        for parameter in self._parameters:
            parameter.grad = None
