"""`analyze_operators`, which estimates what a model gains if its independent operators run concurrently."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn

from geartrain.common.errors import ConfigurationError
from geartrain.common.resource_limits import check_int_range
from geartrain.common.tensor_trees import map_tensors, tensors_in
from geartrain.common.units import format_time
from geartrain.papers.interop_conv import kernel_scheduling
from geartrain.papers.interop_conv.operator_graph import (
    OperatorGraph,
    RecordedOperator,
    record_operators,
)
from geartrain.papers.shared.conv_algorithms import ConvShape, algorithm_costs
from geartrain.simulator.cluster.device import Device, load_device
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, Roofline


@dataclass(frozen=True, repr=False)
class OperatorAnalysis:
    """The estimated parallelism among a model's operators. Times are in seconds.

    Attributes:
        work: The time of all operators, one after another.
        span: The time of the longest chain of dependent operators. No schedule is faster.
        schedule: Each operator's `index` in `graph.operators`, `stream`, `start`, `end` and `demand.algorithm`.
    """

    graph: OperatorGraph
    work: float
    span: float
    schedule: Sequence[kernel_scheduling.ScheduledKernel]

    @property
    def seconds(self) -> float:
        """The estimated seconds to run all operators when independent ones run on concurrent streams."""
        return kernel_scheduling.schedule_makespan(self.schedule)

    def __repr__(self) -> str:
        return (
            f"Estimated speedup {self.work / self.seconds:.2f}x; at most {self.work / self.span:.2f}x (work / span)\n"
            f"work {format_time(self.work)}, span {format_time(self.span)}, scheduled {format_time(self.seconds)}"
        )


def analyze_operators(
    model: nn.Module,
    *inputs: Any,
    gpu: str = "a100-sxm4-80gb",
    streams: int = 2,
    backward: bool = True,
    max_workspace: int | None = None,
) -> OperatorAnalysis:
    """Estimate the total operator time, critical path and multi-stream schedule of `model(*inputs)`, without a GPU.

    Args:
        gpu: A device preset or file.
        streams: The number of operators that may run at once.
        backward: Whether to include the backward pass.
        max_workspace: If given, choose GEMM, Winograd or FFT for each forward convolution, so that those which run
            together need at most this many bytes of scratch memory. All times then come from the roofline.

    Raises:
        ConfigurationError: If an option is invalid, or the operators depend on the values of tensors.
    """
    check_int_range("streams", streams, minimum=1)
    check_int_range("max_workspace", max_workspace or 0, minimum=0, maximum=2**62)
    device = load_device(gpu)
    graph = _trace_operator_graph(model, inputs, backward)
    if max_workspace is None:
        candidates = [
            [kernel_scheduling.estimate_resource_usage(op.cost, op.numel, device, DEFAULT_COMPUTE)]
            for op in graph.operators
        ]
    else:
        candidates = [_resource_demand_per_algorithm(op, device) for op in graph.operators]
    dependencies = [op.dependencies for op in graph.operators]
    durations = [
        demand.seconds for demand in kernel_scheduling.fastest_algorithm_per_kernel(candidates, max_workspace or 0)
    ]
    if not any(durations):
        raise ConfigurationError("the model launches no kernels on these inputs, so there is nothing to schedule")
    return OperatorAnalysis(
        graph=graph,
        work=sum(durations),
        span=max(kernel_scheduling.critical_path_lengths(dependencies, durations)),
        schedule=kernel_scheduling.select_algorithms_for_concurrency(
            dependencies, candidates, streams, max_workspace or 0
        ),
    )


def _trace_operator_graph(model: nn.Module, inputs: Sequence[Any], backward: bool) -> OperatorGraph:
    def to_meta(tensor: Tensor) -> Tensor:
        return tensor.detach().to("meta").requires_grad_(backward and tensor.requires_grad)

    state = map_tensors(dict(model.named_parameters()) | dict(model.named_buffers()), to_meta)
    meta_inputs = map_tensors(inputs, to_meta)

    def run_model() -> None:
        result = torch.func.functional_call(model, state, meta_inputs)
        if outputs := [tensor for tensor in tensors_in(result) if tensor.requires_grad]:
            trainable = [tensor for tensor in tensors_in((state, meta_inputs)) if tensor.requires_grad]
            torch.autograd.grad(outputs, trainable, list(map(torch.ones_like, outputs)), allow_unused=True)

    with torch.enable_grad():
        return record_operators(run_model, list(tensors_in(meta_inputs)))


def _resource_demand_per_algorithm(op: RecordedOperator, device: Device) -> list[kernel_scheduling.KernelResourceUsage]:
    conv = _unit_stride_conv2d_shape(op)
    if conv is None:
        return [kernel_scheduling.estimate_resource_usage(op.cost, op.numel, device, Roofline())]
    return [
        replace(
            kernel_scheduling.estimate_resource_usage(cost, op.numel, device, Roofline()),
            workspace=nbytes,
            algorithm=cost.name,
        )
        for cost, nbytes in algorithm_costs(conv)
    ]


def _unit_stride_conv2d_shape(op: RecordedOperator) -> ConvShape | None:
    """Return the shape of a forward 2D convolution without stride, dilation or groups, or None for other operators."""
    if op.node.target is not torch.ops.aten.convolution.default:
        return None
    stride, _, dilation, transposed, _, groups = op.node.args[3:]
    if stride != [1, 1] or dilation != [1, 1] or transposed or groups != 1:
        return None
    images, filters, *_, output = op.cost.key[1]
    element_size = {"fp64": 8, "fp32": 4}.get(op.cost.dtype, 2)
    dimensions = (*images, filters[0], *filters[2:], *output[2:])
    return replace(ConvShape(*dimensions), element_size=element_size, dtype=op.cost.dtype)
