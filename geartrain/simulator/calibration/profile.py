"""Implements `geartrain.profile_device`, which builds a device profile from benchmarks or a profiler trace."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from rich.table import Table

from geartrain.common.errors import ConfigurationError
from geartrain.common.options import Option
from geartrain.common.result import DisplayItem, Paragraph, Result, render_result_page
from geartrain.common.table_format import table_from_rows
from geartrain.common.units import format_bandwidth, format_flops, format_time
from geartrain.simulator.calibration.kernel_benchmark import measure_device_profile
from geartrain.simulator.calibration.measurement_budget import DEFAULT_BUDGET, QUICK_BUDGET
from geartrain.simulator.calibration.stages import stage_progress
from geartrain.simulator.calibration.trace_import import profile_from_trace
from geartrain.simulator.cluster.device import load_device
from geartrain.simulator.compute.device_profile import DeviceProfile
from geartrain.simulator.progress_display import ProgressOption

_NUM_KERNEL_STAGES = 3


@dataclass(frozen=True, repr=False)
class ProfileResult(Result):
    """A device profile with the errors of its fit. `save(folder)` writes `NAME.json`, for `compute="profile:FILE"`.

    Attributes:
        profile: The fitted kernel times and host overheads.
    """

    profile: DeviceProfile

    def display_items(self, details: bool = False) -> Iterator[DisplayItem]:
        """Yield the device's rates and the error of the fit. `details` adds the error of each class of kernels."""
        yield Paragraph("\n".join(_summary_lines(self.profile)))
        if details:
            yield _profile_accuracy_table(self.profile)

    def records(self) -> list[dict[str, Any]]:
        """Return one dictionary per class of kernels, with its errors on held-out kernels."""
        return [{"class": kind, **errors} for kind, errors in self.as_json()["errors"].items()]

    def as_json(self) -> dict[str, Any]:
        """Return what `geartrain calibrate --profile FILE --json` prints, in SI units."""
        profile = self.profile
        errors = {}
        for kind, (count, mean, worst) in profile.errors.items():
            errors[kind] = {"held_out": count, "mean": mean, "worst": worst}
        return {
            "name": profile.name,
            "device": profile.device.model_dump(mode="json"),
            "queued": profile.queued,
            "kernel_time_used": profile.kernel_time_used,
            "errors": errors,
            "origins": dict(profile.origins),
        }

    def files(self) -> Mapping[str, bytes]:
        return {f"{self.profile.name}.json": self.profile.to_json().encode()}

    def to_html(self) -> str:
        return render_result_page("Device profile", self.display_items(details=True))


def profile_device(
    *,
    trace: str | Path | None = None,
    device: str | None = None,
    quick: bool = False,
    name: str = "measured",
    progress: ProgressOption = None,
) -> ProfileResult:
    """Measure the kernels of this machine's device, or read them from a trace, and fit a profile to them.

    Args:
        trace: A trace of `torch.profiler` to read instead of measuring.
        device: With `trace`, the device that it was recorded on: a preset or a TOML file.
        quick: Measure fewer shapes and repeats.
        name: Name of the profile.
        progress: See `geartrain.compare`.

    Raises:
        ConfigurationError: If the options do not fit together, or the trace cannot be used.

    Example:
        >>> profile_device(name="here").save("profiles")  # doctest: +SKIP
    """
    if (trace is None) != (device is None):
        raise ConfigurationError(
            "{} and {} need each other: give the device that ran the trace, a preset like h100-sxm5 or a "
            "TOML file; it is used to estimate kernels that the trace does not have",
            Option("trace"),
            Option("device"),
        )
    if trace is None or device is None:
        return ProfileResult(_benchmark_device(quick, name, progress))
    if quick:
        raise ConfigurationError("{} has no effect with {}, which measures nothing", Option("quick"), Option("trace"))
    return ProfileResult(profile_from_trace(Path(trace), device=load_device(device), name=name))


def _benchmark_device(quick: bool, name: str, progress: ProgressOption) -> DeviceProfile:
    device = torch.device("cuda" if torch.cuda.is_available() else "cpu")
    budget = QUICK_BUDGET if quick else DEFAULT_BUDGET
    with stage_progress(progress, _NUM_KERNEL_STAGES) as stage:
        return measure_device_profile(device, budget, name=name, stage=stage)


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


def _profile_accuracy_table(profile: DeviceProfile) -> Table:
    table = table_from_rows(("class", "kernels held out", "mean error", "worst"))
    for kind, (count, mean, worst) in profile.errors.items():
        table.add_row(kind, str(count), f"{mean:.0%}", f"{worst:.0%}")
    return table
