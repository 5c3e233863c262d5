"""The base class of strategies with one asynchronous parameter server."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Sequence

import torch

from geartrain.comm.gradients.sharded_optimizer import FlatShardOptimizer
from geartrain.core.context import Context
from geartrain.core.optim.optimizer_scope import OptimizerScope
from geartrain.core.options.fields import AccumulationOptions, Count
from geartrain.core.services import ServicePlacement
from geartrain.core.strategy import Roles, Strategy
from geartrain.core.task.definition import Task
from geartrain.core.worker import Service, Worker
from geartrain.strategies.servers.asynchronous import (
    AsyncServerConfig,
    AsyncServerService,
    AsyncServerWorker,
    ModelHistory,
    ServerOptimizer,
    build_flat_model,
)


def single_server_roles() -> Roles:
    """Declare one parameter server, on a node of its own, in addition to the workers."""
    return Roles((ServicePlacement("server"),))


class AsyncServerStrategy(AccumulationOptions, Strategy):
    """Base class for strategies with one server that updates as gradients arrive."""

    num_microbatches: Count  # never None, unlike that of `Strategy`
    effect = "asynchronous"
    needs_dense_gradients = True
    on_lost_worker = "survives"
    on_resize = "own"

    @abstractmethod
    def server_config(self, num_workers: int) -> AsyncServerConfig:
        """Return the server's gradient batching and staleness rules, or raise `StrategyError` if they cannot be met."""

    @abstractmethod
    def make_server_optimizer(self, optimizer: FlatShardOptimizer, num_workers: int) -> ServerOptimizer:
        """Create the server's update rule from the task's `optimizer`, whose only shard is the flat model."""

    @property
    def optimizer_split_granularity(self) -> OptimizerScope | None:
        return "model"

    def make_stale_weights_buffer(self, ctx: Context) -> ModelHistory | None:
        """Return a history of old models to compute gradients at, or None to use the latest."""
        return None

    def asynchronous_groups(self, nodes: Sequence[int]) -> Sequence[Sequence[int]]:
        if self.server_config(len(nodes)).grads_per_update == len(nodes):  # every update waits for all workers
            return super().asynchronous_groups(nodes)
        return [[rank] for rank in range(len(nodes))]

    def roles(self, num_workers: int) -> Roles:
        self.server_config(num_workers)
        return single_server_roles()

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        config = self.server_config(ctx.num_workers)
        if ctx.role == "worker":
            return AsyncServerWorker(
                ctx,
                task,
                config.grads_per_update,
                self.make_stale_weights_buffer(ctx),
                num_microbatches=self.num_microbatches,
            )
        model, layout, flat = build_flat_model(ctx, task)
        gradient = torch.zeros_like(flat)
        optimizer = FlatShardOptimizer(task, model, layout, shards={0: (flat, gradient)}, scope="model")
        return AsyncServerService(config, ctx, flat, self.make_server_optimizer(optimizer, ctx.num_workers))
