"""List scheduling of dependent kernels on the streams of one device, under limits on occupancy and workspace.

Concurrent kernels share each resource. If their demand for the scarcest adds up to d > 1, all run d times slower.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass
from graphlib import TopologicalSorter

from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import OpCost
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.compute.models import ComputeModel

Dependencies = Sequence[Collection[int]]
"""For each kernel, the indices of the earlier kernels that must finish before it starts."""

# Libraries do not expose launch configurations. These are typical of tiled convolutions, and are not measured.
_ELEMENTS_PER_THREAD_BLOCK = 128 * 64
_THREAD_BLOCKS_PER_MULTIPROCESSOR = 2


@dataclass(frozen=True)
class KernelResourceUsage:
    """The time and resources that a kernel needs when it runs alone.

    Attributes:
        utilization: The fractions that it uses of arithmetic throughput, memory bandwidth and the host's launch rate.
        occupancy: The fraction of the device's thread block slots that it holds. Running kernels hold at most 1.
        workspace: Bytes of scratch memory.
    """

    seconds: float
    utilization: tuple[float, float, float] = (0.0, 0.0, 0.0)
    occupancy: float = 0.0
    workspace: int = 0
    algorithm: str = "default"


@dataclass
class ScheduledKernel:
    """The stream on which a kernel is scheduled, and its start and end times in seconds."""

    index: int
    demand: KernelResourceUsage
    stream: int
    start: float
    end: float = math.inf


def estimate_resource_usage(
    cost: OpCost, numel: int, device: Device, compute_model: ComputeModel
) -> KernelResourceUsage:
    """Estimate an operator's time and GPU occupancy. On a device without SMs, it occupies the whole device."""
    if not cost.num_kernels:
        return KernelResourceUsage(0.0)
    seconds = compute_model.seconds(cost, device)
    if not seconds:
        return KernelResourceUsage(0.0)
    dtype = cost.dtype if cost.dtype in device.flops else "fp32"
    peak_flops = device.peak_flops_for_dtype(dtype)
    host_seconds = sum(launch.host for launch in compute_model.launches(cost, device))
    utilization = (
        min(1.0, cost.flop / peak_flops / seconds),
        min(1.0, cost.nbytes / device.memory_bandwidth / seconds),
        min(1.0, max(host_seconds, cost.num_kernels * device.launch_overhead) / seconds),
    )
    num_slots = 1
    if device.multiprocessors:
        num_slots = device.multiprocessors * _THREAD_BLOCKS_PER_MULTIPROCESSOR
    num_thread_blocks = math.ceil(numel / _ELEMENTS_PER_THREAD_BLOCK)
    return KernelResourceUsage(seconds, utilization, occupancy=min(1.0, num_thread_blocks / num_slots))


def critical_path_lengths(dependencies: Dependencies, durations: Sequence[float]) -> list[float]:
    """Return the duration of the longest dependency chain from each kernel. The maximum is the critical path."""
    lengths = list(durations)
    for index in reversed(range(len(lengths))):
        for earlier in dependencies[index]:
            lengths[earlier] = max(lengths[earlier], durations[earlier] + lengths[index])
    return lengths


def schedule_makespan(schedule: Sequence[ScheduledKernel]) -> float:
    """Return the time at which the last kernel ends."""
    return max((kernel.end for kernel in schedule), default=0.0)


def schedule_kernels(
    dependencies: Dependencies, demands: Sequence[KernelResourceUsage], streams: int, max_workspace: float = math.inf
) -> list[ScheduledKernel]:
    """Schedule kernels on streams as soon as resources allow, critical path first, and return them by start time.

    Raises:
        StrategyError: If a kernel alone needs more than `max_workspace` bytes.
    """
    if any(demand.workspace > max_workspace for demand in demands):
        raise StrategyError(f"a kernel needs more workspace than the limit of {max_workspace} B; raise the limit")
    priority = critical_path_lengths(dependencies, [demand.seconds for demand in demands])
    sorter = TopologicalSorter(dict(enumerate(dependencies)))
    sorter.prepare()
    free_streams = list(reversed(range(streams)))  # a stack, so that a chain stays on one stream
    started: dict[int, ScheduledKernel] = {}
    seconds_left: dict[int, float] = {}  # of the running kernels, at the speed that each has alone
    ready: set[int] = set()
    now = 0.0
    while sorter.is_active():
        ready.update(sorter.get_ready())
        for index in sorted(ready, key=lambda index: (-priority[index], index)):
            if not free_streams:
                break
            concurrent = [demands[other] for other in (*seconds_left, index)]
            if _can_run_concurrently(concurrent, max_workspace):
                started[index] = ScheduledKernel(index, demands[index], free_streams.pop(), now)
                seconds_left[index] = demands[index].seconds
                ready.remove(index)

        # All running kernels are slowed down alike, so the one with the least work left ends first.
        finished = min(seconds_left, key=lambda index: seconds_left[index])
        slowdown = _resource_contention_slowdown([demands[index] for index in seconds_left])
        progress = seconds_left.pop(finished)
        for index in seconds_left:
            seconds_left[index] -= progress
        now += progress * slowdown
        started[finished].end = now
        free_streams.append(started[finished].stream)
        sorter.done(finished)
    return list(started.values())


def _can_run_concurrently(demands: Sequence[KernelResourceUsage], max_workspace: float) -> bool:
    occupancy = math.fsum(demand.occupancy for demand in demands)
    return occupancy <= 1 and sum(demand.workspace for demand in demands) <= max_workspace


def _resource_contention_slowdown(running: Sequence[KernelResourceUsage]) -> float:
    utilizations = [demand.utilization for demand in running]
    total_by_resource = [math.fsum(fractions) for fractions in zip(*utilizations, strict=True)]
    return max(1.0, *total_by_resource)


def fastest_algorithm_per_kernel(
    candidates: Sequence[Sequence[KernelResourceUsage]], max_workspace: float
) -> list[KernelResourceUsage]:
    """Return for each kernel the algorithm that is fastest alone within the workspace, as an autotuner would."""
    chosen = []
    for options in candidates:
        # If none fits, `schedule_kernels` reports it.
        fitting = _within_workspace(options, max_workspace) or options
        chosen.append(min(fitting, key=lambda demand: demand.seconds))
    return chosen


def _within_workspace(options: Sequence[KernelResourceUsage], max_workspace: float) -> list[KernelResourceUsage]:
    return [demand for demand in options if demand.workspace <= max_workspace]


def select_algorithms_for_concurrency(
    dependencies: Dependencies, candidates: Sequence[Sequence[KernelResourceUsage]], streams: int, max_workspace: float
) -> list[ScheduledKernel]:
    """Return a multi-stream schedule in which each kernel's algorithm is chosen for concurrent execution.

    Starts from `fastest_algorithm_per_kernel`, tries all combinations for each two kernels with a choice that start in
    succession, and keeps those that shorten the schedule.
    """
    chosen = fastest_algorithm_per_kernel(candidates, max_workspace)
    best = schedule_kernels(dependencies, chosen, streams, max_workspace)
    fitting = [_within_workspace(options, max_workspace) for options in candidates]
    for changes in _candidate_algorithm_swaps([kernel.index for kernel in best], fitting):
        trial = [changes.get(index, demand) for index, demand in enumerate(chosen)]
        if trial != chosen:
            schedule = schedule_kernels(dependencies, trial, streams, max_workspace)
            if schedule_makespan(schedule) < schedule_makespan(best):
                chosen = trial
                best = schedule
    return best


def _candidate_algorithm_swaps(
    order: Sequence[int], candidates: Sequence[Sequence[KernelResourceUsage]]
) -> Iterator[dict[int, KernelResourceUsage]]:
    with_choice = [index for index in order if len(candidates[index]) > 1]
    for position in range(len(with_choice)):
        pair = with_choice[position : position + 2]
        for algorithms in itertools.product(*(candidates[index] for index in pair)):
            yield dict(zip(pair, algorithms, strict=True))
