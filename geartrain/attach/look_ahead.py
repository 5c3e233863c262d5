"""Connects a user's loop to `LookAheadHooks`.

The loop's own clipping and `step()` are the real step, with the mean that it finds in `.grad`. The provisional steps,
and the extra step before a pause, repeat the loop's calls of PyTorch's clipping functions. If the loop changes its
gradients in any other way, they cannot, so every step then waits for its own mean.

The model has provisional weights from the delivery of a batch, or else from its first forward pass in training, to the
end of the step's last backward pass. An evaluation or a `state_dict()` before the forward pass still gets the shared
weights.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, SupportsFloat
from weakref import WeakKeyDictionary

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from geartrain.comm.gradients.look_ahead import Clip, LookAheadHooks, StepSettings
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import RunError
from geartrain.common.torch_compat.loop_calls import ClipCall
from geartrain.common.torch_compat.optimizer_steps import tensor_norms
from geartrain.core.deferred_read import read_later
from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.hooks import LooksAhead
from geartrain.core.optim.group_options import adapt_option
from geartrain.core.optim.provisional_step import GroupOptions, earlier_options, group_options

_SPIKE_FACTOR = 3
"""A loop that skips its update after it has seen a mean this much larger than its own step's has skipped that one."""

# The modules' hooks are plain functions that look their loop up here, so a copy of the model takes none of it along.
_LOOPS: WeakKeyDictionary[nn.Module, LookAheadLoop] = WeakKeyDictionary()


class LookAheadLoop:
    """Tells `LookAheadHooks` what a user's loop is doing. `HookDispatcher` calls it.

    Attributes:
        hooks: The strategy's hooks.
    """

    def __init__(self, hooks: LooksAhead, model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
        assert isinstance(hooks, LookAheadHooks), "no other hooks look ahead"
        self.hooks = hooks
        hooks.optimizers = optimizers
        self._indices: dict[Tensor, int] = {parameter: index for index, parameter in enumerate(hooks.parameters)}
        self._models = list(model) if isinstance(model, nn.ModuleList) else [model]
        self._training_modes = self._modes()  # during the last backward pass
        self._has_seen_step_begin = False
        self._awaits_backward = False
        self._gradient_norms: dict[Optimizer, Tensor] = {}  # for those that have yet to step
        self._changes: list[SupportsFloat] = []  # whether they were found changed, in this step
        self._earlier_mean: list[Tensor | None] = []  # `.grad` until the update, if that is the previous step's mean
        self._earlier_norms: list[Tensor] = []  # of that mean, as it has arrived
        self._earlier_scale = 1.0
        self._options = ExitStack()
        self._computed_here: StepSettings | None = None  # as opposed to restored from a checkpoint
        self._norms_before_load: Tensor | None = None
        self._handles = ExitStack()
        for module in model.modules():
            is_trained = any(parameter in self._indices for parameter in module.parameters())
            if is_trained and not isinstance(module, torch.jit.ScriptModule):  # which accepts no hooks
                self._watch(module)

    def _watch(self, module: nn.Module) -> None:
        _LOOPS[module] = self
        self._handles.callback(_LOOPS.pop, module)
        self._handles.enter_context(module.register_forward_pre_hook(_before_forward, prepend=True))
        self._handles.enter_context(module.register_state_dict_pre_hook(_before_saving))
        self._handles.enter_context(module.register_load_state_dict_pre_hook(_before_loading))

    def remove(self) -> None:
        """Remove the hooks from the model."""
        self._options.close()
        self._handles.close()

    def _modes(self) -> list[bool]:
        return [model.training for model in self._models]

    # --- between steps ---

    def on_batch(self, *, is_last: bool) -> None:
        """Call when the loop gets a batch, with whether an evaluation or the end of an epoch follows its step."""
        if is_last:
            self.hooks.expect_pause()
        self._use_provisional_weights()

    def on_forward(self) -> None:
        """Call before a forward pass of any trained module."""
        if self._modes() != self._training_modes:
            if not self._awaits_backward:
                self.hooks.use_shared_weights()
            self._has_seen_step_begin = self._has_seen_step_begin or torch.is_grad_enabled()
        elif torch.is_grad_enabled():
            self._awaits_backward = True
            self._use_provisional_weights()

    def _use_provisional_weights(self) -> None:
        self._has_seen_step_begin = True
        self._discard_mean_after_load()
        self.hooks.use_provisional_weights()

    def before_loading(self) -> None:
        """Call before the loop loads weights into any trained module."""
        self.hooks.use_shared_weights()
        if self._norms_before_load is None:
            self._norms_before_load = self._norms(self.hooks.parameters)

    def _discard_mean_after_load(self) -> None:
        """A loop that has put its weights back, as after evaluating a moving average, keeps the mean."""
        before = self._norms_before_load
        if before is None or self.hooks.current is not None:
            return
        self._norms_before_load = None
        is_from_before = self.hooks.in_flight is not None and self.hooks.in_flight is self._computed_here
        if is_from_before and _differ(before, self._norms(self.hooks.parameters)):
            self.hooks.discard_last_mean()

    def apply_last_mean(self) -> None:
        """Bring the shared weights up to date, for an evaluation, a checkpoint or the end that was not announced."""
        self._discard_mean_after_load()
        self.hooks.apply_last_mean()

    # --- backward ---

    def on_backward_end(self) -> None:
        """Call after every backward pass."""
        self._awaits_backward = False
        self._training_modes = self._modes()

    def before_sync(self, *, is_last: bool) -> None:
        """Call before `StepHooks.after_backward`, with whether this is the last step of the training."""
        self._discard_mean_after_load()
        if is_last:
            self.hooks.expect_pause()
        if not self._has_seen_step_begin:
            self._stop_looking_ahead(
                "cannot see where a step begins, because the loop calls no uncompiled module of the model",
                "loop over job.shard(loader) or job.steps(count)",
            )

    def after_sync(self) -> None:
        """Call when the loop's gradients are final, and the hooks know their `gradient_scale`."""
        assert self.hooks.current is not None, "backward has ended"
        self._computed_here = self.hooks.current
        if self.hooks.in_flight is not None and not self.skips_update:
            self._remember_gradients(self.hooks.optimizers)
            self._earlier_mean = [parameter.grad for parameter in self.hooks.parameters]
            self._earlier_norms = list(self._gradient_norms.values())
            self._earlier_scale = self.hooks.gradient_scale

    @property
    def skips_update(self) -> bool:
        """Whether an elastic job leaves out the update with the mean that is in `.grad`."""
        return self.hooks.due is not None and self.hooks.due.is_skipped

    def follow_learning_rates(self, own: Sequence[GroupOptions], wanted: Sequence[GroupOptions]) -> None:
        """Apply the mean that has just arrived with the `wanted` learning rates, if its step had others here.

        The loop may have moved on since that step, so its current learning rates change by the same factor.
        """
        step = self.hooks.in_flight
        for index, optimizer in enumerate(self.hooks.optimizers):
            for position, group in enumerate(optimizer.param_groups):
                own_rate = own[index][position].get("lr")
                rate = wanted[index][position].get("lr")
                if own_rate == rate or rate is None:
                    continue
                if step is not None and step.options[index]:
                    options = step.options[index][position]
                    options["lr"] = adapt_option(options["lr"], rate)
                factor = float(group["lr"]) / own_rate if own_rate else 1.0
                group["lr"] = adapt_option(group["lr"], rate * factor)

    def _stop_looking_ahead(self, problem: str, advice: str) -> None:
        if not self.hooks.is_blocking:
            message = f"delay=1 {problem}. From now on, each step waits for its exchange; to hide it, {advice}"
            warnings.warn(message, RuntimeWarning, stacklevel=1)
        self.hooks.is_blocking = True
        self._gradient_norms.clear()

    # --- between backward and the update ---

    @contextmanager
    def unscaling(self) -> Iterator[None]:
        """Enclose a gradient scaler's `unscale_`."""
        with self._known_change():
            yield
        self.hooks.gradient_scale = 1.0

    @contextmanager
    def clipping(self, call: ClipCall) -> Iterator[None]:
        """Enclose a call of one of PyTorch's clipping functions."""
        step = self.hooks.current
        indices = [self._indices[parameter] for parameter in call.parameters if parameter in self._indices]
        has_foreign_gradients = any(p.grad is not None and p not in self._indices for p in call.parameters)
        if step is None or self.hooks.is_updating or has_foreign_gradients:
            yield
            return
        with self._known_change():
            yield
        if indices and call.limit < math.inf:  # otherwise it only measures the norm
            norm_type = None if call.norm_type is None else str(call.norm_type)
            step.clips.append(Clip(indices, call.limit / self.hooks.gradient_scale, norm_type))

    @contextmanager
    def _known_change(self) -> Iterator[None]:
        self._check_gradients(list(self._gradient_norms))
        yield
        self._remember_gradients(list(self._gradient_norms))

    def _remember_gradients(self, optimizers: Sequence[Optimizer]) -> None:
        for optimizer in optimizers:
            self._gradient_norms[optimizer] = self._norms_of_gradients(optimizer)

    def _check_gradients(self, optimizers: Sequence[Optimizer]) -> None:
        for optimizer in optimizers:
            before = self._gradient_norms.get(optimizer)
            if before is None:
                continue
            after = self._norms_of_gradients(optimizer)
            with untimed():
                self._changes.append(before.shape != after.shape or read_later((before != after).any()))

    def _stop_if_gradients_changed(self) -> None:
        """Read the results of `_check_gradients`. After the update is launched, that does not leave the GPU idle."""
        changes = self._changes
        self._changes = []
        with untimed():
            has_changed = any(float(change) for change in changes)
        if has_changed:
            self._stop_looking_ahead(
                "cannot repeat how the loop changes its gradients after backward",
                "change them only with torch.nn.utils.clip_grad_norm_ or torch.nn.utils.clip_grad_value_",
            )

    def _norms_of_gradients(self, optimizer: Optimizer) -> Tensor:
        return self._norms([p.grad for p in optimizer_parameters(optimizer) if p.grad is not None])

    def _norms(self, tensors: Sequence[Tensor]) -> Tensor:
        if not tensors or tensors[0].is_meta:
            return torch.empty(0, device="cpu")
        with untimed():
            return tensor_norms(tensors).nan_to_num(nan=-1)

    # --- the update ---

    def before_optimizer_step(
        self, optimizer: Optimizer, closure: Callable[[], Any] | None
    ) -> Callable[[], Any] | None:
        """Prepare the real step, and return the closure for it."""
        if closure is None:
            self._prepare_update(optimizer)
            return None

        def run_closure_and_prepare() -> Any:
            loss = closure()  # It may run backward, and clip.
            self._prepare_update(optimizer)
            return loss

        return run_closure_and_prepare

    def _prepare_update(self, optimizer: Optimizer) -> None:
        if self.hooks.current is not None:
            self._check_gradients([optimizer])
        self.use_due_mean(optimizer)

    def use_due_mean(self, optimizer: Optimizer) -> None:
        """Let the optimizer's coming step be the one to which the mean in `.grad` belongs."""
        if self.hooks.current is None:  # a step before the first backward pass
            return
        due = self.hooks.due
        if due is None:
            optimizer.zero_grad(set_to_none=True)
        else:
            self.hooks.drop_unused(optimizer)
            options = due.options[self.hooks.optimizers.index(optimizer)]
            self._options.enter_context(earlier_options(optimizer, options))

    def after_optimizer_step(self, optimizer: Optimizer) -> None:
        """Call after an optimizer has stepped, or a gradient scaler has skipped its step."""
        self._options.close()
        self._earlier_mean = []
        self._gradient_norms.pop(optimizer, None)
        if self.hooks.current is not None:
            self.hooks.current.options[self.hooks.optimizers.index(optimizer)] = group_options(optimizer)

    def take_back_step(self) -> None:
        """See `LookAheadHooks`."""
        self._options.close()
        self.hooks.take_back_step()

    def complete_update(self, optimizer: Optimizer) -> None:
        """Call `after_optimizer_step`, unless that has happened before an error."""
        step = self.hooks.current
        if step is not None and not step.options[self.hooks.optimizers.index(optimizer)]:
            self.after_optimizer_step(optimizer)

    def end_step_without_update(self) -> None:
        """Call instead of `StepHooks.after_step` if the loop has looked at its gradients, and has not stepped.

        The loop means to drop this step, but has dropped the previous one's mean. Unless that was the reason, as with a
        limit on the gradient's norm, the two change places.
        """
        hooks = self.hooks
        is_delayed = hooks.current is not None and hooks.in_flight is hooks.current
        due = hooks.due
        earlier_mean = self._earlier_mean
        for optimizer in hooks.optimizers:
            self.after_optimizer_step(optimizer)
        self._stop_if_gradients_changed()
        hooks.after_step()
        if not is_delayed:
            return
        if due is None or not earlier_mean:
            hooks.discard_last_mean()
            return
        earlier_norm = math.hypot(*(float(norms.norm()) for norms in self._earlier_norms)) / self._earlier_scale
        if earlier_norm <= _SPIKE_FACTOR * hooks.last_mean_norm():
            hooks.replace_last_mean(due, earlier_mean, hooks.gradient_scale)

    def end_step(self, *, is_auto: bool) -> None:
        """Call before `StepHooks.after_step`, with whether `auto` has chosen to look ahead, and not the user.

        If an optimizer has not stepped, `auto` stops looking ahead. Otherwise that raises `RunError`.
        """
        self._stop_if_gradients_changed()
        step = self.hooks.current
        if step is None or all(step.options):
            return
        if not (is_auto or self.hooks.is_blocking):
            raise RunError(
                "an optimizer has not stepped, but with delay=1 its gradients would reach it only in the next step.\n"
                "  step all optimizers after each backward pass, or use delay=0"
            )
        self._stop_looking_ahead(
            "gives an optimizer its gradients one step late, but the loop has left out an optimizer's step",
            "step all optimizers after each backward pass",
        )
        for optimizer, options in zip(self.hooks.optimizers, step.options, strict=True):
            if not options:  # the step in flight still needs them
                self.after_optimizer_step(optimizer)


def _differ(first: Tensor, second: Tensor) -> bool:
    with untimed():
        return first.shape != second.shape or not torch.equal(first, second)


def _before_forward(module: nn.Module, args: Any) -> None:
    if not torch.compiler.is_compiling() and module in _LOOPS:
        _LOOPS[module].on_forward()


def _before_saving(module: nn.Module, *args: Any) -> None:
    if module in _LOOPS:
        _LOOPS[module].hooks.use_shared_weights()


def _before_loading(module: nn.Module, *args: Any) -> None:
    if module in _LOOPS:
        _LOOPS[module].before_loading()
