"""APAM: AMSGrad that applies gradients one by one as they come, on a server or in shared memory."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any, Literal

import torch
from torch import Tensor

from geartrain.comm.gradients.sharded_optimizer import FlatShardOptimizer
from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import StrategyError
from geartrain.compare.conformance.claims import Claims
from geartrain.core.gradients.buckets import GradientBuckets, flatten_parameters
from geartrain.core.gradients.task_backward import TaskBackward
from geartrain.core.options.fields import Momentum, Positive
from geartrain.core.strategy import OnLostWorker, Paper, Requirements, Roles
from geartrain.core.strategy_api import Batches, Context, Service, Stateful, StepResult, Task, Worker
from geartrain.core.worker import FROZEN_ACCESS
from geartrain.papers.shared.shared_machine import SharedMachine, several_machines_error
from geartrain.simulator.cluster.files import LOCAL_CLUSTER_NAME
from geartrain.simulator.costs import terms as cost_terms
from geartrain.simulator.costs.asynchronous_server import async_server_step_cost
from geartrain.simulator.costs.model import CostModel
from geartrain.simulator.costs.step_budget import compute_by_group, mean_by_share, step_shares
from geartrain.simulator.costs.terms import DEFAULT_COMPUTE, ComputeModel, Cost, OpCost, Placement, Traffic, Workload
from geartrain.simulator.descriptions import describes
from geartrain.strategies.servers.asynchronous import (
    AsyncServerConfig,
    ModelHistory,
    ServerOptimizer,
    build_flat_model,
)
from geartrain.strategies.servers.asynchronous_strategy import AsyncServerStrategy

_KERNELS_PER_UPDATE = {"sgd": 1, "momentum": 2, "adam": 6, "amsgrad": 7}
_MEMORY_PASSES_PER_UPDATE = {"sgd": 3, "momentum": 6, "adam": 17, "amsgrad": 20}
"""Number of times that each update rule reads or writes a tensor of the model's size."""


@dataclass(frozen=True, kw_only=True)
class APAM(AsyncServerStrategy):
    """A master applies the workers' gradients one at a time with AMSGrad.

        worker:   g <- gradient at its copy of x;  send g;  x <- the master's current x
        master:   on a gradient g, as update k:
                      m    <- beta1 m + (1 - beta1) g
                      v    <- beta2 v + (1 - beta2) g * g
                      vhat <- max(vhat, v)                                          element by element
                      x    <- x - alpha_k m / (sqrt(vhat) + eps);   reply x

        alpha_k = lr                                       divided by sqrt(k) if lr_schedule = "inverse_root"
                  * sqrt(1 - beta2^k) / (1 - beta1^k)      with bias correction

    Differs from the paper: there is no projection, as in its experiments; each gradient gets its own reply, as in the
    authors' code; the workers share one shuffled order instead of each sampling from the full set. In
    shared memory, the authors' master is one core, which computes gradients when idle and may lose some. Here the role
    passes with a lock to the worker that has a gradient, so none is lost.

    Args:
        rule: "amsgrad"; "adam", which uses v instead of vhat; "momentum", x <- x - alpha_k m; "sgd", x <- x - alpha_k
            g, the baseline of the paper. The task's own optimizer is not used.
        lr: learning rate alpha, above 0; 1e-4 and 1e-3 in the authors' scripts.
        lr_schedule: "constant", as in the paper's experiments with networks; "inverse_root", as in its theory.
        bias_correction: correct the averages for their start at zero, as in the authors' code; the paper does not.
        beta1, beta2: decay rates of m and v, in [0, 1); 0.9 and 0.999 in the authors' scripts.
        eps: term added to the denominator, above 0; 1e-8 in the authors' code. The paper has none, which 1e-30
            approximates.
        weight_decay: L2 penalty, 0 or more; weight_decay * x is added to g on the master.
        max_delay: above 0: a single worker computes each gradient at an older model, 0 to max_delay updates old, drawn
            at random. The paper uses this to study staleness in isolation. 0: training with several workers.
        shared_memory: the workers are CPU cores of one machine, and there is no server. They read x without a lock,
            so a gradient may see parts of several updates.

    Costs, per step, for M bytes of parameters: a worker sends M in one message, the master W M in W messages. At the
    end of a run, outside steps, every worker sends two elements and gets M. Memory: (6 + W) M on the master, and 2 M on
    a worker.

        step = max(t_c + 2 (alpha + M/B) + t_apply,  W (t_apply + M/B))
        step = max(t_c + t_apply,  W t_apply)              in shared memory, which holds 4 M; nothing is sent

    Here W is the number of workers, alpha the latency of a message, B the link bandwidth, t_c the compute time of a
    step, and t_apply the time of an update.

    Use it if the model needs an adaptive optimizer and workers should not wait for each other. The speedup is linear
    until the master's link or its updates are busy all the time. Staleness grows with W, which hurts more at a high
    learning rate.

    Example:
        >>> str(APAM(lr=1e-4, rule="adam"))
        'apam:rule=adam,lr=0.0001'
    """

    name = "apam"
    summary = "asynchronous parameter server with AMSGrad"
    paper = Paper(
        title="Parallel and Distributed Asynchronous Adaptive Stochastic Gradient Methods",
        authors="Yangyang Xu, Yibo Xu, Yonggui Yan, Colin Sutcher-Shepard, Leopold Grinberg, Jie Chen",
        year=2020,
        venue="arXiv 2002.09095",
        section="algorithm 1; the rule as in the authors' code; the analytical models are derived",
    )

    rule: Literal["amsgrad", "adam", "momentum", "sgd"] = "amsgrad"
    lr: Positive = 1e-3
    lr_schedule: Literal["constant", "inverse_root"] = "constant"
    bias_correction: bool = True
    beta1: Momentum = 0.9
    beta2: Momentum = 0.999
    eps: Positive = 1e-8
    weight_decay: float = 0.0
    max_delay: int = 0
    shared_memory: bool = False

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.max_delay and self.shared_memory:
            raise StrategyError("apam: max_delay needs a server to keep the newest model; leave out shared_memory")

    @property
    def requirements(self) -> Requirements:
        return Requirements(one_machine=self.shared_memory)

    @property
    def on_lost_worker(self) -> OnLostWorker:  # type: ignore[override]
        return "restarts" if self.shared_memory else "survives"  # a worker may die within an update

    def roles(self, num_workers: int) -> Roles:
        return Roles() if self.shared_memory else super().roles(num_workers)

    def bind(self, ctx: Context, task: Task) -> Worker | Service:
        if self.shared_memory:
            return SharedAMSGradWorker(self, ctx, task)
        return super().bind(ctx, task)

    def server_config(self, num_workers: int) -> AsyncServerConfig:
        if self.max_delay and num_workers != 1:
            raise StrategyError(
                f"apam: max_delay={self.max_delay} injects random delays and needs exactly one worker, "
                f"got {num_workers}.\n"
                "  use one worker, or max_delay=0"
            )
        return AsyncServerConfig(grads_per_update=1, blocking=True)

    def make_stale_weights_buffer(self, ctx: Context) -> ModelHistory | None:
        if self.max_delay == 0:
            return None
        return ModelHistory(self.max_delay, ctx.rng("delays"))

    def make_server_optimizer(self, optimizer: FlatShardOptimizer, num_workers: int) -> ServerOptimizer:
        return AMSGradServerOptimizer(self, optimizer)

    def warnings_for_task(self, task: Task) -> tuple[str, ...]:
        return (f"the task's optimizer and its parameter groups are replaced by {self.rule} with lr={self.lr:g}",)


@describes(APAM)
class APAMCostModel(CostModel):
    """The cost of a step of `apam`."""

    strategy: APAM

    def step_cost(
        self, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel = DEFAULT_COMPUTE
    ) -> Cost:
        strategy = self.strategy
        kernels = _KERNELS_PER_UPDATE[strategy.rule]
        passes = _MEMORY_PASSES_PER_UPDATE[strategy.rule]
        if strategy.weight_decay:
            kernels += 1
            passes += 3
        numel = workload.num_parameters
        nbytes = workload.gradient_bytes
        update = OpCost(
            "update", flop=kernels * numel, nbytes=passes * nbytes, dtype=workload.dtype, num_kernels=kernels
        )
        if strategy.shared_memory:
            return _shared_memory_cost(update, workload, placement, batch, compute_model)
        server = placement.num_workers
        update_seconds = cost_terms.op_time(update, placement, server, compute_model)
        history_size = strategy.max_delay + 1 if strategy.max_delay else 0
        config = strategy.server_config(placement.num_workers)
        return async_server_step_cost(
            config,
            update_seconds,
            workload,
            placement,
            batch,
            compute_model,
            state_bytes=3 * nbytes,  # m, v and vhat are allocated for every rule.
            history_size=history_size,
        )


@describes(APAM)
class APAMClaims(Claims):
    """The results that `apam` must reproduce."""

    matches_single_process = False


def _shared_memory_cost(
    update: OpCost, workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel
) -> Cost:
    num_workers = placement.num_workers
    num_nodes = len(placement.workers_per_node)
    if num_nodes > 1 and placement.cluster.name != LOCAL_CLUSTER_NAME:
        raise several_machines_error("apam", "shared_memory", num_nodes)
    compute = cost_terms.slowest_worker_compute(workload, placement, batch, compute_model)
    update_seconds = cost_terms.slowest_op_time(update, placement, compute_model)
    groups = [[rank] for rank in range(num_workers)]
    by_worker = compute_by_group(workload, placement, batch, compute_model, groups)
    batch_seconds = [times.forward_backward + update_seconds for times in by_worker]
    busy_seconds = mean_by_share(batch_seconds, step_shares(groups, batch_seconds))
    # The model and the three moments exist once, and are counted on every worker.
    memory = cost_terms.worker_memory(
        workload, compute.max_local_batch_size, optimizer=0.0, gradients="moved", moments=3 * workload.gradient_bytes
    )
    return Cost(
        compute=busy_seconds,
        wait=max(0.0, num_workers * update_seconds - busy_seconds),
        sent=(Traffic(),) * num_workers,
        memory=memory,
        notes=("assumes that the workers are CPU cores, which do not slow each other down",),
    )


class AMSGradUpdateRule(Stateful):
    """Applies AMSGrad, Adam, momentum or SGD updates to a flat parameter tensor.

    Args:
        zeros_like: Allocates the moments.

    Attributes:
        step: The number of updates so far.
        gradient: Buffer for the next gradient.
        m, v: Moving averages of the gradient and of its square.
        vhat: Elementwise maximum of all `v` so far.
    """

    saved = ("step", "m", "v", "vhat")

    def __init__(
        self,
        strategy: APAM,
        flat: Tensor,
        gradient: Tensor | None = None,
        zeros_like: Callable[[Tensor], Tensor] = torch.zeros_like,
    ) -> None:
        self._strategy = strategy
        self._flat = flat
        self.step = 0
        self.gradient = torch.zeros_like(flat) if gradient is None else gradient
        self.m = zeros_like(flat)
        self.v = zeros_like(flat)
        self.vhat = zeros_like(flat)

    def apply(self, lr_factor: float = 1.0) -> None:
        """Update the parameters with `gradient`, at `lr_factor` times the learning rate."""
        options = self._strategy
        self.step += 1
        lr = lr_factor * self._learning_rate()
        gradient = self.gradient
        if options.weight_decay:
            gradient = gradient.add(self._flat, alpha=options.weight_decay)
        if options.rule == "sgd":
            self._flat.add_(gradient, alpha=-lr)
            return

        self.m.lerp_(gradient, 1 - options.beta1)
        if options.rule == "momentum":
            self._flat.add_(self.m, alpha=-lr)
            return

        self.v.mul_(options.beta2).addcmul_(gradient, gradient, value=1 - options.beta2)
        second_moment = self.v
        if options.rule == "amsgrad":
            torch.maximum(self.vhat, self.v, out=self.vhat)
            second_moment = self.vhat
        self._flat.addcdiv_(self.m, second_moment.sqrt().add_(options.eps), value=-lr)

    def _learning_rate(self) -> float:
        """Return alpha_k, which includes the bias correction of the moments that the rule uses."""
        options = self._strategy
        lr = options.lr
        if options.lr_schedule == "inverse_root":
            lr /= math.sqrt(self.step)
        if not options.bias_correction or options.rule == "sgd":
            return lr
        if options.rule != "momentum":
            lr *= math.sqrt(1 - options.beta2**self.step)
        return lr / (1 - options.beta1**self.step)


class AMSGradServerOptimizer(Stateful):
    """Server optimizer that adds the task's gradient clipping and relative LR schedule to `AMSGradUpdateRule`."""

    saved = ("rule", "_task_optimizer")

    def __init__(
        self,
        strategy: APAM,
        task_optimizer: FlatShardOptimizer,
        zeros_like: Callable[[Tensor], Tensor] = torch.zeros_like,
    ) -> None:
        flat, self.gradient = task_optimizer.shards[0]
        self.rule = AMSGradUpdateRule(strategy, flat, self.gradient, zeros_like)
        self._task_optimizer = task_optimizer

    def apply(self, staleness: Sequence[int]) -> bool:
        optimizer = self._task_optimizer
        optimizer.load_gradients()
        # After a float16 overflow, no parameter has a gradient and the update is skipped.
        if any(parameter.grad is not None for parameter in optimizer.parameters):
            optimizer.clip()
            self.rule.apply(optimizer.lr_factor)
        return True

    def advance_lr_schedule(self) -> None:
        self._task_optimizer.advance_lr_schedule()


class SharedAMSGradWorker(Worker):
    """Computes gradients at a model in shared memory, which it reads without a lock, and applies them under a lock."""

    parameter_access = FROZEN_ACCESS

    def __init__(self, strategy: APAM, ctx: Context, task: Task) -> None:
        self._ctx = ctx
        self._machine = SharedMachine(ctx, "apam", "shared_memory")
        self.model, layout, flat = build_flat_model(ctx, task)
        shared = flatten_parameters(layout, out=self._machine.zeros_like(flat))
        self._backward = TaskBackward(task, self.model, num_microbatches=strategy.num_microbatches)
        self._buckets = GradientBuckets([layout], lambda bucket: None, overlap=False)
        shards = {0: (shared, self._buckets.flat_buffers[0])}
        self._task_optimizer = FlatShardOptimizer(task, self.model, layout, shards=shards, scope="model")
        self._optimizer = AMSGradServerOptimizer(strategy, self._task_optimizer, self._machine.zeros_like)
        with untimed():
            self._num_updates = self._machine.zeros_like(torch.zeros(1, dtype=torch.long, device="cpu")).numpy()
        self._is_paused = True

    def step(self, batches: Batches) -> StepResult:
        ctx = self._ctx
        if self._is_paused:
            self._machine.barrier()  # another worker may still be initializing, loading or saving the model
            self._is_paused = False
        batch = batches.take().to(ctx.device)
        updates_before = int(self._num_updates[0])
        # Batch weights sum to 1 over all workers, but an update uses one gradient.
        scaled = replace(batch, weight=batch.weight * ctx.num_workers)
        loss = self._backward.backward_into_buckets(self._buckets, scaled)
        with self._machine.lock():
            rule = self._optimizer.rule
            rule.step = int(self._num_updates[0])
            staleness = rule.step - updates_before
            self._optimizer.apply([staleness])
            self._num_updates[0] = rule.step
        self._optimizer.advance_lr_schedule()
        mean_loss = None if ctx.uses_meta_tensors else loss.mean.item()
        return StepResult(mean_loss, batch.num_samples, items=loss.items, staleness=staleness)

    def pause(self) -> None:
        self._machine.barrier()
        self._is_paused = True

    def finish(self) -> None:
        self.pause()

    def close(self) -> None:
        self._buckets.close()
        self._backward.close()

    def state_dict(self) -> dict[str, Any]:
        rule = self._optimizer.rule
        rule.step = int(self._num_updates[0])
        return {
            "model": self.model.state_dict(),
            "backward": self._backward.state_dict(),
            "schedule": self._task_optimizer.state_dict(),
            "rule": rule.state_dict() if self._ctx.rank == 0 else None,  # all workers share it
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"])
        self._backward.load_state_dict(state["backward"])
        self._task_optimizer.load_state_dict(state["schedule"])
        if self._ctx.rank == 0:
            self._optimizer.rule.load_state_dict(state["rule"])
            self._num_updates[0] = self._optimizer.rule.step
