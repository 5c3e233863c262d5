"""Benchmark a device: FLOP/s by dtype, memory bandwidth and launch overhead.

    launch overhead    time of a one-element operation, minus its memory traffic
    memory bandwidth   2 S / (copy of S bytes - copy of one element)     S read and S written
    compute rate       2 n^3 / (n x n matmul - launch)                   n grows until the matmul takes long enough
    reduction rate     S / (adding two tensors of S bytes)

Ranks are measured one at a time, because ranks on one node would compete for cores. The fastest repeat is used.
"""

from __future__ import annotations

import statistics
from collections.abc import Callable
from dataclasses import dataclass, replace

import torch
import torch.distributed as dist

from geartrain.core.context import Context
from geartrain.simulator.calibration.measurement_budget import MeasurementBudget, MiB, synchronize_rank_device
from geartrain.simulator.cluster.fields import DataType

_DTYPES: dict[DataType, torch.dtype] = {
    "fp64": torch.float64,
    "fp32": torch.float32,
    "bf16": torch.bfloat16,
    "fp16": torch.float16,
}
MEASURED_DTYPES: tuple[DataType, ...] = tuple(_DTYPES)
_BANDWIDTH_TEST_BYTES = 64 * MiB  # larger than the caches; chosen
_KERNEL_LAUNCHES_PER_TIMING = 100  # launches that are timed together; chosen
_MIN_LAUNCH_OVERHEAD_FRACTION = 1e-3  # smaller launch overheads are rounded to zero; chosen
_MIN_MATMUL_SECONDS = 0.02  # chosen


@dataclass(frozen=True)
class DeviceThroughput:
    """Measured throughput of one rank's device.

    Attributes:
        name: Device name.
        memory_bytes: Capacity in bytes; 0 for a CPU, whose share of host memory is unknown here.
        threads: Number of intra-op threads; 0 on an accelerator.
        flops: FLOP per second by data type.
        memory_bandwidth, reduction_rate: bytes per second.
        launch_overhead: seconds.
        relative_timing_noise: Median copy time divided by the minimum, minus 1.
    """

    name: str
    memory_bytes: int
    threads: int
    flops: dict[DataType, float]
    memory_bandwidth: float
    reduction_rate: float
    launch_overhead: float
    relative_timing_noise: float


@dataclass(frozen=True)
class DeviceBenchmark:
    """Callable that benchmarks each rank's device in turn, while the other ranks wait."""

    measurement_budget: MeasurementBudget
    dtypes: tuple[DataType, ...] = MEASURED_DTYPES

    def __call__(self, ctx: Context) -> DeviceThroughput | None:
        rates = None
        for active_rank in range(ctx.num_workers):
            if active_rank == ctx.rank:
                rates = self._measure_throughput(ctx)
            if ctx.num_workers > 1:
                dist.barrier(group=ctx.workers)
        return rates

    def _measure_throughput(self, ctx: Context) -> DeviceThroughput:
        tiny_dst, tiny_src = (torch.zeros(1, device=ctx.device) for _ in range(2))
        large, source = (torch.zeros(_BANDWIDTH_TEST_BYTES // 4, device=ctx.device) for _ in range(2))
        tiny = min(self._time_repeats(ctx, lambda: tiny_dst.copy_(tiny_src), _KERNEL_LAUNCHES_PER_TIMING))
        copy_times = self._time_repeats(ctx, lambda: large.copy_(source))
        memory_rate = (2 * _BANDWIDTH_TEST_BYTES - 8) / (min(copy_times) - tiny)
        launch = tiny - 8 / memory_rate
        if launch < _MIN_LAUNCH_OVERHEAD_FRACTION * tiny:
            launch = 0.0
        rates = DeviceThroughput(
            name="cpu",
            memory_bytes=0,
            threads=torch.get_num_threads(),
            flops={name: self._measure_flops(ctx, _DTYPES[name], launch) for name in self.dtypes if name in _DTYPES},
            memory_bandwidth=memory_rate,
            reduction_rate=_BANDWIDTH_TEST_BYTES / min(self._time_repeats(ctx, lambda: large.add_(source))),
            launch_overhead=launch,
            relative_timing_noise=statistics.median(copy_times) / min(copy_times) - 1,
        )
        return self._add_cuda_properties(ctx, rates, launch) if ctx.device.type == "cuda" else rates

    def _add_cuda_properties(self, ctx: Context, rates: DeviceThroughput, launch: float) -> DeviceThroughput:
        properties = torch.cuda.get_device_properties(ctx.device)
        old_precision = torch.get_float32_matmul_precision()
        torch.set_float32_matmul_precision("high")
        try:
            tf32 = self._measure_flops(ctx, torch.float32, launch)
        finally:
            torch.set_float32_matmul_precision(old_precision)
        flops = {**rates.flops, "tf32": tf32}
        return replace(rates, name=properties.name, memory_bytes=properties.total_memory, threads=0, flops=flops)

    def _measure_flops(self, ctx: Context, dtype: torch.dtype, launch: float) -> float:
        rows = self.measurement_budget.max_matmul_size if self.measurement_budget.is_deterministic else 256
        while True:
            left, right = (torch.ones(rows, rows, dtype=dtype, device=ctx.device) for _ in range(2))
            times = self._time_repeats(ctx, lambda left=left, right=right: torch.mm(left, right))  # type: ignore[misc]
            if rows >= self.measurement_budget.max_matmul_size or min(times) >= _MIN_MATMUL_SECONDS:
                return float(2 * rows**3 / (min(times) - launch))
            rows *= 2

    def _time_repeats(self, ctx: Context, operation: Callable[[], object], num_calls: int = 1) -> list[float]:
        """Return the seconds per call of `operation`, one value per repeat."""
        if not self.measurement_budget.is_deterministic:
            operation()
        first = self._time_once(ctx, operation, num_calls)
        remaining = (
            self.measurement_budget.repeats_for_duration(first * num_calls, self.measurement_budget.max_repeats) - 1
        )
        return [first, *(self._time_once(ctx, operation, num_calls) for _ in range(remaining))]

    def _time_once(self, ctx: Context, operation: Callable[[], object], num_calls: int) -> float:
        synchronize_rank_device(ctx)
        begin = ctx.clock.now()
        for _ in range(num_calls):
            operation()
        synchronize_rank_device(ctx)
        return (ctx.clock.now() - begin) / num_calls
