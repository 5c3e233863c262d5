"""Drives a strategy's `StepHooks` from PyTorch's public autograd and optimizer hooks.

We wait for synchronized gradients at the end of backward rather than in the optimizer's pre-step hook, because gradient
clipping runs between the two and must see them. The pre-step hook only synchronizes if no autograd hook did. Gradient
accumulation is configured by the user, never inferred.
"""

from __future__ import annotations

import inspect
import threading
import warnings
from collections.abc import Callable
from dataclasses import replace
from types import FrameType
from typing import Any, Literal

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from geartrain.common.errors import RunError
from geartrain.common.torch_compat import (
    at_end_of_backward,
    current_graph_task_id,
    in_nested_backward,
    num_collectives_started,
)
from geartrain.training.core.backward import match_parameter_strides, optimizer_parameters
from geartrain.training.core.batch_weights import ValidatedBatchWeight
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import StepHooks, TrainingLoop
from geartrain.training.core.strategy_metrics import checked_metrics
from geartrain.training.user_loop.attached_strategy import AttachedStrategy
from geartrain.training.user_loop.elastic_loop import ElasticUserLoop
from geartrain.training.user_loop.loaded_weights import LoadedWeights
from geartrain.training.user_loop.manual_sync import ManualGradSyncDetector
from geartrain.training.user_loop.optimizer_wrapper import OptimizerWrapper
from geartrain.training.user_loop.registry import ATTACHED_LOOPS
from geartrain.training.user_loop.replica_drift import DRIFT_CHECK_INTERVAL, warn_if_replicas_differ
from geartrain.training.user_loop.skipped_steps import StepSkipper


class HookDispatcher:
    """Calls a strategy's `StepHooks` at the right points of a user's training loop.

    Args:
        loop: The training loop, with its unwrapped optimizer.
        ctx: This rank's context, used to mark steps in the run record.
        last_backward: See `attach`.

    Attributes:
        strategy_loop: The loop to pass to the strategy, with an optimizer that it may step at any time.
        step_hooks: The hooks to call. Set by `register_hooks`.
        loaded_weights: Tells them if the loop loads weights. Set by `register_hooks`.
        optimizer_wrapper: What the loop must step, if the strategy controls the step. Set by `register_hooks`.
        attached_strategy: What `attached` returns. Set by `register_hooks`.
        skipper: Set by `register_hooks` if the strategy has a `Pace`.
    """

    step_hooks: StepHooks
    loaded_weights: LoadedWeights
    attached_strategy: AttachedStrategy

    def __init__(self, loop: TrainingLoop, ctx: Context, last_backward: Callable[[], bool] | None = None) -> None:
        self._last_backward = last_backward
        self._loop = loop
        self._ctx = ctx
        optimizer = OptimizerWrapper(loop.optimizer, self._step_underlying_optimizer)
        self.strategy_loop = replace(
            loop, optimizer=optimizer, recompute_gradients=self._recompute_gradients, loss_scale=self._get_loss_scale
        )
        self.optimizer_wrapper: Optimizer | None = None
        self.skipper: StepSkipper | None = None
        self.thread = threading.current_thread()
        self._parameters = trainable_parameters(loop.model)
        self._names = {id(p): name for name, p in loop.model.named_parameters() if p.requires_grad}
        # With several attached loops on one rank the first marks the steps.
        self._marks_steps = ctx not in ATTACHED_LOOPS
        self._handles: list[Any] = []
        self._params_without_grad: set[int] = set()  # in the current backward pass
        self._graph_task_ids: set[int] = set()  # the current backward pass and those nested in it
        self._outer_graph_task_id: int | None = None
        self._in_backward = False
        self._backward_count = 0  # since the last gradient sync, including the current pass
        self._in_last_backward = False
        self._grads_synced = False  # since the last step
        self._last_step_with_extra_sync: int | None = None
        self._has_run_backward = False
        self._step_frame: FrameType | None = None  # frame of the loop's running optimizer.step()
        self._in_strategy_step = False
        self._closure: Callable[[], Any] | None = None  # passed by the loop to optimizer.step()
        self._is_recomputing = False  # the closure is being rerun for the strategy
        self._step = 0
        self._manual_sync_detector = ManualGradSyncDetector(self._parameters, ctx)
        self._optimizer_checked = False  # the optimizer has taken a step without communicating
        self._num_collectives = 0  # before that step
        self._dtypes = {id(parameter): parameter.dtype for parameter in self._parameters}
        self._num_syncs = 0
        self._scaler: GradScaler | None = None
        self._loss_scale: float | None = None  # of the strategy's state; known once a scaler has stepped

    def register_hooks(
        self, step_hooks: StepHooks, user_optimizer: Optimizer, elastic_loop: ElasticUserLoop | None = None
    ) -> None:
        """Register all hooks. `user_optimizer` is the loop's optimizer, or a library's wrapper around it."""
        self.step_hooks = step_hooks
        self.loaded_weights = LoadedWeights(step_hooks, self._parameters)
        self.attached_strategy = AttachedStrategy(step_hooks, self.loaded_weights, elastic_loop)
        self._elastic_loop = elastic_loop
        if elastic_loop is not None:  # the gradients that hosts exchange are still scaled
            elastic_loop.get_scaler = lambda: self._scaler if step_hooks.sums_gradients else None
        optimizer = self._loop.optimizer
        if step_hooks.pace is not None:
            self.skipper = StepSkipper(step_hooks.pace, self.attached_strategy, optimizer, self._skip_step)
        owned_objects: list[object] = [optimizer, user_optimizer, *self._parameters]
        if self._marks_steps:
            owned_objects.append(self._ctx)
        self._handles = [p.register_post_accumulate_grad_hook(self._on_grad_ready) for p in self._parameters]
        if step_hooks.owns_step:
            # An optimizer hook cannot cancel or delay a step, so the loop must call a wrapper instead.
            self.optimizer_wrapper = OptimizerWrapper(optimizer, self._handle_user_optimizer_step)
            owned_objects.append(self.optimizer_wrapper)
            self._handles.append(optimizer.register_step_pre_hook(self._reject_direct_optimizer_step))
        else:
            self._handles.append(optimizer.register_step_pre_hook(self._before_step))
            self._handles.append(optimizer.register_step_post_hook(self._after_step))
        ATTACHED_LOOPS.register(self, owned_objects)
        self._mark_step("begin")

    def _mark_step(self, phase: Literal["begin", "end"], **values: float) -> None:
        if self._marks_steps:
            self._ctx.mark_step(self._step, phase, **values)

    def close(self) -> None:
        """Remove all hooks and unregister the loop."""
        for handle in self._handles:
            handle.remove()
        self._handles.clear()
        self.attached_strategy.is_attached = False
        ATTACHED_LOOPS.unregister(self)

    def _make_run_error(self, message: str) -> RunError:
        return RunError(message, rank=self._ctx.rank, step=self._step)

    # --- backward ---------------------------------------------------------------------------------------------------

    def _on_grad_ready(self, parameter: Any) -> None:
        if self._is_recomputing:
            return
        if self.step_hooks.sums_gradients and parameter.dtype != self._dtypes[id(parameter)]:
            raise self._make_run_error(
                f"{self._names[id(parameter)]} was converted to {parameter.dtype} inside the block.\n"
                "  convert the model before attach"
            )
        if not self._in_backward:  # PyTorch has no hook for the start of backward, so the first gradient marks it
            if self._elastic_loop is not None:
                self._elastic_loop.begin_step()
            self._in_backward = True
            self._has_run_backward = True
            self._backward_count += 1
            self._in_last_backward = self._is_last_backward()
            self._params_without_grad = set(self._names)
            self._graph_task_ids.clear()
            self._outer_graph_task_id = None
            self._follow_loss_scale()
        task_id = current_graph_task_id()
        if task_id not in self._graph_task_ids:
            self._on_new_graph_task(task_id)
        last = self._in_last_backward
        if last and id(parameter) not in self._params_without_grad:
            raise self._make_run_error(
                "a parameter received two gradients in one backward: "
                "it is used both inside and outside a reentrant checkpoint.\n"
                "  use checkpoint(..., use_reentrant=False)"
            )
        self._params_without_grad.discard(id(parameter))
        self.step_hooks.on_grad_ready(parameter, last=last)

    def _is_last_backward(self) -> bool:
        if self._last_backward is not None:
            return self._last_backward()
        return self._backward_count >= self._loop.num_microbatches

    def _on_new_graph_task(self, task_id: int) -> None:
        """Handle the first gradient of a backward pass, which may be nested in another."""
        if not in_nested_backward():
            if self._outer_graph_task_id is not None and self._ctx.num_workers > 1:
                raise self._make_run_error(
                    "an earlier backward failed, so the other workers may have only part of its gradients.\n"
                    "  leave the block after such an error, and attach again"
                )
            self._outer_graph_task_id = task_id
        self._graph_task_ids.add(task_id)
        at_end_of_backward(self._on_backward_end)

    def _on_backward_end(self) -> None:
        # Reentrant checkpointing nests backward passes, so more gradients may follow a nested one.
        if not self._in_backward or (self._params_without_grad and in_nested_backward()):
            return
        self._in_backward = False
        if self._in_last_backward:
            self._sync_gradients()

    def _sync_gradients(self) -> None:
        self._in_backward = False
        if self._grads_synced and self.step_hooks.consumes_gradients:
            self._warn_of_extra_syncs()
        self._backward_count = 0
        self._grads_synced = True
        self._follow_loss_scale()  # backward may have reached no parameter
        self.step_hooks.after_backward()
        self._num_syncs += 1
        if self.step_hooks.sums_gradients and self._num_syncs % DRIFT_CHECK_INTERVAL == 0:
            warn_if_replicas_differ(self._loop.optimizer, self._ctx)
        if not self.step_hooks.owns_step:  # a step hook would be too early for the gradients of a closure
            match_parameter_strides(self._loop.optimizer)
        if isinstance(self._loop.batch_weight, ValidatedBatchWeight):
            self._loop.batch_weight.check_sums_to_one(self._step)
        self._manual_sync_detector.on_backward_end()

    def _warn_of_extra_syncs(self) -> None:
        # A single extra sync is just a skipped batch, unless it came in the middle of a step's micro-batches.
        if self._last_step_with_extra_sync == self._step - 1 or not self._in_last_backward:
            warnings.warn(
                "the loop runs more backward passes per step than it has announced, and this strategy can neither "
                "add up nor take back their gradients; give attach num_microbatches or last_backward",
                RuntimeWarning,
                stacklevel=1,
            )
        self._last_step_with_extra_sync = self._step

    # --- step -------------------------------------------------------------------------------------------------------

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if _is_on_stack(self._step_frame):
            return  # a subclass called super().step(), which fires the hooks again
        # With a closure, backward runs inside step().
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        has_closure = closure is not None
        self._begin_optimizer_step(has_closure=has_closure)
        self._step_frame = _caller_frame()
        if has_closure:  # its backward communicates inside step(), which would look like the optimizer's doing
            self._optimizer_checked = True
        if not self._optimizer_checked:
            self._num_collectives = num_collectives_started()

    def sync_pending_gradients(self) -> None:
        """Synchronize the gradients of this step, unless the end of backward has done so."""
        # Some loops step once before the first backward for the sake of an LR scheduler. That is not a training step
        # unless gradients exist: `torch.autograd.grad` produces them without firing a hook.
        if not self._has_run_backward:
            self._has_run_backward = any(parameter.grad is not None for parameter in self._parameters)
        # The loop may step after fewer backward passes than announced, or after one that reached no parameter.
        needs_sync = self._backward_count > 0 or not self._grads_synced
        if self._has_run_backward and needs_sync:
            self._sync_gradients()

    def _begin_optimizer_step(self, *, has_closure: bool) -> None:
        self._check_trainable_parameters_unchanged()
        if self._elastic_loop is not None:
            self._elastic_loop.begin_step()
        if not has_closure:
            self.sync_pending_gradients()
        if self._manual_sync_detector.detect_manual_sync():
            raise self._make_run_error(
                "the loop already all-reduces the gradients between backward and step, "
                "so the strategy would do it twice.\n"
                "  remove the loop's all-reduce"
            )
        if self._has_run_backward or has_closure:
            self.loaded_weights.notify_strategy()
            if self.skipper is not None:
                self.skipper.before_step()
            self.step_hooks.before_step()

    def _check_trainable_parameters_unchanged(self) -> None:
        parameters = {id(p): p for p in self._loop.model.parameters()}
        trained = {key for key, parameter in parameters.items() if parameter.requires_grad}
        if trained != self._names.keys():
            new = [name for name, p in self._loop.model.named_parameters() if id(p) in trained - self._names.keys()]
            frozen = [name for key, name in self._names.items() if key not in trained and name not in new]
            changes = []
            if new:
                changes.append(f"{', '.join(new[:3])} became trainable")
            if frozen:
                changes.append(f"{', '.join(frozen[:3])} became frozen")
            raise self._make_run_error(f"{' and '.join(changes)} inside the block.\n  leave the block and attach again")
        if any(id(parameter) not in parameters for parameter in optimizer_parameters(self._loop.optimizer)):
            raise self._make_run_error(
                "parameters that are not in the model were added to the optimizer inside the block, "
                "and would not be synchronized.\n"
                "  leave the block and attach a module that contains them"
            )

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if _caller_frame() is not self._step_frame:
            return  # the end of a subclass's call to super().step()
        self._step_frame = None
        if not self._optimizer_checked and num_collectives_started() != self._num_collectives:
            raise self._make_run_error(
                f"{type(optimizer).__name__} communicates with other ranks in step(), and so does the strategy.\n"
                "  pass a plain optimizer to attach"
            )
        self._optimizer_checked = self._has_run_backward
        self._end_optimizer_step()

    def _end_optimizer_step(self) -> None:
        self._grads_synced = False
        if self._has_run_backward:
            self.step_hooks.after_step()
            self.loaded_weights.after_step()
            self.attached_strategy.end_step()
        if self._loss_scale is None:  # any scaler so far was that of another model
            self._scaler = None
        self._mark_next_step()
        if self._has_run_backward and self.skipper is not None:
            self.skipper.after_step()

    def _mark_next_step(self) -> None:
        self._mark_step("end", **checked_metrics(self.step_hooks.step_metrics()))
        self._step += 1
        self._mark_step("begin")

    def _skip_step(self) -> None:
        self.step_hooks.skip_step(lambda: None)
        self.loaded_weights.after_step()  # a delayed result may have been merged
        self.attached_strategy.end_step()
        self._mark_next_step()

    # --- gradient scalers ---------------------------------------------------------------------------------------------

    def on_loss_scaled(self, scaler: GradScaler) -> None:
        """Assume that `scaler` is this loop's, until the first step shows which one is."""
        if not self._has_run_backward:
            self._scaler = scaler
            if self._elastic_loop is not None:
                self._elastic_loop.load_scaler_state()

    def step_with_scaler(self, scaler: GradScaler, scaler_step: Callable[[], Any]) -> Any:
        """Run `scaler_step`. If it skips the update, the strategy still takes its step, as it does in a task."""
        self._scaler = scaler
        if self._loss_scale is None:
            self._loss_scale = scaler.get_scale()
        self.sync_pending_gradients()
        step = self._step
        result = scaler_step()
        if self._step == step:
            self._loop.optimizer.zero_grad(set_to_none=False)  # keeps the overflow out of the strategy's state
            self._begin_optimizer_step(has_closure=False)
            if self.step_hooks.owns_step and self.step_hooks.sums_gradients:  # all must apply the sum of the others
                self.step_hooks.step(self._step_underlying_optimizer)
            elif self.step_hooks.owns_step:
                self.step_hooks.step(lambda: None)
            self._end_optimizer_step()
        return result

    def _get_loss_scale(self) -> float:
        return 1.0 if self._scaler is None else self._scaler.get_scale()

    def _follow_loss_scale(self) -> None:
        if self._loss_scale is None or not self.step_hooks.consumes_gradients:
            return
        scale = self._get_loss_scale()
        if scale != self._loss_scale and scale > 0:
            if not self.loaded_weights.has_loaded_state:  # restored state comes with its own scale
                self.step_hooks.on_loss_scale_changed(scale / self._loss_scale)
            self._loss_scale = scale

    # --- strategy-controlled steps ------------------------------------------------------------------------------------

    def _handle_user_optimizer_step(self, closure: Callable[[], Any] | None) -> Any:
        """Implement `step()` of the optimizer wrapper that `attach` yields when the strategy controls the step."""
        if not self._handles:
            raise self._make_run_error(
                "this optimizer cannot be used after its attach block has ended.\n"
                "  continue inside the block, or use the original optimizer to train this worker alone"
            )
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._begin_optimizer_step(has_closure=False)
        self._closure = closure
        self.step_hooks.step(self._step_underlying_optimizer)
        self._closure = None
        self._end_optimizer_step()
        return loss

    def _recompute_gradients(self) -> None:
        """Recompute this step's gradients by rerunning the closure passed to `optimizer.step()`."""
        if self._closure is None:
            raise self._make_run_error(
                "the strategy recomputes the gradients of a step at other weights, which needs a closure.\n"
                "  call `optimizer.step(closure)`, where closure() clears the gradients, computes the loss, "
                "calls backward() and returns the loss"
            )
        self._is_recomputing = True
        try:
            with torch.enable_grad():
                self._closure()
        finally:
            self._is_recomputing = False

    def _step_underlying_optimizer(self, closure: Callable[[], Any] | None = None) -> Any:
        match_parameter_strides(self._loop.optimizer)
        previous = self._in_strategy_step
        self._in_strategy_step = True
        try:
            if closure is None:  # a custom optimizer's step() may take no argument
                return self._loop.optimizer.step()
            return self._loop.optimizer.step(closure)
        finally:
            self._in_strategy_step = previous

    def _reject_direct_optimizer_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if not self._in_strategy_step:
            raise self._make_run_error(
                "the loop calls step() on the original optimizer, but this strategy controls the steps.\n"
                "  use the optimizer that attach returns: `with geartrain.attach(...) as optimizer:`"
            )

    def on_other_optimizer_step(self, optimizer: Optimizer) -> None:
        """Raise `RunError` if another optimizer updates our parameters, unless the attached one is calling it."""
        if self._in_strategy_step or _is_on_stack(self._step_frame):
            return
        attached_parameters = set(optimizer_parameters(self._loop.optimizer))
        if not attached_parameters.isdisjoint(optimizer_parameters(optimizer)):
            raise self._make_run_error(
                f"a second optimizer ({type(optimizer).__name__}) updates the attached parameters, "
                "which bypasses the strategy.\n"
                "  use the optimizer that attach returns, or attach the other one"
            )


def _caller_frame() -> FrameType | None:
    """Return the frame of the caller's caller. For an optimizer hook, that is the running `step()`."""
    current = inspect.currentframe()
    assert current is not None and current.f_back is not None, "CPython has frames"
    return current.f_back.f_back


def _is_on_stack(frame: FrameType | None) -> bool:
    """Return whether `frame` is on the current call stack."""
    if frame is None:
        return False
    current = inspect.currentframe()
    while current is not None and current is not frame:
        current = current.f_back
    return current is not None
