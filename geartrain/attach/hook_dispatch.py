"""Drives a strategy's `StepHooks` from PyTorch's public autograd and optimizer hooks.

We wait for synchronized gradients at the end of backward rather than in the optimizer's pre-step hook, because gradient
clipping runs between the two and must see them. The pre-step hook only synchronizes if no autograd hook did. Gradient
accumulation is configured by the user, never inferred.

With several optimizers, the strategy's step lasts until each has stepped, or until the loop asks for its next batch.
"""

from __future__ import annotations

import inspect
import math
import threading
import warnings
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from types import FrameType
from typing import TYPE_CHECKING, Any, Literal

import torch
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from geartrain.attach.choice import ChoosesStrategy
from geartrain.attach.guards.manual_sync import ManualGradSyncDetector
from geartrain.attach.guards.replica_drift import DRIFT_CHECK_INTERVAL, warn_if_replicas_differ
from geartrain.attach.loaded_weights import LoadedWeights
from geartrain.attach.registry import ATTACHED_LOOPS
from geartrain.attach.scaler import (
    mark_overflow,
    multiply_gradients,
    unscale_gradients,
)
from geartrain.attach.wrappers.combined_optimizer import separate_optimizers
from geartrain.common.errors import RunError, StrategyError
from geartrain.common.torch_compat import (
    at_end_of_backward,
    current_graph_task_id,
    in_nested_backward,
    mark_optimizer_stepped,
    num_collectives_started,
)
from geartrain.core.context import Context
from geartrain.core.gradients.backward import match_parameter_strides, optimizer_parameters
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.gradients.finite import MIN_LOSS_SCALE
from geartrain.core.hooks import StepHooks, TrainingLoop
from geartrain.core.optim.optimizer_wrapper import OptimizerWrapper, StepOverride
from geartrain.core.strategy_metrics import checked_metrics
from geartrain.core.sync.batch_weights import ValidatedBatchWeight

if TYPE_CHECKING:
    from geartrain.attach.look_ahead import LookAheadLoop
    from geartrain.common.torch_compat.loop_calls import ClipCall


class HookDispatcher:
    """Calls a strategy's `StepHooks` at the right points of a user's training loop.

    Args:
        loop: The training loop, with its unwrapped optimizer.
        ctx: This rank's context, used to mark steps in the run record.
        last_backward, scaler: See `attach`.

    Attributes:
        strategy_loop: The loop to pass to the strategy, with an optimizer that it may step at any time.
        step_hooks: The hooks to call. Set by `register_hooks`.
        loaded_weights: Tells them if the loop loads weights. Set by `register_hooks`.
        optimizers: The loop's optimizers, unwrapped.
        user_optimizers: The same, or a library's wrappers around them.
        scaler_view: What a `GradScaler` gets in place of the optimizer, if the strategy controls the step.
        assigned_weight: This worker's batch weight, if the job divides the batches.
        has_stepped: Whether an optimizer has stepped since `begin_iteration`.
        needs_batch: Whether the loop may train only on the batches of a sharded loader.
        has_batch: Whether that loader has yielded a batch for the open step.
        num_uncounted_steps: The strategy's steps since the job last reset this number.
        remaining_steps: The steps that the loop has yet to take, if the job knows that.
        stopwatch: Has the time of a timed iteration, without that in the strategy.
        is_syncing: Whether the strategy is synchronizing gradients right now.
        is_updating: Whether an optimizer or the strategy is changing the weights right now.
        has_overflow: In an elastic job, whether a scaled gradient has overflowed in this step on any node.
        on_optimizer_step: Called before each of the loop's optimizers steps, even if a scaler skips the update.
        after_optimizer_step: Called after that, and before the strategy ends its step.
        on_loss: See `LoopCallHooks`.
        on_clip: Gets a description of each limit at which the loop clips, such as "norm 1".
        look_ahead: Follows the loop if the strategy looks ahead.
    """

    step_hooks: StepHooks
    loaded_weights: LoadedWeights

    def __init__(
        self,
        loop: TrainingLoop,
        ctx: Context,
        last_backward: Callable[[], bool] | None = None,
        scaler: GradScaler | None = None,
    ) -> None:
        self._last_backward = last_backward
        self._loop = loop
        self._ctx = ctx
        optimizer = OptimizerWrapper(loop.optimizer, self._step_underlying_optimizer)
        self.strategy_loop = replace(
            loop,
            optimizer=optimizer,
            batch_weight=self._get_batch_weight,
            recompute_gradients=self._recompute_gradients,
            loss_scale=self._get_loss_scale,
            on_hooks_changed=self._follow_look_ahead,
        )
        self.optimizers = separate_optimizers(loop.optimizer)
        self.scaler_view: Optimizer | None = None
        self.has_user_batch_weight = isinstance(loop.batch_weight, ValidatedBatchWeight)
        self.assigned_weight: float | None = None
        self.has_stepped = False
        self.needs_batch = False
        self.has_batch = False
        self._has_backward_without_batch = False  # since the last batch
        self.num_uncounted_steps = 0
        self.remaining_steps: int | None = None
        self.stopwatch = ctx.stopwatch()
        self.is_syncing = False
        self.is_updating = False
        self.has_overflow = False
        self.on_optimizer_step: Callable[[Optimizer], None] = lambda optimizer: None
        self.after_optimizer_step: Callable[[Optimizer], None] = lambda optimizer: None
        self.on_loss: Callable[[torch.Tensor], None] = lambda loss: None
        self.on_clip: Callable[[str], None] = lambda limit: None
        self.look_ahead: LookAheadLoop | None = None
        self._is_elastic = ctx.node_role.is_elastic
        self._in_iteration = False
        self._stepped_optimizers: set[Optimizer] = set()  # in the strategy's current step
        self._num_optimizer_steps = 0
        self._step_override: StepOverride | None = None
        self.user_optimizers: Sequence[Any] = ()
        self._scaling_handles: list[Any] = []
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
        self._scaler = scaler
        self._is_scaler_given = scaler is not None
        self._loss_scale: float | None = None  # of the strategy's state; known once a scaler has stepped

    def register_hooks(self, step_hooks: StepHooks, user_optimizers: Sequence[Optimizer]) -> None:
        """Register all hooks. `user_optimizers` are the loop's optimizers, or a library's wrappers around them."""
        self.step_hooks = step_hooks
        self.loaded_weights = LoadedWeights(step_hooks, self._parameters)
        self.user_optimizers = user_optimizers
        owned_objects: list[object] = [*self.optimizers, *user_optimizers, *self._parameters]
        if self._marks_steps:
            owned_objects.append(self._ctx)
        self._handles = [p.register_post_accumulate_grad_hook(self._on_grad_ready) for p in self._parameters]
        if step_hooks.owns_step:
            # An optimizer hook cannot cancel or delay a step, so the method itself is replaced.
            [optimizer] = self.optimizers
            self._step_override = StepOverride(optimizer, self._handle_user_optimizer_step)
            self.scaler_view = OptimizerWrapper(optimizer, self._step_as_the_loop_does)
            self._handles.append(self._step_override)
            self._handles.append(optimizer.register_step_pre_hook(self._reject_direct_optimizer_step))
        else:
            for optimizer in self.optimizers:
                self._handles.append(optimizer.register_step_pre_hook(self._before_step))
                self._handles.append(optimizer.register_step_post_hook(self._after_step))
        ATTACHED_LOOPS.register(self, owned_objects)
        self._follow_look_ahead()
        self._mark_step("begin")

    def _follow_look_ahead(self) -> None:
        self._remove_look_ahead()
        if self.step_hooks.look_ahead is not None:
            from geartrain.attach.look_ahead import LookAheadLoop

            self.look_ahead = LookAheadLoop(self.step_hooks.look_ahead, self._loop.model, self.optimizers)
            ATTACHED_LOOPS.observe_calls()

    def _remove_look_ahead(self) -> None:
        if self.look_ahead is not None:
            self.look_ahead.remove()
        self.look_ahead = None

    def _mark_step(self, phase: Literal["begin", "end"], **values: float) -> None:
        if self._marks_steps:
            self._ctx.mark_step(self._step, phase, **values)

    def close(self) -> None:
        """Remove all hooks and unregister the loop."""
        for handle in self._handles:
            handle.remove()
        self._handles.clear()
        self._remove_look_ahead()
        self.scale_gradients(1.0)
        ATTACHED_LOOPS.unregister(self)

    def _make_run_error(self, message: str) -> RunError:
        return RunError(message, rank=self._ctx.rank, step=self._step)

    def finish(self) -> None:
        """Run the strategy's last exchanges."""
        if self._stepped_optimizers:
            self._end_strategy_step()
        self.loaded_weights.notify_strategy()
        pace = self.step_hooks.pace
        # After a `break`, skip as far as any worker can have, so that all have their last round after the same step.
        while pace is not None and not pace.is_step_required:
            self.skip_step()
        self.apply_last_mean()
        self.step_hooks.finish()

    def on_batch(self, *, is_last: bool = False) -> None:
        """Call when the loop gets a batch, with whether an evaluation or the end of an epoch follows its step."""
        self._has_backward_without_batch = False
        if self.look_ahead is not None:
            self.look_ahead.on_batch(is_last=is_last)

    def apply_last_mean(self) -> None:
        """If the strategy looks ahead, bring the weights up to date. Call on all workers."""
        if self.look_ahead is not None:
            self.look_ahead.apply_last_mean()

    # --- iterations of a loop that gets its steps from the job --------------------------------------------------------

    def begin_iteration(self, *, is_timed: bool) -> None:
        """Call before the loop loads the data of a step."""
        self._in_iteration = True
        self.has_stepped = False
        self.stopwatch = self._ctx.stopwatch(self._parameters[0].device)
        if is_timed:
            self.stopwatch.start()

    def restart_timer(self) -> None:
        """Do not count this iteration's time so far, which says nothing about the worker's speed."""
        if self.stopwatch.is_running:
            self.stopwatch.start()

    def end_iteration(self) -> None:
        """Complete what the loop has left open in this step."""
        self.stopwatch.cancel()
        if self._backward_count > 0:  # the loop carries gradients into a step whose weights may differ
            self._sync_gradients()
        if self._stepped_optimizers:
            self._end_strategy_step()
        self.scale_gradients(1.0)
        self._in_iteration = False
        self.has_batch = False

    def scale_gradients(self, factor: float) -> None:
        """Multiply the gradients of the following backward passes by `factor`, before they are accumulated.

        This includes parameters that are frozen now, which a GAN may unfreeze before backward.
        """
        while self._scaling_handles:
            self._scaling_handles.pop().remove()
        if factor == 1:
            return

        def scale(gradient: torch.Tensor) -> torch.Tensor:
            return gradient * factor

        for parameter in self._parameters:
            if parameter.requires_grad:
                self._scaling_handles.append(parameter.register_hook(scale))
            else:
                parameter.requires_grad_(True)  # a frozen tensor keeps its hooks, but accepts no new ones
                self._scaling_handles.append(parameter.register_hook(scale))
                parameter.requires_grad_(False)

    def _get_batch_weight(self) -> float:
        if self.assigned_weight is None:
            return self._loop.batch_weight()
        return self.assigned_weight

    @property
    def has_synced(self) -> bool:
        """Whether the strategy has all the gradients that the loop has computed in this step, and there are some."""
        return self._grads_synced and self._backward_count == 0

    @property
    def num_unsynced_passes(self) -> int:
        """The backward passes since the gradients were last synchronized."""
        return self._backward_count

    @property
    def has_unsynced_gradients(self) -> bool:
        """Whether the loop has run some of a step's backward passes, but not the last."""
        return self._backward_count > 0

    @property
    def is_in_step(self) -> bool:
        """Whether the loop is between a step's first backward pass and the end of its update, or in an extra update."""
        if self.look_ahead is not None and self.look_ahead.hooks.is_updating:
            return True
        return self._backward_count > 0 or self._grads_synced or self.is_syncing or self.is_updating

    def skip_batch(self) -> None:
        """End an iteration of an elastic job in which the loop has taken no optimizer step, as after `continue`."""
        has_gradients = self.has_synced or self.has_unsynced_gradients
        if self.has_synced:
            self._reject_accumulation()
        elif self.has_unsynced_gradients:  # the loop keeps these for its next step
            if self.look_ahead is not None:
                self.look_ahead.hooks.expect_pause()
            self._sync_gradients()
        if has_gradients and self.step_hooks.has_one_model:
            if self.look_ahead is not None:
                self.look_ahead.end_step_without_update()
            self._mark_next_step()
        else:
            self.skip_step()
            if self.step_hooks.has_one_model:  # they are the other nodes' now
                self._loop.optimizer.zero_grad(set_to_none=True)
        self._grads_synced = False
        self.has_overflow = False

    def _reject_accumulation(self) -> None:
        """Make the next backward pass raise if the loop has kept the gradients of a step that it has not taken."""
        trained = (each for each in self._parameters if each.requires_grad)
        parameter = next((each for each in trained if each.grad is not None and each.grad.any()), None)
        if parameter is None:
            return

        def check(gradient: torch.Tensor) -> None:
            handle.remove()
            if parameter.grad is not None and parameter.grad.any():
                raise self._make_run_error(
                    "the loop adds up the gradients of several batches, each of which the job has counted as a step.\n"
                    "  to accumulate gradients, give attach num_microbatches; to skip a batch, clear them"
                )

        handle = parameter.register_hook(check)
        self._handles.append(handle)

    def _check_in_iteration(self) -> None:
        if self._in_iteration or not (self._is_elastic or self.step_hooks.pace is not None):
            return
        reason = "nodes of an elastic job" if self._is_elastic else "with period_seconds, slow workers"
        raise StrategyError(
            f"{reason} skip steps, so the loop must get its steps from the job.\n"
            "  loop over job.shard(loader), or over job.steps(count)"
        )

    # --- backward ---------------------------------------------------------------------------------------------------

    def _on_grad_ready(self, parameter: Any) -> None:
        if self._is_recomputing:
            return
        if self.step_hooks.sums_gradients and parameter.dtype != self._dtypes[id(parameter)]:
            raise self._make_run_error(
                f"{self._names[id(parameter)]} was converted to {parameter.dtype} after attach.\n"
                "  convert the model before attach"
            )
        if not self._in_backward:  # PyTorch has no hook for the start of backward, so the first gradient marks it
            self._check_in_iteration()
            self._has_backward_without_batch = self.needs_batch and not self.has_batch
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
        if not self._unscales_gradients:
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
                    "  call job.close() after such an error, and attach again"
                )
            self._outer_graph_task_id = task_id
        self._graph_task_ids.add(task_id)
        at_end_of_backward(self._on_backward_end)

    def _on_backward_end(self) -> None:
        # Reentrant checkpointing nests backward passes, so more gradients may follow a nested one.
        if not self._in_backward or (self._params_without_grad and in_nested_backward()):
            return
        self._in_backward = False
        if self.look_ahead is not None:
            self.look_ahead.on_backward_end()
        if self._in_last_backward:
            self._sync_gradients()

    def _sync_gradients(self) -> None:
        self._in_backward = False
        if self._grads_synced and isinstance(self.step_hooks, ChoosesStrategy):
            self.step_hooks.allows_look_ahead = False
        if self._stepped_optimizers and self.step_hooks.consumes_gradients:
            raise self._make_run_error(
                "the loop runs a backward pass between the steps of its optimizers, but this strategy keeps a part "
                "of every gradient for later.\n  use ddp without error feedback or a delay, or a strategy like diloco"
            )
        if self._grads_synced and self.step_hooks.consumes_gradients:
            self._warn_of_extra_syncs()
        self._backward_count = 0
        self._grads_synced = True
        self._follow_loss_scale()  # backward may have reached no parameter
        if self.look_ahead is not None:
            self.look_ahead.before_sync(is_last=self.remaining_steps == 1)
        self.is_syncing = True
        with self.stopwatch.paused():
            if self._unscales_gradients:
                self._sync_unscaled_gradients()
            else:
                self.step_hooks.after_backward()
        self.is_syncing = False
        self._num_syncs += 1
        if self.step_hooks.has_one_model and self._num_syncs % DRIFT_CHECK_INTERVAL == 0:
            warn_if_replicas_differ(self._loop.optimizer, self._ctx)
        if not self.step_hooks.owns_step:  # a step hook would be too early for the gradients of a closure
            for optimizer in self.optimizers:
                match_parameter_strides(optimizer)
        if self.look_ahead is not None:
            self.has_overflow = self.look_ahead.skips_update  # and not whether this step's gradients have overflowed
            self.look_ahead.after_sync(self._scaler.get_scale() if self._scaler is not None else 1.0)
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

    def clipping(self, call: ClipCall) -> AbstractContextManager[None]:
        """Return the context in which the loop clips gradients."""
        if call.limit < math.inf:  # otherwise it only measures the norm
            self.on_clip(str(call))
        return nullcontext() if self.look_ahead is None else self.look_ahead.clipping(call)

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        if _is_on_stack(self._step_frame):
            return None  # a subclass called super().step(), which fires the hooks again
        # With a closure, backward runs inside step().
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        has_closure = closure is not None
        self._begin_optimizer_step(optimizer, has_closure=has_closure)
        self._step_frame = _caller_frame()
        if has_closure:  # its backward communicates inside step(), which would look like the optimizer's doing
            self._optimizer_checked = True
        if not self._optimizer_checked:
            self._num_collectives = num_collectives_started()
        if self.look_ahead is None:
            return None
        return self.look_ahead.before_optimizer_step(optimizer, args, kwargs)

    def sync_pending_gradients(self) -> None:
        """Synchronize the gradients of this step, unless the end of backward has done so."""
        # Some loops step once before the first backward for the sake of an LR scheduler. That is not a training step
        # unless gradients exist: `torch.autograd.grad` produces them without firing a hook.
        if not self._has_run_backward:
            self._has_run_backward = any(parameter.grad is not None for parameter in self._parameters)
        # The loop may step after fewer backward passes than announced, or after one that reached no parameter.
        needs_sync = self._backward_count > 0 or not self._grads_synced
        if self._has_run_backward and needs_sync:
            self._check_in_iteration()
            self._sync_gradients()

    def _begin_optimizer_step(self, optimizer: Optimizer, *, has_closure: bool) -> None:
        if self._has_backward_without_batch:
            raise StrategyError(
                "the loop trains on a batch that is not the current one of job.shard's loader, so the job can neither "
                "divide nor count it.\n"
                "  loop over that loader itself, without reading ahead, and skip with accelerator.skip_first_batches;\n"
                "  to train on other data, call job.finish() first"
            )
        self._check_trainable_parameters_unchanged(optimizer)
        if not has_closure:
            self.sync_pending_gradients()
        pace = self.step_hooks.pace
        with nullcontext() if pace is None else pace.paused():  # the first step waits here for the slowest worker
            has_manual_sync = self._manual_sync_detector.detect_manual_sync()
        if has_manual_sync:
            raise self._make_run_error(
                "the loop already all-reduces the gradients between backward and step, "
                "so the strategy would do it twice.\n"
                "  remove the loop's all-reduce"
            )
        if self._is_elastic:
            self._skip_update_after_overflow(optimizer)
        if (self._has_run_backward or has_closure) and not self._stepped_optimizers:
            self.loaded_weights.notify_strategy()
            self.step_hooks.before_step()
        self.on_optimizer_step(optimizer)
        self.is_updating = True

    def _check_trainable_parameters_unchanged(self, optimizer: Optimizer) -> None:
        parameters = {id(p): p for p in self._loop.model.parameters()}
        trained = {key for key, parameter in parameters.items() if parameter.requires_grad}
        if len(self.optimizers) > 1:  # a GAN may freeze one model while it updates the other
            trained |= self._names.keys() - {id(parameter) for parameter in optimizer_parameters(optimizer)}
        if trained != self._names.keys():
            new = [name for name, p in self._loop.model.named_parameters() if id(p) in trained - self._names.keys()]
            frozen = [name for key, name in self._names.items() if key not in trained and name not in new]
            changes = []
            if new:
                changes.append(f"{', '.join(new[:3])} became trainable")
            if frozen:
                changes.append(f"{', '.join(frozen[:3])} became frozen")
            raise self._make_run_error(f"{' and '.join(changes)} after attach.\n  call job.finish() and attach again")
        if any(id(parameter) not in parameters for parameter in optimizer_parameters(self._loop.optimizer)):
            raise self._make_run_error(
                "parameters that are not in the model were added to the optimizer after attach, "
                "and would not be synchronized.\n"
                "  call job.finish() and attach a module that contains them"
            )

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if _caller_frame() is not self._step_frame:
            return  # the end of a subclass's call to super().step()
        self._step_frame = None
        # An elastic job's exchange in the background starts collectives at any time.
        can_check = not self._is_elastic or self.look_ahead is None or self.look_ahead.hooks.in_flight is None
        if can_check and not self._optimizer_checked and num_collectives_started() != self._num_collectives:
            raise self._make_run_error(
                f"{type(optimizer).__name__} communicates with other ranks in step(), and so does the strategy.\n"
                "  pass a plain optimizer to attach"
            )
        self._optimizer_checked = self._has_run_backward and (can_check or self._optimizer_checked)
        self._end_optimizer_step(optimizer)

    def _end_optimizer_step(self, optimizer: Optimizer) -> None:
        if self.look_ahead is not None:
            self.look_ahead.after_optimizer_step(optimizer)
        self.after_optimizer_step(optimizer)
        self._num_optimizer_steps += 1
        self.has_stepped = self._has_run_backward
        self._stepped_optimizers.add(optimizer)
        if len(self._stepped_optimizers) == len(self.optimizers):
            self._end_strategy_step()
        self.is_updating = False

    def _end_strategy_step(self) -> None:
        takes_turns = self._has_run_backward and 0 < len(self._stepped_optimizers) < len(self.optimizers)
        if takes_turns and isinstance(self.step_hooks, ChoosesStrategy):
            self.step_hooks.allows_look_ahead = False
        self._stepped_optimizers.clear()
        self._grads_synced = False
        self.has_overflow = False
        if self._has_run_backward:
            if self.look_ahead is not None:
                self.look_ahead.end_step(is_auto=isinstance(self.step_hooks, ChoosesStrategy))
            if self.remaining_steps is not None:
                self.remaining_steps -= 1
            with self.stopwatch.paused():
                self.step_hooks.after_step()
            self.loaded_weights.after_step()
            self.num_uncounted_steps += 1
        if self._loss_scale is None and not self._is_scaler_given:  # any scaler so far was that of another model
            self._scaler = None
        self._mark_next_step()
        if self.step_hooks.pace is not None:
            self.step_hooks.pace.end_step()

    def _mark_next_step(self) -> None:
        self._mark_step("end", **checked_metrics(self.step_hooks.step_metrics()))
        self._step += 1
        self._mark_step("begin")

    def skip_step(self) -> None:
        """Pass over a step for which the strategy's `Pace` leaves no time."""
        self.step_hooks.skip_step(lambda: None)
        self.loaded_weights.after_step()  # a delayed result may have been merged
        self._mark_next_step()

    # --- gradient scalers ---------------------------------------------------------------------------------------------

    def on_loss_scaled(self, scaler: GradScaler) -> None:
        """Assume that `scaler` is this loop's, until the first step shows which one is."""
        if not self._has_run_backward and not self._is_scaler_given:
            self._scaler = scaler

    @property
    def _unscales_gradients(self) -> bool:
        """Nodes of an elastic job have different loss scales, or none, so their strategy sees plain gradients."""
        return self._is_elastic and self._scaler is not None and self._scaler.is_enabled()

    def _sync_unscaled_gradients(self) -> None:
        assert self._scaler is not None, "the gradients are scaled"
        scale = self._scaler.get_scale()
        if scale <= MIN_LOSS_SCALE:
            multiply_gradients(self._parameters, 1 / scale)
        elif not unscale_gradients(self._parameters, scale):
            self.has_overflow = True
        self.step_hooks.after_backward()
        multiply_gradients(self._parameters, scale)

    def unscaling(self, optimizer: Optimizer) -> AbstractContextManager[None]:
        """Return the context in which a scaler unscales the gradients."""
        self.before_unscale(optimizer)
        return nullcontext() if self.look_ahead is None else self.look_ahead.unscaling()

    def before_unscale(self, optimizer: Optimizer) -> None:
        """Complete the gradients in which a scaler is about to look for an overflow."""
        self.sync_pending_gradients()
        if self.has_overflow:
            mark_overflow(optimizer)

    def _skip_update_after_overflow(self, optimizer: Optimizer) -> None:
        """Let a node without a scaler skip the updates that the others skip."""
        if self.has_overflow:
            optimizer.zero_grad(set_to_none=True)
        for wrapper in self.user_optimizers:
            if hasattr(wrapper, "step_was_skipped"):  # Accelerate then skips the scheduler too
                wrapper._is_overflow = self.has_overflow

    def step_with_scaler(self, scaler: GradScaler, optimizer: Optimizer, scaler_step: Callable[[], Any]) -> Any:
        """Run `scaler_step`. If it skips the update, the strategy still takes its step, as it does in a task."""
        self._scaler = scaler
        if self._loss_scale is None:
            self._loss_scale = self._get_loss_scale()
        self.before_unscale(optimizer)
        num_steps = self._num_optimizer_steps
        result = scaler_step()
        if self._num_optimizer_steps == num_steps:
            optimizer.zero_grad(set_to_none=False)  # keeps the overflow out of the strategy's state
            self._begin_optimizer_step(optimizer, has_closure=False)
            if self.step_hooks.owns_step and self.step_hooks.sums_gradients:  # all must apply the sum of the others
                self.step_hooks.step(self._step_underlying_optimizer)
            elif self.step_hooks.owns_step:
                self.step_hooks.step(lambda: None)
            self._end_optimizer_step(optimizer)
        return result

    def _get_loss_scale(self) -> float:
        if self._scaler is None or self._is_elastic:
            return 1.0
        return self._scaler.get_scale()

    def _follow_loss_scale(self) -> None:
        if self._loss_scale is None or not self.step_hooks.consumes_gradients:
            return
        scale = self._get_loss_scale()
        if scale != self._loss_scale and scale > 0:
            if not self.loaded_weights.has_loaded_state:  # restored state comes with its own scale
                self.step_hooks.on_loss_scale_changed(scale / self._loss_scale)
            self._loss_scale = scale

    # --- strategy-controlled steps ------------------------------------------------------------------------------------

    def _step_as_the_loop_does(self, closure: Callable[[], Any] | None) -> Any:
        # Looked up each time, because Accelerate replaces the method to see whether a scaler calls it.
        return self._loop.optimizer.step(closure)

    def _handle_user_optimizer_step(self, closure: Callable[[], Any] | None) -> Any:
        """Implement `optimizer.step()` when the strategy controls the step."""
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._begin_optimizer_step(self._loop.optimizer, has_closure=False)
        mark_optimizer_stepped(self._loop.optimizer)  # or a scheduler would warn if the strategy delays the update
        self._closure = closure
        self.step_hooks.step(self._step_underlying_optimizer)
        self._closure = None
        self._end_optimizer_step(self._loop.optimizer)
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
        step = self._loop.optimizer.step if self._step_override is None else self._step_override.original
        previous = self._in_strategy_step
        self._in_strategy_step = True
        try:
            if closure is None:  # a custom optimizer's step() may take no argument
                return step()
            return step(closure)
        finally:
            self._in_strategy_step = previous

    def _reject_direct_optimizer_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if not self._in_strategy_step:
            raise self._make_run_error(
                "the loop calls a step method that it saved before attach, but this strategy controls the steps.\n"
                "  call optimizer.step()"
            )

    def on_other_optimizer_step(self, optimizer: Optimizer) -> None:
        """Raise `RunError` if another optimizer updates our parameters, unless the attached one is calling it."""
        if self._in_strategy_step or _is_on_stack(self._step_frame):
            return
        if self.look_ahead is not None and self.look_ahead.hooks.is_updating:
            return
        raise self._make_run_error(
            f"a second optimizer ({type(optimizer).__name__}) updates the model without being attached.\n"
            "  pass all optimizers: attach(model, [first, second])"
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
