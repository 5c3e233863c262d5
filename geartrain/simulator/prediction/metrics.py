"""Metrics derived from the step time: MFU and energy."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache

import numpy as np

from geartrain.common.errors import UnknownNameError
from geartrain.common.options import Option
from geartrain.core.services import SWITCH_NODE_INDEX
from geartrain.core.splits import even_split_size
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import step_times
from geartrain.simulator.graph.framework_overhead import framework_comm_overheads
from geartrain.simulator.prediction.run_spec import RunSpec
from geartrain.simulator.rank_memory import RankMemory, most_memory_constrained_rank
from geartrain.simulator.step_cost import Cost
from geartrain.simulator.workload.spec import Kernel, Workload

_MEMORY_PRESSURE_RANGE = (0.88, 0.94)
_FULL_GPU_SLOWDOWN = 0.06


def overlap_overhead(spec: RunSpec, hidden: float) -> float:
    """Return the seconds per step lost to communication that slows down compute.

    This is the framework's slowdown factor times `hidden`, the seconds of communication overlapped with compute. A
    simulated step already includes it.
    """
    return framework_comm_overheads(spec.framework_compute_model).overlap_slowdown * hidden


def launch_seconds(spec: RunSpec, cost: Cost) -> float:
    """Return the seconds per step in which the host launches kernels.

    Only the step graph estimates that. Other strategies are assumed to launch the kernels of a single worker.
    """
    if cost.launch is not None:
        return cost.launch
    samples = even_split_size(spec.batch, spec.ranks, 0)
    device = spec.cluster.nodes[0].device
    times = step_times(spec.workload_in_compute_dtype, device, samples, spec.framework_compute_model)
    num_microbatches = spec.strategy.num_microbatches or 1
    return num_microbatches * times.host * spec.framework_profile.time_scale


def memory_pressure_overhead(spec: RunSpec, memory: Sequence[RankMemory], step_time: float) -> float:
    """Return the expected seconds per step that a nearly full GPU loses, e.g. to retries of the caching allocator.

    This is an average over published runs: most lose nothing, and a few lose a quarter of their speed or more.
    """
    peak_rank = most_memory_constrained_rank(memory)
    uses_framework_timing = spec.framework_compute_model is not spec.compute_model
    if not uses_framework_timing or not peak_rank.limit:
        return 0.0
    used_fraction = (peak_rank.required + peak_rank.cached) / peak_rank.limit
    slowdown = np.interp(used_fraction, _MEMORY_PRESSURE_RANGE, (0, _FULL_GPU_SLOWDOWN))
    return step_time * float(slowdown)


def mfu(spec: RunSpec, placement: Placement, step_time: float, *, count_masked: bool = False) -> float | None:
    """Return the model FLOPs utilization (MFU): the model's FLOP/s over the workers' peak in its fastest format.

    Returns None if a device has no peak for that format, or the compute model is faster than the peak.

    Args:
        count_masked: Include the half of causal attention that fused kernels skip, as the PaLM paper's formula does.
    """
    seconds = step_time_at_peak(spec, placement, count_masked=count_masked)
    if seconds is None or not step_time or seconds > step_time * (1 + 1e-9):
        return None
    return seconds / step_time


def step_time_at_peak(spec: RunSpec, placement: Placement, *, count_masked: bool = False) -> float | None:
    """Return the seconds per step at an MFU of 1, or None if a device has no peak for the model's format."""
    formats = [layer.matmul_format for layer in spec.workload.layers if layer.matmul_format]
    dtype = formats[0] if formats else spec.workload_in_compute_dtype.dtype
    if dtype == "fp32" and spec.workload.recipe.precision == "tf32":
        dtype = "tf32"
    peak = 0.0
    try:
        for node, num_workers in placement.workers_per_node.items():
            peak += num_workers * placement.cluster.node(node)[0].device.peak_flops_for_dtype(dtype)
    except UnknownNameError:
        return None
    flop_per_sample = spec.workload_in_compute_dtype.model_flop
    if not count_masked:
        flop_per_sample -= _masked_attention_flop(spec.workload_in_compute_dtype)
    return spec.batch * flop_per_sample / peak


@lru_cache(maxsize=16)
def _masked_attention_flop(workload: Workload) -> float:
    """Return the FLOPs per sample of `Workload.model_flop` that causal attention kernels do not execute."""
    kernels: list[Kernel] = []
    for layer in workload.layers:
        kernels += layer.forward_kernels
    for layer in workload.layers:
        # Activation checkpointing repeats forward kernels in backward, which `model_flop` does not count.
        kernels += [kernel for kernel in layer.backward_kernels if "backward" in kernel.op]
    return sum(kernel.count * kernel.flop[1] for kernel in kernels if kernel.causal) / 2


def energy_per_step(placement: Placement, step_time: float, computing: float) -> float | None:
    """Return the joules per step of all used nodes, or None if power is unknown.

        step_time * sum over nodes (power of the node + sum over its devices (busy * power + (1 - busy) * idle_power))

    A worker's device is busy while it computes. Without an `idle_power` it is assumed to draw full power throughout: an
    accelerator busy-waits in collectives, and no lower figure is known for other idle time. Unused devices
    count only if `idle_power` is known.

    Args:
        computing: Seconds per step that a worker computes.
    """
    workers_by_node = Counter(node for node, _ in placement.worker_devices)
    busy = min(1.0, computing / step_time) if step_time else 0.0
    joules = 0.0
    for node in _used_nodes(placement):
        group, _ = placement.cluster.node(node)
        device = group.device
        if device.power is None:
            return None
        idle = device.power if device.idle_power is None else device.idle_power
        used = workers_by_node[node]
        watts = (group.power or 0.0) + used * (busy * device.power + (1 - busy) * idle)
        watts += (group.devices_per_node - used) * (device.idle_power or 0.0)
        joules += step_time * watts
    return joules


def batch_split_notes(spec: RunSpec, placement: Placement) -> tuple[str, ...]:
    """Return a note if the batch is split unevenly by device speed."""
    if placement.speeds is None:
        return ()
    option = Option("batch_split", "speed")
    return (f"workers get {spec.local_batch_text} each, in proportion to the speed of their devices ({option})",)


def compute_estimate_caveats(spec: RunSpec) -> tuple[str, ...]:
    """Return caveats about the devices' estimated compute times, such as efficiencies taken from another GPU."""
    dtypes = {layer.matmul_format or spec.workload.dtype for layer in spec.workload.layers}
    return spec.compute_model.cluster_notes(spec.cluster, dtypes)


def _used_nodes(placement: Placement) -> list[int]:
    """Return the indices of the nodes that host a worker or a non-training rank, such as a parameter server."""
    return sorted(set(placement.nodes) - {SWITCH_NODE_INDEX})
