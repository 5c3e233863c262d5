"""GPU kernel times inside a framework's training loop, as opposed to microbenchmarks."""

from __future__ import annotations

import math
from dataclasses import dataclass, field
from functools import lru_cache

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.common.op_cost import OpCost
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.compute.async_launch import HostAndDeviceClocks, KernelLaunch
from geartrain.simulator.compute.kernel_classes import COMPUTE_BOUND, FUSED_OP_NAME, kernel_class
from geartrain.simulator.compute.models import ComputeModel, FittedCompute
from geartrain.simulator.graph.framework_profiles import FrameworkProfile, FrameworkTiming, load_framework

_FLASH1_SLOWDOWN = 2.0
"""Time of FlashAttention 1 relative to version 2 (Dao 2023, arXiv 2307.08691)."""

_FLASH2_SLOWDOWN_SINCE_HOPPER = 1.7
"""Time of FlashAttention 2 relative to kernels that use Hopper's instructions (Shah et al. 2024, arXiv 2407.08608)."""

_COMPILED_MEMORY_EFFICIENCY = 1.0
"""Kernels that `torch.compile` generates reach the bandwidth of the microbenchmarks, unlike eager ones.

Source: the logs of modded-nanogpt; see `benchmarks/accuracy/compiled_scripts.py` at commit e1201562.
"""

_BACKWARD_HOST_FRACTION = 0.5
"""Assumed host time of a kernel that autograd launches from C++, relative to one launched from a Python module."""

_MIN_HOPPER_BF16_FLOPS = 600e12


@dataclass(frozen=True)
class FrameworkComputeModel(ComputeModel):
    """Corrects microbenchmarked kernel times for a training framework's CPU overhead and sustained GPU efficiency.

    Args:
        kernel_times: Model of the device time of isolated kernels.
        timing, attention_kernel, synchronizes_microbatches: See `FrameworkProfile`.
    """

    kernel_times: ComputeModel
    timing: FrameworkTiming
    attention_kernel: str
    synchronizes_microbatches: bool
    _launch_cache: LRUCache[tuple[KernelLaunch, ...]] = field(
        default_factory=lambda: LRUCache(4096), repr=False, compare=False
    )
    _kernel_cache: LRUCache[dict[OpCost, float]] = field(
        default_factory=lambda: LRUCache(32), repr=False, compare=False
    )

    def __str__(self) -> str:
        return str(self.kernel_times)

    @property
    def is_async(self) -> bool:
        return True

    def seconds(self, op_cost: OpCost, device: Device) -> float:
        clocks = HostAndDeviceClocks()
        for launch in self.launches(op_cost, device):
            clocks.advance_by_kernel(launch)
        return clocks.device

    def launches(self, op_cost: OpCost, device: Device) -> tuple[KernelLaunch, ...]:
        # Identical layers share their tuple of kernels, whose identity is much cheaper to hash than its content.
        op_key = IdentityKey(op_cost.kernels) if op_cost.kernels else op_cost
        key = (op_key, op_cost.num_kernels, IdentityKey(device))
        return self._launch_cache.get_or_compute(key, lambda: self._kernel_launch_times(op_cost, device))

    def _kernel_launch_times(self, op_cost: OpCost, device: Device) -> tuple[KernelLaunch, ...]:
        host_time = self.timing.host_time
        # A host that never waits makes up in backward for what it loses in forward, so only the mean matters there.
        if self.synchronizes_microbatches and not op_cost.name.endswith("forward"):
            host_time *= _BACKWARD_HOST_FRACTION
        launches = []
        # Launches beyond the listed kernels stand for Python's work in fused ones; see `python_kernels`.
        if op_cost.kernels and op_cost.name.endswith(("forward", "backward", "recompute")):
            host_only = op_cost.num_kernels - len(op_cost.kernels)
            if host_only > 0:
                launches.append(KernelLaunch(host_time * host_only, 0.0))
        seconds_by_kernel = self._kernel_cache.get_or_compute(IdentityKey(device), dict) if op_cost.kernels else {}
        for kernel in op_cost.kernels or (op_cost,):
            seconds = seconds_by_kernel.get(kernel)
            if seconds is None:
                seconds = self._kernel_seconds(kernel, device)
                seconds_by_kernel[kernel] = seconds
            launches.append(KernelLaunch(host_time * kernel.num_kernels, seconds))
        return tuple(launches)

    def _kernel_seconds(self, kernel: OpCost, device: Device) -> float:
        isolated = self.kernel_times.seconds(kernel, device)
        efficiency = self._kernel_efficiency(kernel, device)
        if efficiency <= 1 or kernel_class(kernel.name) == "convolution":  # Winograd's method skips FLOPs
            return isolated / efficiency
        # A framework may beat the microbenchmarks, but not the data sheet.
        executed_flop = kernel.flop / 2 if kernel.causal else kernel.flop
        peak = next((rate for dtype, rate in device.flops.items() if dtype == kernel.dtype), math.inf)
        at_peak = max(executed_flop / peak, kernel.nbytes / device.memory_bandwidth)
        return max(isolated / efficiency, min(isolated, at_peak))

    def _kernel_efficiency(self, kernel: OpCost, device: Device) -> float:
        if kernel.name == FUSED_OP_NAME:
            return _COMPILED_MEMORY_EFFICIENCY
        kind = kernel_class(kernel.name)
        if kind not in COMPUTE_BOUND:
            return self.timing.memory_efficiency
        if kind != "attention":
            return self.timing.matmul_efficiency * (device.sustained_fraction or 1.0)
        efficiency = self.timing.attention_efficiency
        is_fastest = self.attention_kernel == "fastest" or "cudnn" in kernel.name
        if not is_fastest and device.flops.get("bf16", 0.0) >= _MIN_HOPPER_BF16_FLOPS:
            efficiency /= _FLASH2_SLOWDOWN_SINCE_HOPPER
        if self.attention_kernel == "flash1":
            efficiency /= _FLASH1_SLOWDOWN
        return efficiency


# Step times are cached per compute model object.
_shared_framework_compute = lru_cache(maxsize=64)(FrameworkComputeModel)
_NO_OVERHEAD = FrameworkTiming(collective_efficiency=1.0, overlap_slowdown=0.0, host_time=0.0)


def with_framework_timing(compute_model: ComputeModel, framework: FrameworkProfile, device: Device) -> ComputeModel:
    """Add a training framework's overheads to the built-in GPU kernel times, to which they were fitted.

    Other compute models, and devices without measured kernels, are left as the user has described them.
    """
    if not isinstance(compute_model, FittedCompute) or device.efficiency_profile is None:
        return compute_model
    return _shared_framework_compute(
        compute_model, framework.timing, framework.attention_kernel, framework.synchronizes_microbatches
    )


def with_eager_timing(compute_model: ComputeModel, cluster: Cluster) -> ComputeModel:
    """Add the overheads of eager PyTorch, which simulated strategies use, to operator time estimates."""
    return with_framework_timing(compute_model, load_framework("eager"), cluster.nodes[0].device)


def framework_comm_overheads(compute_model: ComputeModel | None) -> FrameworkTiming:
    """Return the training framework's communication overheads, or no overhead if `compute_model` has no framework."""
    if isinstance(compute_model, FrameworkComputeModel):
        return compute_model.timing
    return _NO_OVERHEAD
