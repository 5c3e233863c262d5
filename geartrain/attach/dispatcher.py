"""Calls a strategy's `StepHooks` from the body of a user's loop, which PyTorch's hooks report.

    the loop calls       the dispatcher runs   the phase becomes   the strategy gets
    loss.backward()      begin_backward        BACKWARD            on_grad_ready
    the last backward    _sync_gradients       SYNCING, SYNCED     after_backward
    optimizer.step()     begin_update          UPDATING            before_step
                         end_update            BETWEEN_STEPS       after_step

We wait for synchronized gradients at the end of backward rather than in `begin_update`, because gradient clipping runs
between the two and must see them. `begin_update` only synchronizes if no backward pass did.

With several optimizers, the strategy's step lasts until each has stepped, or until the loop asks for its next batch.
"""

from __future__ import annotations

import enum
import math
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Literal, Protocol

import torch
from torch import Tensor, nn
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from geartrain.attach.backward_hooks import BackwardHooks
from geartrain.attach.choice import ChoosesStrategy
from geartrain.attach.guards.misuse import MisuseGuard
from geartrain.attach.loaded_weights import LoadedWeights
from geartrain.attach.optimizer_hooks import Closure, OptimizerHooks
from geartrain.attach.registry import ATTACHED_LOOPS
from geartrain.attach.scaler import LossScaling
from geartrain.attach.shield import Shield
from geartrain.attach.wrappers.combined_optimizer import separate_optimizers
from geartrain.attach.wrappers.detection import base_optimizers
from geartrain.core.context import Context
from geartrain.core.gradients.backward import match_parameter_strides
from geartrain.core.gradients.buckets import trainable, trainable_parameters
from geartrain.core.hooks import NoOpHooks, StepHooks, TrainingLoop
from geartrain.core.optim.optimizer_wrapper import OptimizerWrapper
from geartrain.core.strategy_metrics import checked_metrics
from geartrain.core.sync.batch_weights import ValidatedBatchWeight

if TYPE_CHECKING:
    from geartrain.attach.look_ahead import LookAheadLoop
    from geartrain.common.torch_compat.loop_calls import ClipCall
    from geartrain.core.strategy import Strategy


class Phase(enum.Enum):
    """Where a loop is in its step. An exception leaves the phase in which it was raised.

    Attributes:
        BETWEEN_STEPS: It has no gradients for its next update yet.
        BACKWARD: It has gradients that the strategy has not synchronized.
        SYNCING: The strategy is synchronizing them.
        SYNCED: They are final, and an optimizer has yet to step.
        UPDATING: An optimizer or the strategy is changing the weights. A closure may run backward meanwhile.
        SYNCING_IN_CLOSURE: The strategy is synchronizing the gradients of such a closure.
    """

    BETWEEN_STEPS = enum.auto()
    BACKWARD = enum.auto()
    SYNCING = enum.auto()
    SYNCED = enum.auto()
    UPDATING = enum.auto()
    SYNCING_IN_CLOSURE = enum.auto()


class LoopObserver:
    """What the body of a loop does, for `HookDispatcher.add_observer`. The defaults do nothing."""

    def on_loss(self, loss: Tensor) -> None:
        """Called before the backward pass of `loss`."""

    def before_gradients(self) -> None:
        """Called in each backward pass, before the strategy sees any of its gradients."""

    def after_gradients(self) -> None:
        """Called at the end of each backward pass."""

    def before_sync(self) -> None:
        """Called before the strategy synchronizes the gradients."""

    def on_clip(self, limit: str) -> None:
        """Called with a description of a limit at which the loop clips, such as "norm 1"."""

    def before_update(self, optimizer: Optimizer) -> None:
        """Called before each of the loop's optimizers steps, even if a scaler skips the update."""

    def after_update(self, optimizer: Optimizer) -> None:
        """Called after that, and before the strategy ends its step."""


class UnfreezingWatch(Protocol):
    """Handles a loop that changes which parameters it trains; see `Unfreezing`."""

    @property
    def has_changed(self) -> bool: ...

    def before_gradients(self) -> None: ...


class HookDispatcher:
    """Follows the `Phase` of a user's loop, and calls the strategy's `StepHooks` at the right points.

    Args:
        loop: The training loop, with its unwrapped optimizer.
        ctx: This rank's context, used to mark steps in the run record.
        last_backward, scaler: See `attach`.

    Attributes:
        strategy_loop: The loop to pass to the strategy, with an optimizer that it may step at any time.
        step_hooks: The hooks to call. Set by `register_hooks`.
        loaded_weights: Tells them if the loop loads weights. Set by `register_hooks`.
        parameters, optimizers: Those that the loop trains, and its optimizers, unwrapped.
        assigned_weight: This worker's batch weight, if the job divides the batches.
        has_stepped: Whether an optimizer has stepped since `begin_iteration`.
        num_steps: The steps that the strategy has taken with gradients.
        stopwatch: Has the time of a timed iteration, without that in the strategy.
        look_ahead: Follows the loop if the strategy looks ahead.
        shield: Decides what an error in a hook means for the loop.
        parameter_watch: Without one, the loop must keep training the same parameters.
        is_solo: Whether it only follows the phases, without the strategy and the observers; see `ElasticNode.is_solo`.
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
        self._loop = loop
        self._ctx = ctx
        self.parameters = trainable_parameters(loop.model)
        self.optimizers = separate_optimizers(loop.optimizer)
        self.thread = threading.current_thread()
        self.shield = Shield()
        self.is_solo = False
        self.parameter_watch: UnfreezingWatch | None = None

        self.guard = MisuseGuard(loop, ctx, lambda: self._marked_step)
        self.backward = BackwardHooks(self, self.guard, self.parameters, loop.num_microbatches, last_backward)
        self.scaling = LossScaling(scaler, self.parameters, is_elastic=ctx.node_role.is_elastic)
        self._optimizer_hooks = OptimizerHooks(self, self.guard, loop.optimizer)
        self.look_ahead: LookAheadLoop | None = None
        self._observers: list[LoopObserver] = []
        self.strategy_loop = replace(
            loop,
            optimizer=OptimizerWrapper(loop.optimizer, self._optimizer_hooks.step_for_strategy),
            batch_weight=lambda: loop.batch_weight() if self.assigned_weight is None else self.assigned_weight,
            recompute_gradients=self._recompute_gradients,
            loss_scale=self.scaling.strategy_scale,
            on_hooks_changed=self._follow_look_ahead,
        )

        self.phase = Phase.BETWEEN_STEPS
        self._num_step_syncs = 0  # in the strategy's current step
        self._stepped_optimizers: set[Optimizer] = set()  # in that step
        self.assigned_weight: float | None = None
        self.has_stepped = False
        self._is_in_body = False  # of an iteration that the job has begun
        self.stopwatch = ctx.stopwatch()

        self._has_trained = False  # whether the loop has ever computed gradients
        self.num_steps = 0
        self._num_updates = 0
        self._is_trying_update = False
        self._final_step: int | None = None  # the value of `num_steps` at the end of the training
        self._marks_steps = ctx not in ATTACHED_LOOPS  # of several attached loops on one rank, the first does
        self._marked_step = 0

    def register_hooks(self, step_hooks: StepHooks, user_optimizers: Sequence[Optimizer]) -> None:
        """Register all hooks. `user_optimizers` are the loop's optimizers, or a library's wrappers around them."""
        self._use_hooks(step_hooks)
        self.scaling.add_wrappers(user_optimizers)
        self.backward.register()
        self._optimizer_hooks.register(step_hooks)
        bases = [base for optimizer in self.optimizers for base in base_optimizers(optimizer)]
        if bases:  # a provisional step would move the state of both
            self._rule_out_look_ahead()
        owned_objects: list[object] = [*self.optimizers, *user_optimizers, *self.parameters]
        if not step_hooks.owns_step:
            owned_objects += bases
        if self._marks_steps:
            owned_objects.append(self._ctx)
        ATTACHED_LOOPS.register(self, owned_objects)
        self._follow_look_ahead()
        self._mark_step("begin")

    def _use_hooks(self, step_hooks: StepHooks) -> None:
        self.step_hooks = step_hooks
        self.loaded_weights = LoadedWeights(step_hooks, self.parameters)
        self.guard.watch(step_hooks)

    def add_observer(self, observer: LoopObserver) -> None:
        """Report to `observer` from now on."""
        self._observers.append(observer)
        ATTACHED_LOOPS.observe_calls()

    def set_solo(self, is_solo: bool) -> None:
        """Call between two steps."""
        self.is_solo = is_solo
        if is_solo:
            self.step_hooks.release_buffers()

    @contextmanager
    def observing(self, observer: LoopObserver) -> Iterator[None]:
        """Report to `observer` during this block."""
        self.add_observer(observer)
        try:
            yield
        finally:
            self._observers = [each for each in self._observers if each is not observer]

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

    def _rule_out_look_ahead(self) -> None:
        if isinstance(self.step_hooks, ChoosesStrategy):
            self.step_hooks.allows_look_ahead = False

    # --- where the loop is ---

    @property
    def is_in_step(self) -> bool:
        """Whether the loop is between a step's first backward pass and the end of its update, or in an extra update."""
        return self.phase is not Phase.BETWEEN_STEPS or self._is_in_extra_update

    @property
    def _is_in_extra_update(self) -> bool:
        return self._is_trying_update or (self.look_ahead is not None and self.look_ahead.hooks.is_updating)

    @contextmanager
    def trying_update(self) -> Iterator[None]:
        """Let a copy of an optimizer step the parameters within this block."""
        self._is_trying_update = True
        try:
            yield
        finally:
            self._is_trying_update = False

    @property
    def is_syncing(self) -> bool:
        """Whether the strategy is synchronizing gradients right now."""
        return self.phase in (Phase.SYNCING, Phase.SYNCING_IN_CLOSURE)

    @property
    def is_updating(self) -> bool:
        """Whether the weights may be between their old and their new values."""
        return self.phase in (Phase.UPDATING, Phase.SYNCING_IN_CLOSURE)

    @property
    def has_synced(self) -> bool:
        """Whether the strategy has all the gradients that the loop has computed in this step, and there are some."""
        return self._num_step_syncs > 0 and not self.has_unsynced_gradients

    @property
    def has_unsynced_gradients(self) -> bool:
        """Whether the loop has run some of a step's backward passes, but not the last."""
        return self.backward.num_passes > 0

    @property
    def can_void_step(self) -> bool:
        """Whether the running exchange precedes all updates of its step, so that `discard_step` may follow."""
        return self._is_in_body and self.phase is Phase.SYNCING and not (self.has_stepped or self.step_hooks.owns_step)

    @property
    def is_before_exchange(self) -> bool:
        """Whether nothing of the open step has reached the other workers or the weights."""
        return not (self._num_step_syncs or self.has_stepped or self.is_updating)

    @property
    def has_user_batch_weight(self) -> bool:
        """Whether `attach` has got a `batch_weight`."""
        return isinstance(self._loop.batch_weight, ValidatedBatchWeight)

    def _return_to_loop(self) -> None:
        """Enter the phase in which the loop goes on after an update, or after a step without one."""
        if self.has_unsynced_gradients:
            self.phase = Phase.BACKWARD
        else:
            self.phase = Phase.SYNCED if self._num_step_syncs else Phase.BETWEEN_STEPS

    # --- backward ---

    def on_loss(self, loss: Tensor) -> None:
        if self.shield.is_down:
            self.shield.on_loss(loss)
        elif not self.is_solo:
            with self.shield:
                for observer in self._observers:
                    observer.on_loss(loss)

    def begin_backward(self) -> None:
        self.guard.before_backward()
        self.shield.check()
        if not self.is_updating:
            self.phase = Phase.BACKWARD
        self._has_trained = True
        if self.is_solo or not self._watch_parameters():
            return
        self.scaling.follow_scale(self.step_hooks, self.loaded_weights)
        for observer in self._observers:
            observer.before_gradients()

    def _watch_parameters(self) -> bool:
        """Return whether the step goes on, and has not become void."""
        if self.parameter_watch is not None and not self.is_solo:
            self.parameter_watch.before_gradients()
        return not self.shield.is_down

    def on_gradient(self, parameter: nn.Parameter, *, last: bool) -> None:
        if not (self.is_solo or self.shield.is_down or self.scaling.unscales_gradients):
            self.step_hooks.on_grad_ready(parameter, last=last)

    def end_backward(self, *, last: bool) -> None:
        for observer in self._observers:
            observer.after_gradients()
        if self.look_ahead is not None:
            self.look_ahead.on_backward_end()
        if last:
            self._sync_gradients()

    def _sync_pending_gradients(self) -> None:
        """Synchronize the gradients of this step, unless the end of backward has done so."""
        # Some loops step once before the first backward for the sake of an LR scheduler. That is not a training step
        # unless gradients exist: `torch.autograd.grad` produces them without firing a hook.
        self._has_trained = self._has_trained or any(parameter.grad is not None for parameter in self.parameters)
        # The loop may step after fewer backward passes than announced, or after one that reached no parameter.
        if self._has_trained and not self.has_synced:
            self.guard.check_in_iteration()
            if self._watch_parameters():
                self._sync_gradients()

    def _sync_gradients(self) -> None:
        for observer in self._observers:
            observer.before_sync()
        if self._stepped_optimizers:
            self.guard.on_sync_between_optimizers()
        if self._num_step_syncs:
            self._rule_out_look_ahead()
            self.guard.on_extra_sync(is_announced=self.backward.is_last)
        self.backward.restart_count()
        self._num_step_syncs += 1
        if self.is_solo:
            self.stopwatch.stop()
        else:
            self._exchange_gradients()
        self.phase = Phase.UPDATING if self.is_updating else Phase.SYNCED
        self.shield.check()

    def _exchange_gradients(self) -> None:
        self.scaling.follow_scale(self.step_hooks, self.loaded_weights)  # backward may have reached no parameter
        if self.look_ahead is not None:
            self.look_ahead.before_sync(is_last=self.num_steps + 1 == self._final_step)

        self.phase = Phase.SYNCING_IN_CLOSURE if self.is_updating else Phase.SYNCING
        with self.stopwatch.paused(), self.scaling.strategy_gradients():
            self.step_hooks.after_backward()
        if self.look_ahead is not None:
            self.look_ahead.hooks.gradient_scale = self.scaling.loop_scale()
        self.phase = Phase.UPDATING if self.is_updating else Phase.SYNCED

        if not self.step_hooks.owns_step:  # a step hook would be too early for the gradients of a closure
            for optimizer in self.optimizers:
                match_parameter_strides(optimizer)
        if self.look_ahead is not None:
            # What counts is the mean in `.grad`, and not whether this step's gradients have overflowed.
            self.scaling.set_overflow(self.look_ahead.skips_update)
            self.look_ahead.after_sync()
        self.guard.after_sync()

    def _recompute_gradients(self) -> None:
        """Recompute this step's gradients by rerunning the closure passed to `optimizer.step()`."""
        closure = self._optimizer_hooks.closure
        if closure is None:
            raise self.guard.error(
                "the strategy recomputes the gradients of a step at other weights, which needs a closure.\n"
                "  call `optimizer.step(closure)`, where closure() clears the gradients, computes the loss, "
                "calls backward() and returns the loss"
            )
        with self.backward.ignoring(), torch.enable_grad():
            closure()

    # --- between backward and the update ---

    def clipping(self, call: ClipCall) -> AbstractContextManager[None]:
        """Return the context in which the loop clips gradients."""
        if self.is_solo:
            return nullcontext()
        if call.limit < math.inf and not self.shield.is_down:  # otherwise it only measures the norm
            with self.shield:
                for observer in self._observers:
                    observer.on_clip(str(call))
        return nullcontext() if self.look_ahead is None or self.shield.is_void else self.look_ahead.clipping(call)

    @property
    def scaler_view(self) -> Optimizer | None:
        return self._optimizer_hooks.scaler_view

    def on_loss_scaled(self, scaler: GradScaler) -> None:
        if not self._has_trained:
            self.scaling.assume_scaler(scaler)

    def unscaling(self, optimizer: Optimizer) -> AbstractContextManager[None]:
        """Return the context in which a scaler unscales the gradients."""
        self._prepare_for_scaler(optimizer)
        return nullcontext() if self.look_ahead is None or self.shield.is_void else self.look_ahead.unscaling()

    def _prepare_for_scaler(self, optimizer: Optimizer) -> None:
        if not self.shield.is_down:
            with self.shield:
                self._sync_pending_gradients()
                self.scaling.show_overflow(optimizer)

    def step_with_scaler(self, scaler: GradScaler, optimizer: Optimizer, scaler_step: Callable[[], Any]) -> Any:
        """Run `scaler_step`. If it skips the update, the strategy still takes its step, as it does in a task."""
        self.scaling.confirm_scaler(scaler)
        self._prepare_for_scaler(optimizer)
        num_updates = self._num_updates
        result = scaler_step()
        if self._num_updates == num_updates and not self.shield.is_down:
            with self.shield:
                self._step_without_update(optimizer)
        return result

    def _step_without_update(self, optimizer: Optimizer) -> None:
        optimizer.zero_grad(set_to_none=False)  # keeps the overflow out of the strategy's state
        self.begin_update(optimizer, has_closure=False)
        if self.step_hooks.owns_step and self.step_hooks.sums_gradients:  # all must apply the sum of the others
            self.step_hooks.step(self._optimizer_hooks.step_for_strategy)
        elif self.step_hooks.owns_step:
            self.step_hooks.step(lambda: None)
        self.end_update(optimizer)

    # --- the update ---

    def begin_update(self, optimizer: Optimizer, *, has_closure: bool) -> None:
        self.guard.check_batch()
        # After the exchange, a change has no effect until the next step.
        if not (self.is_solo or (self.parameter_watch is not None and self.parameter_watch.has_changed)):
            self.guard.check_trained_parameters(optimizer)
        if not has_closure:  # with one, backward runs inside step()
            self._sync_pending_gradients()
        self.scaling.skip_update_after_overflow(optimizer)
        if not self.is_solo:
            self._announce_update(optimizer, has_closure=has_closure)
        self.phase = Phase.UPDATING

    def _announce_update(self, optimizer: Optimizer, *, has_closure: bool) -> None:
        self.guard.check_no_manual_sync()
        if (self._has_trained or has_closure) and not self._stepped_optimizers:
            self.loaded_weights.notify_strategy()
            self.step_hooks.before_step()
        for observer in self._observers:
            observer.before_update(optimizer)

    def prepare_update(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        if self.is_solo:
            return closure
        self.guard.before_optimizer_step(has_closure=closure is not None)
        return closure if self.look_ahead is None else self.look_ahead.before_optimizer_step(optimizer, closure)

    def check_update(self, optimizer: Optimizer) -> None:
        if self.is_solo:
            return
        has_mean_in_flight = self.look_ahead is not None and self.look_ahead.hooks.in_flight is not None
        is_exchanging = has_mean_in_flight and self._ctx.node_role.is_elastic
        self.guard.after_optimizer_step(optimizer, has_trained=self._has_trained, is_exchanging=is_exchanging)

    def end_update(self, optimizer: Optimizer) -> None:
        if self.look_ahead is not None:
            self.look_ahead.after_optimizer_step(optimizer)
        for observer in () if self.is_solo else self._observers:
            observer.after_update(optimizer)
        self._num_updates += 1
        self.has_stepped = self._has_trained
        self._stepped_optimizers.add(optimizer)
        if len(self._stepped_optimizers) == len(self.optimizers):
            self._end_strategy_step()
        self._return_to_loop()

    def on_other_optimizer_step(self, optimizer: Optimizer) -> None:
        """Raise `RunError` if another optimizer updates our parameters, unless the attached one is calling it."""
        if self._optimizer_hooks.is_stepping or self._is_in_extra_update:
            return
        if not self.shield.is_down:
            with self.shield:
                raise self.guard.error(
                    f"a second optimizer ({type(optimizer).__name__}) updates the model without being attached.\n"
                    "  pass all optimizers: attach(model, [first, second])"
                )
        self.shield.before_update(optimizer, None)

    def _end_strategy_step(self) -> None:
        if self._has_trained and len(self._stepped_optimizers) < len(self.optimizers):  # they take turns
            self._rule_out_look_ahead()
        self._stepped_optimizers.clear()
        self._num_step_syncs = 0
        self.scaling.set_overflow(False)
        if self._has_trained and not self.is_solo:
            if self.look_ahead is not None:
                self.look_ahead.end_step(is_auto=isinstance(self.step_hooks, ChoosesStrategy))
            with self.stopwatch.paused():
                self.step_hooks.after_step()
            self.loaded_weights.after_step()
        self.num_steps += self._has_trained
        self.scaling.forget_assumed_scaler()
        self._mark_next_step()
        if self.step_hooks.pace is not None:
            self.step_hooks.pace.end_step()

    def _end_step_of_some_optimizers(self) -> None:
        if self._stepped_optimizers:
            self._end_strategy_step()
            self._return_to_loop()

    def _mark_step(self, phase: Literal["begin", "end"], **values: float) -> None:
        if self._marks_steps:
            self._ctx.mark_step(self._marked_step, phase, **values)

    def _mark_next_step(self) -> None:
        if self.is_solo:  # no script of a pool records its steps
            self._marked_step += 1
            return
        self._mark_step("end", **checked_metrics(self.step_hooks.step_metrics()))
        self._marked_step += 1
        self._mark_step("begin")

    # --- what the job calls around the loop's body ---

    def set_remaining_steps(self, count: int) -> None:
        """Say how many more steps the loop will take."""
        self._final_step = self.num_steps + count
        if isinstance(self.step_hooks, ChoosesStrategy):
            self.step_hooks.set_remaining_steps(count)

    def use_shared_order(self) -> None:
        """Tell a strategy that chooses its exchange that the workers divide one dataset."""
        if isinstance(self.step_hooks, ChoosesStrategy):
            self.step_hooks.use_shared_order()

    def begin_iteration(self, *, is_timed: bool) -> None:
        """Call before the loop loads the data of a step."""
        self.guard.begin_iteration()
        self._is_in_body = True
        self.has_stepped = False
        if is_timed:
            self.stopwatch = self._ctx.stopwatch(self.parameters[0].device)
            self.stopwatch.start()

    def restart_timer(self) -> None:
        """Do not count this iteration's time so far, which says nothing about the worker's speed."""
        if self.stopwatch.is_running:
            self.stopwatch.start()

    def assign_weight(self, weight: float) -> None:
        """Give this worker's gradients this weight in the job's, from now on."""
        self.assigned_weight = weight

    def on_batch(self, *, is_last: bool = False, is_from_loader: bool = False) -> None:
        """Call when the loop gets a batch, with whether an evaluation or the end of an epoch follows its step."""
        self.guard.on_batch(is_from_loader=is_from_loader)
        if not (self.is_solo or self.shield.is_down):
            with self.shield:
                if self._watch_parameters() and self.look_ahead is not None:
                    self.look_ahead.on_batch(is_last=is_last)

    def skip_step(self) -> None:
        """Pass over a step for which the strategy's `Pace` leaves no time."""
        self.step_hooks.skip_step(lambda: None)
        self.loaded_weights.after_step()  # a delayed result may have been merged
        self._mark_next_step()

    def skip_batch(self) -> None:
        """End an iteration of an elastic job in which the loop has taken no optimizer step, as after `continue`."""
        has_gradients = self.has_synced or self.has_unsynced_gradients
        if self.has_synced:
            self.guard.reject_accumulation(self.shield.refuse_after_exchange)
        elif self.has_unsynced_gradients:  # the loop keeps these for its next step
            if self.look_ahead is not None:
                self.look_ahead.hooks.expect_pause()
            self._sync_gradients()
        if self.is_solo or (has_gradients and self.step_hooks.has_one_model):
            if self.look_ahead is not None:
                self.look_ahead.end_step_without_update()
            self._mark_next_step()
        else:
            self.skip_step()
            if self.step_hooks.has_one_model:  # they are the other nodes' now
                self._loop.optimizer.zero_grad(set_to_none=True)
        self._num_step_syncs = 0
        self.scaling.set_overflow(False)
        self._return_to_loop()

    def discard_step(self) -> None:
        """Forget a step whose gradients were exchanged and not applied, because the loop computes it again."""
        if self.look_ahead is not None:
            self.look_ahead.end_step_without_update()
            self.look_ahead.hooks.expect_pause()  # the job has planned its next steps without a round in flight
        self._num_step_syncs = 0
        self.scaling.set_overflow(False)
        self.phase = Phase.BETWEEN_STEPS
        self.restart_timer()

    def end_iteration(self) -> None:
        """Complete what the loop has left open in this step."""
        self._is_in_body = False
        self.stopwatch.cancel()
        if self.has_unsynced_gradients:  # the loop carries gradients into a step whose weights may differ
            self._sync_gradients()
        self._end_step_of_some_optimizers()
        self.backward.scale_gradients(1.0)
        self.backward.announce(is_last=None)
        self.guard.end_iteration()

    def apply_last_mean(self) -> None:
        """If the strategy looks ahead, bring the weights up to date. Call on all workers."""
        if self.look_ahead is not None:
            self.look_ahead.apply_last_mean()

    def finish(self) -> None:
        """Run the strategy's last exchanges."""
        self._end_step_of_some_optimizers()
        self.loaded_weights.notify_strategy()
        pace = self.step_hooks.pace
        # After a `break`, skip as far as any worker can have, so that all have their last round after the same step.
        while pace is not None and not pace.is_step_required:
            self.skip_step()
        self.apply_last_mean()
        self.step_hooks.finish()

    # --- once the shield is down ---

    def begin_own_update(self, optimizer: Optimizer) -> None:
        """Follow an update in which the strategy has no part."""
        if self.look_ahead is not None:
            self.look_ahead.use_due_mean(optimizer)
        self.phase = Phase.UPDATING

    def end_own_update(self, optimizer: Optimizer) -> None:
        """Count that update."""
        self.phase = Phase.BETWEEN_STEPS
        self.has_stepped = True
        self.num_steps += optimizer is self.optimizers[-1]

    def drop_strategy(self) -> None:
        """Release the strategy and its buffers. Only the hooks of the optimizers stay, to count the steps."""
        self._observers.clear()
        self.parameter_watch = None
        self._close_strategy()

    def forget_step(self, *, is_synced: bool) -> None:
        """Prepare for a new strategy, with whether the loop has final gradients that it has yet to apply."""
        self._num_step_syncs = int(is_synced)
        self._stepped_optimizers.clear()
        self.scaling.set_overflow(False)

    def _close_strategy(self) -> None:
        self.backward.remove()
        self.backward.restart_count()
        self.guard.remove()
        self._remove_look_ahead()
        self.step_hooks.close()
        self._use_hooks(NoOpHooks())
        self.phase = Phase.BETWEEN_STEPS

    def replace_strategy(self, strategy: Strategy, parameters: Sequence[nn.Parameter]) -> None:
        """Attach `strategy` to other parameters, while the loop has no gradients for its next update."""
        self._close_strategy()
        self.parameters[:] = parameters
        with trainable(parameters):
            self.guard.follow_parameters()
            self._use_hooks(strategy.attach(self._ctx, self.strategy_loop))
            self.backward.register()
        ATTACHED_LOOPS.register(self, parameters)
        self._follow_look_ahead()

    def close(self) -> None:
        """Remove all hooks and unregister the loop."""
        self.backward.remove()
        self._optimizer_hooks.remove()
        self.guard.remove()
        self._remove_look_ahead()
        ATTACHED_LOOPS.unregister(self)
