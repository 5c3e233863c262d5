"""Observes every update of an optimizer, with the gradients that it really gets."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch.optim import Optimizer

from geartrain.common.torch_compat.optimizer_steps import OBSERVER_ATTRIBUTE


class _StepObserver:
    """The hooks of `observing_steps`."""

    def __init__(self, before: Callable[[Optimizer], None], after: Callable[[Optimizer], None]) -> None:
        self.before = before
        self.after = after
        self._depth = 0  # a subclass that calls `super().step()` runs the hooks again

    def pre_hook(self, optimizer: Optimizer, args: Any, kwargs: Any) -> tuple[Any, Any] | None:
        self._depth += 1
        if self._depth > 1:
            return None
        closure = args[1] if len(args) > 1 else kwargs.get("closure")
        if closure is None:
            self.before(optimizer)
            return None

        def observed_closure() -> Any:
            loss = closure()  # It computes the gradients.
            self.before(optimizer)
            return loss

        if len(args) > 1:
            return (args[0], observed_closure, *args[2:]), kwargs
        return args, {**kwargs, "closure": observed_closure}

    def post_hook(self, optimizer: Optimizer, args: Any, kwargs: Any) -> None:
        self._depth -= 1
        if self._depth == 0:
            self.after(optimizer)


def can_observe_steps(optimizer: Optimizer) -> bool:
    """Return whether `observing_steps` works. It does not for a wrapper that skips `Optimizer.__init__`."""
    return "_optimizer_step_post_hooks" in vars(optimizer) and getattr(type(optimizer).step, "hooked", False)


@contextmanager
def observing_steps(
    optimizer: Optimizer, before: Callable[[Optimizer], None], after: Callable[[Optimizer], None]
) -> Iterator[None]:
    """Call `before` and `after` around each update, inside of all other hooks, and also in `step_without_hooks`."""
    observer = _StepObserver(before, after)
    with (
        optimizer.register_step_pre_hook(observer.pre_hook),
        optimizer.register_step_post_hook(observer.post_hook) as handle,
    ):
        vars(optimizer)["_optimizer_step_post_hooks"].move_to_end(handle.id, last=False)
        vars(optimizer)[OBSERVER_ATTRIBUTE] = observer
        try:
            yield
        finally:
            del vars(optimizer)[OBSERVER_ATTRIBUTE]
