"""Step hooks whose exchange can be replaced between two steps.

All exchanges of `auto` keep one model and one optimizer state, so a change moves no data: the old hooks apply any mean
that is still in flight, and the new ones continue from there. A node that joins gets the exchange with the job's state.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, cast

import torch.distributed as dist
from torch import Tensor, nn

from geartrain.auto.choice import parse_choice
from geartrain.common.compute_accounting import repeatable_hook
from geartrain.core.context import Context
from geartrain.core.gradients.buckets import BucketLayout, trainable, trainable_parameters
from geartrain.core.hooks import LooksAhead, StepHooks, TrainingLoop, WorkerGroups
from geartrain.core.membership import Membership, SharedState
from geartrain.core.strategy import Strategy


class _ExchangeContext:
    """A `Context` that gives all successive exchanges the same membership."""

    def __init__(self, parent: Context, membership: Membership) -> None:
        self._parent = parent
        self._membership = membership

    def membership(self, shared_state: SharedState) -> Membership:
        return self._membership

    def __getattr__(self, name: str) -> Any:
        return getattr(self._parent, name)


class SwitchingHooks(StepHooks):
    """Passes all calls on to the hooks of the current exchange. Call `start` before any other method.

    Attributes:
        exchange: `ddp`, without the options of a layout.
    """

    exchange: Strategy
    _hooks: StepHooks

    def start(self, ctx: Context, loop: TrainingLoop, exchange: Strategy) -> None:
        """Attach the first exchange. All workers call this at the same point."""
        self._ctx = ctx
        self._loop = loop
        self._parameters = trainable_parameters(loop.model)
        if ctx.members_can_change:
            self._ctx = cast("Context", _ExchangeContext(ctx, ctx.membership(self)))
        self._attach(exchange)

    def change_exchange(self, exchange: Strategy) -> None:
        """Continue with `exchange`. All workers call this after the same step."""
        self._hooks.finish()
        self.replace_exchange(exchange)

    def replace_exchange(self, exchange: Strategy) -> None:
        """Like `change_exchange`, but drop any mean in flight, as before loading another state."""
        if exchange == self.exchange:
            return
        self._hooks.close()
        self._hooks = StepHooks()  # a device may have no room for the buffers of both
        self._attach(exchange)
        self._loop.on_hooks_changed()

    def _attach(self, exchange: Strategy) -> None:
        with trainable(self._parameters):
            hooks = exchange.attach(self._ctx, self._loop)
        assert not hooks.owns_step and hooks.pace is None, "a loop asks for these only once"
        self.exchange = exchange
        self._hooks = hooks
        self.sums_gradients = hooks.sums_gradients
        self.needs_own_weight = hooks.needs_own_weight
        self.consumes_gradients = hooks.consumes_gradients

    def replace_buckets(self, layouts: Sequence[BucketLayout]) -> None:
        self._parameters = [parameter for layout in layouts for parameter in layout.parameters]
        self._hooks.replace_buckets(layouts)

    # --- what a new member receives; see `SharedState` ----------------------------------------------------------------

    def shared_state_dict(self) -> dict[str, Any]:
        return {**cast("SharedState", self._hooks).shared_state_dict(), "exchange": str(self.exchange)}

    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        self.replace_exchange(parse_choice(state["exchange"]))
        cast("SharedState", self._hooks).load_shared_state_dict(state)

    # --- what is only passed on ---------------------------------------------------------------------------------------

    @property
    def look_ahead(self) -> LooksAhead | None:
        return self._hooks.look_ahead

    @property
    def needs_grad_hooks(self) -> bool:
        return self._hooks.needs_grad_hooks

    @property
    def has_equal_replicas(self) -> bool:
        return self._hooks.has_equal_replicas

    def replica_tensors(self) -> list[Tensor]:
        return self._hooks.replica_tensors()

    def gradient_group(self, ctx: WorkerGroups) -> dist.ProcessGroup | None:
        return self._hooks.gradient_group(ctx)

    def signal_nonfinite_loss(self, parameter: nn.Parameter, value: Tensor) -> None:
        self._hooks.signal_nonfinite_loss(parameter, value)

    def before_forward(self) -> None:
        self._hooks.before_forward()

    @repeatable_hook
    def on_grad_ready(self, parameter: nn.Parameter, *, last: bool) -> None:
        self._hooks.on_grad_ready(parameter, last=last)

    def observe(self, loss: Tensor) -> None:
        self._hooks.observe(loss)

    def after_backward(self) -> None:
        self._hooks.after_backward()

    def before_step(self) -> None:
        self._hooks.before_step()

    def step(self, optimizer_step: Callable[[], Any]) -> None:
        self._hooks.step(optimizer_step)

    def after_step(self) -> None:
        self._hooks.after_step()

    def skip_step(self, optimizer_step: Callable[[], Any]) -> None:
        self._hooks.skip_step(optimizer_step)

    def discard_gradients(self) -> None:
        self._hooks.discard_gradients()

    def step_metrics(self) -> Mapping[str, float]:
        return self._hooks.step_metrics()

    def on_loss_scale_changed(self, factor: float) -> None:
        self._hooks.on_loss_scale_changed(factor)

    def release_buffers(self) -> None:
        self._hooks.release_buffers()

    def wait_for_transfers(self) -> None:
        self._hooks.wait_for_transfers()

    def state_dict(self) -> dict[str, Any]:
        return self._hooks.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._hooks.load_state_dict(state)

    def finish(self) -> None:
        self._hooks.finish()

    def close(self) -> None:
        self._hooks.close()
