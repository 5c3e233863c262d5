"""Terms shared by the strategies' analytical cost models: compute, collectives and overlap."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import reduce
from operator import add

from geartrain.common.cache import IdentityKey
from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import OpCost as OpCost
from geartrain.core import splits
from geartrain.core.gradients.bucket_plan import assign_buckets
from geartrain.core.services import ServicePlacement
from geartrain.core.splits import DataShardFn
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.placement import Placement as Placement
from geartrain.simulator.compute.models import DEFAULT_COMPUTE as DEFAULT_COMPUTE
from geartrain.simulator.compute.models import ComputeModel as ComputeModel
from geartrain.simulator.compute.models import StepTimes, optimizer_step_op_cost, step_times
from geartrain.simulator.graph.framework_overhead import framework_comm_overheads
from geartrain.simulator.memory import GradientStorage
from geartrain.simulator.memory import server_memory as server_memory
from geartrain.simulator.memory import worker_memory as worker_memory
from geartrain.simulator.network import p2p_collectives, transfer_times
from geartrain.simulator.network.transfer_times import TransferSpec as TransferSpec
from geartrain.simulator.network.transfer_times import arrival_times as arrival_times
from geartrain.simulator.network.transfer_times import native_collective_cost
from geartrain.simulator.network.transfer_times import transfer_time as transfer_time
from geartrain.simulator.step_cost import Cost as Cost
from geartrain.simulator.step_cost import Traffic as Traffic
from geartrain.simulator.step_cost import sum_traffic as sum_traffic
from geartrain.simulator.workload.spec import Workload as Workload


def local_batch_sizes(
    placement: Placement, batch: int, shard: DataShardFn = splits.one_data_shard_per_rank
) -> list[int]:
    """Return the local batch sizes into which a global batch of `batch` samples is split."""
    return splits.split_global_batch(batch, placement.nodes[: placement.num_workers], placement.speeds, shard)


def set_node_speeds(
    placement: Placement, workload: Workload | None, batch: int, compute_model: ComputeModel
) -> Placement:
    """Store each node's training speed in `placement` if batches are split in proportion to speed, and return it.

    If `workload` is None, speeds are taken from the devices' peak FLOP/s.
    """
    if placement.cluster.batch_split != "speed":
        return placement

    if workload is None:
        rank_speeds = []
        for rank in range(placement.num_workers):
            flops = placement.device(rank).flops
            rank_speeds.append(flops.get("fp32", max(flops.values())) * placement.speed(rank))
    else:
        rank_speeds = worker_throughputs(workload, placement, max(batch, placement.num_workers), compute_model)

    # A node is as fast as its slowest rank.
    node_speeds = [math.inf] * placement.num_nodes
    for rank, speed in enumerate(rank_speeds):
        node = placement.nodes[rank]
        node_speeds[node] = min(node_speeds[node], speed)
    placement.speeds = tuple(node_speeds)
    return placement


@dataclass(frozen=True)
class StepComputeTimes:
    """Compute times of the slowest worker in one step, in seconds.

    Attributes:
        forward: Forward time of the whole model.
        backward: Backward time of each layer, in forward order.
        update: Optimizer step time for all parameters, directly after backward.
        max_local_batch_size: Largest local batch size of any worker.
        queued_forward, queued_backward, queued_update, host: See `StepTimes`.
        host_per_kernel: Time that the host needs to launch one more kernel.
    """

    forward: float
    backward: tuple[float, ...]
    update: float
    max_local_batch_size: int
    queued_forward: tuple[float, ...]
    queued_backward: tuple[float, ...]
    queued_update: float
    host: float
    host_per_kernel: float

    def update_after(self, delay: float, extra_host: float = 0.0) -> float:
        """Return the seconds of an optimizer step that the device starts `delay` seconds late.

        The host keeps launching kernels while the device waits for communication or runs a strategy's own kernels, so
        a launch-bound step absorbs part of the delay. Launching the strategy's kernels takes `extra_host` seconds.
        """
        remaining_launches = self.host + extra_host - self.forward_backward
        return max(self.queued_update, self.update - delay, remaining_launches - delay)

    @property
    def forward_backward(self) -> float:
        """Forward plus backward time in seconds, summed in the same order as in `grad_ready_times`."""
        # Not `sum`, which compensates for rounding since Python 3.12 and so could differ in the last bit.
        return reduce(add, reversed(self.backward), self.forward)


def slowest_worker_compute(
    workload: Workload,
    placement: Placement,
    batch: int,
    compute_model: ComputeModel,
    *,
    buckets: bool = True,
    batch_sizes: Sequence[int] | None = None,
    ranks: Sequence[int] | None = None,
) -> StepComputeTimes:
    """Return the compute times of the worker with the longest step, ignoring jitter and stragglers.

    Args:
        compute_model: Estimates the time of device operations.
        buckets: Whether to include copying gradients into flat buckets.
        batch_sizes: Local batch size of each worker. Defaults to `local_batch_sizes`.
        ranks: The workers to consider. Defaults to all.
    """
    if batch_sizes is None:
        batch_sizes = local_batch_sizes(placement, batch)
    # Most workers are alike, so each distinct one is estimated only once.
    times_by_config: dict[tuple[Device, float, int], tuple[StepTimes, float]] = {}
    for rank in ranks or range(len(batch_sizes)):
        samples = batch_sizes[rank]
        device = placement.device(rank)
        speed = placement.speed(rank)
        if (device, speed, samples) not in times_by_config:
            times = step_times(workload, device, samples, compute_model, buckets=buckets)
            times_by_config[device, speed, samples] = (times, speed)
    times, speed = max(times_by_config.values(), key=lambda entry: entry[0].total / entry[1])
    return StepComputeTimes(
        forward=sum(times.forward) / speed,
        backward=tuple(seconds / speed for seconds in times.backward),
        update=times.update / speed,
        max_local_batch_size=max(batch_sizes),
        queued_forward=tuple(seconds / speed for seconds in times.queued_forward),
        queued_backward=tuple(seconds / speed for seconds in times.queued_backward),
        queued_update=times.queued_update / speed,
        host=times.host / speed,
        host_per_kernel=framework_comm_overheads(compute_model).host_time / speed,
    )


MicrobatchSizes = Sequence[tuple[int, list[int]]]
"""The micro-batches of a step, run-length encoded as `(repeat count, samples per data-parallel rank)`."""


def split_microbatches(placement: Placement, batch: int, count: int) -> MicrobatchSizes:
    """Split each local batch into `count` micro-batches.

    Raises:
        StrategyError: If the batch is split equally, and every rank has fewer than `count` samples.
    """
    batch_sizes = local_batch_sizes(placement, batch)
    if placement.speeds is not None:  # the user cannot know these shares in advance
        count = min(count, max(batch_sizes))
    if max(batch_sizes) < count:
        raise StrategyError(
            f"num_microbatches={count}: a batch of {batch} gives a worker {max(batch_sizes)} sample(s), "
            f"too few for {count} micro-batches"
        )
    return splits.microbatch_sizes(batch_sizes, count)


def accumulation_time(
    workload: Workload, placement: Placement, microbatches: MicrobatchSizes, compute_model: ComputeModel
) -> float:
    """Return the seconds that gradient accumulation adds on the slowest worker.

    This covers forward and backward of all micro-batches but the last, and summing the gradients of all.
    """
    _, first_sizes = microbatches[0]
    if 0 not in first_sizes:
        return _lockstep_accumulation_time(workload, placement, microbatches, compute_model)

    # The workers run different numbers of micro-batches, so each kind of worker is timed by itself.
    def last_pass_time(workers: Placement, passes: MicrobatchSizes) -> float:
        _, sizes = passes[-1]
        return slowest_worker_compute(workload, workers, 0, compute_model, batch_sizes=sizes).forward_backward

    totals = {}
    for rank in range(len(first_sizes)):
        kind = (placement.device(rank), placement.speed(rank), tuple(sizes[rank] for _, sizes in microbatches))
        if kind in totals:
            continue
        alone = placement.subgroup([rank], concurrent=())
        own = [(repeats, [sizes[rank]]) for repeats, sizes in microbatches if sizes[rank]]
        totals[kind] = _lockstep_accumulation_time(workload, alone, own, compute_model) + last_pass_time(alone, own)
    return max(totals.values()) - last_pass_time(placement, microbatches)


def _lockstep_accumulation_time(
    workload: Workload, placement: Placement, microbatches: MicrobatchSizes, compute_model: ComputeModel
) -> float:
    num_tensors = len(workload.parameters)
    last_repeats, last_batch_sizes = microbatches[-1]
    all_but_last = [*microbatches[:-1], (last_repeats - 1, last_batch_sizes)]
    seconds = 0.0
    for repeats, batch_sizes in all_but_last:
        if repeats == 0:
            continue
        compute = slowest_worker_compute(workload, placement, 0, compute_model, buckets=False, batch_sizes=batch_sizes)
        # `grad += new_grad` reads two tensors and writes one, with one kernel per parameter.
        add_time = memory_bound_op_time(placement, 3, num_tensors, workload, compute_model)
        add_host_time = num_tensors * compute.host_per_kernel
        launch_delay = max(0.0, compute.update_after(add_time, add_host_time) - compute.update)
        seconds += repeats * (compute.forward_backward + add_time + launch_delay)
    return seconds


def with_gradient_additions(
    compute: StepComputeTimes, workload: Workload, placement: Placement, compute_model: ComputeModel
) -> StepComputeTimes:
    """Return the times of a backward pass that adds to earlier gradients. The additions hide communication too."""
    add_time = memory_bound_op_time(placement, 3, len(workload.parameters), workload, compute_model)
    seconds_per_element = add_time / max(1, workload.num_parameters)
    backward = []
    for layer, seconds in zip(workload.layers, compute.backward, strict=True):
        backward.append(seconds + seconds_per_element * sum(parameter.numel for parameter in layer.parameters))
    return replace(compute, backward=tuple(backward))


def worker_throughputs(
    workload: Workload, placement: Placement, batch: int, compute_model: ComputeModel
) -> list[float]:
    """Return each worker's samples per second on an equal split of the batch, without communication."""
    throughputs = []
    for rank in range(placement.num_workers):
        samples = splits.even_split_size(batch, placement.num_workers, rank)
        seconds = step_times(workload, placement.device(rank), samples, compute_model).total
        throughputs.append(samples * placement.speed(rank) / seconds)
    return throughputs


def backend_collective_cost(
    placement: Placement, kind: str, numel: int, workload: Workload
) -> tuple[float, tuple[Traffic, ...]]:
    """Return the seconds and per-worker traffic of a backend collective on `numel` elements."""
    return transfer_times.native_collective_cost(placement, kind, numel * workload.element_size, workload.element_size)


def backend_all_reduce_cost(placement: Placement, numel: int, workload: Workload) -> tuple[float, tuple[Traffic, ...]]:
    """Return the seconds and per-worker traffic of a backend all-reduce on `numel` elements."""
    return backend_collective_cost(placement, "all_reduce", numel, workload)


def p2p_collective_cost(
    placement: Placement, kind: str, algorithm: str, numel: int, workload: Workload, compute_model: ComputeModel
) -> tuple[float, tuple[Traffic, ...]]:
    """Return the seconds and per-worker traffic of a collective built from sends and receives.

    Args:
        kind, algorithm, numel: See `geartrain.simulator.network.p2p_collectives`.
    """
    call = (kind, algorithm, numel, workload.element_size, placement.nodes[: placement.num_workers])
    cache_key = ("p2p collective", *call, workload.dtype, IdentityKey(compute_model))
    if cache_key not in placement.cache:
        phases = p2p_collectives.p2p_phases(*call)
        seconds = sum(_collective_phase_time(phase, placement, workload, compute_model) for phase in phases)
        placement.cache[cache_key] = (seconds, p2p_collectives.p2p_traffic(*call))
    cost: tuple[float, tuple[Traffic, ...]] = placement.cache[cache_key]
    return cost


def _collective_phase_time(
    phase: p2p_collectives.CollectivePhase, placement: Placement, workload: Workload, compute_model: ComputeModel
) -> float:
    """Return the seconds of one phase of a collective: rounds of concurrent transfers and a local reduction."""
    seconds = transfer_time(placement, phase.messages)
    if phase.reduces:
        slowest = 0.0
        for _, target, nbytes in phase.messages:
            numel = nbytes // workload.element_size
            slowest = max(slowest, reduce_time(placement, target, numel, workload, compute_model))
        seconds += slowest
    return phase.count * seconds


def reduce_time(placement: Placement, rank: int, numel: int, workload: Workload, compute_model: ComputeModel) -> float:
    """Return the seconds `rank` takes to add two tensors of `numel` elements (two reads, one write)."""
    if numel == 0:
        return 0.0
    op_cost = OpCost("reduce", flop=numel, nbytes=3 * numel * workload.element_size, dtype=workload.dtype)
    return op_time(op_cost, placement, rank, compute_model)


def update_time(
    placement: Placement, rank: int, numel: int, num_tensors: int, workload: Workload, compute_model: ComputeModel
) -> float:
    """Return the seconds of an optimizer step on a shard of `numel` elements in `num_tensors` tensors."""
    if numel == 0:
        return 0.0
    op_cost = optimizer_step_op_cost(workload, numel, num_tensors)
    return op_time(op_cost, placement, rank, compute_model)


def memory_bound_op_time(
    placement: Placement, passes: float, kernels: int, workload: Workload, compute_model: ComputeModel
) -> float:
    """Return the seconds the slowest worker takes to read or write all parameters `passes` times."""
    nbytes = passes * workload.num_parameters * workload.element_size
    op_cost = OpCost("merge", flop=0.0, nbytes=nbytes, dtype=workload.dtype, num_kernels=kernels)
    return slowest_op_time(op_cost, placement, compute_model)


def slowest_op_time(op_cost: OpCost, placement: Placement, compute_model: ComputeModel) -> float:
    """Return the seconds an operation takes on the worker that runs it slowest."""
    return max(op_time(op_cost, placement, rank, compute_model) for rank in placement.representative_ranks)


def op_time(op_cost: OpCost, placement: Placement, rank: int, compute_model: ComputeModel) -> float:
    """Return the seconds an operation takes on the device of `rank`, assuming that its kernel is already queued."""
    device: Device = placement.device(rank)
    return compute_model.queued_seconds(op_cost, device) / placement.speed(rank)


def grad_ready_times(compute: StepComputeTimes, workload: Workload, groups: Sequence[Sequence[int]]) -> list[float]:
    """Return when each parameter group's gradients are ready, in seconds from the start of forward.

        ready of a parameter in layer l = t_f + sum_{j >= l} t_b,j

    Args:
        groups: Lists of indices into `workload.parameters`.
    """
    ready_by_layer = [0.0] * len(workload.layers)
    now = compute.forward
    for layer_index in reversed(range(len(workload.layers))):
        now += compute.backward[layer_index]
        ready_by_layer[layer_index] = now

    ready_by_parameter = {}
    for layer, ready_time in zip(workload.layers, ready_by_layer, strict=True):
        for parameter in layer.parameters:
            ready_by_parameter[parameter.index] = ready_time

    parameters = workload.parameters
    ready_by_group = []
    for group in groups:
        ready_times = [ready_by_parameter[parameters[position].index] for position in group]
        ready_by_group.append(max(ready_times, default=0.0))
    return ready_by_group


def gradient_storage(overlap: bool) -> GradientStorage:
    """Return how bucketed gradients are stored, for `worker_memory`, given whether buckets start during backward."""
    return "kept" if overlap else "moved"


def plan_buckets(
    workload: Workload, size: int | None, max_numel: int | None = None
) -> tuple[list[list[int]], list[int]]:
    """Group parameters into gradient buckets, starting a new bucket once one reaches `size` bytes.

    Only a bucket of one tensor may have more than `max_numel` elements.

    Returns:
        Each bucket's indices into `workload.parameters`, and each bucket's element count.
    """
    numels = [parameter.numel for parameter in workload.parameters]
    nbytes = [numel * workload.element_size for numel in numels]
    kinds = [0] * len(numels)  # All parameters of a workload have the same dtype.
    max_size = None if max_numel is None else max_numel * workload.element_size
    groups = assign_buckets(nbytes, kinds, size, max_size)
    bucket_numels = []
    for group in groups:
        bucket_numels.append(sum(numels[index] for index in group))
    return groups, bucket_numels


def exposed_comm_time(
    compute: StepComputeTimes,
    workload: Workload,
    groups: Sequence[Sequence[int]],
    seconds: Sequence[float],
    *,
    overlap: bool,
) -> float:
    """Return the seconds of communication left after backward if groups are exchanged sequentially.

    Args:
        seconds: Duration of each group's exchange.
        overlap: Whether an exchange may start as soon as its gradients are ready.
    """
    if overlap:
        ready = grad_ready_times(compute, workload, groups)
    else:
        ready = [compute.forward_backward] * len(groups)
    return max(0.0, queued_transfers_finish_time(ready, seconds) - compute.forward_backward)


def queued_transfers_finish_time(ready: Sequence[float], seconds: Sequence[float]) -> float:
    """Return the end time of sequential transfers, `end_k = max(ready_k, end_{k-1}) + seconds_k`."""
    end = 0.0
    for ready_time, duration in zip(ready, seconds, strict=True):
        end = max(ready_time, end) + duration
    return end


def check_services(placement: Placement, services: Sequence[ServicePlacement], strategy: object) -> None:
    """Raise `StrategyError` unless `placement` has the service ranks, such as servers, that `strategy` needs."""
    if placement.services != tuple(services):
        raise StrategyError(
            f"{strategy} needs {len(services)} service(s) in the placement, which has {len(placement.services)}.\n"
            "  build the placement with the services from strategy.roles(num_workers)"
        )


def grouped_collective_cost(
    kind: str, placement: Placement, workload: Workload, groups: Iterable[Sequence[int]], sent: list[Traffic]
) -> float:
    """Return the seconds of a backend collective on all parameters, run concurrently in each group.

    Args:
        kind: "all_reduce" or "broadcast".
        groups: Ranks of each group. Single-rank groups cost nothing.
        sent: Per-rank traffic, incremented in place.
    """
    seconds = 0.0
    for ranks in groups:
        duration, traffic = native_collective_cost(
            placement, kind, workload.gradient_bytes, workload.element_size, ranks
        )
        seconds = max(seconds, duration)
        for rank, rank_traffic in zip(ranks, traffic, strict=True):
            sent[rank] += rank_traffic
    return seconds
