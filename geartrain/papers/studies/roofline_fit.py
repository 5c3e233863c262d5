"""Estimate step times on devices with measured peaks, using a roofline with two fitted constants.

    fitted     fraction of peak and launch overhead, on ResNet-50, V100, batch sizes 16 and 64
    predicted  everything else: other batches, other devices, with the same two constants

The same steps are also estimated kernel by kernel from the bundled profiles.

Source: Lin and others, 2024, arXiv 2404.12674: measured peaks of FLOP and memory, and measured steps, of the authors'
code (owensgroup/ml_perf_model). fp32.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache

from geartrain.common.errors import UnknownNameError
from geartrain.models.workloads import get_workload
from geartrain.papers.studies.root_finding import find_root
from geartrain.perf.cluster.device import Device
from geartrain.perf.compute.device_profile import ProfiledCompute, load_profile
from geartrain.perf.compute.models import Roofline, step_times

PEAK_FLOPS_AND_BANDWIDTH: Mapping[str, tuple[float, float]] = {
    "v100": (15.442e12, 817e9),
    "titan-xp": (10.769e12, 439e9),
    "p100": (9.344e12, 543e9),
}
"""Measured (FLOP/s, memory bytes/s) of each device."""

_CALIBRATION_GPU = "v100"
_MEASURED_STEP_TIMES = {16: 66.6e-3, 64: 214.5e-3}


def step_time(*, device: str, workload: str, batch: int) -> float:
    """Return the seconds per training step on one GPU, by a roofline model fitted to published ResNet-50 times."""
    if device not in PEAK_FLOPS_AND_BANDWIDTH:
        raise UnknownNameError("device with measured peaks", device, PEAK_FLOPS_AND_BANDWIDTH)
    efficiency, launch = fit_roofline()
    return _roofline_step_time(device, workload, batch, efficiency, launch)


def profiled_step_time(*, profile: str, workload: str, batch: int) -> float:
    """Return the seconds per training step on one GPU, from the kernel timing profile shipped with the package."""
    model = ProfiledCompute(load_profile(profile))
    return step_times(get_workload(workload), model.profile.device, batch, model).total


def _roofline_step_time(device: str, workload: str, batch: int, efficiency: float, launch: float) -> float:
    flops, memory_rate = PEAK_FLOPS_AND_BANDWIDTH[device]
    spec = Device(
        name=device,
        flops={"fp32": flops},
        memory=16 << 30,
        memory_bandwidth=memory_rate,
        launch_overhead=launch,
        source="measured, owensgroup/ml_perf_model",
    )
    return step_times(get_workload(workload), spec, batch, Roofline(efficiency)).total


@lru_cache
def fit_roofline() -> tuple[float, float]:
    """Fit a roofline model to the published ResNet-50 step times on a V100 at two batch sizes.

    Returns (achieved fraction of peak, seconds per kernel launch). Launch overhead adds the same to both step times, so
    their difference gives the fraction; one of them then gives the overhead.
    """
    (small, first), (large, second) = sorted(_MEASURED_STEP_TIMES.items())

    def residual(efficiency: float) -> float:
        difference = _reference_step_time(large, efficiency, 0.0) - _reference_step_time(small, efficiency, 0.0)
        return difference - (second - first)

    efficiency = find_root(residual, 0.05, 1.0, "efficiency")
    launches = _reference_step_time(small, efficiency, 1.0) - _reference_step_time(small, efficiency, 0.0)
    return efficiency, (first - _reference_step_time(small, efficiency, 0.0)) / launches


def _reference_step_time(batch: int, efficiency: float, launch: float) -> float:
    return _roofline_step_time(_CALIBRATION_GPU, "resnet50", batch, efficiency, launch)
