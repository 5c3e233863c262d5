"""A loss function that runs forward and backward as one scheduled graph, and hands the gradients to autograd."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.cache import LRUCache
from geartrain.perf.capture.compute_accounting import add_simulated_op_time, simulated_device, uncharged
from geartrain.perf.compute.models import OpCost
from geartrain.strategies.model_parallel.inter_op.graph_runners import (
    CudaStreamGraphRunner,
    GraphExecution,
    ThreadedGraphRunner,
)
from geartrain.strategies.model_parallel.inter_op.kernel_scheduling import (
    KernelResourceUsage,
    ScheduledKernel,
    estimate_resource_usage,
    schedule_kernels,
    schedule_makespan,
)
from geartrain.strategies.model_parallel.inter_op.operator_graph import OperatorGraph
from geartrain.strategies.model_parallel.inter_op.step_capture import batch_shape_signature, record_training_step
from geartrain.training.core.buckets import trainable_parameters
from geartrain.training.strategy_api import Batch, Context, Task
from geartrain.training.task.definition import LossOutput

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
        self._streams: CudaStreamGraphRunner | ThreadedGraphRunner | None = None
        if not ctx.control_plane.has_virtual_clock:
            is_cuda = ctx.device.type == "cuda"
            self._streams = (
                CudaStreamGraphRunner(ctx.device, num_streams) if is_cuda else ThreadedGraphRunner(ctx, num_streams)
            )

    def __call__(self, model: nn.Module, batch: Batch) -> LossOutput:
        step = self._steps.get_or_compute(
            batch_shape_signature(batch), lambda: _RecordedTrainingStep(record_training_step(self._task, model, batch))
        )
        with uncharged():  # as when recording, the inputs must be dense and must not alias each other
            execution = GraphExecution(step.graph, batch.map(torch.clone).tensors())
        if self._streams is None:
            self._run_with_simulated_timing(step, execution)
        elif step.schedule:
            self._streams.run(execution, step.schedule)
        else:
            self._assign_operators_to_streams(step, self._run_and_time_operators(execution))
        mean, num_items, gradients = execution.outputs()
        attach_gradients: Any = _PrecomputedGradients.apply
        loss: Tensor = attach_gradients(mean, gradients, batch.weight, *trainable_parameters(model))
        return loss if num_items is None else (loss, num_items)

    def _assign_operators_to_streams(self, step: _RecordedTrainingStep, demands: list[KernelResourceUsage]) -> None:
        step.schedule = schedule_kernels([op.dependencies for op in step.graph.operators], demands, self._num_streams)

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
        with uncharged():
            for kernel in step.schedule:
                execution.run_operator(kernel.index)
        add_simulated_op_time(
            OpCost("concurrent operators", flop=0, nbytes=0, fixed_seconds=schedule_makespan(step.schedule))
        )


def _estimate_simulated_resource_usage(graph: OperatorGraph) -> list[KernelResourceUsage]:
    device_and_model = simulated_device()
    if device_and_model is None:
        return [KernelResourceUsage(0.0)] * len(graph.operators)
    return [estimate_resource_usage(op.cost, op.numel, *device_and_model) for op in graph.operators]


class _PrecomputedGradients(torch.autograd.Function):
    """Autograd function that attaches precomputed parameter gradients, those of `weight * loss`, to a loss value."""

    @staticmethod
    def forward(ctx: Any, loss: Tensor, gradients: list[Tensor | None], weight: float, *parameters: Tensor) -> Tensor:
        ctx.gradients = gradients
        ctx.weight = torch.tensor(weight, dtype=loss.dtype).item()
        return loss.detach()

    @staticmethod
    def backward(ctx: Any, loss_gradient: Tensor) -> tuple[Tensor | None, ...]:
        # autograd copies gradients that are still referenced
        gradients = ctx.gradients
        ctx.gradients = None
        scale = loss_gradient.item() / ctx.weight
        if scale != 1:  # the ranks' losses average different numbers of items
            gradients = [None if gradient is None else gradient * scale for gradient in gradients]
        return None, None, None, *gradients
