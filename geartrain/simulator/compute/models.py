"""Operator costs (`OpCost`), the compute models that turn them into seconds, and step times.

FittedCompute      uses the device's peak throughput and efficiencies fitted to GPU measurements; the default
Roofline           uses the device's peak throughput
ConstantCompute    uses the same time for every kernel
MeasuredCompute    uses a table measured on a node
ProfiledCompute    uses a per-kernel device profile; see `geartrain.simulator.compute.device_profile`
"""

from __future__ import annotations

import math
import warnings
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any

from geartrain.common.cache import IdentityKey, LRUCache
from geartrain.common.errors import ConfigurationError
from geartrain.common.op_cost import OpCost
from geartrain.common.units import format_exact
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.spec import Cluster
from geartrain.simulator.compute.async_launch import HostAndDeviceClocks
from geartrain.simulator.compute.async_launch import KernelLaunch as KernelLaunch
from geartrain.simulator.compute.kernel_classes import kernel_class
from geartrain.simulator.compute.kernel_efficiency import (
    KernelEfficiency,
    PeakDeviceThroughput,
    load_kernel_efficiencies,
)
from geartrain.simulator.compute.matmul_dims import equivalent_matmul_dims
from geartrain.simulator.compute.op_table import TimingTable
from geartrain.simulator.workload.spec import UNUSED_PARAMS_LAYER, Kernel, Layer, Workload

ComputeTimeFn = Callable[[Sequence[OpCost]], float]
"""Function that returns the seconds a sequence of operators takes on the slowest worker."""


@lru_cache(maxsize=8192)
def kernel_op_cost(kernel: Kernel, samples: float) -> OpCost:
    """Return a traced kernel's FLOPs, bytes and tensor shapes at batch size `samples`."""
    shapes = tuple(tuple(round(fixed + samples * per_sample) for fixed, per_sample in shape) for shape in kernel.shapes)
    lookup = kernel.lookup
    return OpCost(
        name=kernel.op,
        flop=kernel.flop[0] + samples * kernel.flop[1],
        nbytes=kernel.nbytes[0] + samples * kernel.nbytes[1],
        dtype=kernel.dtype,
        key=(kernel.op, shapes, kernel.dtypes),
        lookup=None if lookup is None else replace(lookup, per_sample=samples * lookup.per_sample),
        causal=kernel.causal,
    )


_kernel_cost_cache: LRUCache[tuple[OpCost, ...]] = LRUCache(4096)


def _kernel_op_costs(kernels: tuple[Kernel, ...], samples: float) -> tuple[OpCost, ...]:
    """Return the cost of each kernel of a layer. Cached, because repeated blocks share kernels."""

    def make() -> tuple[OpCost, ...]:
        return tuple(op_cost for kernel in kernels for op_cost in [kernel_op_cost(kernel, samples)] * kernel.count)

    return _kernel_cost_cache.get_or_compute((IdentityKey(kernels), samples), make) if kernels else ()


class ComputeModel(ABC):
    """Base class for estimators of operator run time. `str(model)` gives a string that `parse_compute` accepts."""

    @property
    def is_async(self) -> bool:
        """Whether the host launches kernels asynchronously, so that times follow from `launches`.

        Otherwise each operator takes `seconds`, regardless of what precedes it.
        """
        return False

    @property
    def models_embedding_cache(self) -> bool:
        """Whether embedding lookups depend on the cache hit rate, and thus on the skew of the data."""
        return False

    @abstractmethod
    def seconds(self, op_cost: OpCost, device: Device) -> float: ...

    def launches(self, op_cost: OpCost, device: Device) -> tuple[KernelLaunch, ...]:
        """Return the host and device time of each kernel. Synchronous models have no host time."""
        return (KernelLaunch(0.0, self.seconds(op_cost, device)),)

    def queued_seconds(self, op_cost: OpCost, device: Device) -> float:
        """Return an operator's seconds if the host has launched its kernels before the device reaches them."""
        if not self.is_async:
            return self.seconds(op_cost, device)
        return sum(launch.device for launch in self.launches(op_cost, device))

    def report(self) -> tuple[str, ...]:
        """Return notes for the user on how compute times were estimated."""
        return ()

    def device_notes(self, device: Device, dtypes: Collection[str] = ()) -> tuple[str, ...]:
        """Return caveats for the user about estimating kernels of the given compute dtypes on `device`."""
        return ()

    def cluster_notes(self, cluster: Cluster, dtypes: Collection[str] = ()) -> tuple[str, ...]:
        """Return the distinct `device_notes` of all devices in a cluster."""
        notes = (note for group in cluster.nodes for note in self.device_notes(group.device, dtypes))
        return tuple(dict.fromkeys(notes))


_warned_missing_dtypes: set[tuple[str, str]] = set()


def _warn_missing_dtype(message: str) -> None:
    warnings.warn(message, stacklevel=4)


class MissingDtypeWarningHandler:
    """Holds the handler called once when a device lacks a FLOP rate for a dtype. It warns by default."""

    handler: Callable[[str], None] = staticmethod(_warn_missing_dtype)


@contextmanager
def collect_missing_dtypes() -> Iterator[list[str]]:
    """Yield a list that receives the messages about missing FLOP rates, in place of warnings."""
    notes: list[str] = []
    previous = vars(MissingDtypeWarningHandler)["handler"]
    _warned_missing_dtypes.clear()
    setattr(MissingDtypeWarningHandler, "handler", notes.append)  # noqa: B010  (mypy takes it for a method)
    try:
        yield notes
    finally:
        setattr(MissingDtypeWarningHandler, "handler", previous)  # noqa: B010


def _peak_flops(device: Device, kernel: OpCost) -> float:
    dtype = kernel.dtype
    for known, rate in device.flops.items():
        if known == dtype:
            return rate
    # Without a matrix unit, integers run at the fp32 rate. Below one FLOP per byte, memory sets the time.
    rate_matters = dtype not in ("fp32", "int8") and kernel.flop > kernel.nbytes
    if rate_matters and (device.name, dtype) not in _warned_missing_dtypes:
        _warned_missing_dtypes.add((device.name, dtype))
        MissingDtypeWarningHandler.handler(
            f"device {device.name!r} gives no compute rate for {dtype}; its rate for fp32 is used"
        )
    return device.peak_flops_for_dtype("fp32")


@dataclass(frozen=True)
class Roofline(ComputeModel):
    """Roofline compute model: launch overhead plus the slower of arithmetic and memory traffic.

        seconds = num_kernels * launch_overhead + max(flop / (flops[dtype] * efficiency), nbytes / memory_bandwidth)

    Use it to compare devices and clusters by their data sheets. It is optimistic for small kernels. A dtype that the
    device does not list uses the fp32 rate, with one warning.

        Roofline(0.5).seconds(OpCost("mm", flop=1e9, nbytes=0), device)

    Args:
        efficiency: Achieved fraction of peak FLOP/s, in (0, 1].
    """

    efficiency: float = 1.0

    def __post_init__(self) -> None:
        if not 0 < self.efficiency <= 1:
            raise ConfigurationError(f"efficiency must be a fraction of the peak in (0, 1], got {self.efficiency!r}")

    def __str__(self) -> str:
        return "roofline" if self.efficiency == 1 else f"roofline:efficiency={self.efficiency!r}"

    def seconds(self, op_cost: OpCost, device: Device) -> float:
        launch = op_cost.num_kernels * device.launch_overhead
        memory = op_cost.nbytes / device.memory_bandwidth
        if not op_cost.flop:
            return launch + memory
        return launch + max(op_cost.flop / (_peak_flops(device, op_cost) * self.efficiency), memory)


@dataclass(frozen=True)
class FittedCompute(ComputeModel):
    """The default compute model: times each kernel by its shapes, with efficiencies fitted to GPU microbenchmarks.

    `Device.efficiency_profile` selects the coefficients; see `geartrain.simulator.compute.kernel_efficiency`. A device
    without one gets the roofline. Times are those of the device: the host's time depends on the training framework.
    """

    def __str__(self) -> str:
        return "fitted"

    def seconds(self, op_cost: OpCost, device: Device) -> float:
        if device.efficiency_profile is None:
            return _PEAK_ROOFLINE.seconds(op_cost, device)
        return sum(map(_cached_kernel_timer(device), op_cost.kernels or (op_cost,)))

    def launches(self, op_cost: OpCost, device: Device) -> tuple[KernelLaunch, ...]:
        if device.efficiency_profile is None:
            return super().launches(op_cost, device)
        kernel_seconds = _cached_kernel_timer(device)
        launches: list[KernelLaunch] = []
        for kernel in op_cost.kernels or (op_cost,):
            if seconds := kernel_seconds(kernel):
                count = max(1, kernel.num_kernels)
                launches += [KernelLaunch(0.0, seconds / count)] * count
        return tuple(launches)

    def device_notes(self, device: Device, dtypes: Collection[str] = ()) -> tuple[str, ...]:
        if device.efficiency_profile is None:
            has_tensor_cores = "bf16" in device.flops or "fp16" in device.flops
            note = f"{device.name} has no `efficiency_profile`, so every kernel is assumed to reach its peak rates"
            return (note,) if has_tensor_cores else ()
        notes = [f"{dtype} matmul times are extrapolated from fp8" for dtype in ("mxfp8", "nvfp4") if dtype in dtypes]
        measured = load_kernel_efficiencies()[device.efficiency_profile].device_name
        if measured != device.name:
            notes.append(f"{device.name} borrows the kernel efficiencies measured on {measured}")
        return tuple(notes)


_PEAK_ROOFLINE = Roofline()
_DEFAULT_MULTIPROCESSORS = 128
_ATTENTION_BACKWARD_SLOWDOWN = 1.15
"""Time per FLOP relative to forward: SimuMax 1.2 measured 2.87 times the time for 2.5 times the FLOPs on B200."""
_CONVOLUTION_SLOWDOWN = 1.25
"""Time per FLOP relative to a matmul: convolutions reach 66 % of the peak (arXiv 2404.12674) and matmuls 80 %."""
_WINOGRAD_SAVING = 2.25
"""Without tensor cores, cuDNN's 3x3 convolutions need this many times fewer multiplications (arXiv 1509.09308)."""
_BATCH_NORM_TRAFFIC_FACTOR = 1.6
"""Batch norm reads its inputs twice, first for the statistics: 8 tensor passes in forward and backward, not 5."""
_MAX_L2_HIT_RATE = 2 / 3
"""Assumed: the other third of the traffic is activations that forward saves and backward reads much later."""
_L2_BANDWIDTH_PER_MULTIPROCESSOR = 40e9
"""Bytes per second; assumed from about 5 TB/s in microbenchmarks of the RTX 4090, which has 128."""

_kernel_timers: LRUCache[Callable[[OpCost], float]] = LRUCache(64)


def _cached_kernel_timer(device: Device) -> Callable[[OpCost], float]:
    """Return a memoized function from a kernel to its seconds on a device that has an efficiency profile."""

    def make_timer() -> Callable[[OpCost], float]:
        efficiency = load_kernel_efficiencies()[str(device.efficiency_profile)]
        return lru_cache(maxsize=16384)(lambda kernel: _fitted_kernel_seconds(kernel, device, efficiency))

    return _kernel_timers.get_or_compute(IdentityKey(device), make_timer)


def _memory_seconds(nbytes: float, num_kernels: int, device: Device) -> float:
    """Return the time in which memory-bound kernels move `nbytes` bytes at the device's peak bandwidth.

    Most inputs were written by the kernel just before, so they are still in the L2 cache if they fit. A kernel that
    moves twice the size of the cache has evicted them before it reads them.
    """
    from_memory = nbytes / device.memory_bandwidth
    if device.l2_cache is None or num_kernels != 1:  # several kernels in one entry pass over all parameters
        return from_memory
    hit_rate = _MAX_L2_HIT_RATE * min(1.0, max(0.0, 2 - nbytes / device.l2_cache))
    cache_bandwidth = _L2_BANDWIDTH_PER_MULTIPROCESSOR * (device.multiprocessors or _DEFAULT_MULTIPROCESSORS)
    from_cache = min(from_memory, nbytes / cache_bandwidth)
    return hit_rate * from_cache + (1 - hit_rate) * from_memory


def _fitted_kernel_seconds(kernel: OpCost, device: Device, efficiency: KernelEfficiency) -> float:
    """Return the device time of a kernel. Without matmul shapes, it is a roofline of the achievable rates."""
    derating = device.derating or 1.0
    if kernel.dtype == "fp32":
        derating = min(1.0, derating)
    flops = _peak_flops(device, kernel) * derating if kernel.flop else math.inf
    launch = kernel.num_kernels * device.launch_overhead
    matmul = efficiency.matmul_efficiency_for_dtype(kernel.dtype)
    dims = equivalent_matmul_dims(kernel.key)
    if dims is None:
        nbytes = kernel.nbytes * (_BATCH_NORM_TRAFFIC_FACTOR if "batch_norm" in kernel.name else 1.0)
        memory = _memory_seconds(nbytes, kernel.num_kernels, device) / efficiency.bandwidth_fraction
        compute = kernel.flop / (flops * matmul.flops_fraction)
        return launch + kernel.num_kernels * efficiency.latency + max(compute, memory)

    peak = PeakDeviceThroughput(flops, device.memory_bandwidth, device.multiprocessors or _DEFAULT_MULTIPROCESSORS)
    kind = kernel_class(kernel.name)
    if kind == "attention":
        if kernel.dtype == "fp32":  # the memory-efficient kernel gets that precision from three products in tf32
            peak = replace(peak, flops=max(flops, derating * device.flops.get("tf32", 0.0) / 3))
        flop = kernel.flop * (_ATTENTION_BACKWARD_SLOWDOWN if "backward" in kernel.name else 1.0)
        return launch + efficiency.attention.seconds(dims, flop, kernel.nbytes, peak, kernel.causal)
    flop = kernel.flop * (_CONVOLUTION_SLOWDOWN if kind == "convolution" else 1.0)
    if dims.kernel_size == "3x3" and kernel.dtype == "fp32":
        flop /= _WINOGRAD_SAVING
    return launch + matmul.seconds(dims, flop, kernel.nbytes, peak)


@dataclass(frozen=True)
class ConstantCompute(ComputeModel):
    """Compute model in which every kernel takes the same time, for hand-checkable timelines.

    Args:
        per_kernel: Seconds per kernel, for any size and device.
    """

    per_kernel: float

    def __post_init__(self) -> None:
        if not (math.isfinite(self.per_kernel) and self.per_kernel >= 0):
            raise ConfigurationError(f"the time per kernel must be finite and non-negative, got {self.per_kernel!r}")

    def __str__(self) -> str:
        return f"constant:{format_exact(self.per_kernel, 'time')}"

    def seconds(self, op_cost: OpCost, device: Device) -> float:
        return op_cost.num_kernels * self.per_kernel


@dataclass(frozen=True)
class MeasuredCompute(ComputeModel):
    """Compute model that uses times measured on one node, regardless of the device.

    An unmeasured operator uses a roofline of the table's best rates, scaled to the efficiency of its class
    (convolution, matmul or other). `report` counts these estimates.

    Args:
        table: Measured times.
        fallback: Model for operator classes without any measurement.
    """

    table: TimingTable
    fallback: ComputeModel = field(default_factory=Roofline)
    _estimated_seconds_cache: dict[Any, float] = field(default_factory=dict, init=False, repr=False, compare=False)
    _unmeasured_ops: dict[Any, str] = field(default_factory=dict, init=False, repr=False, compare=False)

    def __str__(self) -> str:
        return "measured"

    def seconds(self, op_cost: OpCost, device: Device) -> float:
        if not op_cost.num_kernels:
            return 0.0
        if op_cost.kernels:
            return sum(self.seconds(kernel, device) for kernel in op_cost.kernels)
        entry = self.table.entries.get(op_cost.key)
        if entry is not None:
            return entry.seconds
        self._unmeasured_ops[op_cost if op_cost.key is None else op_cost.key] = op_cost.name
        seconds = self._estimated_seconds_cache.get(op_cost.key) if op_cost.key is not None else None
        if seconds is None:
            estimate = self.table.estimate_unmeasured_op(
                op_cost.name, op_cost.flop, op_cost.nbytes, op_cost.num_kernels
            )
            seconds = self.fallback.seconds(op_cost, device) if estimate is None else estimate
            if op_cost.key is not None and estimate is not None:  # the fallback depends on the device
                self._estimated_seconds_cache[op_cost.key] = seconds
        return seconds

    def report(self) -> tuple[str, ...]:
        table = self.table
        counts = Counter(self._unmeasured_ops.values())
        lines = [f"times measured on {table.host}, {table.date}, {table.num_threads} thread(s): {table.description}"]
        if counts:
            shown = ", ".join(f"{name} ({count})" for name, count in counts.most_common(5))
            lines.append(
                f"not in the table, so estimated: {counts.total()} operations (counted once per input shape), {shown}"
            )
        return tuple(lines)


def forward_op_cost(workload: Workload, layer: Layer, samples: float) -> OpCost:
    """Return the cost of a layer's forward pass at batch size `samples`."""
    return OpCost(
        name=f"{layer.name} forward",
        flop=layer.forward_fixed_flop + samples * layer.forward_flop,
        nbytes=layer.forward_fixed_bytes + samples * layer.forward_bytes,
        dtype=layer.matmul_format or workload.dtype,
        num_kernels=layer.num_kernels,
        kernels=_kernel_op_costs(layer.forward_kernels, samples),
    )


def backward_op_cost(workload: Workload, layer: Layer, samples: float) -> OpCost:
    """Return the cost of a layer's backward pass at batch size `samples`."""
    return OpCost(
        name=f"{layer.name} backward",
        flop=layer.backward_fixed_flop + samples * layer.backward_flop,
        nbytes=layer.backward_fixed_bytes + samples * layer.backward_bytes,
        dtype=layer.matmul_format or workload.dtype,
        num_kernels=layer.num_backward_kernels,
        kernels=_kernel_op_costs(layer.backward_kernels, samples),
    )


def optimizer_step_op_cost(workload: Workload, numel: int | None = None, num_tensors: int | None = None) -> OpCost:
    """Return the cost of an optimizer step on `numel` elements in `num_tensors` tensors, by default all parameters."""
    num_kernels = workload.update_kernels
    if num_tensors is not None:
        num_kernels = max(1, round(num_kernels * num_tensors / len(workload.parameters)))
    elements = workload.num_parameters if numel is None else numel
    return OpCost(
        name="update",
        flop=workload.update_flop * elements,
        nbytes=workload.update_traffic * elements * workload.element_size,
        dtype=workload.dtype,
        num_kernels=num_kernels,
        kernels=_kernel_op_costs(workload.update_operations, 1) if elements == workload.num_parameters else (),
    )


@dataclass(frozen=True)
class StepTimes:
    """Compute times of one training step on a single device, in seconds.

    Attributes:
        forward, backward: Time per layer, both in forward order.
        update: Time of the optimizer step.
        queued_forward, queued_backward, queued_update: The same times if the device never waits for the host to
            launch its kernels.
        host: Time that the host needs to launch the whole step; 0 unless launches are asynchronous.
    """

    forward: tuple[float, ...]
    backward: tuple[float, ...]
    update: float
    queued_forward: tuple[float, ...]
    queued_backward: tuple[float, ...]
    queued_update: float
    host: float

    @property
    def total(self) -> float:
        return sum(self.forward) + sum(self.backward) + self.update


DEFAULT_COMPUTE = FittedCompute()
"""The default compute model of predictions, plans and simulations."""


_LOSS_SCALAR_KERNELS = OpCost("copy", 0.0, 36, num_kernels=4)
"""Kernels that weight the loss and flag a non-finite one in a gradient bucket. Only their launches matter."""

_step_times_cache: LRUCache[StepTimes] = LRUCache(512)


def step_times(
    workload: Workload,
    device: Device,
    samples: float,
    compute_model: ComputeModel = DEFAULT_COMPUTE,
    *,
    buckets: bool = False,
) -> StepTimes:
    """Return the per-layer times of one step at batch size `samples`. Results are cached.

    With `buckets`, backward includes copying each gradient into a flat bucket.
    """
    # Key the compute model by identity: some record their queries, so equal instances are not interchangeable.
    key = (workload, device, samples, IdentityKey(compute_model), buckets)
    return _step_times_cache.get_or_compute(key, lambda: _step_times(workload, device, samples, compute_model, buckets))


def _step_times(
    workload: Workload, device: Device, samples: float, compute_model: ComputeModel, buckets: bool
) -> StepTimes:
    clocks = HostAndDeviceClocks()

    def advance(op_costs: Sequence[OpCost]) -> tuple[float, float]:
        """Run operators, and return their seconds with and without the device's waits for the host."""
        if not compute_model.is_async:
            seconds = sum(compute_model.seconds(op_cost, device) for op_cost in op_costs)
            return seconds, seconds
        before = clocks.device
        queued_seconds = 0.0
        for op_cost in op_costs:
            for launch in compute_model.launches(op_cost, device):
                clocks.advance_by_kernel(launch)
                queued_seconds += launch.device
        return clocks.device - before, queued_seconds

    forward_ops = [[forward_op_cost(workload, layer, samples)] for layer in workload.layers]
    has_launch_latency = isinstance(compute_model, FittedCompute) and device.efficiency_profile is not None
    if buckets and forward_ops and (compute_model.is_async or has_launch_latency):
        forward_ops[-1].append(_LOSS_SCALAR_KERNELS)
    forward = [advance(op_costs) for op_costs in forward_ops]

    backward = []
    for layer in reversed(workload.layers):
        op_costs = [backward_op_cost(workload, layer, samples)]
        if buckets and layer.name != UNUSED_PARAMS_LAYER:
            sizes = [parameter.numel * workload.element_size for parameter in reversed(layer.parameters)]
            op_costs += [OpCost("copy", 0.0, 2 * nbytes, workload.dtype) for nbytes in sizes if nbytes]
        backward.append(advance(op_costs))
    backward.reverse()

    update, queued_update = advance([optimizer_step_op_cost(workload)])
    return StepTimes(
        forward=tuple(seconds for seconds, _ in forward),
        backward=tuple(seconds for seconds, _ in backward),
        update=update,
        queued_forward=tuple(queued for _, queued in forward),
        queued_backward=tuple(queued for _, queued in backward),
        queued_update=queued_update,
        host=clocks.host,
    )
