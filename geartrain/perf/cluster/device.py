"""The description of a compute device, and loading it from a preset or file."""

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

from pydantic import (
    AfterValidator,
    Field,
)

from geartrain.common.errors import ClusterError, UnknownNameError
from geartrain.common.input_files import read_text
from geartrain.perf.cluster.field_types import (
    DataType,
    DurationSeconds,
    Flops,
    FrozenSpec,
    MemoryBandwidth,
    NonEmptyStr,
    PositiveCount,
    SizeInBytes,
    Watts,
    not_empty,
)
from geartrain.perf.cluster.parsing import is_path, parse_spec, preset_files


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
        compute_capability: CUDA compute capability reported to scripts. Defaults to "8.0" if `flops` has bf16,
            otherwise "7.0".
        multiprocessors: Number of multiprocessors reported to scripts.
        source: Source of the figures: a data sheet, a measurement or "chosen".
    """

    name: NonEmptyStr
    flops: Annotated[Mapping[DataType, Flops], AfterValidator(not_empty)]
    memory: SizeInBytes
    memory_bandwidth: MemoryBandwidth
    launch_overhead: DurationSeconds = 0.0
    power: Watts | None = None
    idle_power: Watts | None = None
    compute_capability: Annotated[str, Field(pattern=r"^\d+\.\d$")] | None = None
    multiprocessors: PositiveCount | None = None
    source: NonEmptyStr

    def __hash__(self) -> int:
        return hash(
            (self.name, frozenset(self.flops.items()), self.memory, self.memory_bandwidth, self.launch_overhead)
        )

    def flops_of(self, dtype: str) -> float:
        """Return the peak FLOP/s for `dtype`. Raises `UnknownNameError` if the device does not list it."""
        for known, rate in self.flops.items():
            if known == dtype:
                return rate
        raise UnknownNameError(f"compute rate of {self.name}", dtype, self.flops)


def load_device(name_or_path: str | Path) -> Device:
    """Load a device preset or TOML file. Raises `UnknownNameError` or `ClusterError` on failure."""
    if is_path(name_or_path):
        return parse_spec(Device, read_text(name_or_path, "device file", ClusterError), str(name_or_path), "device")
    text, presets = str(name_or_path), preset_files("devices")
    if text not in presets:
        raise UnknownNameError("device", text, presets)
    return parse_spec(Device, presets[text], f"device {text}", "device")
