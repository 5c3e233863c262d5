"""The AMPNet worker, which runs its submodules as their inputs arrive and updates each one independently."""

from __future__ import annotations

from dataclasses import dataclass
from statistics import fmean
from typing import Any

import torch
import torch.distributed as dist

from geartrain.distributed.parallel.layout.pipeline_stages import draw_seed
from geartrain.perf.capture.compute_accounting import uncharged
from geartrain.strategies.model_parallel.ampnet.call_graph import (
    SubmoduleCallGraph,
    trace_submodule_calls,
)
from geartrain.strategies.model_parallel.ampnet.executor import DataflowExecutor
from geartrain.strategies.model_parallel.ampnet.messages import MessageKind, MessageTransport
from geartrain.strategies.model_parallel.ampnet.placement import SubmoduleGroup, SubmodulePlacement
from geartrain.training.core.optimizer_step import OptimizerStep
from geartrain.training.strategy_api import Batch, Batches, Context, Count, StepResult, Task, Worker
from geartrain.training.task.batch import shard_range
from geartrain.training.task.rng import seed_rng


@dataclass(frozen=True, kw_only=True)
class AMPNetOptions:
    """The options of the `AMPNet` strategy, which documents them."""

    num_microbatches: Count = 8
    max_in_flight: Count = 4
    grads_per_update: Count | None = None
    replicas: Count = 1
    backward_first: bool = True


class AMPNetWorker(Worker):
    """Trains the submodules that are placed on this rank. No message is in flight between steps."""

    @uncharged()
    def __init__(self, ctx: Context, task: Task, options: AMPNetOptions) -> None:
        self._ctx = ctx
        self._task = task
        self._options = options
        self.model = task.build_model(ctx.seed).to(ctx.device)
        self._placement = SubmodulePlacement(task, self.model)
        self._placement.assign_to_ranks(ctx.num_workers, options.replicas, ctx.device)
        self._replica_groups = {node: ctx.group(node.ranks) for node in self._placement.nodes if len(node.ranks) > 1}
        self._optimizer = OptimizerStep(task, self.model)
        self._transport = MessageTransport(ctx)
        self.notes = (self._placement.describe(ctx.num_workers),)

    @property
    def nonfinite_flag_param(self) -> torch.Tensor:
        return torch.zeros(1)  # all workers know the loss, so they stop together without a flag

    def step(self, batches: Batches) -> StepResult:
        ctx = self._ctx
        nodes = self._placement.nodes
        batch = batches.take().to(ctx.device)
        for node in nodes:
            node.num_updates = 0
        executor = self._run_forward_and_backward(self._trace_microbatches(batch))
        for node in nodes:
            self._step_submodule_optimizer(node)
        self._optimizer.advance_lr_schedule()
        self._average_replicas()
        dist.all_reduce(executor.loss, group=ctx.workers)  # also keeps the messages of different steps apart
        return StepResult(
            loss=executor.loss.item(),
            samples=len(shard_range(batch.num_samples, ctx.num_workers, ctx.rank)),
            updates=max(node.num_updates for node in nodes),
            staleness=fmean(executor.staleness) if executor.staleness else None,
            values={"max_staleness": max(executor.staleness, default=0), "peak_saved_calls": executor.peak_saved},
        )

    def _trace_microbatches(self, batch: Batch) -> list[SubmoduleCallGraph]:
        microbatches = batch.split(min(self._options.num_microbatches, batch.num_samples))
        graphs = [
            trace_submodule_calls(self._task, self.model, self._placement.module_names, part) for part in microbatches
        ]
        # All ranks traced with the same random numbers, but their dropout masks must be independent.
        seed_rng(draw_seed() + self._ctx.rank)
        return [graph for graph in graphs if graph.num_items]

    def _run_forward_and_backward(self, graphs: list[SubmoduleCallGraph]) -> DataflowExecutor:
        """Run this rank's submodules on all micro-batches, and return the executor, which holds the statistics."""
        executor = DataflowExecutor(
            placement=self._placement,
            graphs=graphs,
            rank=self._ctx.rank,
            device=self._ctx.device,
            max_in_flight=self._options.max_in_flight,
            send=self._transport.send,
            on_gradient=self._step_optimizer_if_due,
            priority=self._scheduling_priority,
        )
        self._transport.start_receiving(executor.count_incoming_messages())
        inbox = self._transport.inbox
        while not executor.has_finished_step:
            if not executor.has_runnable_node or inbox.ready():
                executor.receive(inbox.get())
            else:
                executor.run_next_ready_node()
        self._transport.wait_for_sends()
        return executor

    def _scheduling_priority(self, kind: int, microbatch: int, call: torch.fx.Node) -> tuple[int, ...]:
        # By arrival alone, a rank would run one call for all micro-batches before it passes any of them on.
        return (kind == MessageKind.FORWARD, microbatch) if self._options.backward_first else ()

    def _step_optimizer_if_due(self, node: SubmoduleGroup, finished_microbatch: bool) -> None:
        threshold = self._options.grads_per_update
        is_due = finished_microbatch if threshold is None else node.num_gradients >= threshold
        if is_due:
            self._step_submodule_optimizer(node)

    def _step_submodule_optimizer(self, node: SubmoduleGroup) -> None:
        gradients = node.gradients
        node.gradients = {}
        node.num_gradients = 0
        if not gradients:
            return
        for parameter, gradient in gradients.items():
            parameter.grad = gradient
        self._optimizer.clip()
        self._optimizer.update()
        self._optimizer.zero_grad()
        node.num_updates += 1

    @torch.no_grad()
    def _average_replicas(self) -> None:
        for node, group in self._replica_groups.items():
            for tensor in node.parameters_and_buffers() if group else ():
                if not tensor.is_floating_point():
                    dist.broadcast(tensor, group=group, group_src=0)
                elif tensor.requires_grad or not isinstance(tensor, torch.nn.Parameter):
                    dist.all_reduce(tensor, group=group)
                    tensor /= len(node.ranks)

    def gather_full_model(self) -> None:
        for node in self._placement.nodes:
            for tensor in node.parameters_and_buffers():
                dist.broadcast(tensor.detach(), group=self._ctx.workers, group_src=node.ranks[0])

    def model_state_dict(self) -> dict[str, Any]:
        remote_nodes = [node for node in self._placement.nodes if self._ctx.rank not in node.ranks]
        remote_ids = {id(tensor) for node in remote_nodes for tensor in node.parameters_and_buffers()}
        live_values = self.model.state_dict(keep_vars=True)
        return {
            name: value for name, value in self.model.state_dict().items() if id(live_values[name]) not in remote_ids
        }

    def state_dict(self) -> dict[str, Any]:
        return {"model": self.model_state_dict(), "node_optimizer": self._optimizer.state_dict()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.model.load_state_dict(state["model"], strict=False)
        self._optimizer.load_state_dict(state["node_optimizer"])
