"""Estimate the time and workspace of convolution algorithms from FLOPs and memory traffic.

    gemm          2 N K C R S P Q operations, no workspace (implicit: nothing is unrolled in memory)
    winograd      F(4x4, 3x3), stride 1: 36 multiplications per tile of 16 outputs instead of 144;
                  workspace: 36 elements per tile and input or output channel, and per filter
    fft           full images, stride 1: 8 operations per complex multiplication, 5/2 F log2 F per transform;
                  workspace: complex half-spectra of inputs, filters and outputs

The times assume a device that reaches its roofline. Real library kernels have to be measured.

Source: Zou and others, 2017, arXiv 1709.06622, step 1 (the programme over algorithms); Lavin and Gray, 2015, arXiv
1509.09308 (Winograd); the counts are derived.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from geartrain.common.op_cost import OpCost
from geartrain.papers.shared.knapsack import PerLayerKnapsackSolver
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.models import ComputeModel
from geartrain.simulator.workload.spec import Kernel, Workload

_CONV_OP_NAME = "aten.convolution.default"
_INPUT_TILE = 6
_OUTPUT_TILE = 4
_FILTER_SIZE = 3
"""Side lengths of the input tile, output tile and filter of Winograd F(4x4, 3x3)."""

_MEMORY_LEVELS = 2**14  # workspaces of one model differ in size by orders of magnitude


@dataclass(frozen=True)
class ConvAlgorithm:
    """One way to compute a convolution, with its seconds and the bytes of its workspace."""

    name: str
    seconds: float
    memory: int


@dataclass(frozen=True)
class AlgorithmSelection:
    """An algorithm for each convolution of a model, in order."""

    choices: tuple[ConvAlgorithm, ...]

    @property
    def seconds(self) -> float:
        """The time of all convolutions."""
        return sum(choice.seconds for choice in self.choices)

    @property
    def memory(self) -> int:
        """The bytes of all workspaces."""
        return sum(choice.memory for choice in self.choices)


@dataclass(frozen=True)
class ConvShape:
    """Shape of a forward convolution: `(N, C, H, W)` with K filters of R x S gives `(N, K, P, Q)`.

    Attributes:
        samples, channels, height, width: N, C, H and W.
        filters, filter_height, filter_width: K, R and S.
        out_height, out_width: P and Q.
        element_size: Bytes per element.
        dtype: Compute dtype.
    """

    samples: int
    channels: int
    height: int
    width: int
    filters: int
    filter_height: int
    filter_width: int
    out_height: int
    out_width: int
    element_size: int = 4
    dtype: str = "fp32"

    @property
    def has_unit_stride(self) -> bool:
        """Whether the stride is 1, inferred from the input and output sizes."""
        return self.out_height > self.height // 2 and self.out_width > self.width // 2


def iter_convolutions(workload: Workload, samples: int) -> Iterator[ConvShape]:
    """Yield the ungrouped 2D convolutions among a workload's recorded forward kernels."""
    for layer in workload.layers:
        for kernel in layer.forward_kernels:
            if kernel.op == _CONV_OP_NAME and len(kernel.shapes[0]) == 4:
                conv = _conv_shape(kernel, samples, workload.element_size)
                if conv is not None:
                    yield from [conv] * kernel.count


def _conv_shape(kernel: Kernel, samples: int, element_size: int) -> ConvShape | None:
    shapes = [[fixed + samples * per_sample for fixed, per_sample in shape] for shape in kernel.shapes]
    _, channels, height, width = shapes[0]
    weights = shapes[1]
    out_height, out_width = shapes[-1][-2:]
    if weights[1] != channels:  # grouped convolution
        return None
    return ConvShape(
        samples=samples,
        channels=channels,
        height=height,
        width=width,
        filters=weights[0],
        filter_height=weights[2],
        filter_width=weights[3],
        out_height=out_height,
        out_width=out_width,
        element_size=element_size,
        dtype=kernel.dtype,
    )


def applicable_algorithms(conv: ConvShape, device: Device, compute_model: ComputeModel) -> list[ConvAlgorithm]:
    """Return the time and workspace of each algorithm (GEMM, Winograd, FFT) that can compute `conv`.

    The first needs no workspace.
    """
    return [
        ConvAlgorithm(cost.name, compute_model.seconds(cost, device), workspace)
        for cost, workspace in algorithm_costs(conv)
    ]


def select_algorithms(layers: Sequence[Sequence[ConvAlgorithm]], budget: int) -> AlgorithmSelection:
    """Choose the fastest algorithms whose workspaces together take at most `budget` bytes.

    Args:
        layers: The `applicable_algorithms` of each convolution.
        budget: Free bytes. If there are none, no convolution gets a workspace.
    """
    seconds = []
    memory = []
    for algorithms in layers:
        seconds.append([algorithm.seconds for algorithm in algorithms])
        memory.append([algorithm.memory for algorithm in algorithms])
    solver = PerLayerKnapsackSolver(seconds, memory, max_budget=budget, max_levels=_MEMORY_LEVELS)
    # The solver rounds memory, so its fastest solutions may exceed the budget.
    for index in reversed(range(len(solver.budgets))):
        options = solver.best_option_per_layer(index)
        choices = tuple(algorithms[option] for algorithms, option in zip(layers, options, strict=True))
        selection = AlgorithmSelection(choices)
        if selection.memory <= budget:
            return selection
    return AlgorithmSelection(tuple(algorithms[0] for algorithms in layers))


def algorithm_costs(conv: ConvShape) -> list[tuple[OpCost, int]]:
    """Return the FLOPs and memory traffic of each algorithm that can compute `conv`, with its workspace in bytes."""
    algorithms = [_gemm_cost(conv)]
    if conv.has_unit_stride and conv.filter_height == conv.filter_width == _FILTER_SIZE:
        algorithms.append(_winograd_cost(conv))
    if conv.has_unit_stride and conv.filter_height * conv.filter_width > 1:
        algorithms.append(_fft_cost(conv))
    return [(_op_cost(name, conv, flop, workspace), workspace) for name, flop, workspace in algorithms]


def _op_cost(name: str, conv: ConvShape, flop: float, workspace: int) -> OpCost:
    """Return a convolution's FLOPs and memory traffic: its tensors once, and its workspace written and read."""
    numel = (
        conv.samples * conv.channels * conv.height * conv.width
        + conv.filters * conv.channels * conv.filter_height * conv.filter_width
        + conv.samples * conv.filters * conv.out_height * conv.out_width
    )
    return OpCost(name, flop=flop, nbytes=numel * conv.element_size + 2 * workspace, dtype=conv.dtype)


def _gemm_cost(conv: ConvShape) -> tuple[str, float, int]:
    num_outputs = conv.samples * conv.filters * conv.out_height * conv.out_width
    return "gemm", 2.0 * num_outputs * conv.channels * conv.filter_height * conv.filter_width, 0


def _winograd_cost(conv: ConvShape) -> tuple[str, float, int]:
    tiles = conv.samples * math.ceil(conv.out_height / _OUTPUT_TILE) * math.ceil(conv.out_width / _OUTPUT_TILE)
    multiply_flop = 2.0 * _INPUT_TILE**2 * tiles * conv.channels * conv.filters
    numel = tiles * (conv.channels + conv.filters) + conv.channels * conv.filters
    return "winograd", multiply_flop, _INPUT_TILE**2 * numel * conv.element_size


def _fft_cost(conv: ConvShape) -> tuple[str, float, int]:
    height = conv.height + conv.filter_height - 1
    width = conv.width + conv.filter_width - 1
    spectrum = height * (width // 2 + 1)
    pairs = conv.samples * conv.channels + conv.samples * conv.filters + conv.channels * conv.filters
    transforms = pairs * 2.5 * height * width * math.log2(height * width)
    multiply_flop = 8.0 * spectrum * conv.samples * conv.channels * conv.filters
    return "fft", transforms + multiply_flop, 2 * pairs * spectrum * conv.element_size
