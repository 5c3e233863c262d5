"""`LoopPoints`: finds the points of a training loop by PyTorch's public hooks, and tells the attachment.

The wait for global gradients stands at the end of backward, not in the optimizer's pre-step hook: gradient clipping,
which a loop does between the two, must see global gradients. The pre-step hook only finishes what never began because
no hook fired. Accumulation is told, not guessed.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from dataclasses import replace
from types import FrameType
from typing import Any, Literal

import torch
from torch.optim import Optimizer

from geartrain.common.errors import RunError
from geartrain.common.torch_compat import at_end_of_backward, backward_number, in_nested_backward, num_collectives
from geartrain.training.attach.active import LOOPS
from geartrain.training.attach.detect_grad_sync import AveragedByLoop
from geartrain.training.attach.optimizer_wrapper import Facade
from geartrain.training.core.batch_weights import BatchWeights
from geartrain.training.core.buckets import trainable
from geartrain.training.core.context import Context
from geartrain.training.core.hooks import Attachment, Loop


class LoopPoints:
    """The points of one loop.

    Args:
        loop: where they are; its optimizer is the one that takes the steps.
        ctx: of the rank; steps are marked in its record.

    Attributes:
        shown: the loop as a strategy sees it: its optimizer may be stepped by the strategy at any time.
        attachment: is told, from `open` on.
    """

    attachment: Attachment

    def __init__(self, loop: Loop, ctx: Context) -> None:
        self._loop, self._ctx = loop, ctx
        optimizer = Facade(loop.optimizer, self._strategy_steps)
        self.shown = replace(loop, optimizer=optimizer, again=self._backward_again)
        self._parameters = trainable(loop.model)
        self._names = {id(p): name for name, p in loop.model.named_parameters() if p.requires_grad}
        # With several attached loops on one rank the first marks the steps.
        self._marks = ctx not in LOOPS
        self._handles: list[Any] = []
        self._missing: set[int] = set()  # parameters without a gradient so far in the running backward
        self._numbers: set[int] = set()  # of the running backward and those nested in it
        self._outer: int | None = None  # the one of them that is not nested
        self._running = False
        self._backwards = 0  # since the last exchange, the running one included
        self._in_last = False  # whether the running backward is the last of its step
        self._exchanged = False  # since the last step
        self._began = False  # whether there ever was a backward
        self._step_frame: FrameType | None = None  # of the optimizer's step that the loop asked for
        self._strategy_asks = False  # whether the strategy has asked the optimizer for a step
        self._closure: Callable[[], Any] | None = None  # that the loop steps with
        self._repeating = False  # whether it runs once more, for the strategy
        self._step = 0
        self._averaged = AveragedByLoop(self._parameters, ctx)
        self._watched = False  # whether the optimizer has been seen to take a step without exchanging
        self._num_collectives = 0  # before that step

    def open(self, attachment: Attachment) -> Optimizer | None:
        """Register everything. Returns the optimizer for the loop if the strategy owns the step."""
        self.attachment = attachment
        LOOPS.enter(self, [self._loop.optimizer, *self._parameters, *([self._ctx] if self._marks else [])])
        optimizer = self._loop.optimizer
        self._handles = [p.register_post_accumulate_grad_hook(self._arrived) for p in self._parameters]
        if attachment.owns_step:
            self._handles.append(optimizer.register_step_pre_hook(self._forbid_step))
        else:
            self._handles.append(optimizer.register_step_pre_hook(self._before_step))
            self._handles.append(optimizer.register_step_post_hook(self._after_step))
        self._mark("begin")
        return Facade(optimizer, self._loop_steps) if attachment.owns_step else None

    def _mark(self, phase: Literal["begin", "end"], **values: float) -> None:
        if self._marks:
            self._ctx.mark_step(self._step, phase, **values)

    def close(self) -> None:
        """Remove everything."""
        for handle in self._handles:
            handle.remove()
        self._handles.clear()
        LOOPS.leave(self)

    def _error(self, message: str) -> RunError:
        return RunError(message, rank=self._ctx.rank, step=self._step)

    # --- backward ---------------------------------------------------------------------------------------------------

    def _arrived(self, parameter: Any) -> None:
        if self._repeating:
            return
        if not self._running:
            self._running = self._began = True
            self._backwards += 1
            self._in_last = self._loop.is_last(self._backwards)
            self._missing = set(self._names)
            self._numbers.clear()
            self._outer = None
        number = backward_number()
        if number not in self._numbers:
            self._see(number)
        last = self._in_last
        if last and id(parameter) not in self._missing:
            raise self._error(
                "a parameter got a gradient twice in one backward: it is used inside of a re-entrant checkpoint and "
                "elsewhere too.\n  use checkpoint(..., use_reentrant=False)"
            )
        self._missing.discard(id(parameter))
        self.attachment.arrived(parameter, last=last)

    def _see(self, number: int) -> None:
        """A backward, or one nested in it, has reached its first parameter."""
        if not in_nested_backward():
            if self._outer is not None and self._ctx.num_workers > 1:
                raise self._error(
                    "an earlier backward failed, so the other workers may have only part of its gradients.\n"
                    "  leave the block after such an error, and attach again"
                )
            self._outer = number
        self._numbers.add(number)
        at_end_of_backward(self._backward_ended)

    def _backward_ended(self) -> None:
        # A re-entrant checkpoint runs a backward inside another one; at its end others may still come.
        if not self._running or (self._missing and in_nested_backward()):
            return
        self._running = False
        if self._in_last:
            self._exchange()

    def _exchange(self) -> None:
        self._running, self._backwards, self._exchanged = False, 0, True
        self.attachment.gradients_ready()
        if isinstance(self._loop.share, BatchWeights):
            self._loop.share.check(self._step)
        if not (self.attachment.owns_step and self.attachment.sums_gradients):
            self._averaged.backward_ended()

    # --- step -------------------------------------------------------------------------------------------------------

    def _before_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if _runs(self._step_frame):
            return  # the step of a subclass calls that of its base, and both have hooks
        # With a closure the backward comes inside the step.
        has_closure = len(args) > 1 or kwargs.get("closure") is not None
        self._enter_step(has_closure=has_closure)
        self._step_frame = _caller()
        self._watched = self._watched or has_closure
        if not self._watched:
            self._num_collectives = num_collectives()

    def _enter_step(self, *, has_closure: bool) -> None:
        self._check_parameters()
        # A loop may step once before its first backward, to please a scheduler: that is no step of training, unless
        # there are gradients: those of `torch.autograd.grad` come without a hook.
        self._began = self._began or any(parameter.grad is not None for parameter in self._parameters)
        if self._began and not has_closure and (self._backwards or not self._exchanged):
            self._exchange()
        if self._averaged.at_step():
            raise self._error(
                "the loop makes the gradients of all workers equal between backward and step, and the strategy would "
                "exchange once more.\n  leave out the all-reduce of the gradients"
            )
        if self._began or has_closure:
            self.attachment.before_step()

    def _check_parameters(self) -> None:
        parameters = {id(p): p for p in self._loop.model.parameters()}
        trained = {key for key, parameter in parameters.items() if parameter.requires_grad}
        if trained != self._names.keys():
            new = [name for name, p in self._loop.model.named_parameters() if id(p) in trained - self._names.keys()]
            gone = [name for key, name in self._names.items() if key not in trained and name not in new]
            what = [f"{', '.join(new[:3])} became trainable"] if new else []
            what += [f"{', '.join(gone[:3])} became frozen"] if gone else []
            raise self._error(f"{' and '.join(what)} inside the block.\n  leave the block and attach again")
        groups = self._loop.optimizer.param_groups
        if any(id(parameter) not in parameters for group in groups for parameter in group["params"]):
            raise self._error(
                "the optimizer was given parameters inside the block that are not the model's, so workers would train "
                "them apart.\n  leave the block and attach a module that holds them too"
            )

    def _after_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if _caller() is not self._step_frame:
            return
        self._step_frame = None
        if not self._watched and num_collectives() != self._num_collectives:
            raise self._error(
                f"{type(optimizer).__name__} communicates with other ranks in step(), and so does the strategy.\n"
                "  give attach a plain optimizer"
            )
        self._watched = self._began
        self._leave_step()

    def _leave_step(self) -> None:
        self._exchanged = False
        if self._began:
            self.attachment.after_step()
        self._mark("end", **self.attachment.record())
        self._step += 1
        self._mark("begin")

    # --- who steps --------------------------------------------------------------------------------------------------

    def _loop_steps(self, closure: Callable[[], Any] | None) -> Any:
        """The loop steps with what it got from `attach`, for a strategy that owns the step."""
        if not self._handles:
            raise self._error(
                "the block of attach has ended, and this optimizer with it: its steps were the strategy's.\n"
                "  continue inside the block, or, for this worker alone, with the optimizer that was given to attach"
            )
        loss = None
        if closure is not None:
            with torch.enable_grad():
                loss = closure()
        self._enter_step(has_closure=False)
        self._closure = closure
        self.attachment.step(self._strategy_steps)
        self._closure = None
        self._leave_step()
        return loss

    def _backward_again(self) -> None:
        """See `Loop.again`."""
        if self._closure is None:
            raise self._error(
                "the strategy computes the gradients of a step a second time, at other weights, and the loop does not "
                "say how.\n  step with a closure: `optimizer.step(closure)`, where closure() clears the gradients, "
                "computes the loss, calls backward() and returns the loss"
            )
        self._repeating = True
        try:
            with torch.enable_grad():
                self._closure()
        finally:
            self._repeating = False

    def _strategy_steps(self, closure: Callable[[], Any] | None = None) -> Any:
        before, self._strategy_asks = self._strategy_asks, True
        try:
            return self._loop.optimizer.step(*([] if closure is None else [closure]))
        finally:
            self._strategy_asks = before

    def _forbid_step(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        if not self._strategy_asks:
            raise self._error(
                "the loop steps with the optimizer that it gave to attach, but this strategy takes the steps itself.\n"
                "  step with the one that attach gives back: `with geartrain.attach(...) as optimizer:`"
            )

    def other_steps(self, optimizer: Optimizer) -> None:
        """See `OpenLoop`. An optimizer may be made of others, which step while it does."""
        if self._strategy_asks or _runs(self._step_frame):
            return
        theirs = {id(parameter) for group in optimizer.param_groups for parameter in group["params"]}
        groups = self._loop.optimizer.param_groups
        if any(id(parameter) in theirs for group in groups for parameter in group["params"]):
            raise self._error(
                f"another optimizer than the attached one, a {type(optimizer).__name__}, steps the same parameters, of "
                "which the strategy would not know.\n  step with the optimizer of the block, or attach the other one"
            )


def _caller() -> FrameType | None:
    """The frame that called the function that asks; for a hook, that of the step with the hook."""
    here = inspect.currentframe()
    assert here is not None and here.f_back is not None, "CPython has frames"
    return here.f_back.f_back


def _runs(frame: FrameType | None) -> bool:
    """Whether a frame is among those that led here."""
    here = inspect.currentframe() if frame is not None else None
    while here is not None and here is not frame:
        here = here.f_back
    return here is not None
