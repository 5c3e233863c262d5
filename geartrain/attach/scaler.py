"""Lets attached loops follow a `GradScaler`.

A scaler has no hooks, and skips `optimizer.step()` without a trace. Where each worker has its own gradients, only some
workers would skip, and then miss an exchange. So three of its public methods are wrapped while any loop is attached.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any, Protocol

import torch
from torch import Tensor
from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

from geartrain.core.gradients.backward import optimizer_parameters
from geartrain.core.model.local_shards import local_tensor
from geartrain.core.optim.optimizer_wrapper import innermost_optimizer


class ScaledLoop(Protocol):
    """An attached loop, as far as it follows a scaler.

    Attributes:
        scaler_view: What the scaler gets in place of the optimizer, if the strategy controls the step.
    """

    scaler_view: Optimizer | None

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
def multiply_gradients(parameters: Iterable[Tensor], factor: float) -> None:
    """Multiply the gradients in place."""
    for values in _gradient_values(parameters):
        values.mul_(factor)


@torch.no_grad()
def unscale_gradients(parameters: Iterable[Tensor], scale: float) -> bool:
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


@torch.no_grad()
def mark_overflow(optimizer: Optimizer) -> None:
    """Make a scaler skip this optimizer's update, and lower its scale."""
    for values in _gradient_values(optimizer_parameters(optimizer)):
        values.fill_(torch.inf)
