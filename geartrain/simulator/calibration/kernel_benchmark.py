"""Profile a device by timing kernels at many shapes; a fifth of them is held out to test the fitted models.

    matmuls, convolutions      log-uniform shapes; fits a `MatmulTimeFit`
    all other classes          doubling sizes; fits a `KernelTimeCurve` per class
    overheads                  whole steps of a model whose kernels do almost no work, per operator

A CPU is measured with one thread.
"""

from __future__ import annotations

import datetime
import itertools
import math
import platform
import random
import statistics
import time
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any

import psutil
import torch
from torch import Tensor, nn

from geartrain.common.op_cost import OpCost
from geartrain.simulator.calibration.kernel_fit import (
    HoldoutError,
    MatmulTiming,
    fit_matmul,
    fit_time_vs_bytes,
    holdout_error,
)
from geartrain.simulator.calibration.measurement_budget import MeasurementBudget
from geartrain.simulator.calibration.op_timing import use_num_threads
from geartrain.simulator.calibration.stages import StageReporter
from geartrain.simulator.capture.op_cost import estimate_op_cost, record_op_costs
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.device_profile import DeviceProfile, HostOverheads
from geartrain.simulator.compute.kernel_classes import KernelClass
from geartrain.simulator.compute.kernel_curves import KernelTimeCurve, MatmulTimeFit

aten: Any = torch.ops.aten
_CACHE_REUSE_DISTANCE_BYTES = 8 << 20  # moved between two uses of an input; chosen
_MAX_INPUT_COPIES = 64
_WARMUP_CALLS = 2
_MIN_TIMED_CALLS = 3
_MIN_BYTES = 1 << 10
_MAX_BYTES = 1 << 26
_ROW_NUMEL = 256  # elements of a row that is normalised or summed; chosen
_NUM_MATMULS = 40
_NUM_CONVOLUTIONS = 15
_MAX_FLOP = 1 << 31
_CONV_KERNEL_SIZES = (1, 3, 5, 7)


@dataclass(frozen=True)
class KernelBenchmarkCase:
    """A kernel to benchmark: its category, the operator call and, for a matmul, (m, n, k, batch count)."""

    kind: KernelClass
    func: Any
    meta_args: Sequence[Any]
    cost: OpCost
    matmul_model_key: str = ""
    matmul_dims: tuple[float, float, float, float] = (0.0, 0.0, 0.0, 0.0)


def measure_device_profile(
    device: torch.device,
    budget: MeasurementBudget,
    *,
    name: str,
    stage: StageReporter,
) -> DeviceProfile:
    """Benchmark a local device and return its kernel profile.

    Args:
        device: CPU or accelerator to benchmark.
        budget: Measurement budget.
        name: Name of the profile.
        stage: Progress callback.
    """
    timer = _KernelTimer(device, budget)
    with stage("products and convolutions"):
        fits, errors = _fit_matmul_time_models(timer.time_kernels(_matmul_and_conv_cases(budget)))
    with stage("other kernels"):
        curves, curve_errors = _fit_time_curves(timer.time_kernels(_memory_bound_cases(budget)))
    with stage("host overheads"):
        overheads = _measure_overheads(timer, curves["elementwise"])
    origin = f"measured: {datetime.date.today().isoformat()}, torch {torch.__version__}, 1 thread"
    return DeviceProfile(
        name=name,
        host=f"{platform.machine()}, {platform.system()}",
        date=datetime.date.today().isoformat(),
        num_threads=1,
        source=f"isolated kernels by class, torch {torch.__version__}, 1 thread{timer.skipped_ops_note}",
        device=_device_spec_from_kernel_times(device, fits, curves, overheads),
        queued=device.type != "cpu",
        curves=curves,
        fits=fits,
        overheads=overheads,
        errors={**errors, **curve_errors},
        origins={key: origin for key in ("device", "curves", "fits", "overheads", "errors")},
    )


@dataclass(frozen=True)
class _KernelTimer:
    device: torch.device
    measurement_budget: MeasurementBudget
    failed_ops: set[str] = field(default_factory=set)

    @property
    def skipped_ops_note(self) -> str:
        """A note listing the operations that failed for some shape or dtype; empty if none did."""
        return f"; could not be run: {', '.join(sorted(self.failed_ops))}" if self.failed_ops else ""

    def time_kernels(self, samples: Sequence[KernelBenchmarkCase]) -> list[tuple[KernelBenchmarkCase, float]]:
        """Benchmark each kernel and return it with its median seconds, skipping those the device cannot run."""
        timed = []
        for sample in samples:
            try:
                timed.append((sample, self._time_kernel(sample)))
            except (RuntimeError, NotImplementedError):
                self.failed_ops.add(sample.cost.name)
        return timed

    def _time_kernel(self, sample: KernelBenchmarkCase) -> float:
        # Inputs and outputs rotate, because a kernel in a training step rarely finds them in the inner caches.
        num_copies = min(_MAX_INPUT_COPIES, 1 + int(_CACHE_REUSE_DISTANCE_BYTES / sample.cost.nbytes))
        inputs = itertools.cycle([_with_random_values(sample.meta_args, self.device) for _ in range(num_copies)])
        outputs = deque[Any](maxlen=num_copies)
        return self.median_seconds(lambda: outputs.append(sample.func(*next(inputs))))

    def median_seconds(self, call: Callable[[], object]) -> float:
        """Time `call` as often as the budget allows, after a warm-up."""
        budget = self.measurement_budget
        times: list[float] = []
        with use_num_threads(1):
            for _ in range(_WARMUP_CALLS + budget.max_repeats):
                begin = time.perf_counter()
                call()
                if self.device.type == "cuda":
                    torch.cuda.synchronize(self.device)
                times.append(time.perf_counter() - begin)
                if len(times) >= _WARMUP_CALLS + _MIN_TIMED_CALLS and sum(times) > budget.target_seconds / 4:
                    break
        return statistics.median(times[_WARMUP_CALLS:])


def _with_random_values(value: Any, device: torch.device) -> Any:
    """Replace the meta tensors in an operator's arguments with real ones."""
    if isinstance(value, list | tuple):
        return [_with_random_values(item, device) for item in value]
    if not isinstance(value, Tensor):
        return value
    if value.is_floating_point():
        return torch.empty_like(value, device=device).uniform_(0.5, 1.0)  # neither underflows nor overflows
    return torch.randint(len(value), value.shape, device=device)  # each case has as many indices as rows


def _measure_overheads(timer: _KernelTimer, elementwise: KernelTimeCurve) -> HostOverheads:
    """Return the time of Python, autograd and the dispatcher per operator, from steps of a tiny model."""
    model = nn.Sequential()
    for _ in range(10):
        model.extend([nn.Linear(16, 16), nn.ReLU(), nn.LayerNorm(16)])
    model.to(timer.device)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    inputs = torch.rand(4, 16, device=timer.device)

    def step() -> None:
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()

    seconds = timer.median_seconds(step) / len(record_op_costs(step))
    if timer.device.type == "cpu":
        # Host and kernel times add up there, and the kernels' times already include the call.
        _, smallest_kernel_seconds = elementwise.points[0]
        seconds = max(0.0, seconds - smallest_kernel_seconds)
    return HostOverheads(between=seconds, before={}, after={}, inside={}, launch=0.0)


def _fit_matmul_time_models(
    timed: Sequence[tuple[KernelBenchmarkCase, float]],
) -> tuple[dict[str, MatmulTimeFit], dict[KernelClass, HoldoutError]]:
    fits: dict[str, MatmulTimeFit] = {}
    held_out: dict[KernelClass, list[tuple[float, float]]] = {}
    for key in dict.fromkeys(sample.matmul_model_key for sample, _ in timed):
        rows = [(sample, seconds) for sample, seconds in timed if sample.matmul_model_key == key]
        fits[key] = fit_matmul([_to_matmul_timing(*row) for index, row in enumerate(rows) if index % 5 != 4])
        for matmul in (_to_matmul_timing(*row) for row in rows[4::5]):
            held_out.setdefault(rows[0][0].kind, []).append(
                (fits[key].seconds(matmul.m, matmul.n, matmul.k, matmul.batch_count), matmul.seconds)
            )
    return fits, {kind: holdout_error(pairs) for kind, pairs in held_out.items()}


def _to_matmul_timing(sample: KernelBenchmarkCase, seconds: float) -> MatmulTiming:
    """Convert a kernel's measured time to a data point for fitting the matmul time model.

    A backward kernel does the work of several matmuls, so its time is scaled down to the FLOPs of one.
    """
    m, n, k, count = sample.matmul_dims
    return MatmulTiming(m, n, k, count, seconds * 2 * m * n * k * count / sample.cost.flop)


def _fit_time_curves(
    timed: Sequence[tuple[KernelBenchmarkCase, float]],
) -> tuple[dict[KernelClass, KernelTimeCurve], dict[KernelClass, HoldoutError]]:
    curves: dict[KernelClass, KernelTimeCurve] = {}
    errors: dict[KernelClass, HoldoutError] = {}
    for kind in dict.fromkeys(sample.kind for sample, _ in timed):
        rows = [(sample.cost.nbytes, seconds) for sample, seconds in timed if sample.kind == kind]
        curves[kind] = fit_time_vs_bytes(row for index, row in enumerate(rows) if index % 5 != 4)
        errors[kind] = holdout_error((curves[kind].seconds(nbytes), seconds) for nbytes, seconds in rows[4::5])
    return curves, errors


def _device_spec_from_kernel_times(
    device: torch.device,
    fits: dict[str, MatmulTimeFit],
    curves: dict[KernelClass, KernelTimeCurve],
    overheads: HostOverheads,
) -> Device:
    """Build a `Device` description from kernel benchmarks.

    FLOP/s is the peak matmul rate, memory bandwidth is that of the largest tensor copy, and launch overhead is the host
    time per operator.
    """
    nbytes, seconds = curves["copy"].points[-1]
    properties = torch.cuda.get_device_properties(device) if device.type == "cuda" else None
    return Device(
        name=properties.name if properties else "cpu",
        flops={key.partition("/")[2]: fit.rate for key, fit in fits.items() if key.startswith("product/")},
        memory=properties.total_memory if properties else psutil.virtual_memory().total,
        memory_bandwidth=nbytes / seconds,
        launch_overhead=overheads.between + overheads.launch,
        source=f"isolated kernels by class, torch {torch.__version__}",
    )


# --- grids ---------------------------------------------------------------------------------------------------------


def _make_benchmark_case(
    kind: KernelClass, func: Any, *args: Any, fit: str = "", extents: Sequence[float] = ()
) -> KernelBenchmarkCase:
    """Describe the operator call `func(*args)` for benchmarking, taking shapes and FLOPs from meta tensors."""
    out = func(*args)
    work = estimate_op_cost(func, args, {}, out)
    m, n, k, count = extents or (0.0, 0.0, 0.0, 0.0)
    return KernelBenchmarkCase(kind, func, args, work, fit, (m, n, k, count))


def _meta_tensor(*shape: int, dtype: torch.dtype = torch.float32) -> Tensor:
    return torch.empty(shape, dtype=dtype, device="meta")


def _matmul_and_conv_cases(budget: MeasurementBudget) -> list[KernelBenchmarkCase]:
    rng = random.Random(0)

    def extent(low: int, high: int) -> int:
        return round(low * math.exp(rng.random() * math.log(high / low)))

    samples = []
    for index in range(_NUM_MATMULS // _shape_subsampling_factor(budget)):
        m = extent(8, 4096)
        n = extent(8, 4096)
        k = extent(8, 4096)
        m = max(1, min(m, _MAX_FLOP // (2 * n * k)))
        if index % 4 == 3:
            m = extent(16, 256)
            n = extent(16, 256)
            k = extent(16, 128)
            count = extent(4, 64)
            operands = (_meta_tensor(count, m, k), _meta_tensor(count, k, n))
            samples.append(
                _make_benchmark_case(
                    "product", aten.bmm.default, *operands, fit="product/fp32", extents=(m, n, k, count)
                )
            )
        else:
            operands = (_meta_tensor(m, k), _meta_tensor(k, n))
            samples.append(
                _make_benchmark_case("product", aten.mm.default, *operands, fit="product/fp32", extents=(m, n, k, 1))
            )
    for size in _CONV_KERNEL_SIZES:
        for _ in range(_NUM_CONVOLUTIONS // _shape_subsampling_factor(budget)):
            samples += _conv_cases(size, extent)
    return samples


def _conv_cases(size: int, extent: Callable[[int, int], int]) -> Iterator[KernelBenchmarkCase]:
    """Yield the forward and backward kernels of a convolution of random shape, for benchmarking."""
    images = extent(1, 32)
    in_channels = extent(4, 256)
    out_channels = extent(8, 256)
    image_size = extent(7, 64)
    images = max(1, min(images, _MAX_FLOP // (2 * in_channels * out_channels * image_size * image_size * size * size)))
    operands = (
        _meta_tensor(images, in_channels, image_size, image_size),
        _meta_tensor(out_channels, in_channels, size, size),
    )
    pads = [size // 2, size // 2]
    conv_args = ([1, 1], pads, [1, 1], False, [0, 0], 1)
    extents = (images * image_size * image_size, out_channels, in_channels * size * size, 1)
    func = aten.convolution.default
    fit = f"{size}x{size}/fp32"
    yield _make_benchmark_case(
        "convolution", func, *operands, None, *conv_args, fit=f"convolution{fit}", extents=extents
    )
    func = aten.convolution_backward.default
    gradient = _meta_tensor(images, out_channels, image_size, image_size)
    rest = (None, *conv_args, [True, True, False])
    yield _make_benchmark_case(
        "convolution", func, gradient, *operands, *rest, fit=f"convolution_backward{fit}", extents=extents
    )


def _shape_subsampling_factor(budget: MeasurementBudget) -> int:
    """Return the factor by which to reduce the number of benchmarked shapes when a quick calibration is requested."""
    return 1 if budget.max_repeats >= 20 else 2


def _memory_bound_cases(budget: MeasurementBudget) -> list[KernelBenchmarkCase]:
    """Return benchmark cases at doubling tensor sizes for all kernels but matmuls and convolutions.

    They are ordered so that the fifth that is held out for validation spans all sizes.
    """
    samples: list[KernelBenchmarkCase] = []
    size = _MIN_BYTES
    while size <= min(_MAX_BYTES, budget.max_message_bytes):
        samples += _memory_bound_cases_of_size(size)
        size *= 2 * _shape_subsampling_factor(budget)
    return samples


def _memory_bound_cases_of_size(size: int) -> Iterator[KernelBenchmarkCase]:
    """Yield one benchmark case per operator, shaped so that its largest tensor has `size` bytes."""
    numel = size // 4
    rows = max(1, numel // _ROW_NUMEL)
    flat = _meta_tensor(numel)
    table = _meta_tensor(rows, _ROW_NUMEL)
    scale = _meta_tensor(_ROW_NUMEL)
    yield _make_benchmark_case("elementwise", aten.relu.default, flat)
    yield _make_benchmark_case("elementwise", aten.add.Tensor, flat, flat)
    yield _make_benchmark_case("elementwise", aten.mul.Tensor, flat, flat)
    yield _make_benchmark_case("elementwise", aten.threshold_backward.default, flat, flat, 0)
    yield _make_benchmark_case("reduction", aten.sum.dim_IntList, table, [0], True)
    yield _make_benchmark_case("reduction", aten.sum.dim_IntList, table, [1], True)
    yield _make_benchmark_case("normalisation", aten.native_layer_norm.default, table, [_ROW_NUMEL], scale, scale, 1e-5)
    yield _make_benchmark_case("normalisation", aten._softmax.default, table, -1, False)
    yield _make_benchmark_case("normalisation", aten._log_softmax.default, table, 1, False)
    yield _make_benchmark_case("copy", aten.clone.default, flat)
    yield _make_benchmark_case("copy", aten.copy_.default, flat, flat)
    yield _make_benchmark_case("concatenation", aten.cat.default, [flat, flat])
    indices = _meta_tensor(rows, dtype=torch.int64)
    yield _make_benchmark_case("lookup", aten.embedding.default, table, indices)
    yield _make_benchmark_case("lookup", aten.index_select.default, table, 0, indices)
    yield _make_benchmark_case("scatter", aten.embedding_dense_backward.default, table, indices, rows, -1, False)
    yield _make_benchmark_case("update", aten.mul_.Tensor, flat, 0.9)
    yield _make_benchmark_case("update", aten.add_.Tensor, flat, flat)
    yield _make_benchmark_case("update", aten._foreach_addcdiv_.Scalar, [flat], [flat], [flat], -0.1)
    seq_len = max(8, min(256, numel // 64))
    heads = _meta_tensor(max(1, numel // (64 * seq_len)), 1, seq_len, 64)
    yield _make_benchmark_case(
        "attention", aten._scaled_dot_product_flash_attention_for_cpu.default, heads, heads, heads
    )
