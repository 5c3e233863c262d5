"""The built-in per-kernel device profiles, and the compute model based on them."""

from __future__ import annotations

import json
import math
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from geartrain.common.errors import UnknownNameError
from geartrain.common.op_cost import OpCost
from geartrain.simulator.cluster.device import Device, is_same_device_model
from geartrain.simulator.compute.async_launch import HostAndDeviceClocks, KernelLaunch
from geartrain.simulator.compute.embedding_lookup import lookup_seconds
from geartrain.simulator.compute.kernel_classes import KernelClass, kernel_class
from geartrain.simulator.compute.kernel_curves import KernelTimeCurve, MatmulTimeFit
from geartrain.simulator.compute.matmul_dims import (
    equivalent_matmul_dims,
    op_base_name,
)
from geartrain.simulator.compute.models import DEFAULT_COMPUTE, ComputeModel
from geartrain.simulator.compute.op_table import (
    Seconds,
)

BUILTIN_PROFILES_DIR = Path(__file__).parent / "profiles"
_STRATEGY_OPS = frozenset({"add", "copy", "merge", "move", "quantise", "reduce", "restore", "squares", "update"})
"""Names of the non-ATen operations, such as quantization, whose time distributed strategies add to a step."""


@dataclass(frozen=True, kw_only=True)
class HostOverheads:
    """Host overheads in seconds. Mappings are keyed by operator and fall back to "default".

    Attributes:
        between: Gap between two operators.
        before, after: Time in an operator before its first kernel and after its last.
        inside: Gap between two kernels of an operator.
        launch: Time of a kernel launch.
    """

    between: Seconds
    before: Mapping[str, Seconds]
    after: Mapping[str, Seconds]
    inside: Mapping[str, Seconds]
    launch: Seconds


@dataclass(frozen=True, kw_only=True)
class DeviceProfile:
    """The measured performance of a device.

    Attributes:
        name: Profile name.
        host, date, num_threads, source: Conditions of the measurement.
        device: Peak FLOP/s and memory bandwidth of the device.
        queued: Whether kernels run asynchronously, as on an accelerator. On a CPU, host and device times add up.
        curves: Time over bytes for each kernel class.
        fits: Matmul fits by class and dtype: "product/fp32", "convolution3x3/fp32", "convolution_backward3x3/fp32".
        overheads: Host overheads.
        origins: Source of each constant by key path: "measured: ...", "given: ..." or "default: ...".
        cache, cache_rate: Size in bytes and bytes per second of the last-level cache. If set, embedding lookups use the
            cache model instead of their curve.
    """

    name: str
    host: str
    date: str
    num_threads: int
    source: str
    device: Device
    queued: bool = False
    curves: Mapping[KernelClass, KernelTimeCurve]
    fits: Mapping[str, MatmulTimeFit]
    overheads: HostOverheads
    origins: Mapping[str, str]
    cache: int | None = None
    cache_rate: float | None = None


def list_profiles() -> list[str]:
    """Return the names of the built-in profiles."""
    return sorted(path.stem for path in BUILTIN_PROFILES_DIR.glob("*.json"))


def load_profile(name: str) -> DeviceProfile:
    """Load a built-in profile. Raises `UnknownNameError` if there is none of that name."""
    if name not in list_profiles():
        raise UnknownNameError("profile", name, list_profiles())
    data = json.loads((BUILTIN_PROFILES_DIR / f"{name}.json").read_text(encoding="utf-8"))
    data["device"] = Device.model_validate(data["device"])
    data["curves"] = {kind: KernelTimeCurve(tuple(map(tuple, points))) for kind, points in data["curves"].items()}
    data["fits"] = TypeAdapter(dict[str, MatmulTimeFit]).validate_python(data["fits"])
    data["overheads"] = HostOverheads(**data["overheads"])
    return DeviceProfile(**data)


@dataclass(frozen=True)
class ProfiledCompute(ComputeModel):
    """Compute model that times each kernel from a measured profile, ignoring the cluster's device.

        device time = the fit or curve of its class,
                      else the default compute model on the profile's device, which `report` counts
        host time   = between + before + launch ahead of the kernel, and after following it

    On a CPU the two add up. On an asynchronous device the host runs ahead, so its time shows only when the device would
    be idle.

    A layer known only by its totals uses the default compute model, including launches.

    Args:
        profile: Device profile.

    Example:
        ProfiledCompute(load_profile("v100")).seconds(OpCost("aten.relu.default", 0.0, 8e6), device)
    """

    profile: DeviceProfile
    _cache: dict[Any, float] = field(default_factory=dict, init=False, repr=False, compare=False)
    _unprofiled_ops: dict[Any, str] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __str__(self) -> str:
        return f"profile:{self.profile.name}"

    @property
    def is_async(self) -> bool:
        return self.profile.queued

    @property
    def models_embedding_cache(self) -> bool:
        return self.profile.cache is not None and self.profile.cache_rate is not None

    def seconds(self, op_cost: OpCost, device: Device) -> float:
        launches = self.launches(op_cost, device)
        if not self.is_async:
            return sum(launch.host + launch.device for launch in launches)
        clocks = HostAndDeviceClocks()
        for launch in launches:
            clocks.advance_by_kernel(launch)
        return clocks.device

    def launches(self, op_cost: OpCost, device: Device) -> tuple[KernelLaunch, ...]:
        launches: list[KernelLaunch] = []
        after = 0.0
        for kernel in op_cost.kernels or (op_cost,):
            if not kernel.num_kernels:
                continue
            if kernel.key is None and kernel.name not in _STRATEGY_OPS:
                self._unprofiled_ops[kernel.name] = kernel.name
                launches.append(KernelLaunch(after, DEFAULT_COMPUTE.seconds(kernel, self.profile.device)))
                after = 0.0
                continue
            seconds = self._device_seconds(kernel)
            for _ in range(kernel.num_kernels):
                launches.append(KernelLaunch(after + self._host_overhead(kernel.name), seconds))
                after = _host_overhead_for_op(self.profile.overheads.after, kernel.name)
        return (*launches, KernelLaunch(after, 0.0)) if after else tuple(launches)

    def _host_overhead(self, op: str) -> float:
        overheads = self.profile.overheads
        return overheads.between + _host_overhead_for_op(overheads.before, op) + overheads.launch

    def _device_seconds(self, op_cost: OpCost) -> float:
        """Return the device time of a single kernel of `op_cost`."""
        key = op_cost if op_cost.key is None else (op_cost.key, op_cost.lookup, op_cost.dtype, op_cost.causal)
        seconds = self._cache.get(key)
        if seconds is None:
            seconds = self._cache[key] = self._estimate_kernel_seconds(op_cost)
        return seconds

    def _estimate_kernel_seconds(self, op_cost: OpCost) -> float:
        profile = self.profile
        nbytes = op_cost.nbytes / op_cost.num_kernels
        kind = kernel_class(op_cost.name)
        seconds = self._fitted_matmul_seconds(kind, op_cost)
        if seconds is None and kind == "lookup":
            seconds = self._embedding_lookup_seconds(op_cost)
        if seconds is None and kind in profile.curves:
            seconds = profile.curves[kind].seconds(nbytes)
        if seconds is None:
            self._unprofiled_ops[op_cost if op_cost.key is None else op_cost.key] = op_cost.name
            bare = replace(op_cost, num_kernels=0, flop=op_cost.flop / op_cost.num_kernels, nbytes=nbytes)
            seconds = DEFAULT_COMPUTE.seconds(bare, profile.device)
        return seconds

    def _fitted_matmul_seconds(self, kind: KernelClass, op_cost: OpCost) -> float | None:
        """Estimate the seconds of a matmul, convolution or attention kernel from the device's fitted matmul times.

        A backward kernel scales the forward time by the ratio of their FLOPs. Return None if no fit applies.
        """
        dims = equivalent_matmul_dims(op_cost.key)
        if dims is None:
            return None
        fit = self._find_matmul_time_model(op_base_name(op_cost.name), kind, dims.kernel_size, op_cost.dtype)
        if fit is None:
            return None
        seconds = fit.seconds(dims.m, dims.n, dims.k, dims.count)
        return seconds * op_cost.flop / dims.flop if op_cost.flop else seconds

    def _find_matmul_time_model(self, base: str, kind: KernelClass, size: str, dtype: str) -> MatmulTimeFit | None:
        """Return the fitted matmul time model for an operator. Convolutions use the nearest kernel size."""
        fits = self.profile.fits
        for prefix in (base, kind):
            suffixes = {
                key: key.removeprefix(prefix).removesuffix(f"/{dtype}") for key in fits if key.endswith(f"/{dtype}")
            }
            sizes = {
                key: rest
                for key, rest in suffixes.items()
                if key.startswith(prefix) and (not rest or rest[0].isdigit())
            }
            if sizes:
                return fits[min(sizes, key=lambda key: _conv_kernel_size_distance(sizes[key], size))]
        return None

    def _embedding_lookup_seconds(self, op_cost: OpCost) -> float | None:
        lookup = op_cost.lookup
        profile = self.profile
        if lookup is None or profile.cache is None or profile.cache_rate is None:
            return None
        rest = max(0.0, op_cost.nbytes - 4.0 * lookup.per_sample * lookup.width)
        rates = {"cache_rate": profile.cache_rate, "memory_rate": profile.device.memory_bandwidth}
        return lookup_seconds(lookup, 1, cache=profile.cache, rest=rest, **rates)

    def device_notes(self, device: Device, dtypes: Collection[str] = ()) -> tuple[str, ...]:
        profiled = self.profile.device.name
        if is_same_device_model(profiled, device.name):
            return ()
        return (
            f"{self} was measured on {profiled}, but the cluster has {device.name}: compute times are those of "
            f"{profiled}, and the MFU is not meaningful",
        )

    def report(self) -> tuple[str, ...]:
        profile = self.profile
        counts = Counter(self._unprofiled_ops.values())
        mode = "host and device in parallel" if profile.queued else "host and device in sequence"
        origin = ", ".join(filter(None, (profile.host, profile.date, mode)))
        lines = [f"times from the profile {profile.name} of {origin}: {profile.source}"]
        if counts:
            shown = ", ".join(f"{name} ({count})" for name, count in counts.most_common(5))
            lines.append(f"not in the profile, so estimated: {counts.total()} kernels or layers, {shown}")
        return tuple(lines)


def _host_overhead_for_op(seconds: Mapping[str, float], op: str) -> float:
    return seconds.get(op, seconds.get("default", 0.0))


def _conv_kernel_size_distance(size: str, other: str) -> float:
    """Return how much two convolution kernel sizes such as "3x3" differ: |log(area ratio)|, or 0 if one is ""."""
    areas = [math.prod(map(int, kernel.split("x"))) if kernel else 1 for kernel in (size, other)]
    return abs(math.log(areas[0] / areas[1])) if size and other else 0.0
