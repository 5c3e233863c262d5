"""Build the bundled device profiles from published measurements.

    python -m benchmarks.accuracy.device_profiles      writes geartrain/simulator/compute/profiles/*.json

    products         2 m n k / rate * (1 + e/m) (1 + e/n) (1 + e/k)      rate = SHARE * peak,  e = 2 rate / memory rate:
                                                                         arithmetic, and moving all three matrices
    convolutions     2 m n k / rate * (1 + HALF/m)                       m = samples * height * width
    other kernels    bytes / memory rate
    each of them     FIXED more; and HOST seconds of the host before it

SHARE and HALF are fitted on ResNet-50 on one V100, with 16 and 64 samples
(`geartrain reproduce universal-perf` checks them against other batches, devices and models). HOST is an
estimate from the share of a DLRM step on V100 that the authors found outside kernels.

Source: peaks, caches and steps measured by the code of Lin and others (2024, arXiv 2404.12674);
data sheets for what they did not measure.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from typing import get_args

from geartrain.simulator.cluster import load_device
from geartrain.simulator.compute.device_profile import BUILTIN_PROFILES_DIR, DeviceProfile, HostOverheads
from geartrain.simulator.compute.kernel_classes import COMPUTE_BOUND, KernelClass
from geartrain.simulator.compute.kernel_curves import KernelTimeCurve, MatmulTimeFit

SHARE = 0.658
HALF = 1000.0
HOST = 40e-6
LAUNCH = 4e-6
"""Host seconds of a kernel, and how many of them are the launch itself."""

KERNEL_OVERHEAD = 5e-6
"""Device seconds of a kernel, whatever its size."""

SIZES = (1.0, *(float(1 << power) for power in range(16, 31)))
"""Bytes at which a curve has points."""
KINDS = tuple(kind for kind in get_args(KernelClass) if kind not in COMPUTE_BOUND)
"""Kernels that wait for memory."""

THEIRS = "the code of Lin and others (arXiv 2404.12674)"


@dataclass(frozen=True, kw_only=True)
class Rates:
    """FLOP/s, bytes/s and, where known, the size of the last-level cache in bytes."""

    sheet: str
    peak: float
    memory_rate: float
    cache: int | None = None
    cache_rate: float | None = None


DEVICES = {
    "a100": Rates(sheet="a100-sxm4-40gb", peak=15.027e12, memory_rate=1391e9, cache=40 << 20, cache_rate=2271e9),
    "p100": Rates(sheet="p100-sxm2", peak=9.344e12, memory_rate=543e9),
    "v100": Rates(sheet="v100-sxm2-16gb", peak=15.442e12, memory_rate=817e9, cache=6 << 20, cache_rate=2847e9),
}


def make(name: str) -> DeviceProfile:
    """The profile of one of `DEVICES`."""
    measured = DEVICES[name]
    sheet = load_device(measured.sheet)
    rate = SHARE * measured.peak
    changed = {
        "flops": {**sheet.flops, "fp32": measured.peak},
        "memory_bandwidth": measured.memory_rate,
        "launch_overhead": KERNEL_OVERHEAD,
        "source": f"{sheet.source}; rates of fp32 and memory: measured by {THEIRS}",
    }
    even = 2 * rate / measured.memory_rate
    return DeviceProfile(
        name=name,
        host="Lin and others",
        date="2024",
        num_threads=1,
        source="peaks and steps that their code measured (arXiv 2404.12674), fp32 only",
        device=sheet.model_copy(update=changed),
        queued=True,
        curves=dict.fromkeys(
            KINDS, KernelTimeCurve(tuple((size, KERNEL_OVERHEAD + size / measured.memory_rate) for size in SIZES))
        ),
        fits={
            "product/fp32": MatmulTimeFit(rate, (even, even, even), KERNEL_OVERHEAD),
            "convolution/fp32": MatmulTimeFit(rate, (HALF, 0.0, 0.0), KERNEL_OVERHEAD),
            "attention/fp32": MatmulTimeFit(rate, (0.0, 0.0, 0.0), KERNEL_OVERHEAD),
        },
        overheads=HostOverheads(between=HOST - LAUNCH, before={}, after={}, inside={}, launch=LAUNCH),
        origins=_origins(name, measured),
        cache=measured.cache,
        cache_rate=measured.cache_rate,
    )


def _origins(name: str, measured: Rates) -> dict[str, str]:
    own = name == "v100"
    fitted = "measured: steps of ResNet-50 on V100, 16 and 64 samples, to which it was fitted"
    host = "measured: a step of DLRM on V100, 512 samples, to which it was fitted"
    found = {
        "device": "given: data sheet",
        "device.flops.fp32": f"measured: by {THEIRS}",
        "device.memory_bandwidth": f"measured: by {THEIRS}",
        "device.launch_overhead": f"default: what {THEIRS} adds to every kernel",
        "curves": "measured: the memory's rate; default: 5 us more for every kernel",
        "fits.convolution/fp32": fitted if own else f"default: the share of the peak and the extent of V100, {fitted}",
        "fits.product/fp32": "default: the share of the peak that convolutions reach, and moving the matrices",
        "fits.attention/fp32": "default: the share of the peak that convolutions reach",
        "overheads": host if own else f"default: the host of V100, {host}",
        "overheads.launch": f"measured: by {THEIRS}, without the profiler's own time",
    }
    if measured.cache is not None:
        found |= {"cache": "given: its size as recalled", "cache_rate": f"measured: by {THEIRS}"}
    return found


def to_json(profile: DeviceProfile) -> str:
    """Return the text that `load_profile` reads."""
    data = asdict(profile)
    data["device"] = profile.device.model_dump(mode="json")
    data["curves"] = {kind: curve.points for kind, curve in profile.curves.items()}
    return json.dumps(data, indent=1) + "\n"


def main() -> None:
    BUILTIN_PROFILES_DIR.mkdir(exist_ok=True)
    for name in DEVICES:
        (BUILTIN_PROFILES_DIR / f"{name}.json").write_text(to_json(make(name)), encoding="utf-8")
        print(BUILTIN_PROFILES_DIR / f"{name}.json")


if __name__ == "__main__":
    main()
