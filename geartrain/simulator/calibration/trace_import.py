"""Build a device profile, with kernel times and host overheads, from a `torch.profiler` trace.

    operations    outermost non-composite operations ("aten::addmm", not "aten::linear"), excluding views
    kernels       those launched inside an operation; in a CPU trace, the operation itself
    between  T1   from an operation's end to the next one's start, ignoring gaps of 200 us or more
    before   T2   from its start to its first launch;   after  T3   from its last launch to its end
    launch   T4   a launch;                             inside T5   from one launch in it to the next

Means exclude values more than 1.5 interquartile ranges outside the quartiles. Profiler overhead is subtracted: 2 us per
event within an interval, and 2 + 4 us per launch.

Source: Lin et al. (2024, arXiv 2404.12674), with the overheads of the authors' code. Differs from it: operations are
those that `OpCost` names, so time spent in wrappers counts as T1.
"""

from __future__ import annotations

import bisect
import itertools
import math
import statistics
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.simulator.calibration.kernel_fit import (
    HoldoutError,
    MatmulTiming,
    fit_matmul,
    fit_time_vs_bytes,
    holdout_error,
)
from geartrain.simulator.calibration.profiler_trace import COMPILED_KERNEL_PREFIXES, ProfiledOp, read_profiler_trace
from geartrain.simulator.cluster.device import Device, find_device_preset
from geartrain.simulator.compute.device_profile import DeviceProfile, HostOverheads
from geartrain.simulator.compute.kernel_classes import KernelClass, kernel_class
from geartrain.simulator.compute.kernel_curves import KernelTimeCurve, MatmulTimeFit
from geartrain.simulator.compute.matmul_dims import equivalent_matmul_dims

# profiler overhead per event, given by the source
_CPU_EVENT_OVERHEAD_US = 2.0
_GPU_EVENT_OVERHEAD_US = 4.0
_MAX_GAP_BETWEEN_OPS_US = 200.0
_MIN_MATMULS_TO_FIT = 5  # needed for a fit
_ITEMSIZES = {
    **dict.fromkeys(("double", "long int", "long", "c10::complex<float>"), 8),
    **dict.fromkeys(("float", "int", "TensorList"), 4),  # traces omit the dtype of a list; optimizers use fp32
    **dict.fromkeys(("c10::Half", "c10::BFloat16", "short int", "short"), 2),
    **dict.fromkeys(("bool", "unsigned char", "signed char", "c10::Float8_e4m3fn", "c10::Float8_e5m2"), 1),
}
_COMPUTE_DTYPES = {
    "double": "fp64",
    "c10::Half": "fp16",
    "c10::BFloat16": "bf16",
    "c10::Float8_e4m3fn": "fp8",
    "c10::Float8_e5m2": "fp8",
}


def profile_from_trace(path: Path, *, device: Device, name: str) -> DeviceProfile:
    """Build a profile from a trace that `torch.profiler` exported with `record_shapes=True`.

    Args:
        path: Chrome trace (.json or .json.gz) of several steps, preferably excluding the first.
        device: The traced device. The default compute model is used for kernels missing from the trace.
        name: Name of the profile.

    Raises:
        ConfigurationError: If the file is not such a trace, has no shapes, or was recorded on another GPU.
    """
    trace = read_profiler_trace(path)
    queued = any(op.kernel_durations for op in trace.operations)
    if trace.kernel_time:
        _check_traced_gpu(trace.gpu_names, device, path)
    timed = [
        op for op in trace.operations if _estimate_op_bytes_moved(op) and (op.kernel_durations or not trace.kernel_time)
    ]
    if not timed:
        raise ConfigurationError(
            f"{str(path)!r} has no operations with shapes; record the trace with profile(..., record_shapes=True)"
        )
    fits, curves, errors = _fit_kernel_time_models(timed, queued)
    origin = f"measured: trace {path.name}, {len(timed)} operations"
    return DeviceProfile(
        name=name,
        host=", ".join(trace.gpu_names) or device.name,
        date="",
        num_threads=0 if queued else 1,
        source=f"imported from a trace of torch.profiler, {path.name}",
        device=device,
        queued=queued,
        curves=curves,
        fits=fits,
        overheads=_estimate_overheads(trace.operations, trace.op_event_starts, queued),
        errors=errors,
        kernel_time_used=sum(sum(op.kernel_durations) for op in timed) / trace.kernel_time
        if trace.kernel_time
        else None,
        origins={"device": "given", **dict.fromkeys(("curves", "fits", "overheads", "errors"), origin)},
    )


def _check_traced_gpu(gpu_names: Sequence[str], device: Device, path: Path) -> None:
    """Raise `ConfigurationError` if a trace names known GPUs, and `device` is another known GPU."""
    traced = [find_device_preset(name) for name in gpu_names]
    given = find_device_preset(device.name)
    if given and traced and all(traced) and given not in traced:
        raise ConfigurationError(
            "{!r} was recorded on {}, not on {}; give {}",
            str(path),
            ", ".join(gpu_names),
            device.name,
            Option("device", traced[0]),
        )


# --- kernel times ---


def _estimate_op_bytes_moved(op: ProfiledOp) -> float:
    """Estimate the bytes that an operator call moves. Traces omit outputs, so the largest input stands in for them."""
    arguments = zip(op.input_shapes, op.input_dtypes, strict=False)
    sizes = [math.prod(shape) * _ITEMSIZES[dtype] for shape, dtype in arguments if dtype in _ITEMSIZES and shape]
    if op.op_name == "embedding" and len(sizes) == 2 and sizes[0] and op.input_shapes[0]:
        return 2.0 * math.prod(op.input_shapes[1]) * sizes[0] / max(1, op.input_shapes[0][0])
    output_is_argument = op.op_name in ("copy_", "fill_", "zero_") or op.op_name.startswith(COMPILED_KERNEL_PREFIXES)
    if output_is_argument or _op_kernel_class(op) == "reduction":
        return float(sum(sizes))
    return float(sum(sizes) + max(sizes, default=0))


def _op_kernel_class(op: ProfiledOp) -> KernelClass:
    return "elementwise" if op.op_name.startswith(COMPILED_KERNEL_PREFIXES) else kernel_class(op.op_name)


def _equivalent_matmul_timing(op: ProfiledOp, seconds: float) -> MatmulTiming | None:
    """Return the dimensions and time of a matmul, or of one of the matmuls in fused attention; otherwise None."""
    kind = _op_kernel_class(op)
    shapes = tuple(tuple(shape) or (1,) for shape in op.input_shapes)
    if kind not in ("product", "attention") or "grouped" in op.op_name:
        return None
    dims = equivalent_matmul_dims((op.op_name, shapes, ()))
    if dims is None:
        return None
    if kind == "attention":
        seconds /= 5 if "backward" in op.op_name else 2
    return MatmulTiming(dims.m, dims.n, dims.k, dims.count, seconds)


def _fit_kernel_time_models(
    timed: Sequence[ProfiledOp], queued: bool
) -> tuple[dict[str, MatmulTimeFit], dict[KernelClass, KernelTimeCurve], dict[KernelClass, HoldoutError]]:
    points: dict[KernelClass, list[tuple[float, float]]] = defaultdict(list)
    matmuls: dict[str, list[MatmulTiming]] = defaultdict(list)
    for op in timed:
        seconds = 1e-6 * (sum(op.kernel_durations) if queued else max(0.1, op.end - op.begin - _CPU_EVENT_OVERHEAD_US))
        if seconds <= 0:  # below the trace's clock resolution
            continue
        points[_op_kernel_class(op)].append((_estimate_op_bytes_moved(op), seconds))
        if timing := _equivalent_matmul_timing(op, seconds):
            dtype = next((_COMPUTE_DTYPES[name] for name in op.input_dtypes if name in _COMPUTE_DTYPES), "fp32")
            matmuls[f"{_op_kernel_class(op)}/{dtype}"].append(timing)
    fits = {
        key: fit_matmul(_without_held_out_timings(rows))
        for key, rows in matmuls.items()
        if len(rows) >= _MIN_MATMULS_TO_FIT
    }
    curves = {kind: fit_time_vs_bytes(_without_held_out_timings(rows)) for kind, rows in points.items()}
    errors = {
        kind: holdout_error((curves[kind].seconds(nbytes), seconds) for nbytes, seconds in rows[4::5])
        for kind, rows in points.items()
        if len(curves[kind].points) > 1
    }
    for key, fit in fits.items():
        errors["attention" if key.startswith("attention") else "product"] = holdout_error(
            (fit.seconds(p.m, p.n, p.k, p.batch_count), p.seconds) for p in matmuls[key][4::5]
        )
    return fits, curves, errors


def _without_held_out_timings(rows: Sequence[Any]) -> list[Any]:
    return [row for index, row in enumerate(rows) if index % 5 != 4]


# --- host overheads ---


def mean_without_outliers(values: Iterable[float]) -> float:
    """Return the mean without outliers (1.5 IQR beyond the quartiles), clamping negatives to zero."""
    clamped = sorted(max(0.0, value) for value in values)
    if len(clamped) < 4:
        return statistics.fmean(clamped) if clamped else 0.0
    first, _, third = statistics.quantiles(clamped, n=4, method="inclusive")
    margin = 1.5 * (third - first)
    return statistics.fmean(value for value in clamped if first - margin <= value <= third + margin)


def _estimate_overheads(operations: Sequence[ProfiledOp], all_starts: Sequence[float], queued: bool) -> HostOverheads:
    def corrected_duration(begin: float, end: float) -> float:
        """Return an interval's length minus the profiler overhead of the events that start in it."""
        inside = bisect.bisect_left(all_starts, end) - bisect.bisect_right(all_starts, begin)
        return end - begin - _CPU_EVENT_OVERHEAD_US * inside

    gaps = [corrected_duration(op.end, other.begin) for op, other in itertools.pairwise(operations)]
    between = mean_without_outliers(gap for gap in gaps if 0 <= gap < _MAX_GAP_BETWEEN_OPS_US)
    before: dict[str, list[float]] = defaultdict(list)
    after: dict[str, list[float]] = defaultdict(list)
    inside: dict[str, list[float]] = defaultdict(list)
    launches: list[float] = []
    launching_ops = operations if queued else ()  # on a CPU, an operator's time is that of its kernel
    for op in launching_ops:
        if not op.kernel_launches:
            inside[op.op_name].append(corrected_duration(op.begin, op.end))
            continue
        before[op.op_name].append(corrected_duration(op.begin, op.kernel_launches[0][0]))
        after[op.op_name].append(corrected_duration(op.kernel_launches[-1][1], op.end))
        pairs = itertools.pairwise(op.kernel_launches)
        inside[op.op_name] += [corrected_duration(last[1], following[0]) for last, following in pairs]
        launches += [end - begin - _CPU_EVENT_OVERHEAD_US - _GPU_EVENT_OVERHEAD_US for begin, end in op.kernel_launches]
    return HostOverheads(
        between=between * 1e-6,
        before=_mean_seconds_by_op(before),
        after=_mean_seconds_by_op(after),
        inside=_mean_seconds_by_op(inside),
        launch=mean_without_outliers(launches) * 1e-6,
    )


def _mean_seconds_by_op(values: Mapping[str, Sequence[float]]) -> dict[str, float]:
    """Average microsecond timings per ATen operator, in seconds; the key "default" has the overall mean."""
    means = {base: mean_without_outliers(times) * 1e-6 for base, times in values.items() if times}
    everything = [value for times in values.values() for value in times]
    named = {
        f"aten.{base}.{overload}": seconds for base, seconds in means.items() for overload in _aten_overload_names(base)
    }
    return {"default": mean_without_outliers(everything) * 1e-6, **named} if everything else {}


def _aten_overload_names(base: str) -> list[str]:
    packet = getattr(torch.ops.aten, base, None)
    return (
        [name for name in packet.overloads() if "out" not in name]
        if packet and hasattr(packet, "overloads")
        else ["default"]
    )
