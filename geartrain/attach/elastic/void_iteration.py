"""An iteration of a user's loop that changes neither the weights nor any other attached state."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from torch.optim import Optimizer

from geartrain.attach.progress import Progress
from geartrain.attach.shield import Shield


class VoidIteration(Shield):
    """Mutes all hooks from now on, and leaves the optimizers without gradients, until `settle`.

    Args:
        on_end: Called by `settle`, which returns its result.
    """

    is_down = True
    is_void = True

    def __init__(self, progress: Progress, on_end: Callable[[], bool]) -> None:
        self._progress = progress
        self._on_end = on_end
        self._outer = progress.dispatcher.shield
        progress.dispatcher.shield = self
        progress.hold_attached_state()

    def before_update(self, optimizer: Optimizer, closure: Callable[[], Any] | None) -> Callable[[], Any] | None:
        if closure is None:
            optimizer.zero_grad(set_to_none=True)
            return None

        def run_closure() -> Any:
            loss = closure()
            optimizer.zero_grad(set_to_none=True)
            return loss

        return run_closure

    def settle(self, *, can_repeat: bool = True) -> bool:
        dispatcher = self._progress.dispatcher
        if dispatcher.shield is not self:
            return False
        dispatcher.shield = self._outer
        dispatcher.strategy_loop.optimizer.zero_grad(set_to_none=True)
        self._progress.restore_attached_state()
        must_repeat = self._on_end()
        return self._outer.settle() or must_repeat
