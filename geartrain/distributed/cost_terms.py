"""What the strategies' `cost()` share: compute of the slowest worker, sums and updates, and when transfers end."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from functools import reduce
from operator import add

from geartrain.common.cache import Memo, Same
from geartrain.common.errors import StrategyError
from geartrain.perf.cluster import batch_split
from geartrain.perf.cluster.batch_split import Shard
from geartrain.perf.cluster.placement import Placement as Placement
from geartrain.perf.cluster.placement import ServicePlace
from geartrain.perf.cluster.spec import Device
from geartrain.perf.comm import on_topology, p2p_collectives
from geartrain.perf.comm.on_topology import Flow as Flow
from geartrain.perf.comm.on_topology import arrivals as arrivals
from geartrain.perf.comm.on_topology import transfer_time as transfer_time
from geartrain.perf.compute.compute import ROOFLINE as ROOFLINE
from geartrain.perf.compute.compute import ComputeModel as ComputeModel
from geartrain.perf.compute.compute import StepTimes, step_times, update_work
from geartrain.perf.compute.compute import Work as Work
from geartrain.perf.memory import server_memory as server_memory
from geartrain.perf.memory import worker_memory as worker_memory
from geartrain.perf.step_cost import Cost as Cost
from geartrain.perf.step_cost import Traffic as Traffic
from geartrain.perf.step_cost import summed as summed
from geartrain.perf.workload.spec import UNUSED
from geartrain.perf.workload.spec import Workload as Workload
from geartrain.training.core.buckets import assign_buckets


def shares(place: Placement, batch: int, shard: Shard = batch_split.own) -> list[int]:
    """Samples of each share of a global batch, as they are dealt to the workers of a placement."""
    return batch_split.shares(batch, place.nodes[: place.num_workers], place.speeds, shard)


def deal(place: Placement, workload: Workload | None, batch: int, model: ComputeModel) -> Placement:
    """The placement with the speeds of its nodes, where its cluster wants batches dealt by them.

    Of a model whose step is not known, devices are as fast as their peaks.
    """
    if place.cluster.batch_split == "speed":
        found = [math.inf] * place.num_nodes
        if workload is None:
            peaks = (place.device(rank).flops for rank in range(place.num_workers))
            each = [peak.get("fp32", max(peak.values())) * place.speed(rank) for rank, peak in enumerate(peaks)]
        else:
            each = speeds(workload, place, max(batch, place.num_workers), model)
        for rank, speed in enumerate(each):
            found[place.nodes[rank]] = min(found[place.nodes[rank]], speed)
        place.speeds = tuple(found)
    return place


@dataclass(frozen=True)
class Compute:
    """The compute of the slowest worker in one step, in seconds.

    Attributes:
        forward: of the whole model.
        forwards: of each layer, in forward order.
        backward: per layer, in forward order.
        update: of all parameters.
        samples: how many samples the worker has that has most.
    """

    forward: float
    forwards: tuple[float, ...]
    backward: tuple[float, ...]
    update: float
    samples: int

    @property
    def gradient(self) -> float:
        """Forward and backward, added up in the order of time as in `ready_times`."""
        return reduce(add, reversed(self.backward), self.forward)


@dataclass(frozen=True)
class Merge:
    """What averaging models moves in a worker's memory, beside the all-reduce.

    Attributes:
        passes: how many times all parameters are read or written.
        kernels: in how many kernels.
        copies: of the model that it keeps.
    """

    passes: int
    kernels: int
    copies: int


def slowest(
    workload: Workload,
    place: Placement,
    batch: int,
    model: ComputeModel,
    *,
    buckets: bool = True,
    dealt: Sequence[int] | None = None,
) -> Compute:
    """The worker whose forward, backward and update take longest. Jitter and stragglers are not in a closed form.

    Args:
        model: prices what devices compute.
        buckets: gradients are moved into flat tensors.
        dealt: samples of each worker; those of `shares` unless given.
    """
    if dealt is None:
        dealt = shares(place, batch)
    found: dict[tuple[Device, float, int], tuple[StepTimes, float]] = {}
    for rank, samples in enumerate(dealt):
        device, speed = place.device(rank), place.speed(rank)
        if (device, speed, samples) not in found:
            times = (_bucket_times if buckets else step_times)(workload, device, samples, model)
            found[device, speed, samples] = (times, speed)
    times, speed = max(found.values(), key=lambda entry: entry[0].total / entry[1])
    backward = tuple(seconds / speed for seconds in times.backward)
    forwards = tuple(seconds / speed for seconds in times.forward)
    return Compute(sum(times.forward) / speed, forwards, backward, times.update / speed, max(dealt))


Passes = Sequence[tuple[int, list[int]]]
"""Forwards and backwards of a step: (how many are alike, samples of each share in one of them), in order."""


def in_passes(place: Placement, batch: int, count: int, shard: Shard = batch_split.own) -> Passes:
    """A global batch in so many passes; StrategyError where a share has fewer samples."""
    dealt = shares(place, batch, shard)
    if min(dealt) < count:
        raise StrategyError(
            f"num_microbatches={count}: a batch of {batch} gives a worker {min(dealt)} sample(s), "
            f"too few for {count} passes"
        )
    return batch_split.passes(dealt, count)


def earlier_passes(workload: Workload, place: Placement, passes: Passes, model: ComputeModel) -> float:
    """Seconds in which the slowest worker makes the gradients of all passes but the last, and adds up those of all."""
    seconds, count = 0.0, sum(times for times, _ in passes)
    for times, dealt in [*passes[:-1], (passes[-1][0] - 1, passes[-1][1])]:
        if times:
            seconds += times * slowest(workload, place, 0, model, buckets=False, dealt=dealt).gradient
    adding = passes_time(place, 3, len(workload.parameters), workload, model) if count > 1 else 0.0
    return seconds + (count - 1) * adding


def speeds(workload: Workload, place: Placement, batch: int, model: ComputeModel) -> list[float]:
    """Samples per second of each worker alone with its equal share of the batch."""
    found = []
    for rank in range(place.num_workers):
        samples = batch_split.equal(batch, place.num_workers, rank)
        found.append(samples * place.speed(rank) / step_times(workload, place.device(rank), samples, model).total)
    return found


_known: Memo[StepTimes] = Memo(512)


def _bucket_times(workload: Workload, device: Device, samples: float, model: ComputeModel) -> StepTimes:
    """`step_times` where each gradient is read and written once more, when it moves into its bucket in backward."""

    def make() -> StepTimes:
        return _with_buckets(step_times(workload, device, samples, model), workload, device, model)

    return _known.get((workload, device, samples, Same(model)), make)


def _with_buckets(times: StepTimes, workload: Workload, device: Device, model: ComputeModel) -> StepTimes:
    backward = []
    for seconds, layer in zip(times.backward, workload.layers, strict=True):
        nbytes = 0 if layer.name == UNUSED else sum(p.numel for p in layer.parameters) * workload.element_size
        moving = Work("copy", 0.0, 2 * nbytes, workload.dtype, len(layer.parameters))
        backward.append(seconds + (model.seconds(moving, device) if nbytes else 0.0))
    return StepTimes(times.forward, tuple(backward), times.update)


def native_collective(place: Placement, kind: str, numel: int, workload: Workload) -> tuple[float, tuple[Traffic, ...]]:
    """Seconds of a backend's own collective of so many elements, and what each worker sends in it."""
    return on_topology.native_collective(place, kind, numel * workload.element_size, workload.element_size)


def native_all_reduce(place: Placement, numel: int, workload: Workload) -> tuple[float, tuple[Traffic, ...]]:
    """`native_collective` for an all-reduce."""
    return native_collective(place, "all_reduce", numel, workload)


def own_collective(
    place: Placement, kind: str, algorithm: str, numel: int, workload: Workload, model: ComputeModel
) -> tuple[float, tuple[Traffic, ...]]:
    """Seconds of a collective written in sends and receives, and what each worker sends in it.

    Args:
        kind, algorithm, numel: see `geartrain.perf.comm.p2p_collectives`.
    """
    call = (kind, algorithm, numel, workload.element_size, place.nodes[: place.num_workers])
    asked = ("own collective", *call, workload.dtype, Same(model))
    if asked not in place.known:
        seconds = sum(_stage_time(stage, place, workload, model) for stage in p2p_collectives.stages(*call))
        place.known[asked] = (seconds, p2p_collectives.traffic(*call))
    found: tuple[float, tuple[Traffic, ...]] = place.known[asked]
    return found


def _stage_time(stage: p2p_collectives.Stage, place: Placement, workload: Workload, model: ComputeModel) -> float:
    """Seconds of rounds alike: the messages of a round at once, then adding what has arrived."""
    seconds = transfer_time(place, stage.messages)
    if stage.adds:
        arrived = [(target, nbytes // workload.element_size) for _, target, nbytes in stage.messages]
        seconds += max((reduce_time(place, *one, workload, model) for one in arrived), default=0.0)
    return stage.count * seconds


def local_updates(
    workload: Workload,
    place: Placement,
    compute: Compute,
    model: ComputeModel,
    *,
    period: int,
    hidden_steps: int,
    merge: Merge,
    notes: Sequence[str] = (),
) -> Cost:
    """The mean step of a method that averages models every `period` steps, in one all-reduce.

        round = period * t_c + merge + max(0, A - hidden_steps * t_c),    t_c a step, A the all-reduce

    Args:
        compute: of the slowest worker.
        hidden_steps: steps that are taken while an average travels.
        merge: what averaging moves in memory.
    """
    step = compute.gradient + compute.update
    seconds, sent = native_all_reduce(place, workload.num_parameters, workload)
    exposed = max(0.0, seconds - hidden_steps * step)
    merging = passes_time(place, merge.passes, merge.kernels, workload, model) if place.num_workers > 1 else 0.0
    return Cost(
        compute=step + merging / period,
        exposed_communication=exposed / period,
        hidden_communication=(seconds - exposed) / period,
        sent=tuple(traffic.per(period) for traffic in sent),
        memory=worker_memory(
            workload, compute.samples, gradients="fresh", averaging=merge.copies * workload.gradient_bytes
        ),
        notes=tuple(notes),
    )


def reduce_time(place: Placement, rank: int, numel: int, workload: Workload, model: ComputeModel) -> float:
    """Seconds in which a rank adds one tensor to another: two are read, one is written."""
    nbytes = 3 * numel * workload.element_size
    work = Work("reduce", flop=numel, nbytes=nbytes, dtype=workload.dtype)
    return work_time(work, place, rank, model) if numel else 0.0


def update_time(
    place: Placement, rank: int, numel: int, num_tensors: int, workload: Workload, model: ComputeModel
) -> float:
    """Seconds in which a rank updates a shard that consists of so many tensors."""
    whole = update_work(workload)
    part = numel / workload.num_parameters
    kernels = round(whole.num_kernels * num_tensors / len(workload.parameters))
    work = Work("update", whole.flop * part, whole.nbytes * part, workload.dtype, max(1, kernels))
    return work_time(work, place, rank, model) if numel else 0.0


def passes_time(place: Placement, passes: float, kernels: int, workload: Workload, model: ComputeModel) -> float:
    """Seconds in which the slowest worker reads or writes all parameters so many times, in so many kernels."""
    nbytes = passes * workload.num_parameters * workload.element_size
    work = Work("merge", flop=0.0, nbytes=nbytes, dtype=workload.dtype, num_kernels=kernels)
    return slowest_time(work, place, model)


def slowest_time(work: Work, place: Placement, model: ComputeModel) -> float:
    """Seconds of a piece of work on the worker that takes longest for it."""
    return max(work_time(work, place, rank, model) for rank in place.unlike)


def work_time(work: Work, place: Placement, rank: int, model: ComputeModel) -> float:
    """Seconds of a piece of work on the device of a rank."""
    device: Device = place.device(rank)
    return model.seconds(work, device) / place.speed(rank)


def ready_times(compute: Compute, workload: Workload, groups: Sequence[Sequence[int]]) -> list[float]:
    """When, from the start of forward, the gradients of groups of parameters are all there.

        ready of a parameter in layer l = t_f + sum_{j >= l} t_b,j

    Args:
        groups: positions in `workload.parameters`.
    """
    layer_of = {p.index: k for k, layer in enumerate(workload.layers) for p in layer.parameters}
    arrived, moment = [0.0] * len(workload.layers), compute.forward
    for k in reversed(range(len(workload.layers))):
        moment += compute.backward[k]
        arrived[k] = moment
    parameters = workload.parameters
    return [max((arrived[layer_of[parameters[i].index]] for i in group), default=0.0) for group in groups]


def buckets(workload: Workload, size: int | None) -> tuple[list[list[int]], list[int]]:
    """Buckets that are closed at so many bytes of gradients: positions in `workload.parameters`, and their elements."""
    parameters, element = workload.parameters, workload.element_size
    groups = assign_buckets([p.numel * element for p in parameters], [0] * len(parameters), size)
    return groups, [sum(parameters[index].numel for index in group) for group in groups]


def exposed_time(
    compute: Compute, workload: Workload, groups: Sequence[Sequence[int]], seconds: Sequence[float], *, overlap: bool
) -> float:
    """Seconds after backward until all groups are exchanged, one after another; with `overlap` from when each is ready.

    Args:
        seconds: of each group's exchange.
    """
    ready = ready_times(compute, workload, groups) if overlap else [compute.gradient] * len(groups)
    return max(0.0, one_after_another(ready, seconds) - compute.gradient)


def one_after_another(ready: Sequence[float], seconds: Sequence[float]) -> float:
    """When the last transfer ends: start_k = max(ready_k, end_{k-1}), end_k = start_k + seconds_k."""
    end = 0.0
    for moment, duration in zip(ready, seconds, strict=True):
        end = max(moment, end) + duration
    return end


def check_services(place: Placement, services: Sequence[ServicePlace], strategy: object) -> None:
    """StrategyError unless a placement has exactly these services, which a strategy needs."""
    if place.services != tuple(services):
        raise StrategyError(
            f"{strategy} needs {len(services)} service(s) in the placement, which has {len(place.services)}.\n"
            "  make it with the services of strategy.roles(num_workers)"
        )
