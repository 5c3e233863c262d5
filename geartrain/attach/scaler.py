"""Lets attached loops follow a `GradScaler`.

A scaler has no hooks, and skips `optimizer.step()` without a trace. Where each worker has its own gradients, only some
workers would skip, and then miss an exchange. So three of its public methods are wrapped while any loop is attached.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from geartrain.attach.loaded_weights import LoadedWeights
from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.gradients.finite import MIN_LOSS_SCALE
from geartrain.core.hooks import StepHooks
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.optim.optimizer_wrapper import innermost_optimizer


class ScaledLoop(Protocol):
    """An attached loop, as far as it follows a scaler."""

    @property
    def scaler_view(self) -> Optimizer | None:
        """What the scaler gets in place of the optimizer, if the strategy controls the step."""

    def on_loss_scaled(self, scaler: GradScaler) -> None: ...

    def unscaling(self, optimizer: Optimizer) -> AbstractContextManager[None]: ...

    def step_with_scaler(self, scaler: GradScaler, optimizer: Optimizer, scaler_step: Callable[[], Any]) -> Any: ...


class GradScalerHooks:
    """Reports the calls of all enabled scalers to the attached loops, until `remove` is called.

    Args:
        find_loop: Returns the loop that an optimizer belongs to, or None.
        loops_of_this_thread: Returns the loops that the calling thread has attached.
    """

    def __init__(
        self,
        find_loop: Callable[[Optimizer], ScaledLoop | None],
        loops_of_this_thread: Callable[[], Iterable[ScaledLoop]],
    ) -> None:
        self._originals: dict[str, Any] = {}

        def scale(scaler: GradScaler, outputs: Any) -> Any:
            for loop in loops_of_this_thread():
                loop.on_loss_scaled(scaler)
            return self._originals["scale"](scaler, outputs)

        def unscale_(scaler: GradScaler, optimizer: Optimizer) -> None:
            loop = find_loop(optimizer)
            if loop is None or not scaler.is_enabled():
                self._originals["unscale_"](scaler, optimizer)
                return
            with loop.unscaling(optimizer):
                # A scaler tells optimizers apart by identity, and would unscale again when it steps our wrapper.
                self._originals["unscale_"](scaler, loop.scaler_view or optimizer)

        def step(scaler: GradScaler, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
            loop = find_loop(optimizer)
            if loop is None or not scaler.is_enabled():
                return self._originals["step"](scaler, optimizer, *args, **kwargs)
            scaler_step = partial(self._originals["step"], scaler, loop.scaler_view or optimizer, *args, **kwargs)
            return loop.step_with_scaler(scaler, innermost_optimizer(optimizer), scaler_step)

        for method in (scale, unscale_, step):
            self._originals[method.__name__] = getattr(GradScaler, method.__name__)
            setattr(GradScaler, method.__name__, method)

    def remove(self) -> None:
        """Restore the scaler's own methods."""
        for name, method in self._originals.items():
            setattr(GradScaler, name, method)


class LossScaling:
    """The scaler of one loop, and what its scale and its overflows mean for the strategy.

    On a fixed cluster, the strategy sees the scaled gradients. Nodes of an elastic job have different scales, or none,
    so their strategy sees plain gradients, and all skip an update if any has overflowed.

    Args:
        scaler: The argument of `attach`. Without it, the loop's first step shows which scaler it uses.

    Attributes:
        has_overflow: In an elastic job, whether a scaled gradient has overflowed in this step on any node.
    """

    def __init__(self, scaler: GradScaler | None, parameters: Sequence[Tensor], *, is_elastic: bool) -> None:
        self._scaler = scaler
        self._is_scaler_given = scaler is not None
        self._parameters = parameters
        self._is_elastic = is_elastic
        self._state_scale: float | None = None  # of the strategy's state; known once a scaler has stepped
        self._wrappers: list[Any] = []
        self.has_overflow = False

    def add_wrappers(self, optimizers: Sequence[Any]) -> None:
        """Tell Accelerate's wrappers among `optimizers` of skipped updates. It then skips the scheduler too."""
        self._wrappers += [optimizer for optimizer in optimizers if hasattr(optimizer, "step_was_skipped")]

    # --- which scaler is the loop's ---

    def assume_scaler(self, scaler: GradScaler) -> None:
        """Assume that `scaler` is this loop's, until the first step shows which one is."""
        if not self._is_scaler_given:
            self._scaler = scaler

    def confirm_scaler(self, scaler: GradScaler) -> None:
        """Call when `scaler` steps one of the loop's optimizers."""
        self._scaler = scaler
        if self._state_scale is None:
            self._state_scale = self.strategy_scale()

    def forget_assumed_scaler(self) -> None:
        """Call after a step. If no scaler has taken it, any so far was that of another model."""
        if self._state_scale is None and not self._is_scaler_given:
            self._scaler = None

    # --- the scale ---

    def loop_scale(self) -> float:
        """Return the factor in the gradients that the loop computes."""
        return 1.0 if self._scaler is None else self._scaler.get_scale()

    def strategy_scale(self) -> float:
        """Return the factor in the gradients that the strategy sees."""
        return 1.0 if self._is_elastic else self.loop_scale()

    def follow_scale(self, step_hooks: StepHooks, loaded_weights: LoadedWeights) -> None:
        """Tell a strategy that keeps gradients if the scale has changed."""
        if self._state_scale is None or not step_hooks.consumes_gradients:
            return
        scale = self.strategy_scale()
        if scale != self._state_scale and scale > 0:
            if not loaded_weights.has_loaded_state:  # restored state comes with its own scale
                step_hooks.on_loss_scale_changed(scale / self._state_scale)
            self._state_scale = scale

    @property
    def unscales_gradients(self) -> bool:
        """Whether the strategy may see the gradients only within `strategy_gradients`."""
        return self._is_elastic and self._scaler is not None and self._scaler.is_enabled()

    @contextmanager
    def strategy_gradients(self) -> Iterator[None]:
        """Give the gradients the `strategy_scale` during this block."""
        if not self.unscales_gradients:
            yield
            return
        scale = self.loop_scale()
        if scale <= MIN_LOSS_SCALE:
            _multiply_gradients(self._parameters, 1 / scale)
        elif not _unscale_gradients(self._parameters, scale):
            self.has_overflow = True
        yield
        _multiply_gradients(self._parameters, scale)

    # --- overflows in an elastic job ---

    def set_overflow(self, has_overflow: bool) -> None:
        """Say whether the job leaves out the coming update."""
        self.has_overflow = has_overflow

    @torch.no_grad()
    def show_overflow(self, optimizer: Optimizer) -> None:
        """After an overflow on any node, make the scaler skip this optimizer's update, and lower its scale."""
        if self.has_overflow:
            for values in _gradient_values(optimizer_parameters(optimizer)):
                values.fill_(torch.inf)

    def skip_update_after_overflow(self, optimizer: Optimizer) -> None:
        """Let a node without a scaler skip the updates that the others skip."""
        if not self._is_elastic:
            return
        if self.has_overflow:
            optimizer.zero_grad(set_to_none=True)
        for wrapper in self._wrappers:
            wrapper._is_overflow = self.has_overflow


def _gradient_values(parameters: Iterable[Tensor]) -> list[Tensor]:
    values = []
    for parameter in parameters:
        if parameter.grad is None:
            continue
        if parameter.grad.is_sparse:
            parameter.grad = parameter.grad.coalesce()
            values.append(parameter.grad.values())
        else:
            values.append(local_tensor(parameter.grad))
    return values


@torch.no_grad()
def _multiply_gradients(parameters: Iterable[Tensor], factor: float) -> None:
    for values in _gradient_values(parameters):
        values.mul_(factor)


@torch.no_grad()
def _unscale_gradients(parameters: Iterable[Tensor], scale: float) -> bool:
    """Divide the gradients by `scale`. After an overflow, set them to zero and return False."""
    gradients = _gradient_values(parameters)
    checks = [values.isfinite().all().to(gradients[0].device) for values in gradients]
    is_finite = not checks or bool(torch.stack(checks).all())
    for values in gradients:
        if is_finite:
            values.div_(scale)
        else:
            values.zero_()
    return is_finite
