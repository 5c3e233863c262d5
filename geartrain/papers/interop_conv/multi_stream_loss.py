"""A loss function that runs forward and backward as one scheduled graph, and hands the gradients to autograd."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.cache import LRUCache
from geartrain.common.compute_accounting import add_simulated_op_time, untimed
from geartrain.common.op_cost import OpCost
from geartrain.core.gradients.buckets import trainable_parameters
from geartrain.core.strategy_api import Batch, Context, Task
from geartrain.core.task.definition import LossOutput
from geartrain.papers.interop_conv.graph_runners import (
    CudaStreamGraphRunner,
    GraphExecution,
    ThreadedGraphRunner,
)
from geartrain.papers.interop_conv.kernel_scheduling import (
    KernelResourceUsage,
    ScheduledKernel,
    estimate_resource_usage,
    schedule_kernels,
    schedule_makespan,
)
from geartrain.papers.interop_conv.operator_graph import OperatorGraph
from geartrain.papers.interop_conv.step_capture import batch_shape_signature, record_training_step
from geartrain.simulator.capture.current_device import simulated_device

_MAX_CACHED_BATCH_SHAPES = 16


@dataclass
class _RecordedTrainingStep:
    graph: OperatorGraph
    schedule: list[ScheduledKernel] = field(default_factory=list)


class MultiStreamLoss:
    """Replaces `task.batch_loss` for one model. Each batch shape is recorded and scheduled when it first occurs."""

    def __init__(self, ctx: Context, task: Task, num_streams: int) -> None:
        self._ctx = ctx
        self._task = task
        self._num_streams = num_streams
        self._steps = LRUCache[_RecordedTrainingStep](_MAX_CACHED_BATCH_SHAPES)
        self._runner: CudaStreamGraphRunner | ThreadedGraphRunner | None
        if ctx.control_plane.has_virtual_clock:
            self._runner = None
        elif ctx.device.type == "cuda":
            self._runner = CudaStreamGraphRunner(ctx.device, num_streams)
        else:
            self._runner = ThreadedGraphRunner(ctx, num_streams)

    def __call__(self, model: nn.Module, batch: Batch) -> LossOutput:
        def record() -> _RecordedTrainingStep:
            return _RecordedTrainingStep(record_training_step(self._task, model, batch))

        step = self._steps.get_or_compute(batch_shape_signature(batch), record)
        with untimed():  # as when recording, the inputs must be dense and must not alias each other
            execution = GraphExecution(step.graph, batch.map(torch.clone).tensors())
        if self._runner is None:
            self._run_with_simulated_timing(step, execution)
        elif step.schedule:
            self._runner.run(execution, step.schedule)
        else:
            # The first step of a shape runs in program order, and measures the durations for the schedule.
            demands = self._run_and_time_operators(execution)
            self._assign_operators_to_streams(step, demands)

        # The caller will call backward, which then only delivers the gradients, and so fires the hooks of DDP.
        mean, num_items, gradients = execution.outputs()
        attach_gradients: Any = _PrecomputedGradients.apply
        loss: Tensor = attach_gradients(mean, gradients, batch.weight, *trainable_parameters(model))
        if num_items is None:
            return loss
        return loss, num_items

    def _assign_operators_to_streams(self, step: _RecordedTrainingStep, demands: list[KernelResourceUsage]) -> None:
        dependencies = [op.dependencies for op in step.graph.operators]
        step.schedule = schedule_kernels(dependencies, demands, self._num_streams)

    def _run_and_time_operators(self, execution: GraphExecution) -> list[KernelResourceUsage]:
        demands = []
        for index in range(len(execution.graph.operators)):
            start = self._ctx.clock.now()
            execution.run_operator(index)
            if self._ctx.device.type == "cuda":
                torch.cuda.synchronize()
            demands.append(KernelResourceUsage(self._ctx.clock.now() - start))
        return demands

    def _run_with_simulated_timing(self, step: _RecordedTrainingStep, execution: GraphExecution) -> None:
        """Run the operators sequentially, but advance the simulated clock only by their multi-stream duration."""
        if not step.schedule:
            self._assign_operators_to_streams(step, _estimate_simulated_resource_usage(step.graph))
        with untimed():
            for kernel in step.schedule:
                execution.run_operator(kernel.index)
        seconds = schedule_makespan(step.schedule)
        add_simulated_op_time(OpCost("concurrent operators", flop=0, nbytes=0, fixed_seconds=seconds))


def _estimate_simulated_resource_usage(graph: OperatorGraph) -> list[KernelResourceUsage]:
    device_and_model = simulated_device()
    if device_and_model is None:
        return [KernelResourceUsage(0.0)] * len(graph.operators)
    device, compute_model = device_and_model
    return [estimate_resource_usage(op.cost, op.numel, device, compute_model) for op in graph.operators]


class _PrecomputedGradients(torch.autograd.Function):
    """Autograd function that attaches precomputed parameter gradients, those of `weight * loss`, to a loss value."""

    @staticmethod
    def forward(ctx: Any, loss: Tensor, gradients: list[Tensor | None], weight: float, *parameters: Tensor) -> Tensor:
        ctx.gradients = gradients
        # Rounded like the gradient that backward receives, so that their ratio is exactly 1 in the usual case.
        ctx.weight = torch.tensor(weight, dtype=loss.dtype).item()
        return loss.detach()

    @staticmethod
    def backward(ctx: Any, loss_gradient: Tensor) -> tuple[Tensor | None, ...]:
        # Autograd copies gradients that are still referenced, so drop the reference.
        gradients = ctx.gradients
        ctx.gradients = None
        scale = loss_gradient.item() / ctx.weight
        if scale != 1:  # the ranks' losses average different numbers of items
            gradients = [None if gradient is None else gradient * scale for gradient in gradients]
        return None, None, None, *gradients
