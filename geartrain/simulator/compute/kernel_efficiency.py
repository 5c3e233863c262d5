"""Formulas for the time of matmul and attention kernels, with coefficients fitted to GPU microbenchmarks.

Coefficients are relative to a device's data sheet, so they carry over to related devices and follow edits of the peak
rates. `benchmarks/accuracy/fit_devices.py` fits them and writes `kernel_efficiency.json`.

Source of the measurements: NVIDIA's ai-dynamo/aiconfigurator; see NOTICE.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from pydantic import TypeAdapter

from geartrain.simulator.compute.matmul_dims import MatmulDims

KERNEL_EFFICIENCY_FILE = Path(__file__).with_suffix(".json")
MEASURED_HEAD_DIM = 128
_QUERIES_PER_THREAD_BLOCK = 128

_SOFTMAX_COST_IN_HEAD_DIMS = 48
"""Makes heads of 64 about 21 % less efficient than heads of 128, between FlashAttention-2 and -3 (not fitted)."""


@dataclass(frozen=True, slots=True)
class PeakDeviceThroughput:
    """A device's data sheet for one dtype: FLOP/s, memory bytes/s and the number of multiprocessors."""

    flops: float
    memory_bandwidth: float
    multiprocessors: int


@dataclass(frozen=True, kw_only=True)
class MatmulEfficiency:
    """Fitted coefficients for the time of a matmul in one dtype.

    Attributes:
        latency: Seconds of the smallest matmul.
        flops_fraction, bandwidth_fraction: Fractions of the peak FLOP/s and memory bandwidth that large matmuls reach.
        idle_outputs: Output elements per multiprocessor that are lost to the partly filled last wave of tiles.
        split_k: Inner dimension beyond which splitting it over idle multiprocessors limits that loss.
        overlap: Order of the norm that combines compute and memory time: 1 adds them, infinity takes the larger.
    """

    latency: float
    flops_fraction: float
    bandwidth_fraction: float
    idle_outputs: float
    split_k: float
    overlap: float

    def seconds(self, dims: MatmulDims, flop: float, nbytes: float, peak: PeakDeviceThroughput) -> float:
        """Return the time of a matmul that performs `flop` operations and moves `nbytes` bytes."""
        unsplit_k = dims.k * self.split_k / (dims.k + self.split_k)
        idle_flop = 2 * self.idle_outputs * peak.multiprocessors * unsplit_k
        compute = (flop + idle_flop) / (peak.flops * self.flops_fraction)
        memory = nbytes / (peak.memory_bandwidth * self.bandwidth_fraction)
        return self.latency + _smooth_max(compute, memory, self.overlap)


@dataclass(frozen=True, kw_only=True)
class AttentionEfficiency:
    """Fitted coefficients for the time of fused attention, in which each thread block handles 128 queries of a head.

    Attributes:
        latency: Seconds of the smallest call.
        flops_fraction: Fraction of the peak FLOP/s that long sequences reach, without counting masked scores.
        bandwidth_fraction: Fraction of the peak memory bandwidth that short sequences reach.
        setup_keys: Fixed cost of a thread block, as an equivalent number of keys.
        idle_blocks: Thread blocks per multiprocessor that are lost to uneven load.
    """

    latency: float
    flops_fraction: float
    bandwidth_fraction: float
    setup_keys: float
    idle_blocks: float

    def seconds(self, dims: MatmulDims, flop: float, nbytes: float, peak: PeakDeviceThroughput, causal: bool) -> float:
        """Return the time of an attention kernel, given the dimensions of its query-key matmul.

        `flop` includes masked scores. A causal kernel skips half of them, also under load-balanced context parallelism.
        """
        key_factor = (0.5 if causal else 1.0) + self.setup_keys / dims.n
        blocks = dims.count * -(-dims.m // _QUERIES_PER_THREAD_BLOCK)
        padded_queries = (blocks + self.idle_blocks * peak.multiprocessors) * _QUERIES_PER_THREAD_BLOCK
        query_factor = padded_queries / (dims.count * dims.m)
        compute = flop * key_factor * query_factor * _head_dim_slowdown(dims.k) / (peak.flops * self.flops_fraction)
        memory = nbytes / (peak.memory_bandwidth * self.bandwidth_fraction)
        return self.latency + _smooth_max(compute, memory, 2.0)


@dataclass(frozen=True, kw_only=True)
class KernelEfficiency:
    """The fitted kernel performance of one measured GPU.

    Attributes:
        device_name: `Device.name` of that GPU.
        latency: Device seconds of a kernel that does almost nothing.
        bandwidth_fraction: Fraction of the peak memory bandwidth that memory-bound kernels reach.
        matmul: Coefficients for "bf16" and, where the GPU has it, "fp8". They exclude quantizing the operands.
        attention: Coefficients of fused attention.
    """

    device_name: str
    latency: float
    bandwidth_fraction: float
    matmul: Mapping[str, MatmulEfficiency]
    attention: AttentionEfficiency

    def matmul_efficiency_for_dtype(self, dtype: str) -> MatmulEfficiency:
        """Return the matmul coefficients of the nearest measured dtype: fp8 for 8 bits or fewer, otherwise bf16."""
        use_fp8 = dtype in ("fp8", "mxfp8", "nvfp4", "int8") and "fp8" in self.matmul
        return self.matmul["fp8" if use_fp8 else "bf16"]


@cache
def load_kernel_efficiencies() -> Mapping[str, KernelEfficiency]:
    """Return the fitted kernel performance of each measured GPU, by the name of its device preset."""
    return TypeAdapter(dict[str, KernelEfficiency]).validate_json(KERNEL_EFFICIENCY_FILE.read_bytes())


def _smooth_max(first: float, second: float, order: float) -> float:
    norm: float = (first**order + second**order) ** (1 / order)
    return norm


def _head_dim_slowdown(head_dim: int) -> float:
    """Return attention's time per FLOP relative to `head_dim=128`. The softmax cost does not depend on `head_dim`."""
    padded = -(-head_dim // 32) * 32
    measured_cost = 1 + _SOFTMAX_COST_IN_HEAD_DIMS / MEASURED_HEAD_DIM
    return max(1.0, (padded + _SOFTMAX_COST_IN_HEAD_DIMS) / head_dim / measured_cost)
