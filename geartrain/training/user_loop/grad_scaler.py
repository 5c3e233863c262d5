"""Lets attached loops follow a `GradScaler`.

A scaler has no hooks, and skips `optimizer.step()` without a trace. Where each worker has its own gradients, only some
workers would skip, and then miss an exchange. So three of its public methods are wrapped while any loop is attached.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from torch.amp.grad_scaler import GradScaler
from torch.optim import Optimizer

if TYPE_CHECKING:
    from geartrain.training.user_loop.registry import AttachedLoopRegistry


class GradScalerHooks:
    """Reports the calls of all enabled scalers to the attached `loops`, until `remove` is called."""

    def __init__(self, loops: AttachedLoopRegistry) -> None:
        self._originals: dict[str, Any] = {}

        def scale(scaler: GradScaler, outputs: Any) -> Any:
            for loop in loops.loops_of_this_thread():
                loop.on_loss_scaled(scaler)
            return self._originals["scale"](scaler, outputs)

        def unscale_(scaler: GradScaler, optimizer: Optimizer) -> None:
            loop = loops.find_loop(optimizer)
            if loop is not None and scaler.is_enabled():
                loop.sync_pending_gradients()
                # A scaler tells optimizers apart by identity, and would unscale again when it steps our wrapper.
                optimizer = loop.optimizer_wrapper or optimizer
            self._originals["unscale_"](scaler, optimizer)

        def step(scaler: GradScaler, optimizer: Optimizer, *args: Any, **kwargs: Any) -> Any:
            scaler_step = partial(self._originals["step"], scaler, optimizer, *args, **kwargs)
            loop = loops.find_loop(optimizer)
            if loop is None or not scaler.is_enabled():
                return scaler_step()
            return loop.step_with_scaler(scaler, scaler_step)

        for method in (scale, unscale_, step):
            self._originals[method.__name__] = getattr(GradScaler, method.__name__)
            setattr(GradScaler, method.__name__, method)

    def remove(self) -> None:
        """Restore the scaler's own methods."""
        for name, method in self._originals.items():
            setattr(GradScaler, name, method)
