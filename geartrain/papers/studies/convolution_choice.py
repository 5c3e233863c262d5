"""Reproduce how batch size limits the choice of convolution algorithms under a memory budget.

    budget for X samples = memory - X * activations per sample - 3 * parameters      (with gradients and momentum)

A larger batch leaves less workspace for the fast algorithms. The planner's integer program selects them.

Source: Zou and others, 2017, arXiv 1709.06622, step 1, recalled. The device, half a K80, is chosen, and its 12 GiB, 2.8
TFLOP/s and 240 GB/s are recalled.
"""

from __future__ import annotations

from functools import lru_cache

from geartrain.common.errors import ConfigurationError
from geartrain.models.workloads import get_workload
from geartrain.perf.cluster.device import Device
from geartrain.perf.compute.models import DEFAULT_COMPUTE
from geartrain.planning.conv_algorithms import (
    AlgorithmSelection,
    applicable_algorithms,
    iter_convolutions,
    select_algorithms,
)

K80_DEVICE = Device(name="K80/2", flops={"fp32": 2.8e12}, memory=12 << 30, memory_bandwidth=240e9, source="recalled")
_PARAM_SIZED_BUFFERS_IN_MEMORY = 3


def workspace_budget(*, workload: str, samples: int) -> int:
    """Return the GPU bytes left for convolution workspaces at batch size `samples`; negative if it does not fit."""
    spec = get_workload(workload)
    activation_bytes = samples * sum(layer.activation for layer in spec.layers)
    return K80_DEVICE.memory - round(activation_bytes) - _PARAM_SIZED_BUFFERS_IN_MEMORY * spec.gradient_bytes


@lru_cache
def best_algorithms(workload: str, samples: int) -> AlgorithmSelection:
    """Return the fastest forward algorithm for each convolution such that all workspaces fit in GPU memory."""
    free_bytes = workspace_budget(workload=workload, samples=samples)
    layers = [
        applicable_algorithms(conv, K80_DEVICE, DEFAULT_COMPUTE)
        for conv in iter_convolutions(get_workload(workload), samples)
    ]
    if free_bytes < 0:
        raise ConfigurationError(
            f"{samples} samples of {workload} need {-free_bytes} bytes more than {K80_DEVICE.name} has"
        )
    return select_algorithms(layers, free_bytes)


def conv_time_without_workspace(*, workload: str, samples: int) -> float:
    """Return the total forward seconds of a model's convolutions with algorithms that need no scratch memory."""
    layers = iter_convolutions(get_workload(workload), samples)
    return sum(applicable_algorithms(conv, K80_DEVICE, DEFAULT_COMPUTE)[0].seconds for conv in layers)


def num_convs_using_workspace(*, workload: str, samples: int) -> float:
    """Return how many of a model's convolutions get a fast algorithm that needs scratch memory (Winograd, FFT)."""
    return float(sum(choice.memory > 0 for choice in best_algorithms(workload, samples).choices))


def fast_convolution_count_ratio(*, workload: str, samples: int, base: int) -> float:
    """Return how many convolutions use Winograd or FFT at batch size `samples`, divided by that number at `base`."""
    return num_convs_using_workspace(workload=workload, samples=samples) / num_convs_using_workspace(
        workload=workload, samples=base
    )


def fft_workspace_ratio(*, workload: str, samples: int, layer: int) -> float:
    """Return the ratio of a convolution's FFT workspace to its output size.

    Args:
        layer: Zero-based index of the convolution, which must have stride 1.
    """
    conv = [*iter_convolutions(get_workload(workload), samples)][layer]
    output_bytes = samples * conv.filters * conv.out_height * conv.out_width * conv.element_size
    workspaces = [
        choice.memory for choice in applicable_algorithms(conv, K80_DEVICE, DEFAULT_COMPUTE) if choice.name == "fft"
    ]
    if not workspaces:
        raise ConfigurationError(
            f"convolution {layer} of {workload} is strided, which the FFT algorithm does not support"
        )
    return workspaces[0] / output_bytes


def throughput_ratio(*, workload: str, samples: int, base: int) -> float:
    """Return the forward convolution throughput at batch size `samples` relative to `base`."""
    return samples / best_algorithms(workload, samples).seconds / (base / best_algorithms(workload, base).seconds)
