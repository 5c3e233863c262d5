"""The base class of methods whose clients take local steps, and send their changes to an asynchronous server."""

from __future__ import annotations

import copy
from abc import ABC, abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch import Tensor

from geartrain.core.options.fields import AccumulationOptions
from geartrain.core.strategy_api import (
    Context,
    Count,
    Roles,
    Service,
    Stateful,
    StepHooks,
    Strategy,
    Task,
    TaskWorker,
    TrainingLoop,
    Worker,
)
from geartrain.strategies.local.fragment import inner_state_dict, load_inner_state_dict
from geartrain.strategies.servers.asynchronous import (
    AsyncServerClient,
    AsyncServerConfig,
    AsyncServerService,
    build_flat_model,
)
from geartrain.strategies.servers.asynchronous_strategy import single_server_roles


class ServerRule(Stateful, ABC):
    """What the server of an `AsyncLocalStrategy` does with a client's change. List its state in `saved`."""

    @abstractmethod
    def receive(self, weights: Tensor, change: Tensor, staleness: int) -> bool:
        """Handle one change, and return whether `weights` were updated. The client then gets them.

        Args:
            weights: The server's trainable parameters, shaped `(parameters,)`. Update them in place.
            change: The client's weights after its steps minus those before, of the same shape. Its memory is reused.
            staleness: The number of updates since the client got its weights.
        """


@dataclass(frozen=True, kw_only=True)
class AsyncLocalStrategy(AccumulationOptions, Strategy):
    """Base class for asynchronous federated methods, such as FedAsync and FedBuff. Define `create_server_rule`.

        worker i:   take `period` steps from w_i, with a new optimizer;  send the change;  w_i <- w
        server:     pass each change to the `ServerRule` as it arrives, and reply with its weights w

    No worker waits for another, and a faster one takes more of the job's steps. With more clients than workers, each
    runs a newly drawn client in each of its rounds. A last round covers the steps after a worker's last full period,
    and then all workers get the server's weights.

    Args:
        period: local steps in a round.
    """

    effect = "asynchronous"
    on_lost_worker = "survives"
    on_resize = "own"

    period: Count = 4

    @abstractmethod
    def create_server_rule(self, weights: Tensor) -> ServerRule:
        """Return the rule of the server, whose initial `weights` are shaped `(parameters,)`."""

    @property
    def steps_per_period(self) -> int:
        return self.period

    def asynchronous_groups(self, nodes: Sequence[int]) -> Sequence[Sequence[int]]:
        return [[rank] for rank in range(len(nodes))]

    def roles(self, num_workers: int) -> Roles:
        return single_server_roles()

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        model, _, weights = build_flat_model(ctx, task)
        if ctx.role != "worker":
            optimizer = _RuleOptimizer(self.create_server_rule(weights), weights)
            return AsyncServerService(AsyncServerConfig(grads_per_update=1), ctx, weights, optimizer)
        server = AsyncServerClient(ctx, weights)
        attach = partial(_PushHooks, self.period, weights, server)
        return _PushingWorker(server, ctx, task, attach, num_microbatches=self.num_microbatches or 1, model=model)


class _RuleOptimizer(Stateful):
    """The `ServerOptimizer` that calls a `ServerRule`."""

    saved = ("_rule",)

    def __init__(self, rule: ServerRule, weights: Tensor) -> None:
        self._rule = rule
        self._weights = weights
        self.gradient = torch.zeros_like(weights)

    @torch.no_grad()
    def apply(self, staleness: Sequence[int]) -> bool:
        has_updated = self._rule.receive(self._weights, self.gradient, staleness[0])
        if not isinstance(has_updated, bool):  # a forgotten `return` would make every staleness zero
            raise TypeError(
                f"{type(self._rule).__name__}.receive returned {has_updated!r}; return True if it has updated the "
                "weights, and otherwise False"
            )
        return has_updated

    def advance_lr_schedule(self) -> None:
        """Do nothing, because the workers follow the schedule."""


class _PushHooks(StepHooks):
    """Exchanges the change of `weights`, of which the parameters are views, for the server's weights."""

    saved = ("_pulled", "_steps")

    def __init__(
        self, period: int, weights: Tensor, server: AsyncServerClient, ctx: Context, loop: TrainingLoop
    ) -> None:
        self._period = period
        self._weights = weights
        self._server = server
        self._optimizer = loop.optimizer
        self._new_optimizer_state = copy.deepcopy(inner_state_dict(loop.optimizer))
        self._pulled = weights.clone()
        self._steps = 0

    def after_step(self) -> None:
        self._steps += 1
        if self._steps == self._period:
            self._push()

    @torch.no_grad()
    def _push(self) -> None:
        self._server.push(self._weights - self._pulled)  # the reply overwrites the weights
        self._pulled.copy_(self._weights)
        self._steps = 0
        load_inner_state_dict(self._optimizer, self._new_optimizer_state)

    def finish(self) -> None:
        if self._steps:
            self._push()
        self._server.finish()

    def close(self) -> None:
        self._server.close()


class _PushingWorker(TaskWorker):
    """Tells the server of a pause, so that it can save its state."""

    def __init__(self, server: AsyncServerClient, *arguments: Any, **options: Any) -> None:
        self._server = server
        super().__init__(*arguments, **options)

    def pause(self) -> None:
        self._server.pause()
