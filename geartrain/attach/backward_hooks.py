"""Finds the beginning and the end of each backward pass of a user's loop, and scales its gradients.

PyTorch has a hook for neither. So a pass begins with its first gradient, which queues a callback for its end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any, Protocol

from torch import Tensor, nn

from geartrain.attach.guards.misuse import MisuseGuard
from geartrain.attach.shield import Shield
from geartrain.common.torch_compat import at_end_of_backward, current_graph_task_id, in_nested_backward


class BackwardListener(Protocol):
    """What `BackwardHooks` reports. `last` says whether the pass is the last of its step."""

    shield: Shield
    is_solo: bool

    def begin_backward(self) -> None: ...

    def on_gradient(self, parameter: nn.Parameter, *, last: bool) -> None: ...

    def end_backward(self, *, last: bool) -> None: ...


@dataclass
class _Pass:
    """A running backward pass. Its `graph_tasks` include those that are nested in it."""

    missing_gradients: set[int]
    graph_tasks: set[int] = field(default_factory=set)
    outer_graph_task: int | None = None


class BackwardHooks:
    """Reports the backward passes that reach `parameters`. Gradient accumulation is configured, never inferred.

    Args:
        num_microbatches, last_backward: See `attach`.

    Attributes:
        num_passes: Those since the gradients were last synchronized, including a running one.
        is_last: Whether the latest pass was announced as the last of its step.
    """

    def __init__(
        self,
        listener: BackwardListener,
        guard: MisuseGuard,
        parameters: Sequence[nn.Parameter],
        num_microbatches: int,
        last_backward: Callable[[], bool] | None,
    ) -> None:
        self._listener = listener
        self._guard = guard
        self._parameters = parameters
        self.num_passes = 0
        self._last_backward = last_backward or (lambda: self._is_last_pass(num_microbatches))
        self._is_announced_last: bool | None = None
        self._factor = 1.0
        self.is_last = False
        self._pass: _Pass | None = None
        self._is_ignoring = False
        self._handles: list[Any] = []
        self._scaling_handles: list[Any] = []

    def _is_last_pass(self, num_microbatches: int) -> bool:
        return self.num_passes >= num_microbatches if self._is_announced_last is None else self._is_announced_last

    def announce(self, *, is_last: bool | None) -> None:
        """Say whether the following passes end their step. With None, they are counted."""
        self._is_announced_last = is_last

    def register(self) -> None:
        """Add the hooks to the parameters."""
        self._handles = [p.register_post_accumulate_grad_hook(self._on_gradient) for p in self._parameters]

    def remove(self) -> None:
        """Remove all hooks from the parameters."""
        while self._handles:
            self._handles.pop().remove()
        self.scale_gradients(1.0)

    def restart_count(self) -> None:
        """Call when the gradients are synchronized. This ends a pass whose end PyTorch has not reported."""
        self._pass = None
        self.num_passes = 0

    @contextmanager
    def ignoring(self) -> Iterator[None]:
        """Do not report the backward passes of this block."""
        self._is_ignoring = True
        try:
            yield
        finally:
            self._is_ignoring = False

    def scale_gradients(self, factor: float) -> None:
        """Multiply the gradients of the following backward passes by `factor`, before they are accumulated.

        This includes parameters that are frozen now, which a GAN may unfreeze before backward.
        """
        if factor == self._factor:
            return
        self._factor = factor
        while self._scaling_handles:
            self._scaling_handles.pop().remove()
        if factor == 1:
            return

        def scale(gradient: Tensor) -> Tensor:
            return gradient * factor

        for parameter in self._parameters:
            if parameter.requires_grad:
                self._scaling_handles.append(parameter.register_hook(scale))
            else:
                parameter.requires_grad_(True)  # a frozen tensor keeps its hooks, but accepts no new ones
                self._scaling_handles.append(parameter.register_hook(scale))
                parameter.requires_grad_(False)

    def _on_gradient(self, parameter: Any) -> None:
        if self._is_ignoring:
            return
        running = self._pass
        if self._listener.is_solo and running is not None and current_graph_task_id() in running.graph_tasks:
            running.missing_gradients.discard(id(parameter))
            return
        shield = self._listener.shield
        if not shield.is_down:
            with shield:
                self._report_gradient(parameter)
        if shield.is_down:
            shield.on_gradient()

    def _report_gradient(self, parameter: Any) -> None:
        self._guard.check_dtype(parameter)
        running = self._pass or self._begin_pass()
        task = current_graph_task_id()
        if task not in running.graph_tasks:
            self._begin_graph_task(running, task)
        if self.is_last and id(parameter) not in running.missing_gradients:
            raise self._guard.error(
                "a parameter received two gradients in one backward: "
                "it is used both inside and outside a reentrant checkpoint.\n"
                "  use checkpoint(..., use_reentrant=False)"
            )
        running.missing_gradients.discard(id(parameter))
        self._listener.on_gradient(parameter, last=self.is_last)

    def _begin_pass(self) -> _Pass:
        self._listener.begin_backward()
        self.num_passes += 1
        self.is_last = self._last_backward()
        self._pass = _Pass(set(map(id, self._parameters)))
        return self._pass

    def _begin_graph_task(self, running: _Pass, task: int) -> None:
        if not in_nested_backward():
            if running.outer_graph_task is not None:
                self._guard.on_failed_backward()
            running.outer_graph_task = task
        running.graph_tasks.add(task)
        at_end_of_backward(self._end_graph_task)

    def _end_graph_task(self) -> None:
        # Reentrant checkpointing nests backward passes, so more gradients may follow a nested one.
        if self._pass is None or (self._pass.missing_gradients and in_nested_backward()):
            return
        self._pass = None
        if not self._listener.shield.is_down:
            with self._listener.shield:
                self._listener.end_backward(last=self.is_last)
