"""Hybrid DPSGD: lock-free shared-memory training within machines, an async server between them."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from geartrain.comm.averaging.node_groups import create_node_groups, group_ranks_by_node
from geartrain.core.gradients.buckets import GradientBuckets, clear_unused_gradients, flatten_parameters
from geartrain.core.gradients.task_backward import TaskBackward
from geartrain.core.optim.hyperparameters import sgd_momentum
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.options.fields import AccumulationOptions, Count
from geartrain.core.strategy import Paper, Roles, Strategy
from geartrain.core.strategy_api import (
    Batches,
    Context,
    NoOpHooks,
    Service,
    Stateful,
    StepHooks,
    StepResult,
    Task,
    TrainingLoop,
    Worker,
)
from geartrain.core.worker import FROZEN_ACCESS
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.asynchronous_server import GradientPushInterval, async_server_step_cost
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, Placement, Workload
from geartrain.simulator.descriptions import describes
from geartrain.strategies.data_parallel.single import Single
from geartrain.strategies.servers.asynchronous import (
    AsyncServerClient,
    AsyncServerConfig,
    AsyncServerService,
    build_flat_model,
)
from geartrain.strategies.servers.asynchronous_strategy import single_server_roles

_SERVER_CONFIG = AsyncServerConfig(grads_per_update=1)


@dataclass(frozen=True, kw_only=True)
class DPSGDHybrid(AccumulationOptions, Strategy):
    """Workers of a machine train one model in shared memory; machines sync with a server asynchronously.

        machine m:    u <- v;  u0 <- u
                      every worker, `period` times, without locks (HOGWILD!):
                          g <- gradient at the current u;    u <- u - lr * p * g      with the task's optimizer
                      push u - u0
        server:       on a push of any machine:   v <- v + (u - u0);   reply v

    p is the worker's share of the global batch, so all workers together make about the progress of one step of
    `ddp`. The method is one of plain SGD, in which a round starts from v alone. So with several machines, SGD's
    momentum restarts in each round, and has no effect with a period of 1.

    Differs from the paper: only its abstract and introduction were read. The workers of a machine take equal parts of
    its round, and the server applies one delta at a time. PyTorch has no atomic addition, so on
    real machines concurrent writes to one value can lose an update. A simulation loses none.

    Args:
        period: steps of each worker between two exchanges with the server, 1 or more.

    Costs, for M bytes of parameters: every `period` steps each machine sends M and receives M; the server sends and
    receives M for each machine. A machine keeps two copies of the model, and each worker keeps its own gradients.

        round = max(period * t_c + 2 M / B, P M / B),    t_c a step, P machines

    Use it for CPU training with several workers per machine. Further machines add staleness, which can cancel their
    gain. Avoid Adam: it normalizes away the weight p, so W workers move W times too far. Longer periods send less, but
    their deltas are more stale.

    Example:
        >>> str(DPSGDHybrid(period=8))
        'dpsgd_hybrid:period=8'
    """

    name = "dpsgd_hybrid"
    summary = "workers of a machine share one model without locks (HOGWILD!), machines use a parameter server"
    paper = Paper(
        title="Scaling up Stochastic Gradient Descent for Non-convex Optimisation",
        authors="Saad Mohamad, Hamad Alamri, Abdelhamid Bouchachia",
        year=2022,
        venue="Machine Learning, arXiv 2210.02882",
        section="abstract and introduction; the server's rule is our choice; HOGWILD! is arXiv 1106.5730",
    )
    effect = "asynchronous"
    needs_dense_gradients = True
    attach_unsupported_reason = (
        "the workers of a machine update one model in shared memory, also during your forward and backward passes"
    )

    period: Count = 4

    @property
    def steps_per_period(self) -> int:
        return self.period

    @property
    def profiling_steps(self) -> int:
        return self.period  # The first pushes arrive together, while later ones are staggered.

    def asynchronous_groups(self, nodes: Sequence[int]) -> Sequence[Sequence[int]]:
        return group_ranks_by_node(nodes)

    def roles(self, num_workers: int) -> Roles:
        if num_workers == 1:
            return Roles()
        return single_server_roles()

    def attach(self, ctx: Context, loop: TrainingLoop) -> StepHooks:
        return NoOpHooks()  # Only a single worker can attach, because more would need a server.

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        if ctx.num_workers == 1:
            return super().bind(ctx, task)
        node_group = create_node_groups(ctx)  # The server calls this too, and gets None.
        if node_group is not None:
            return HogwildWorker(self.period, ctx, task, node_group, num_microbatches=self.num_microbatches)
        _, _, flat = build_flat_model(ctx, task)
        return AsyncServerService(_SERVER_CONFIG, ctx, flat, DeltaSumServerOptimizer(flat))


@describes(DPSGDHybrid)
class DPSGDHybridCostModel(CostModel):
    """The cost of a step of `dpsgd_hybrid`."""

    strategy: DPSGDHybrid

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        """Estimate a step, assuming no memory contention between the workers of a machine."""
        if placement.num_workers == 1:
            return CostModel.of(Single()).step_cost(workload, placement, batch, compute_model)
        update_seconds = cost_terms.reduce_time(
            placement, placement.num_workers, workload.num_parameters, workload, compute_model
        )
        ranks_by_node = group_ranks_by_node(placement.nodes[: placement.num_workers])
        push_round = GradientPushInterval(
            groups=ranks_by_node,
            steps=self.strategy.period,
            updates_locally=True,
            # Computing the delta takes three passes over the model, and saving the reply takes two.
            prepare_time=cost_terms.memory_bound_op_time(placement, 5, 2, workload, compute_model),
        )
        server_cost = async_server_step_cost(
            _SERVER_CONFIG,
            update_seconds,
            workload,
            placement,
            batch,
            compute_model,
            state_bytes=0,
            interval=push_round,
        )
        samples = max(cost_terms.local_batch_sizes(placement, batch))
        memory = cost_terms.worker_memory(workload, samples, gradients="moved", pulled=workload.gradient_bytes)
        return replace(server_cost, memory=memory)


class DeltaSumServerOptimizer(Stateful):
    """Server update rule that adds each received delta to the model."""

    def __init__(self, flat: Tensor) -> None:
        self._flat = flat
        self.gradient = torch.zeros_like(flat)

    def apply(self, staleness: Sequence[int]) -> bool:
        self._flat.add_(self.gradient)
        return True

    def advance_lr_schedule(self) -> None:
        """Do nothing, because the workers rather than the server advance the learning rate schedule."""


class HogwildWorker(Stateful, Worker):
    """Trains a model in a machine's shared memory without locks (Hogwild).

    The first worker of each machine also synchronizes that model with the parameter server.
    """

    saved = ("model", "_optimizer", "_backward", "_pulled", "_steps")
    parameter_access = FROZEN_ACCESS

    def __init__(
        self, period: int, ctx: Context, task: Task, node_group: dist.ProcessGroup, num_microbatches: int
    ) -> None:
        self._ctx = ctx
        self._node_group = node_group
        self._period = period
        self.model, layout, flat = build_flat_model(ctx, task)
        # Processes share only host memory, so a GPU trains a replica and adds its updates to the shared model.
        self._gpu_replica: Tensor | None = None
        if ctx.has_own_gpu:
            self._gpu_replica = flat
            flat = flat.cpu()
            self._shared = ctx.tensor_shared_within_node(flat).copy_(flat)
        else:
            self._shared = flatten_parameters(layout, out=ctx.tensor_shared_within_node(flat))
        self._is_leader = node_group.rank() == 0
        self._pulled = flat  # The weights that the server last sent.
        self._backward = TaskBackward(task, self.model, num_microbatches=num_microbatches)
        self._buckets = GradientBuckets([layout], lambda bucket: None, overlap=False)
        self._optimizer = OptimizerStep(task, self.model)
        self._server = AsyncServerClient(ctx, self._shared)
        self._steps = 0
        self._started = False
        has_momentum = sgd_momentum(self._optimizer.optimizer) > 0
        self._resets_momentum = has_momentum and node_group.size() < ctx.num_workers
        if self._resets_momentum:
            self.notes = ("momentum restarts at each exchange with the server, since it makes stale updates unstable",)

    def step(self, batches: Batches) -> StepResult:
        if not self._started:
            self._node_barrier()  # A worker that initializes the shared model late would overwrite an update.
            self._started = True
        batch = batches.take().to(self._ctx.device)
        loss = self._backward.backward_into_buckets(self._buckets, batch)
        self._ctx.clock.sleep(0.0)  # Yield, so that a simulation also interleaves the workers' writes in time order.
        clear_unused_gradients(self._buckets.locally_unused)
        self._update_shared_model()
        self._ctx.clock.sleep(0.0)
        self._steps += 1
        if self._steps % self._period == 0:
            self._sync_with_server()
            if self._resets_momentum:
                self._reset_momentum()
        self._refresh_gpu_replica()
        mean_loss = None if self._ctx.uses_meta_tensors else loss.mean.item()
        return StepResult(mean_loss, batch.num_samples, items=loss.items)

    def _update_shared_model(self) -> None:
        if self._gpu_replica is None:
            self._optimizer.step()
            return
        before = self._gpu_replica.clone()
        self._optimizer.step()
        self._shared.add_((self._gpu_replica - before).cpu())

    def _reset_momentum(self) -> None:
        for state in self._optimizer.optimizer.state.values():
            if state.get("momentum_buffer") is not None:
                state["momentum_buffer"].zero_()

    def _refresh_gpu_replica(self) -> None:
        if self._gpu_replica is not None:
            self._gpu_replica.copy_(self._shared)

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict(state)
        if self._gpu_replica is not None:
            self._shared.copy_(self._gpu_replica)

    def _node_barrier(self) -> None:
        """Wait for all workers of this machine, so that none is writing to the shared model."""
        if self._node_group.size() > 1:
            dist.barrier(group=self._node_group)

    @torch.no_grad()
    def _sync_with_server(self) -> None:
        self._node_barrier()
        if self._is_leader:
            self._server.push(self._shared - self._pulled)  # The reply overwrites the shared model.
            self._pulled.copy_(self._shared)
        self._node_barrier()

    def pause(self) -> None:
        self._node_barrier()
        self._refresh_gpu_replica()
        self._server.pause()

    @torch.no_grad()
    def finish(self) -> None:
        """Pull the server's final model and add all machines' unpushed changes."""
        self._node_barrier()
        if self._is_leader:
            unpushed = self._shared - self._pulled
        else:  # Each machine's changes must be counted once.
            unpushed = torch.zeros_like(self._shared)
        # Any worker's pull overwrites the shared model, so the leader must have read it first.
        self._node_barrier()
        self._server.finish()
        # This is also a barrier: after it, no pull can overwrite what the leader adds.
        dist.all_reduce(unpushed, group=self._ctx.workers)
        if self._is_leader:
            self._shared.add_(unpushed)
            self._pulled.copy_(self._shared)
        self._node_barrier()
        self._refresh_gpu_replica()

    def close(self) -> None:
        self._buckets.close()
        self._backward.close()
        self._server.close()
