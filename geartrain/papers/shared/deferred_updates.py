"""Gradient reduction that continues into the next forward pass, as in DeAR and ByteScheduler.

Consecutive modules form buckets, numbered in forward order. A bucket's reduction starts during backward, and its
optimizer step runs just before the next forward pass needs it. The weights are those of synchronous training.

Only a task defers. A user's loop may read gradients and weights at any time, so there the reduction ends with backward.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import Any

from torch import Tensor, nn

from geartrain.common.errors import RunError
from geartrain.core.context import Context
from geartrain.core.gradients.backward import step_in_place
from geartrain.core.gradients.bucket_plan import group_consecutive_by_size
from geartrain.core.gradients.buckets import (
    Bucket,
    BucketLayout,
    GradientBuckets,
    is_gradient_unused,
    trainable_parameters,
)
from geartrain.core.hooks import StepHooks, TaskLoop, TrainingLoop
from geartrain.core.optim.shardability import reject_lbfgs
from geartrain.core.task.parameter_watch import strategy_writes
from geartrain.papers.shared.parameter_order import ForwardParameterUseTracker, parameters_per_module


class DeferredUpdateReducer(ABC):
    """Buckets one worker's gradients, and steps the optimizer for each bucket during the next forward pass.

    A subclass calls `_allocate_buckets` and does the communication. Call `on_grad_ready` during backward, then `flush`,
    `wait_after_backward` and `end_step`.

    Attributes:
        parameters: The trainable parameters.
        weight: Factor applied to this worker's gradients.
    """

    def __init__(self, ctx: Context, loop: TrainingLoop) -> None:
        reject_lbfgs(loop.optimizer)
        self._ctx = ctx
        self._model = loop.model
        self._optimizer = loop.optimizer
        self.parameters = trainable_parameters(loop.model)
        self._first_use: ForwardParameterUseTracker | None = None
        if isinstance(loop, TaskLoop):
            self._first_use = ForwardParameterUseTracker(loop.model, self._update_buckets_up_to)
        self._module_parameters = parameters_per_module(loop.model)
        self._used: set[nn.Parameter] = set()
        self._hyperparameters: list[dict[str, Any]] = []
        self.weight = 1.0

    @abstractmethod
    def _start_reduction(self, index: int) -> None:
        """Start summing a gradient bucket over the workers. This runs inside backward and must not block."""

    @abstractmethod
    def _wait_for_reduction(self, index: int) -> None:
        """Block until a gradient bucket holds the sum. Called once per step for each bucket, in forward order."""

    def wait_after_backward(self) -> None:
        """Wait for communication that must not overlap with the next forward pass. By default there is none."""
        return

    def _bucket_padding(self, parameters: Sequence[nn.Parameter]) -> int:
        """Return the number of zeros to append to the gradient bucket of `parameters`."""
        return 0

    def _allocate_buckets(self, bucket_size: int | None, modules_per_bucket: int | None = None) -> list[Tensor]:
        """Group consecutive modules into gradient buckets, and return their flat buffers in forward order."""
        sizes = []
        kinds = []
        for parameters in self._module_parameters:
            sizes.append(sum(parameter.nbytes for parameter in parameters))
            kinds.append((parameters[0].dtype, parameters[0].device))

        layouts = []
        for modules in group_consecutive_by_size(sizes, kinds, threshold=bucket_size, count=modules_per_bucket):
            members: list[nn.Parameter] = []
            for module in modules:
                members.extend(self._module_parameters[module])
            members.reverse()  # The order of backward, as in the buckets of `ddp`.
            numel = sum(parameter.numel() for parameter in members) + self._bucket_padding(members)
            layouts.append(BucketLayout(tuple(members), (0, numel)))
        # `GradientBuckets` numbers its buckets in backward order, and this class in forward order.
        self.buckets = GradientBuckets(layouts[::-1], self._on_bucket_ready, overlap=False)

        # The loop clears `.grad` before the deferred update runs, so keep each parameter's view of its bucket.
        saved_grads = [parameter.grad for parameter in self.parameters]
        for parameter in self.parameters:
            parameter.grad = None
        self.buckets.move_all_grads_to_buckets()
        self._gradients: list[list[tuple[nn.Parameter, Tensor]]] = []
        self._bucket_of: dict[nn.Parameter, int] = {}
        for index, layout in enumerate(layouts):
            self._gradients.append([(p, p.grad) for p in layout.parameters if p.grad is not None])
            for parameter in layout.parameters:
                self._bucket_of[parameter] = index
        for parameter, gradient in zip(self.parameters, saved_grads, strict=True):
            parameter.grad = gradient

        if self._first_use is not None:
            self._first_use.assign_groups(self._bucket_of)
        self._next_bucket_to_update = len(layouts)  # No update is pending yet.
        return self.buckets.flat_buffers[::-1]

    def on_grad_ready(self, parameter: nn.Parameter, *, last: bool = True) -> None:
        """Record that a parameter's gradient is computed, and reduce its bucket once that is complete.

        `last` is False in backward passes that only accumulate gradients.
        """
        if self._first_use is not None and not self._first_use.parameter_group_was_used(parameter):
            raise RunError(self._stale_parameter_error_message(parameter), rank=self._ctx.rank)
        self._used.add(parameter)
        self.buckets.move_grad_to_bucket(parameter)
        if last:
            self.buckets.mark_grad_ready(parameter)

    def _stale_parameter_error_message(self, parameter: nn.Parameter) -> str:
        names = {tensor: name for name, tensor in self._model.named_parameters()}
        name = names[parameter]
        return (
            f"{name} was used in forward while its update was pending: "
            "the module that owns it did not run, and in the first step it was not used at all.\n"
            "  call the module that owns the parameter wherever the parameter is used, or use ddp"
        )

    def flush(self) -> None:
        """Start the remaining reductions after backward, with zeros for missing gradients."""
        # A bucket that forward did not use still holds the previous step's sum. Apply it before it is overwritten.
        self.update_unused_buckets()
        self.buckets.flush()
        if self._first_use is not None:
            self._first_use.end_step(self._used)

    def _on_bucket_ready(self, bucket: Bucket) -> None:
        if self.weight != 1:
            bucket.flat.mul_(self.weight)
        forward_index = len(self._gradients) - 1 - bucket.index
        self._start_reduction(forward_index)

    def end_step(self, update_all: Callable[[], Any] | None = None) -> None:
        """Defer the optimizer step to the next forward pass.

        If the optimizer step `update_all` is given, nothing is deferred: it is called once all gradients are summed.
        """
        if update_all is None:
            self._defer_updates_to_next_forward()
            return
        for index, gradients in enumerate(self._gradients):
            self._wait_for_reduction(index)
            for parameter, gradient in gradients:
                parameter.grad = gradient
        update_all()

    def _defer_updates_to_next_forward(self) -> None:
        assert self._first_use is not None, "only a task defers"
        # Save the hyperparameters: a scheduler may change them before this step's deferred update runs.
        self._hyperparameters = [_copy_hyperparameters(group) for group in self._optimizer.param_groups]
        self._next_bucket_to_update = 0
        # No forward hook triggers the update of these buckets, so it cannot be deferred.
        self._update_buckets_up_to(self._first_use.last_untriggered_group)

    def _update_buckets_up_to(self, last: int) -> None:
        """Apply the deferred optimizer updates of all parameter buckets up to and including `last`."""
        while self._next_bucket_to_update <= last:
            index = self._next_bucket_to_update
            self._wait_for_reduction(index)
            self._next_bucket_to_update += 1
            self._step_optimizer_for_bucket(self._gradients[index])

    def _step_optimizer_for_bucket(self, gradients: Sequence[tuple[nn.Parameter, Tensor]]) -> None:
        """Step the optimizer for one parameter bucket, by hiding the gradients of all other parameters."""
        saved_grads = [(p, p.grad) for p in self.parameters if p.grad is not None]
        for parameter, _ in saved_grads:
            parameter.grad = None
        locally_unused = set(self.buckets.locally_unused)
        for parameter, gradient in gradients:
            if parameter in locally_unused and is_gradient_unused(gradient):
                continue
            parameter.grad = gradient

        # Step with the hyperparameters of the step that computed these gradients.
        groups = self._optimizer.param_groups
        current_options = [dict(group) for group in groups]
        for group, options in zip(groups, self._hyperparameters, strict=True):
            group.update(options)
        parameters = [parameter for parameter, _ in gradients]
        with strategy_writes(parameters):
            step_in_place(self._optimizer)
        for group, options in zip(groups, current_options, strict=True):
            group.update(options)

        for parameter, _ in gradients:
            parameter.grad = None
        for parameter, gradient in saved_grads:
            parameter.grad = gradient

    def has_pending_update(self, parameter: nn.Parameter) -> bool:
        """Return whether this parameter still awaits the optimizer update deferred from the previous step."""
        return self._bucket_of[parameter] >= self._next_bucket_to_update

    def update_unused_buckets(self) -> None:
        """Apply the deferred optimizer updates of the parameter buckets that the forward pass did not use."""
        self._update_buckets_up_to(len(self._gradients) - 1)

    def apply_pending_updates(self) -> None:
        """Apply now the optimizer updates that were deferred to the next forward pass. Call between steps."""
        self.update_unused_buckets()

    def close(self) -> None:
        """Remove all hooks and release the gradients."""
        if self._first_use is not None:
            self._first_use.close()
        self.buckets.close()


class DeferredUpdateHooks(StepHooks):
    """Step hooks that drive a `DeferredUpdateReducer`."""

    sums_gradients = True

    def __init__(self, ctx: Context, loop: TrainingLoop, reducer: DeferredUpdateReducer) -> None:
        self._ctx = ctx
        self._loop = loop
        self._reducer = reducer
        self._backward_started = False
        self.owns_step = isinstance(loop, TaskLoop)
        self._needs_all_gradients = isinstance(loop, TaskLoop) and loop.needs_all_gradients()

    def apply_update_to(self, parameter: nn.Parameter) -> None:
        if self._reducer.has_pending_update(parameter):
            self._reducer.update_unused_buckets()

    def signal_nonfinite_loss(self, parameter: nn.Parameter, value: Tensor) -> None:
        self._reducer.buckets.signal_nonfinite_loss(parameter, value)

    def on_grad_ready(self, parameter: nn.Parameter, *, last: bool) -> None:
        if last:
            self._begin_backward_once()
        self._reducer.on_grad_ready(parameter, last=last)

    def after_backward(self) -> None:
        self._begin_backward_once()
        reducer = self._reducer
        reducer.flush()
        reducer.wait_after_backward()
        self._backward_started = False
        if self.owns_step:
            for parameter in reducer.parameters:
                parameter.grad = None  # It is only partly reduced.
            return
        buckets = reducer.buckets  # Tuning may replace them.
        reducer.end_step(update_all=lambda: None)  # The user's loop steps the optimizer.
        if self._loop.skip_unused:
            buckets.clear_globally_unused(self._ctx.workers)

    def _begin_backward_once(self) -> None:
        if not self._backward_started:
            self._backward_started = True
            self._reducer.weight = self._loop.batch_weight()
            self._reducer.buckets.reset_pending()

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        if self._needs_all_gradients:
            self._reducer.end_step(update_all=optimizer_step)
        else:
            self._reducer.end_step()

    def apply_pending_updates(self) -> None:
        self._reducer.apply_pending_updates()

    def state_dict(self) -> dict[str, Any]:
        self._reducer.apply_pending_updates()
        return {}

    def finish(self) -> None:
        self._reducer.apply_pending_updates()

    def close(self) -> None:
        self._reducer.close()


def _copy_hyperparameters(param_group: dict[str, Any]) -> dict[str, Any]:
    hyperparameters = {}
    for key, value in param_group.items():
        if key == "params":
            continue
        # Schedulers update a tensor learning rate in place.
        if isinstance(value, Tensor):
            value = value.clone()
        hyperparameters[key] = value
    return hyperparameters
