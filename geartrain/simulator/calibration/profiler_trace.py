"""Reads a `torch.profiler` trace, plain or gzipped, into operator calls with their GPU kernels."""

from __future__ import annotations

import bisect
import gzip
import io
import math
import zlib
from collections import defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Annotated, Any

import torch
from pydantic import AliasChoices, Field

from geartrain.common.errors import ConfigurationError
from geartrain.common.input_files import parse_json, read_bytes, validate_data
from geartrain.common.resource_limits import check_memory
from geartrain.common.torch_compat import is_composite_op

Microseconds = Annotated[float, Field(ge=0, le=1e18)]
"""A trace timestamp or duration in microseconds."""

MAX_TRACE_BYTES = 2**33
"""Maximum size of a trace file. Available memory is checked separately."""

_FILE_DESCRIPTION = "trace of torch.profiler"
_PARSED_BYTES_PER_FILE_BYTE = 10
# The capitalized categories are those of older PyTorch releases.
_OP_EVENT_CATEGORIES = {"cpu_op", "Operator"}
_GPU_EVENT_CATEGORIES = {"kernel", "gpu_memcpy", "gpu_memset", "Kernel", "Memcpy", "Memset"}
_LAUNCH_EVENT_CATEGORIES = {"cuda_runtime", "cuda_driver", "Runtime"}
_TRANSFER_KERNEL_NAMES = ("nccl", "rccl", "HtoD", "DtoH", "PtoP", "HostToDevice", "DeviceToHost")
_FLASH_ATTN_OPS = ("flash_attn::_flash_attn_forward", "flash_attn::_flash_attn_backward")
COMPILED_KERNEL_PREFIXES = ("triton_poi_", "triton_red_", "triton_per_")
"""Name prefixes of the pointwise and reduction kernels that `torch.compile` generates."""


@dataclass
class ProfiledOp:
    """One operator call in a `torch.profiler` trace, with its kernel launches. Times are in microseconds."""

    op_name: str
    thread: int | str | None
    begin: float
    end: float
    input_shapes: Sequence[Sequence[int]]
    input_dtypes: Sequence[str]
    kernel_launches: list[tuple[float, float]] = field(default_factory=list)
    kernel_durations: list[float] = field(default_factory=list)


@dataclass(frozen=True)
class ProfilerTrace:
    """The contents of a `torch.profiler` trace. Times are in microseconds.

    Attributes:
        operations: Outermost primitive ATen operators and compiled kernels, sorted by thread and time.
        op_event_starts: Sorted start times of all operator events, including nested ones.
        kernel_time: Total duration of the GPU kernels, without collectives and copies between devices or to the host.
        gpu_names: The GPUs of the machine, if the trace names them.
    """

    operations: Sequence[ProfiledOp]
    op_event_starts: Sequence[float]
    kernel_time: float
    gpu_names: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class _ProfilerArgs:
    """The `args` of a profiler event: the id linking a launch to its GPU kernel, and input shapes and dtypes."""

    correlation: int | str | None = None
    dims: Annotated[
        tuple[list[int | list[Any]], ...], Field(validation_alias=AliasChoices("Input Dims", "Input dims"))
    ] = ()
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


def read_profiler_trace(path: Path) -> ProfilerTrace:
    """Read a Chrome trace written by `torch.profiler`. Raises `ConfigurationError` if the file is not one."""
    source = repr(str(path))
    data = parse_json(_read_trace_text(path), source, _FILE_DESCRIPTION, ConfigurationError)
    data = data if isinstance(data, dict) else {"traceEvents": data}
    if not isinstance(data.get("traceEvents"), list):
        raise ConfigurationError(
            f"{source} is not a {_FILE_DESCRIPTION}: it has no traceEvents; write one with export_chrome_trace"
        )
    events = [
        validate_data(_ProfilerEvent, event, source, _FILE_DESCRIPTION, ConfigurationError, key=f"traceEvents[{index}]")
        for index, event in enumerate(data["traceEvents"])
        if not isinstance(event, dict) or event.get("ph") == "X"
    ]
    op_events = [event for event in events if event.cat in _OP_EVENT_CATEGORIES]
    kernels = [event for event in events if _is_compute_kernel(event)]
    operations = _extract_operations(op_events)
    _attach_kernels_to_ops(operations, [event for event in events if event.cat in _LAUNCH_EVENT_CATEGORIES], kernels)
    return ProfilerTrace(
        operations=operations,
        op_event_starts=sorted(event.ts for event in op_events),
        kernel_time=sum(kernel.dur for kernel in kernels),
        gpu_names=_gpu_names(data.get("deviceProperties")),
    )


def _read_trace_text(path: Path) -> str:
    """Return the text of a trace file, decompressed if necessary, after checking that it can be parsed in memory."""

    def check_size(nbytes: int) -> None:
        check_memory(_PARSED_BYTES_PER_FILE_BYTE * nbytes, f"reading {str(path)!r}", "record a trace of fewer steps")

    check_size(path.stat().st_size if path.is_file() else 0)
    content = read_bytes(path, _FILE_DESCRIPTION, ConfigurationError, MAX_TRACE_BYTES)
    if not content.startswith(b"\x1f\x8b"):
        return content.decode(errors="replace")
    decompressed = bytearray()
    try:
        with gzip.open(io.BytesIO(content)) as file:
            while chunk := file.read(1 << 24):
                decompressed += chunk
                check_size(len(decompressed))
    except (OSError, EOFError, zlib.error) as error:
        raise ConfigurationError(f"cannot decompress {str(path)!r}: {error}; export the trace again") from error
    return decompressed.decode(errors="replace")


def _gpu_names(device_properties: Any) -> tuple[str, ...]:
    gpus = device_properties if isinstance(device_properties, list) else []
    return tuple(sorted({str(gpu["name"]) for gpu in gpus if isinstance(gpu, dict) and gpu.get("name")}))


def _is_compute_kernel(event: _ProfilerEvent) -> bool:
    return event.cat in _GPU_EVENT_CATEGORIES and not any(name in event.name for name in _TRANSFER_KERNEL_NAMES)


@cache
def _is_primitive_op(event_name: str) -> bool:
    """Return whether an event is a compiled kernel, flash-attn, or an ATen operator but no view or wrapper.

    Operators that may return a view, such as `to` and `reshape`, call a primitive operator when they copy.
    """
    namespace, _, base = event_name.partition("::")
    if namespace != "aten":
        return event_name in _FLASH_ATTN_OPS or event_name.startswith(COMPILED_KERNEL_PREFIXES)
    packet: Any = getattr(torch.ops.aten, base, None)
    if not hasattr(packet, "overloads"):
        return True
    overload = getattr(packet, packet.overloads()[0])
    return not (overload.is_view or is_composite_op(overload.name()))


def _extract_operations(op_events: Iterable[_ProfilerEvent]) -> list[ProfiledOp]:
    """Return the outermost primitive operator calls among profiler events, sorted by thread and time."""
    operations: list[ProfiledOp] = []
    for event in sorted(op_events, key=lambda item: (str(item.tid), item.ts, -item.dur)):
        is_nested = operations and operations[-1].thread == event.tid and event.ts < operations[-1].end
        if not is_nested and _is_primitive_op(event.name):
            name = event.name.removeprefix("aten::")
            shapes = [_argument_shape(dims) for dims in event.args.dims]
            if name in _FLASH_ATTN_OPS:  # its tensors are (batch, sequence, heads, head_dim)
                name = "flash_attention_" + name.rpartition("_")[2]
                shapes = [[shape[dim] for dim in (0, 2, 1, 3)] if len(shape) == 4 else shape for shape in shapes]
            operations.append(ProfiledOp(name, event.tid, event.ts, event.ts + event.dur, shapes, event.args.types))
    return operations


def _argument_shape(dims: Sequence[Any]) -> Sequence[int]:
    """Return the shape of a tensor argument, `[total elements]` for a list of tensors, and `[]` for anything else."""
    if dims and all(isinstance(shape, list) and _is_shape(shape) for shape in dims):
        return [sum(map(math.prod, dims))]
    return dims if _is_shape(dims) else []


def _is_shape(dims: Sequence[Any]) -> bool:
    return all(isinstance(size, int) and size >= 0 for size in dims) and math.prod(dims) < 2**63


def _attach_kernels_to_ops(
    operations: Sequence[ProfiledOp], launches: Iterable[_ProfilerEvent], kernels: Iterable[_ProfilerEvent]
) -> None:
    """Add to each operator call the kernel launches that it made and the durations of their kernels."""
    durations: dict[Any, list[float]] = defaultdict(list)
    for kernel in kernels:
        durations[kernel.args.correlation].append(kernel.dur)
    all_ops = sorted(operations, key=lambda op: op.begin)
    ops_by_thread: dict[Any, list[ProfiledOp]] = defaultdict(list)
    for op in all_ops:
        ops_by_thread[op.thread].append(op)
    for launch in sorted(launches, key=lambda event: event.ts):
        candidates = ops_by_thread.get(launch.tid, all_ops)  # some releases number the threads of launches differently
        index = bisect.bisect_right(candidates, launch.ts, key=lambda op: op.begin) - 1
        if index >= 0 and launch.ts <= candidates[index].end and launch.args.correlation in durations:
            candidates[index].kernel_launches.append((launch.ts, launch.ts + launch.dur))
            candidates[index].kernel_durations += durations.pop(launch.args.correlation)
