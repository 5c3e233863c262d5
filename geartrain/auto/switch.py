"""Step hooks whose exchange can be replaced between two rounds.

    1. The old exchange completes its open round and sends what is left, so that all replicas have the same weights.
    2. If local steps give way to gradients, the replicas also merge their optimizer states.
    3. An elastic job commits the change to its record.
    4. Each worker closes the old hooks, and attaches the new ones.

The first three are rounds, which are repeated if a member is lost. After each, the job could also continue with the
old exchange. A node that drops out or joins later receives the current exchange with the job's state.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, TypeVar, cast

import torch.distributed as dist
from torch import Tensor, nn

from geartrain.auto.choice import parse_choice
from geartrain.auto.optimizer_state import merged_optimizer_state
from geartrain.common.compute_accounting import repeatable_hook
from geartrain.common.errors import StrategyError
from geartrain.core.context import Context
from geartrain.core.gradients.buckets import BucketLayout, trainable, trainable_parameters
from geartrain.core.hooks import StepHooks, TrainingLoop, WorkerGroups
from geartrain.core.membership import Members, Membership, ReplayableState, SharedState
from geartrain.core.strategy import Strategy
from geartrain.strategies.local.fragment import load_inner_state_dict
from geartrain.strategies.local.local_sgd import LocalSGDHooks

_Result = TypeVar("_Result")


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
        exchange: `ddp` or `local_sgd`, without the options of a layout.
    """

    exchange: Strategy
    _hooks: StepHooks

    def start(self, ctx: Context, loop: TrainingLoop, exchange: Strategy) -> None:
        """Attach the first exchange. All workers call this at the same point."""
        self._ctx = ctx
        self._loop = loop
        self._parameters = trainable_parameters(loop.model)
        self._membership = ctx.membership(self)
        self._attach(exchange)

    def change_exchange(self, exchange: Strategy, commit: Callable[[], bool]) -> bool:
        """Continue with `exchange`. All workers call this after the same step.

        Args:
            commit: Agrees on the change with the other nodes, and returns whether this one is still a member.

        Returns:
            False if this node has dropped out of its elastic job, and keeps the old exchange until it has caught up.
        """
        if isinstance(self._hooks, LocalSGDHooks):
            self._hooks.drain()
            if exchange.effect != "local":
                optimizer = self._loop.optimizer
                state = self.run_round(
                    "optimizer", lambda members: merged_optimizer_state(optimizer, members, self._ctx.device)
                )
                if state is None:
                    return False
                load_inner_state_dict(optimizer, state)
        if not commit():
            return False
        self._replace(exchange)
        return True

    def run_round(self, purpose: str, run: Callable[[Members], _Result]) -> _Result | None:
        """See `ElasticNode.run_round`. This works on all engines."""
        if self._ctx.elastic is not None:
            return self._ctx.elastic.run_round(purpose, run)
        self._hooks.wait_for_transfers()
        while True:
            result = run(self._membership.start_round())
            if self._membership.finish_round(True):
                return result

    def _replace(self, exchange: Strategy) -> None:
        self._hooks.close()
        self._hooks = StepHooks()  # a device may have no room for the buffers of both
        self._attach(exchange)
        self._loop.on_hooks_changed()

    def _attach(self, exchange: Strategy) -> None:
        ctx = cast("Context", _ExchangeContext(self._ctx, self._membership))
        with trainable(self._parameters):
            self._use(exchange.attach(ctx, self._loop))
        self.exchange = exchange

    def _use(self, hooks: StepHooks) -> None:
        assert not hooks.owns_step and hooks.pace is None, "a loop asks for these only once"
        self._hooks = hooks
        self.sums_gradients = hooks.sums_gradients
        self.needs_own_weight = hooks.needs_own_weight
        self.consumes_gradients = hooks.consumes_gradients

    def replace_buckets(self, layouts: Sequence[BucketLayout]) -> None:
        if not self.sums_gradients:
            raise StrategyError(
                f"the task unfreezes parameters, but auto has changed to {self.exchange}, which cannot train them.\n"
                "  unfreeze them in Task(after_step=...), or use auto:exact=true"
            )
        self._parameters = [parameter for layout in layouts for parameter in layout.parameters]
        self._hooks.replace_buckets(layouts)

    # --- what a new member receives; see `ReplayableState` ------------------------------------------------------------

    def shared_state_dict(self) -> dict[str, Any]:
        return {**cast("SharedState", self._hooks).shared_state_dict(), "exchange": str(self.exchange)}

    def load_shared_state_dict(self, state: dict[str, Any]) -> None:
        if state["exchange"] != str(self.exchange):
            self._replace(parse_choice(state["exchange"]))
        cast("SharedState", self._hooks).load_shared_state_dict(state)

    @property
    def updated_keys(self) -> tuple[str, ...]:
        return self._hooks.updated_keys if isinstance(self._hooks, ReplayableState) else ()

    def apply_update(self, update: dict[str, Any]) -> None:
        assert isinstance(self._hooks, ReplayableState), "the sender has the same exchange"
        self._hooks.apply_update(update)

    # --- what is only passed on ---------------------------------------------------------------------------------------

    @property
    def needs_grad_hooks(self) -> bool:
        return self._hooks.needs_grad_hooks

    @property
    def needs_load_hook(self) -> bool:
        return self._hooks.needs_load_hook

    @property
    def replica_weight(self) -> float:
        return self._hooks.replica_weight

    @property
    def has_equal_replicas(self) -> bool:
        return self._hooks.has_equal_replicas

    @property
    def steps_per_round(self) -> int:
        return self._hooks.steps_per_round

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

    def after_step(self) -> None:
        self._hooks.after_step()

    def skip_step(self, optimizer_step: Callable[[], Any]) -> None:
        self._hooks.skip_step(optimizer_step)

    def discard_gradients(self) -> None:
        self._hooks.discard_gradients()

    def step_metrics(self) -> Mapping[str, float]:
        return self._hooks.step_metrics()

    def on_weights_loaded(self) -> None:
        self._hooks.on_weights_loaded()

    def on_loss_scale_changed(self, factor: float) -> None:
        self._hooks.on_loss_scale_changed(factor)

    def wait_for_transfers(self) -> None:
        self._hooks.wait_for_transfers()

    def state_dict(self) -> dict[str, Any]:
        return self._hooks.state_dict()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self._hooks.load_state_dict(state)

    def client_state_dict(self) -> dict[str, Any]:
        return self._hooks.client_state_dict()

    def load_client_state_dict(self, state: dict[str, Any]) -> None:
        self._hooks.load_client_state_dict(state)

    def finish(self) -> None:
        self._hooks.finish()

    def close(self) -> None:
        self._hooks.close()
