"""Implements `geartrain calibrate --profile`: builds a device profile from benchmarks or a profiler trace."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from geartrain.cli.output import print_json, print_notes, print_text, stderr_progress, stdout_console, try_write
from geartrain.common.errors import ConfigurationError
from geartrain.common.output_files import check_output_files, write_files_atomically
from geartrain.common.units import format_bandwidth, format_flops, format_time
from geartrain.perf.cluster.device import load_device
from geartrain.perf.trace.table_format import print_table

if TYPE_CHECKING:
    from rich.table import Table as TextTable

    from geartrain.perf.compute.device_profile import DeviceProfile

_NUM_PROGRESS_STAGES = 3
DEFAULT_BATCH_SIZE = 32


@dataclass(frozen=True, kw_only=True)
class ProfileOptions:
    """The command-line options of `geartrain calibrate --profile`.

    Attributes:
        out: The profile file to write.
        trace, device: A `torch.profiler` trace to import, and the device it ran on. If None, this machine is measured.
        task, batch: A task whose ops are also measured at their exact shapes, and its local batch size.
        conflicting_flags: Flags that were given but do not apply to `--profile`.
        overwrite: Replace an existing file.
        quick: Use fewer shapes and repeats.
    """

    out: Path
    trace: Path | None
    device: str | None
    task: str | None
    batch: int | None
    conflicting_flags: tuple[str, ...]
    overwrite: bool
    quick: bool


def make_device_profile(options: ProfileOptions, as_json: bool, details: bool) -> int:
    """Measure or import a device profile, write and print it, and return the exit code."""
    _validate_options(options)
    profile = _import_trace(options) if options.trace else _benchmark_device(options)
    write_ok = try_write(lambda: write_files_atomically({options.out: profile.to_json().encode()}))
    if as_json:
        print_json(_to_json(profile))
    else:
        print_text("\n".join(_summary_lines(profile)))
        if details:
            print_table(stdout_console(), _profile_accuracy_table(profile))
    if write_ok:
        print_notes(f"profile: {options.out} (--compute profile:{options.out})")
    return 0 if write_ok else 1


def _validate_options(options: ProfileOptions) -> None:
    if options.conflicting_flags:
        raise ConfigurationError(
            "--profile measures the kernels of one device, not the network; "
            f"leave out {', '.join(options.conflicting_flags)}"
        )
    if options.out.suffix != ".json":
        raise ConfigurationError(f"--profile {options.out}: a profile's name ends in .json")
    if (options.trace is None) != (options.device is None):
        raise ConfigurationError(
            "--trace and --device need each other: give the device that ran the trace, a preset like h100-sxm5 or a "
            "TOML file; it is used to estimate kernels that the trace does not have"
        )
    if options.task is None and options.batch is not None:
        raise ConfigurationError("--batch says how many samples of a task are taken at once; give --task, too")
    if options.task is not None and options.trace is not None:
        raise ConfigurationError("--task measures operations on this machine, --trace reads what ran; give one of them")
    check_output_files([options.out], options.overwrite)


def _import_trace(options: ProfileOptions) -> DeviceProfile:
    from geartrain.calibration.trace_import import profile_from_trace

    assert options.trace is not None and options.device is not None, "checked before"
    return profile_from_trace(options.trace, device=load_device(options.device), name=options.out.stem)


def _benchmark_device(options: ProfileOptions) -> DeviceProfile:
    import torch

    from geartrain.calibration.budget import DEFAULT_BUDGET, QUICK_BUDGET
    from geartrain.calibration.kernel_benchmark import measure_device_profile
    from geartrain.calibration.op_benchmark import measure_task_ops
    from geartrain.models.tasks.registry import get_task

    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    task = get_task(options.task) if options.task else None
    with stderr_progress(_NUM_PROGRESS_STAGES + (task is not None)) as bar:

        @contextmanager
        def stage(label: str) -> Iterator[None]:
            bar.start(label)
            yield
            bar.done(label)

        profile = measure_device_profile(
            device, QUICK_BUDGET if options.quick else DEFAULT_BUDGET, name=options.out.stem, stage=stage
        )
        if task is None:
            return profile
        with stage(f"operations of {task.name}"):
            rounds = 1 if options.quick else 3
            return replace(profile, table=measure_task_ops(task, options.batch or DEFAULT_BATCH_SIZE, device, rounds))


def _summary_lines(profile: DeviceProfile) -> Iterator[str]:
    device = profile.device
    overheads = profile.overheads
    flops = ", ".join(f"{name} {format_flops(rate)}" for name, rate in device.flops.items())
    yield f"{device.name}: {flops}; memory {format_bandwidth(device.memory_bandwidth, 'B')}"
    execution_mode = "host and device in parallel" if profile.queued else "host and device in sequence"
    host_overhead = overheads.between + overheads.before.get("default", 0.0) + overheads.launch
    yield f"{execution_mode}; host overhead {format_time(host_overhead)} per operator"
    if means := [mean for _, mean, _ in profile.errors.values()]:
        yield f"mean error on held-out kernels: {min(means):.0%} to {max(means):.0%}, depending on their class"
    if profile.kernel_time_used is not None:
        yield f"used {profile.kernel_time_used:.0%} of the trace's kernel time, not counting communication"
        if profile.kernel_time_used < 0.99:
            yield "the rest belongs to custom operators, CUDA graphs or operators without shapes"


def _profile_accuracy_table(profile: DeviceProfile) -> TextTable:
    from rich.table import Table as TextTable

    table = TextTable()
    for index, column in enumerate(("class", "kernels held out", "mean error", "worst")):
        table.add_column(column, justify="left" if index == 0 else "right")
    for kind, (count, mean, worst) in profile.errors.items():
        table.add_row(kind, str(count), f"{mean:.0%}", f"{worst:.0%}")
    return table


def _to_json(profile: DeviceProfile) -> dict[str, Any]:
    """Return a summary of the profile as JSON-serializable data in SI units."""
    return {
        "name": profile.name,
        "device": profile.device.model_dump(mode="json"),
        "queued": profile.queued,
        "kernel_time_used": profile.kernel_time_used,
        "errors": {
            kind: {"held_out": count, "mean": mean, "worst": worst}
            for kind, (count, mean, worst) in profile.errors.items()
        },
        "origins": dict(profile.origins),
    }
