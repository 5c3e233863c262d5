"""The interface to one rank's part of a pipelined model, and its implementation for timing-only simulations."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.compute_accounting import add_simulated_op_time
from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import OpCost
from geartrain.common.torch_compat import without_dispatch_modes
from geartrain.core.task.batch import Batch
from geartrain.core.task.definition import Task
from geartrain.core.task.loss import BatchLoss
from geartrain.papers.shared.uneven_pipeline.stage_plan import PipelineChunkPlacement
from geartrain.simulator.compute.models import backward_op_cost, forward_op_cost
from geartrain.simulator.timing_only.task import TimingOnlyTask
from geartrain.simulator.workload.pipeline_chunks import block_indices_by_chunk, chunks_by_parameter, layers_by_block
from geartrain.simulator.workload.spec import Layer, Workload


class StageModel(ABC):
    """Runs the forward and backward passes of one rank's chunks of a pipelined model.

    Attributes:
        task: The task that builds the optimizer.
        model: The unsplit model. Parameters of other ranks are placeholders without memory.
        chunks_of: The chunks that use each parameter or buffer, by name.
        can_rebatch: Whether activations may be sliced and concatenated along dim 0 between two stages.
    """

    can_rebatch = True

    def __init__(
        self, task: Task, model: nn.Module, chunks_of: Mapping[str, Sequence[int]], layout: PipelineChunkPlacement
    ):
        self.task = task
        self.model = model
        self.chunks_of = chunks_of
        self.layout = layout
        for name, parameter in model.named_parameters():
            if layout.frozen_chunks.intersection(chunks_of[name]):
                parameter.requires_grad_(False)

    def parameters_by_chunks(self) -> dict[tuple[int, ...], list[nn.Parameter]]:
        """Group the model's trainable parameters by the chunks that use them. Tied weights have several chunks."""
        groups: dict[tuple[int, ...], list[nn.Parameter]] = {(chunk,): [] for chunk in range(len(self.layout.ranks))}
        for name, parameter in self.model.named_parameters():
            if parameter.requires_grad:
                groups.setdefault(tuple(self.chunks_of[name]), []).append(parameter)
        return groups

    @abstractmethod
    def input_specs(self, chunk: int, batch: Batch) -> list[Tensor]:
        """Return meta tensors shaped like the activations that a pipeline chunk receives for `batch`."""

    @abstractmethod
    def forward(self, chunk: int, batch: Batch, inputs: Sequence[Tensor], seed: int) -> list[Tensor] | BatchLoss:
        """Run a chunk on the activations `inputs`. Return the next chunk's inputs, or the loss if there is none."""

    def close(self) -> None:
        """Release the gradients."""
        self.model.zero_grad()


class SimulatedStageModel(StageModel):
    """A pipeline stage on meta tensors, which advances the simulated clock by a workload's traced layer costs."""

    def __init__(self, workload: Workload, layout: PipelineChunkPlacement) -> None:
        self._workload = workload
        self._blocks = block_indices_by_chunk(workload, layout.split_points)
        if len(self._blocks) != len(layout.ranks):
            raise StrategyError("a timing-only run needs split points; bind the result of choose_options()")
        task = TimingOnlyTask(workload)
        super().__init__(task, task.build_model(0), chunks_by_parameter(workload, self._blocks), layout)
        self._named_parameters = dict(self.model.named_parameters())

    def input_specs(self, chunk: int, batch: Batch) -> list[Tensor]:
        block = self._workload.blocks[self._blocks[chunk].start - 1]
        shape = (batch.num_samples, *block.shape)
        return [torch.empty(shape, dtype=getattr(torch, block.dtype), device="meta", requires_grad=True)]

    def forward(self, chunk: int, batch: Batch, inputs: Sequence[Tensor], seed: int) -> list[Tensor] | BatchLoss:
        workload = self._workload
        samples = batch.num_samples
        layers = []
        for block in self._blocks[chunk]:
            layers += [workload.layers[index] for index in layers_by_block(workload)[block]]
        for layer in layers:
            add_simulated_op_time(forward_op_cost(workload, layer, samples))

        is_last = chunk + 1 == len(self._blocks)
        if is_last:
            shape_like = torch.empty((), device="meta")
        else:
            shape_like = self.input_specs(chunk + 1, batch)[0].detach()
        # As inputs of the function, the parameters get gradients, so that accumulating them takes time too.
        parameters = {}
        for name, parameter in self._named_parameters.items():
            if parameter.requires_grad and chunk in self.chunks_of[name]:
                parameters[name] = parameter
        # Only replicas need each gradient at the right time, for their all-reduce. One function is faster to simulate.
        first_segment = layers
        segments: list[list[Layer]] = []
        if len(self.layout.ranks[chunk]) > 1:
            first_segment, *segments = _split_at_parameters(layers)
        later_parameters = []
        for segment in segments:
            names = [spec.name for spec in segment[0].parameters]
            later_parameters.append([parameters.pop(name) for name in names if name in parameters])

        def run(segment: Sequence[Layer], *tensors: Tensor) -> Tensor:
            costs = [backward_op_cost(workload, layer, samples) for layer in reversed(segment)]
            result: Tensor = _SimulatedChunkFunction.apply(costs, shape_like, *tensors)  # type: ignore[no-untyped-call]
            return result

        copies = [tensor.clone() for tensor in inputs]  # real chunks copy their inputs and outputs too
        output = run(first_segment, *copies, *parameters.values())
        for segment, segment_parameters in zip(segments, later_parameters, strict=True):
            output = run(segment, output, *segment_parameters)
        if is_last:
            return BatchLoss(output, batch.weight)
        return [output.clone()]


def _split_at_parameters(layers: Sequence[Layer]) -> list[list[Layer]]:
    """Split `layers` before each one that has parameters. The first part may be empty."""
    segments: list[list[Layer]] = [[]]
    for layer in layers:
        if layer.parameters:
            segments.append([])
        segments[-1].append(layer)
    return segments


class _SimulatedChunkFunction(torch.autograd.Function):
    """Autograd function whose backward adds operator costs to the simulated clock and returns meta gradients."""

    @staticmethod
    def forward(ctx: Any, backward_costs: Sequence[OpCost], shape_like: Tensor, *inputs: Tensor) -> Tensor:
        ctx.costs = backward_costs
        ctx.inputs = inputs
        return torch.empty(shape_like.shape, dtype=shape_like.dtype, device="meta")

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Any) -> tuple[Tensor | None, ...]:
        for cost in ctx.costs:
            add_simulated_op_time(cost)
        with without_dispatch_modes():
            return None, None, *(torch.empty(t.shape, dtype=t.dtype, device="meta") for t in ctx.inputs)
