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
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import Field

from geartrain.analysis.calibration.kernel_time_fitting import (
    HoldoutError,
    MatmulTiming,
    fit_matmul,
    fit_time_vs_bytes,
    holdout_error,
)
from geartrain.common.errors import ConfigurationError
from geartrain.common.input_files import read_json, validate_data
from geartrain.common.resource_limits import check_memory
from geartrain.common.torch_compat import is_composite_op
from geartrain.perf.cluster.device import Device
from geartrain.perf.compute.device_profile import DeviceProfile, HostOverheads
from geartrain.perf.compute.kernel_class import KernelClass, kernel_class
from geartrain.perf.compute.kernel_time_curves import KernelTimeCurve, MatmulTimeFit

_CPU_EVENT_OVERHEAD_US, _GPU_EVENT_OVERHEAD_US = 2.0, 4.0  # profiler overhead per event, given by the source
_MAX_GAP_BETWEEN_OPS_US = 200.0
_GPU_EVENT_CATEGORIES = {"kernel", "gpu_memcpy", "gpu_memset"}
_LAUNCH_EVENT_CATEGORIES = {"cuda_runtime", "cuda_driver"}
Microseconds = Annotated[float, Field(ge=0, le=1e18)]
"""A trace timestamp or duration in microseconds."""

MAX_TRACE_BYTES = 2**33
"""Maximum size of a trace file. Available memory is checked separately."""

_MIN_MATMULS_TO_FIT = 5  # needed for a fit
_ITEMSIZES = {"float": 4, "double": 8, "c10::Half": 2, "c10::BFloat16": 2, "long int": 8, "int": 4, "bool": 1}
_COMPUTE_DTYPES = {"double": "fp64", "c10::Half": "fp16", "c10::BFloat16": "bf16"}


@dataclass
class _TracedOp:
    """One operator call in a `torch.profiler` trace, with its kernel launches. Times are in microseconds."""

    op_name: str
    begin: float
    end: float
    input_shapes: Sequence[Sequence[int]]
    input_dtypes: Sequence[str]
    kernel_launches: list[tuple[float, float]] = field(default_factory=list)
    kernel_durations: list[float] = field(default_factory=list)

    @property
    def nbytes(self) -> float:
        """Total bytes of the inputs, plus the largest input again as an estimate of the output."""
        sizes = [
            math.prod(dims) * _ITEMSIZES.get(kind, 4)
            for dims, kind in zip(self.input_shapes, self.input_dtypes, strict=False)
            if kind in _ITEMSIZES and dims
        ]
        return float(sum(sizes) + max(sizes, default=0))

    def matmul_dims(self) -> tuple[float, float, float, float] | None:
        """Return (m, n, k, batch count) of a matmul, or None for other operations."""
        factors = [dims for dims in self.input_shapes if len(dims) >= 2][-2:]
        if self.op_name not in ("mm", "addmm", "bmm", "baddbmm") or len(factors) < 2 or not all(map(all, factors)):
            return None
        left, right = factors
        return left[-2], right[-1], left[-1], math.prod(left[:-2])

    @property
    def dtype(self) -> str:
        return next((_COMPUTE_DTYPES[kind] for kind in self.input_dtypes if kind in _COMPUTE_DTYPES), "fp32")


def profile_from_trace(path: Path, *, device: Device, name: str) -> DeviceProfile:
    """Build a profile from a trace that `torch.profiler` exported with `record_shapes=True`.

    Args:
        path: Chrome trace (JSON) of several steps, preferably excluding the first.
        device: The traced device. Its peak rates are used for kernels missing from the trace.
        name: Name of the profile.

    Raises:
        ConfigurationError: If the file is not such a trace or has no shapes.
    """
    events = _read_events(path)
    operations, starts = _extract_operations(events)
    _attach_kernel_launches(events, operations)
    queued = any(operation.kernel_durations for operation in operations)
    timed = [op for op in operations if op.nbytes and (op.kernel_durations or not queued)]
    if not timed:
        raise ConfigurationError(
            f"{str(path)!r} has no operations with shapes; take the trace with profile(..., record_shapes=True)"
        )
    fits, curves, errors = _fit_kernel_time_models(timed, queued)
    origin = f"measured: trace {path.name}, {len(timed)} operations"
    return DeviceProfile(
        name=name,
        host=device.name,
        date="",
        num_threads=0 if queued else 1,
        source=f"imported from a trace of torch.profiler, {path.name}",
        device=device,
        queued=queued,
        curves=curves,
        fits=fits,
        overheads=_estimate_overheads(operations, starts, queued),
        errors=errors,
        origins={"device": "given", **dict.fromkeys(("curves", "fits", "overheads", "errors"), origin)},
    )


@dataclass(frozen=True, slots=True)
class _ProfilerArgs:
    """The `args` of a profiler event: the id linking a launch to its GPU kernel, and input shapes and dtypes."""

    correlation: int | str | None = None
    dims: Annotated[tuple[list[int | list[Any]], ...], Field(alias="Input Dims")] = ()
    types: Annotated[tuple[str, ...], Field(alias="Input type")] = ()


@dataclass(frozen=True, slots=True)
class _ProfilerEvent:
    """The fields read from a Chrome trace event. Times are in microseconds."""

    ts: Microseconds
    name: str = ""
    cat: str = ""
    dur: Microseconds = 0.0
    tid: int | str | None = None
    args: _ProfilerArgs = _ProfilerArgs()


def _read_events(path: Path) -> list[_ProfilerEvent]:
    check_memory(10 * _file_size(path), f"reading {str(path)!r}", "take a trace of fewer steps")
    data = read_json(path, "trace of torch.profiler", ConfigurationError, max_bytes=MAX_TRACE_BYTES)
    events = data.get("traceEvents") if isinstance(data, dict) else data
    if not isinstance(events, list):
        raise ConfigurationError(
            f"{str(path)!r} is not a trace of torch.profiler: it has no traceEvents; write one with export_chrome_trace"
        )
    source, description = repr(str(path)), "trace of torch.profiler"
    return [
        validate_data(_ProfilerEvent, event, source, description, ConfigurationError, key=f"traceEvents[{index}]")
        for index, event in enumerate(events)
        if not isinstance(event, dict) or event.get("ph") == "X"
    ]


def _file_size(path: Path) -> int:
    return path.stat().st_size if path.is_file() else 0


@cache
def _classify_aten_op(base: str) -> str:
    """Classify an ATen operator as "own" (primitive), "composed" (composite) or "view"."""
    packet: Any = getattr(torch.ops.aten, base, None)
    if not hasattr(packet, "overloads"):
        return "own"
    funcs = [getattr(packet, overload) for overload in packet.overloads()]
    if funcs[0].is_view:
        return "view"
    return "composed" if is_composite_op(funcs[0].name()) else "own"


def _extract_operations(events: Iterable[_ProfilerEvent]) -> tuple[list[_TracedOp], dict[Any, list[float]]]:
    """Extract the outermost non-composite ATen operator calls from profiler events.

    Returns the calls, sorted by thread and time, and the start times of all CPU operator events by thread.
    """
    operations: list[_TracedOp] = []
    starts: dict[Any, list[float]] = defaultdict(list)
    ends: dict[Any, float] = {}
    rows = [event for event in events if event.cat == "cpu_op"]
    for event in sorted(rows, key=lambda item: (str(item.tid), item.ts, -item.dur)):
        thread, begin = event.tid, event.ts
        starts[thread].append(begin)
        namespace, _, base = event.name.partition("::")
        if namespace != "aten" or begin < ends.get(thread, -math.inf) or _classify_aten_op(base) == "composed":
            continue
        ends[thread] = begin + event.dur
        if _classify_aten_op(base) == "own":
            dims = [_tensor_shape(item) for item in event.args.dims]
            operations.append(_TracedOp(base, begin, ends[thread], dims, event.args.types))
    return operations, starts


def _tensor_shape(dims: Sequence[Any]) -> Sequence[int]:
    """Return `dims` if it is the shape of one tensor, or an empty shape, as for a list of tensors."""
    return dims if all(isinstance(size, int) and size >= 0 for size in dims) and math.prod(dims) < 2**63 else []


def _attach_kernel_launches(events: Iterable[_ProfilerEvent], operations: Sequence[_TracedOp]) -> None:
    """Add to each traced operator the CUDA launches that it made and the durations of their kernels."""
    ordered = sorted(operations, key=lambda op: op.begin)
    begins = [op.begin for op in ordered]
    owners: dict[Any, _TracedOp] = {}
    for event in events:
        starts_kernel = "Launch" in event.name or event.name.startswith("cudaMemcpy")
        if event.cat in _LAUNCH_EVENT_CATEGORIES and starts_kernel:
            index = bisect.bisect_right(begins, event.ts) - 1
            if index >= 0 and event.ts <= ordered[index].end:
                ordered[index].kernel_launches.append((event.ts, event.ts + event.dur))
                owners[event.args.correlation] = ordered[index]
    for event in events:
        owner = owners.get(event.args.correlation) if event.cat in _GPU_EVENT_CATEGORIES else None
        if owner is not None:
            owner.kernel_durations.append(event.dur)


# --- kernel times ---


def _fit_kernel_time_models(
    timed: Sequence[_TracedOp], queued: bool
) -> tuple[dict[str, MatmulTimeFit], dict[KernelClass, KernelTimeCurve], dict[KernelClass, HoldoutError]]:
    points: dict[KernelClass, list[tuple[float, float]]] = defaultdict(list)
    matmuls: dict[str, list[MatmulTiming]] = defaultdict(list)
    for op in timed:
        seconds = 1e-6 * (sum(op.kernel_durations) if queued else max(0.1, op.end - op.begin - _CPU_EVENT_OVERHEAD_US))
        if seconds <= 0:  # below the trace's clock resolution
            continue
        extents = op.matmul_dims()
        if extents is None:
            points[kernel_class(f"aten.{op.op_name}.default")].append((op.nbytes, seconds))
        else:
            matmuls[f"product/{op.dtype}"].append(MatmulTiming(*extents, seconds))
            points["product"].append((op.nbytes, seconds))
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
        errors["product"] = holdout_error(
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


def _estimate_overheads(
    operations: Sequence[_TracedOp], starts: Mapping[Any, list[float]], queued: bool
) -> HostOverheads:
    all_starts = sorted(begin for times in starts.values() for begin in times)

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
    for op in operations if queued else ():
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
