"""Finds the beginning and the end of each `optimizer.step()` of a user's loop.

Usually PyTorch's optimizer hooks do that. A hook cannot cancel or delay a step, so for a strategy that controls the
steps, the method itself is replaced.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from contextlib import nullcontext, suppress
from functools import partial
from types import FrameType
from typing import Any, Protocol

import torch
from torch.optim import Optimizer

from geartrain.attach.guards.misuse import MisuseGuard
from geartrain.attach.shield import Shield
from geartrain.attach.wrappers.combined_optimizer import separate_optimizers
from geartrain.attach.wrappers.detection import base_optimizers
from geartrain.common.torch_compat import mark_optimizer_stepped
from geartrain.core.gradients.backward import match_parameter_strides
from geartrain.core.hooks import StepHooks
from geartrain.core.optim.optimizer_wrapper import OptimizerWrapper, StepOverride

Closure = Callable[[], Any]


class UpdateListener(Protocol):
    """What `OptimizerHooks` reports."""

    shield: Shield

    def begin_update(self, optimizer: Optimizer, *, has_closure: bool) -> None: ...

    def prepare_update(self, optimizer: Optimizer, closure: Closure | None) -> Closure | None:
        """Called next, if the optimizer's own `step` follows. Return the closure for it."""

    def check_update(self, optimizer: Optimizer) -> None:
        """Called after the optimizer's own `step`."""

    def end_update(self, optimizer: Optimizer) -> None: ...


class OptimizerHooks:
    """Reports the steps of the loop's optimizer, which may combine several.

    Attributes:
        scaler_view: What a `GradScaler` gets in place of the optimizer, if the strategy controls the step.
        closure: The one that the loop has passed, while such a strategy takes its step.
    """

    def __init__(self, listener: UpdateListener, guard: MisuseGuard, optimizer: Optimizer) -> None:
        self._listener = listener
        self._guard = guard
        self._optimizer = optimizer
        self.scaler_view: Optimizer | None = None
        self.closure: Closure | None = None
        self._override: StepOverride | None = None
        self._step_frame: FrameType | None = None  # of the loop's running optimizer.step()
        self._in_strategy_step = False
        self._handles: list[Any] = []

    def register(self, step_hooks: StepHooks) -> None:
        """Add the hooks that this strategy needs."""
        if not step_hooks.owns_step:
            for optimizer in separate_optimizers(self._optimizer):
                bases = base_optimizers(optimizer)
                # A wrapper's own `step` may fire no hooks, or the loop may call another method, as with SAM.
                for base in bases:
                    self._watch(base, optimizer)
                with suppress(AttributeError) if bases else nullcontext():  # it may skip `Optimizer.__init__`
                    self._watch(optimizer, optimizer)
            return
        self._override = StepOverride(self._optimizer, lambda closure: self._let_strategy_step(step_hooks, closure))
        # `step` is looked up each time, because Accelerate replaces it to see whether a scaler calls it.
        self.scaler_view = OptimizerWrapper(self._optimizer, lambda closure: self._optimizer.step(closure))
        self._handles.append(self._override)
        self._handles.append(self._optimizer.register_step_pre_hook(self._reject_direct_step))

    def _watch(self, caller: Optimizer, optimizer: Optimizer) -> None:
        """Report the steps of `caller` as those of `optimizer`."""
        self._handles.append(caller.register_step_pre_hook(partial(self._before_step, optimizer)))
        self._handles.append(caller.register_step_post_hook(partial(self._after_step, optimizer)))

    def remove(self) -> None:
        """Remove the hooks, and restore the optimizer's own method."""
        for handle in self._handles:
            handle.remove()
        self._handles.clear()

    @property
    def is_stepping(self) -> bool:
        """Whether the caller runs inside a step of the loop's optimizer."""
        return self._in_strategy_step or _is_on_stack(self._step_frame)

    # --- the optimizer takes its own steps ---

    def _before_step(self, optimizer: Optimizer, caller: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        if _is_on_stack(self._step_frame):
            return None  # a subclass called super().step(), which fires the hooks again
        is_positional = len(args) > 1  # the first is the optimizer
        closure = args[1] if is_positional else kwargs.get("closure")
        shield = self._listener.shield
        prepared = closure
        if not shield.is_down:
            with shield:
                self._listener.begin_update(optimizer, has_closure=closure is not None)
                prepared = self._listener.prepare_update(optimizer, closure)
        self._step_frame = _caller_frame()
        prepared = self._listener.shield.before_update(optimizer, prepared)  # the exchange may have made the step void
        if prepared is closure:
            return None
        if is_positional:
            return (args[0], prepared, *args[2:]), kwargs
        return args, {**kwargs, "closure": prepared}

    def _after_step(self, optimizer: Optimizer, caller: Optimizer, args: Any, kwargs: Any) -> None:
        if _caller_frame() is not self._step_frame:
            return  # the end of a subclass's call to super().step()
        self._step_frame = None
        shield = self._listener.shield
        shield.after_update(optimizer)
        if not shield.is_down:
            with shield:
                self._listener.check_update(optimizer)
                self._listener.end_update(optimizer)

    # --- the strategy controls the steps ---

    def _let_strategy_step(self, step_hooks: StepHooks, closure: Closure | None) -> Any:
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        mark_optimizer_stepped(self._optimizer)  # or a scheduler would warn if the strategy delays the update
        if self._listener.shield.is_extra:
            self._listener.shield.after_update(self._optimizer)
            return loss
        self._listener.begin_update(self._optimizer, has_closure=False)
        self.closure = closure
        step_hooks.step(self.step_for_strategy)
        self.closure = None
        self._listener.end_update(self._optimizer)
        return loss

    def step_for_strategy(self, closure: Closure | None = None) -> Any:
        """Run the optimizer's own `step`."""
        match_parameter_strides(self._optimizer)
        step = self._optimizer.step if self._override is None else self._override.original
        previous = self._in_strategy_step
        self._in_strategy_step = True
        try:
            if closure is None:  # a custom optimizer's step() may take no argument
                return step()
            return step(closure)
        finally:
            self._in_strategy_step = previous

    def _reject_direct_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if not self._in_strategy_step:
            raise self._guard.error(
                "the loop calls a step method that it saved before attach, but this strategy controls the steps.\n"
                "  call optimizer.step()"
            )


def _caller_frame() -> FrameType | None:
    """Return the frame of the caller's caller. For an optimizer hook, that is the running `step()`."""
    frame = inspect.currentframe()
    frame = frame and frame.f_back  # a frame that still referred to itself would keep the loop's until a collection
    return frame and frame.f_back


def _is_on_stack(frame: FrameType | None) -> bool:
    """Return whether `frame` is on the current call stack."""
    if frame is None:
        return False
    current = inspect.currentframe()
    while current is not None and current is not frame:
        current = current.f_back
    return current is not None
