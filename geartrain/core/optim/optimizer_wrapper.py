"""Two ways to override an optimizer's `step()`, and functions that unwrap optimizers."""

from __future__ import annotations

from collections.abc import Callable
from types import MethodType
from typing import Any

from torch.optim import Optimizer

from geartrain.common.errors import StrategyError


class OptimizerWrapper(Optimizer):
    """Forwards everything except `step()` to another optimizer.

    It subclasses `Optimizer` because LR schedulers and gradient scalers require that, and passes `isinstance` checks
    for the wrapped class. It has no state of its own, so a scheduler built on either optimizer works for both.

    Args:
        wrapped: The optimizer to forward to.
        step: Implementation of `step(closure)`.
    """

    _step_supports_amp_scaling = False  # or a `GradScaler` would give us the scale that a fused optimizer needs

    def __init__(self, wrapped: Optimizer, step: Callable[[Callable[[], Any] | None], Any]) -> None:
        # Skip Optimizer.__init__, which would create separate parameter groups.
        self.wrapped = wrapped
        self._step_fn = step

    def __getattr__(self, name: str) -> Any:
        # Forward all other attributes, including the hook registries.
        if name == "wrapped":  # not yet set while unpickling, when looking it up would recurse forever
            raise AttributeError(name)
        return getattr(self.wrapped, name)

    @property  # type: ignore[misc]
    def __class__(self) -> type:
        return type(self.wrapped)

    @property
    def param_groups(self) -> list[dict[str, Any]]:  # type: ignore[override]
        return self.wrapped.param_groups

    @property
    def state(self) -> Any:  # type: ignore[override]
        return self.wrapped.state

    @property
    def defaults(self) -> dict[str, Any]:  # type: ignore[override]
        return self.wrapped.defaults

    def step(self, closure: Callable[[], Any] | None = None) -> Any:
        return self._step_fn(closure)

    def zero_grad(self, set_to_none: bool = True) -> None:
        self.wrapped.zero_grad(set_to_none)

    def state_dict(self) -> dict[str, Any]:
        return self.wrapped.state_dict()

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self.wrapped.load_state_dict(state_dict)

    def add_param_group(self, param_group: dict[str, Any]) -> None:
        self.wrapped.add_param_group(param_group)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.wrapped!r})"

    def __getstate__(self) -> dict[str, Any]:
        return self.__dict__.copy()

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)


class StepOverride:
    """Redirects one optimizer's `step(closure)` to `replacement`, until `remove` is called.

    Attributes:
        original: The method that was replaced.
    """

    def __init__(self, optimizer: Optimizer, replacement: Callable[[Callable[[], Any] | None], Any]) -> None:
        self.original: Callable[..., Any] = optimizer.step
        self._optimizer = optimizer
        self._previous = vars(optimizer).get("step")
        self._is_active = True

        def step(_: Optimizer, closure: Callable[[], Any] | None = None) -> Any:
            if self._is_active:
                return replacement(closure)
            return self.original() if closure is None else self.original(closure)

        # A scheduler marks the method that it has wrapped, and can wrap only a bound method.
        vars(step).update(vars(self.original))
        vars(step).pop("__wrapped__", None)
        self._method = MethodType(step, optimizer)
        vars(optimizer)["step"] = self._method

    def remove(self) -> None:
        """Restore the method. If a scheduler has wrapped ours meanwhile, ours stays and only passes calls on."""
        self._is_active = False
        attributes = vars(self._optimizer)
        if attributes.get("step") is not self._method:
            return
        if self._previous is None:
            del attributes["step"]
        else:
            attributes["step"] = self._previous


def unwrap_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer inside an `OptimizerWrapper`, or `optimizer` itself if it is not one."""
    if type(optimizer) is OptimizerWrapper:
        return optimizer.wrapped
    return optimizer


def innermost_optimizer(optimizer: Optimizer) -> Optimizer:
    """Return the optimizer that updates the parameters, unwrapping Accelerate and Lightning Fabric too.

    Their wrappers own no parameters and may skip a `step()` call, so only the inner optimizer's hooks report real
    steps. A wrapper with any attribute of a real optimizer, such as Lookahead, changes the update, and so stays.
    """
    current: Any = optimizer
    while vars(current).keys().isdisjoint({"param_groups", "state", "defaults"}):
        inner = getattr(current, "optimizer", None)
        if not isinstance(inner, Optimizer) or inner is current:
            raise StrategyError(
                f"{type(optimizer).__name__} has no parameters, and its `optimizer` attribute is not an optimizer.\n"
                "  pass the plain optimizer to attach"
            )
        current = inner
    innermost: Optimizer = current
    return innermost


def num_optimizer_steps(optimizer: Optimizer) -> int:
    """Return how many steps `optimizer` has taken, or 0 if it does not count them, as plain SGD does not."""
    counts = [state.get("step", 0) for state in optimizer.state.values() if isinstance(state, dict)]
    return int(max(counts, default=0))
