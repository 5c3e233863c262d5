"""AMPNet: asynchronous model-parallel training of networks whose control flow depends on the sample."""

from __future__ import annotations

import math
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist

from geartrain.common.compute_accounting import untimed
from geartrain.common.errors import NonFiniteLossError, StrategyError
from geartrain.compare.conformance.claims import Claims
from geartrain.core.optim.optimizer_scope import OptimizerScope
from geartrain.core.optim.optimizer_step import OptimizerStep
from geartrain.core.options.fields import Count
from geartrain.core.splits import shard_range
from geartrain.core.strategy import Paper, Requirements, Roles, Strategy, check_supports_meta
from geartrain.core.strategy_api import Batch, Batches, Context, StepResult, Task, Worker
from geartrain.core.task.initial_model import take_initial_model
from geartrain.core.task.rng import seed_rng
from geartrain.papers.ampnet.call_graph import SubmoduleCallGraph, trace_submodule_calls
from geartrain.papers.ampnet.executor import DataflowExecutor, MicrobatchLoss
from geartrain.papers.ampnet.messages import MessageKind, MessageTransport
from geartrain.papers.ampnet.model_check import choose_submodules, verify_gradients_match_autograd
from geartrain.papers.ampnet.placement import SubmodulePlacement, UpdateUnit
from geartrain.simulator.descriptions import describes
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.strategies.model_parallel.execution.pipeline_stages import draw_seed


@dataclass(frozen=True, kw_only=True)
class AMPNet(Strategy):
    """Pins each of a model's layers to a worker, and streams micro-batches through them as asynchronous messages.

        start      a micro-batch whenever fewer than `max_in_flight` are unfinished
        worker     run a call whose messages have all arrived, backward before forward; send its results
        submodule  after `grads_per_update` gradients: step its optimizer, without waiting for the others
        step end   when the next batch's first micro-batch may start; average the replicas
        drain      for a checkpoint and at the end: finish all micro-batches, apply the remaining gradients

    The submodules are the task's `split_points`, or else the model's blocks, such as the layers inside a Transformer's
    encoder. If the code around those cannot be traced, they are the model's children, and the result says so.

    The model's `forward` may loop and recurse over the sample, but must not branch on activations. Each gradient is
    weighted by its micro-batch's share of the batch, and `max_grad_norm` clips each update of a submodule separately.
    A step reports the loss of the micro-batches that it finished.

    Differs from the paper: routes are traced from `forward` instead of being written as control-flow nodes, and
    replicas are averaged after each global batch instead of each epoch.

    Args:
        num_microbatches: micro-batches per global batch; at most one per sample.
        max_in_flight: micro-batches in progress at once (the paper's max_active_keys).
        grads_per_update: backward calls of a submodule per update (the paper's min_update_frequency); none: update
            whenever it has finished a micro-batch.
        replicas: copies of the costliest submodule, which take micro-batches in turn. Each needs a worker.
        backward_first: run backward calls first, and then older micro-batches; false: in order of arrival.

    Costs an activation and its gradient for each call that reads a result of another worker. Only replicas exchange
    weights. Every worker loads the whole batch and model, but keeps optimizer state only for its submodules.

    Use it for sequences, trees and graphs that batch badly, if a submodule's call takes longer than a message.

    Example:
        >>> str(AMPNet(max_in_flight=8, replicas=2))
        'ampnet:max_in_flight=8,replicas=2'
    """

    name = "ampnet"
    summary = "asynchronous messages between submodules, for sequences, trees and graphs"
    paper = Paper(
        title="AMPNet: Asynchronous Model-Parallel Training for Dynamic Neural Networks",
        authors="Alexander L. Gaunt, Matthew A. Johnson, Maik Riechert, Daniel Tarlow, Ryota Tomioka and others",
        year=2017,
        venue="arXiv 1705.09786",
        section="abstract and introduction; the runtime and its options are recalled",
    )
    effect = "asynchronous"
    requirements = Requirements(real_batches=True, sequential_model=True, modules=True)
    attach_unsupported_reason = "it calls the model's submodules itself, on different workers"
    splits_model = True

    num_microbatches: Count = 8
    max_in_flight: Count = 4
    grads_per_update: Count | None = None
    replicas: Count = 1
    backward_first: bool = True

    def roles(self, num_workers: int) -> Roles:
        if self.replicas > min(num_workers, self.num_microbatches):
            raise StrategyError(
                f"ampnet: replicas={self.replicas} needs as many workers and micro-batches, but there are "
                f"{num_workers} and {self.num_microbatches}; give fewer replicas"
            )
        return Roles()

    def data_shard(self, rank: int, num_workers: int) -> tuple[int, int]:
        return 0, 1  # every rank needs the whole batch to trace the routes

    @property
    def optimizer_split_granularity(self) -> OptimizerScope:
        return "partial_steps"

    def check_task(self, task: Task, num_workers: int) -> None:
        if isinstance(task, TimingOnlyTask):
            check_supports_meta(self)
        if task.autocast == torch.float16:
            raise StrategyError("ampnet cannot skip a step that overflows in float16; use bfloat16")
        super().check_task(task, num_workers)
        task.example_batch(2).split(min(2, self.num_microbatches))  # raises if the task needs `split_batch`
        submodules = choose_submodules(task, task.build_model(0), num_workers, self.replicas)
        verify_gradients_match_autograd(task, submodules.names, num_workers, self.replicas)

    def bind(self, ctx: Context, task: Task) -> Worker:
        return AMPNetWorker(ctx, task, self)


@describes(AMPNet)
class AMPNetClaims(Claims):
    """The results that `ampnet` must reproduce."""

    matches_single_process = False


class AMPNetWorker(Worker):
    """Trains the submodules that are placed on this rank.

    A step ends as soon as there is room for the first micro-batch of the next, so up to `max_in_flight - 1` stay in
    flight. The pipeline is drained when the workers pause, as for a checkpoint, and at the end of training.
    """

    @untimed()
    def __init__(self, ctx: Context, task: Task, strategy: AMPNet) -> None:
        self._ctx = ctx
        self._task = task
        self._strategy = strategy
        self.model = take_initial_model(task, ctx.seed).to(ctx.device)
        submodules = choose_submodules(task, self.model, ctx.num_workers, strategy.replicas)
        self._placement = SubmodulePlacement(task, self.model, submodules.names)
        self._placement.assign_to_ranks(ctx.num_workers, strategy.replicas, ctx.device)
        self._replica_groups = {}
        for unit in self._placement.units:
            if len(unit.ranks) > 1:
                self._replica_groups[unit] = ctx.group(unit.ranks)
        self._optimizer = OptimizerStep(task, self.model)
        self._transport = MessageTransport(ctx)
        self._executor = DataflowExecutor(
            placement=self._placement,
            rank=ctx.rank,
            num_ranks=ctx.num_workers,
            device=ctx.device,
            max_in_flight=strategy.max_in_flight,
            send=self._transport.send,
            on_gradient=self._step_optimizer_if_due,
            priority=self._scheduling_priority,
        )
        self._num_finished = 0
        self._unreported_losses: list[MicrobatchLoss] = []
        self._is_drained = True
        self.notes = (self._placement.describe(ctx.num_workers), *submodules.notes)

    @property
    def nonfinite_flag_param(self) -> torch.Tensor:
        return torch.zeros(1)  # all workers know the loss, so they stop together without a flag

    def step(self, batches: Batches) -> StepResult:
        ctx = self._ctx
        batch = batches.take().to(ctx.device)
        executor = self._executor
        executor.staleness.clear()
        executor.peak_saved = 0
        for microbatch, num_messages in executor.add_batch(self._trace_microbatches(batch)).items():
            self._transport.start_receiving(microbatch, num_messages)
        self._is_drained = False
        self._finish_microbatches(leave=self._strategy.max_in_flight - 1)
        self._optimizer.advance_lr_schedule()
        self._average_replicas()
        return StepResult(
            loss=self._take_mean_loss(),
            # Every rank loads the whole batch. Each reports a share of it, so that the shares add up.
            samples=len(shard_range(batch.num_samples, ctx.num_workers, ctx.rank)),
            staleness=fmean(executor.staleness) if executor.staleness else None,
            values={"max_staleness": max(executor.staleness, default=0), "peak_saved_calls": executor.peak_saved},
        )

    def pause(self) -> None:
        self._drain()

    def finish(self) -> None:
        self._drain()
        loss = self._take_mean_loss()
        if loss is not None and not math.isfinite(loss):
            raise NonFiniteLossError(f"the loss of the last micro-batches became {loss}; lower the learning rate")

    def _drain(self) -> None:
        """Finish the micro-batches in flight, and apply the gradients that are left over."""
        if self._is_drained:
            return
        self._finish_microbatches(leave=0)
        for unit in self._placement.units:
            self._step_submodule_optimizer(unit)
        self._average_replicas()
        self._is_drained = True

    def _trace_microbatches(self, batch: Batch) -> list[SubmoduleCallGraph]:
        microbatches = batch.split(min(self._strategy.num_microbatches, batch.num_samples))
        graphs = []
        for microbatch in microbatches:
            graphs.append(trace_submodule_calls(self._task, self.model, self._placement.module_names, microbatch))
        # All ranks traced with the same random numbers, but their dropout masks must be independent.
        seed_rng(draw_seed() + self._ctx.rank)
        return [graph for graph in graphs if graph.num_items]

    def _finish_microbatches(self, *, leave: int) -> None:
        """Run calls until this rank has finished all but the newest `leave` micro-batches.

        No other rank then needs this one to get equally far, so it may block in a collective.
        """
        executor = self._executor
        inbox = self._transport.inbox
        while self._num_finished < executor.num_added - leave:
            if executor.has_finished(self._num_finished):
                self._transport.wait_for_sends(self._num_finished)
                self._unreported_losses.append(executor.pop_loss(self._num_finished))
                self._num_finished += 1
            # Arrived messages come first, since they may make a call of higher priority ready.
            elif not executor.has_runnable_node or inbox.ready():
                executor.receive(inbox.get())
            else:
                executor.run_next_ready_node()

    def _take_mean_loss(self) -> float | None:
        """Return the mean loss of the micro-batches that have finished since the last call, also during a pause."""
        losses = self._unreported_losses
        self._unreported_losses = []
        if not losses:  # the pipeline is still filling
            return None
        return fmean([loss.mean for loss in losses], weights=[loss.num_items for loss in losses])

    def _scheduling_priority(self, kind: int, microbatch: int, call: torch.fx.Node) -> tuple[int, ...]:
        if not self._strategy.backward_first:
            return ()
        # By arrival alone, a rank would run one call for all micro-batches before it passes any of them on.
        pass_order = 1 if kind == MessageKind.FORWARD else 0
        return (pass_order, microbatch)

    def _step_optimizer_if_due(self, unit: UpdateUnit, finished_microbatch: bool) -> None:
        if self._strategy.grads_per_update is None:
            is_due = finished_microbatch
        else:
            is_due = unit.num_gradients >= self._strategy.grads_per_update
        if is_due:
            self._step_submodule_optimizer(unit)

    def _step_submodule_optimizer(self, unit: UpdateUnit) -> None:
        """Update one unit. The optimizer holds the whole model, but it skips the parameters without a gradient."""
        gradients = unit.gradients
        unit.gradients = {}
        unit.num_gradients = 0
        if not gradients:
            return
        for parameter, gradient in gradients.items():
            parameter.grad = gradient
        self._optimizer.clip()
        self._optimizer.update()
        self._optimizer.zero_grad()
        unit.num_updates += 1

    @torch.no_grad()
    def _average_replicas(self) -> None:
        for unit, group in self._replica_groups.items():
            if not group:  # this rank holds no replica of the unit
                continue
            for tensor in unit.parameters_and_buffers():
                is_frozen = isinstance(tensor, torch.nn.Parameter) and not tensor.requires_grad
                if not tensor.is_floating_point():  # such as the counter of batch norm
                    dist.broadcast(tensor, group=group, group_src=0)
                elif not is_frozen:
                    dist.all_reduce(tensor, group=group)
                    tensor /= len(unit.ranks)

    def gather_full_model(self) -> None:
        for unit in self._placement.units:
            for tensor in unit.parameters_and_buffers():
                is_frozen = isinstance(tensor, torch.nn.Parameter) and not tensor.requires_grad
                if not is_frozen:  # every rank has built those
                    dist.broadcast(tensor.detach(), group=self._ctx.workers, group_src=unit.ranks[0])

    def model_state_dict(self) -> dict[str, Any]:
        # This rank's copies of the other ranks' submodules are out of date, so they are left out.
        remote_ids: set[int] = set()
        for unit in self._placement.units:
            if self._ctx.rank not in unit.ranks:
                remote_ids.update(id(tensor) for tensor in unit.parameters_and_buffers())
        live_values = self.model.state_dict(keep_vars=True)
        state = {}
        for name, value in self.model.state_dict().items():
            if id(live_values[name]) not in remote_ids:
                state[name] = value
        return state

    def state_dict(self) -> dict[str, Any]:
        self._drain()  # the autograd graphs of calls in flight cannot be saved
        return {
            "model": self.model_state_dict(),
            "node_optimizer": self._optimizer.state_dict(),
            "losses": [[loss.mean, loss.num_items] for loss in self._unreported_losses],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"], strict=False)
        self._optimizer.load_state_dict(state["node_optimizer"])
        self._unreported_losses = [MicrobatchLoss(mean, num_items) for mean, num_items in state["losses"]]
