"""The description of a compute device, and loading it from a preset or file."""

import re
from collections.abc import Mapping
from functools import cache
from pathlib import Path
from typing import Annotated

from pydantic import (
    AfterValidator,
    Field,
)

from geartrain.common.errors import ClusterError, UnknownNameError
from geartrain.common.input_files import read_text
from geartrain.common.units import format_memory
from geartrain.simulator.cluster.desktop_gpus import DesktopGpu, desktop_gpus
from geartrain.simulator.cluster.fields import (
    DataType,
    DurationSeconds,
    Flops,
    FrozenSpec,
    MeasuredGpu,
    MemoryBandwidth,
    NonEmptyStr,
    PositiveCount,
    SizeInBytes,
    Watts,
    validate_not_empty,
)
from geartrain.simulator.cluster.parsing import is_path, parse_toml_as, preset_files

_GPU_ALIASES: Mapping[str, tuple[str, ...]] = {
    "a100-pcie-80gb": ("a100-pcie", "A100 80GB PCIe"),
    "a100-sxm4-40gb": ("a100-40gb", "a100-sxm-40gb"),
    "a100-sxm4-80gb": ("a100", "a100-80gb", "a100-sxm", "a100-sxm4", "a100-sxm-80gb"),
    "a800-sxm4-80gb": ("a800", "a800-80gb", "a800-sxm", "a800-sxm4"),
    "b200-sxm": ("b200",),
    "b300": ("b300-sxm", "B300 SXM6 AC"),
    "h100-96gb-500w": ("h100-96gb",),
    "h100-sxm5": ("h100", "h100-sxm", "h100-80gb", "h100-sxm5-80gb", "H100 80GB HBM3"),
    "h20": ("h20-96gb",),
    "h200-sxm5": ("h200", "h200-sxm"),
    "h800-sxm5": ("h800", "h800-80gb", "h800-sxm"),
    "p100-sxm2": ("p100", "p100-sxm2-16gb"),
    "rtx-3060": ("3060-12gb",),
    "rtx-pro-6000": ("RTX PRO 6000 Blackwell Server Edition",),
    "v100-sxm2-16gb": ("v100-16gb",),
    "v100-sxm2-32gb": ("v100", "v100-32gb"),
}
"""Other names of device presets: common short forms, and what the driver reports."""


class Device(FrozenSpec):
    """A compute device, such as a GPU or a CPU core.

    Args:
        name: Model name, e.g. "V100-SXM2-16GB".
        flops: Peak throughput for at least one dtype, e.g. {"fp32": "15.7 TFLOP/s"}.
        memory: Memory capacity.
        memory_bandwidth: Memory read bandwidth.
        launch_overhead: Fixed time per operator. Defaults to 0 s.
        power: Power draw while computing. If omitted, no step energy is reported.
        idle_power: Power draw while idle. Defaults to `power`.
        compute_capability: CUDA compute capability, such as "8.0". A device that has one is treated as a GPU.
        multiprocessors: Number of streaming multiprocessors.
        efficiency_profile: The measured GPU whose kernel efficiencies apply, e.g. "h100-sxm5". If omitted, kernels are
            assumed to reach the peak rates.
        derating: Factor on the FLOP/s that `efficiency_profile` predicts, e.g. for a lower power limit. Above
            1 it applies only to tensor cores.
        l2_cache: Size of an L2 cache that is several times as fast as the device's memory. Omit it with HBM.
        sustained_fraction: Matmul throughput during training relative to that in short microbenchmarks.
        source: Source of the figures: a data sheet, a measurement or "chosen".
    """

    name: NonEmptyStr
    flops: Annotated[Mapping[DataType, Flops], AfterValidator(validate_not_empty)]
    memory: SizeInBytes
    memory_bandwidth: MemoryBandwidth
    launch_overhead: DurationSeconds = 0.0
    power: Watts | None = None
    idle_power: Watts | None = None
    compute_capability: Annotated[str, Field(pattern=r"^\d+\.\d$")] | None = None
    multiprocessors: PositiveCount | None = None
    efficiency_profile: MeasuredGpu | None = None
    derating: Annotated[float, Field(ge=0.01, le=1.5)] | None = None
    l2_cache: SizeInBytes | None = None
    sustained_fraction: Annotated[float, Field(ge=0.01, le=1)] | None = None
    source: NonEmptyStr

    def __hash__(self) -> int:
        return hash(
            (self.name, frozenset(self.flops.items()), self.memory, self.memory_bandwidth, self.launch_overhead)
        )

    def peak_flops_for_dtype(self, dtype: str) -> float:
        """Return the peak FLOP/s for `dtype`. Raises `UnknownNameError` if the device does not list it."""
        for known, rate in self.flops.items():
            if known == dtype:
                return rate
        raise UnknownNameError(f"compute rate of {self.name}", dtype, self.flops)


def load_device(name_or_path: str | Path) -> Device:
    """Load a device preset or TOML file. Raises `UnknownNameError` or `ClusterError` on failure."""
    if is_path(name_or_path):
        return parse_toml_as(Device, read_text(name_or_path, "device file", ClusterError), str(name_or_path), "device")
    return _load_device_preset(resolve_gpu_name(str(name_or_path)))


@cache
def _load_device_preset(preset: str) -> Device:
    """Return one object for all clusters with this device, which then share the times of its kernels."""
    if preset in desktop_gpus():
        return _desktop_device(desktop_gpus()[preset])
    return parse_toml_as(Device, preset_files("devices")[preset], f"device {preset}", "device")


def _desktop_device(card: DesktopGpu) -> Device:
    base = _load_device_preset(card.base)
    flops = {"fp32": 1e11 * round(10 * card.fp32_tflops)}
    for dtype, rate in base.flops.items():
        if dtype != "fp32":
            flops[dtype] = 1e11 * round(10 * card.fp16_tflops * rate / base.flops["fp16"])
    changes = {
        "name": card.name,
        "flops": flops,
        "memory": card.memory_gib * 2**30,
        "memory_bandwidth": 1e9 * card.gb_per_second,
        "l2_cache": round(card.l2_mib * 2**20) if base.l2_cache else None,
        "power": card.watts or None,
        "multiprocessors": card.multiprocessors,
        "source": f"TechPowerUp's GPU database, at the reference clock; kernel efficiencies of {card.base}",
    }
    return base.model_copy(update=changes)


def device_names() -> list[str]:
    """Return the names of all device presets and desktop cards."""
    return [*preset_files("devices"), *desktop_gpus()]


def resolve_gpu_name(name: str) -> str:
    """Return the device preset for a GPU's common or driver-reported name.

    Raises:
        ClusterError: If `name` is a size such as "24gb". The message lists the GPUs of about that size.
        UnknownNameError: For any other name without a preset.

    Example:
        >>> resolve_gpu_name("H100"), resolve_gpu_name("NVIDIA GeForce RTX 4090")
        ('h100-sxm5', 'rtx-4090')
    """
    preset = find_device_preset(name)
    if preset is not None:
        return preset
    size = re.fullmatch(r"(\d{1,4}) ?(g|gb|gib)", name.lower())
    if size is None:
        raise UnknownNameError("device", name, device_names(), _advise_on_model_number(name))
    raise ClusterError(f"{name!r} is a size, not a GPU; name one of these\n  {_describe_gpus_near(int(size[1]) << 30)}")


def _advise_on_model_number(name: str) -> str | None:
    """Return advice for a name such as "4060ti". A similar spelling would be another card, with other memory."""
    number = re.match(r"\d{4}", _normalize_gpu_name(name))
    if number is None:
        return None
    variants = sorted(known for known in device_names() if number[0] in known)
    if variants:
        return f"name one of these: {', '.join(variants)}"
    return "name a card with as much memory (`geartrain list gpus`), or describe yours in a cluster file"


def _describe_gpus_near(nbytes: int) -> str:
    """List the GPUs whose memory is nearest to `nbytes`. Cards that are sold as one size differ by up to 7 %."""
    sizes = {preset: _load_device_preset(preset).memory for preset in sorted(preset_files("devices"))}
    nearest = min(sizes.values(), key=lambda size: abs(size - nbytes))
    similar = [preset for preset, size in sizes.items() if abs(size - nearest) <= 0.1 * nearest]
    return ", ".join(f"{preset} ({format_memory(sizes[preset])})" for preset in similar)


def is_same_device_model(first: str, second: str) -> bool:
    """Return whether two device names, such as "h100" and "NVIDIA H100 80GB HBM3", mean the same model."""
    return len({find_device_preset(name) or _normalize_gpu_name(name) for name in (first, second)}) == 1


def find_device_preset(name: str) -> str | None:
    """Return the device preset for a GPU's common or driver-reported name, or None."""
    normalized = _normalize_gpu_name(name)
    for preset in device_names():
        if normalized in map(_normalize_gpu_name, (preset, *_GPU_ALIASES.get(preset, ()))):
            return preset
    return None


@cache
def _normalize_gpu_name(name: str) -> str:
    return re.sub(r"nvidia|geforce|tesla|[rg]tx|generation|blackwell|gpu|amd|instinct|[\W_]", "", name.lower())
