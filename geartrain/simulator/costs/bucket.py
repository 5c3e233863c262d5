"""The cost of reducing one bucket, in a form that needs no PyTorch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from geartrain.common.op_cost import OpCost
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.host_work import host_resources_per_rank
from geartrain.simulator.compute.models import ComputeModel, ComputeTimeFn
from geartrain.simulator.step_cost import Cost, Traffic


@dataclass(frozen=True, kw_only=True)
class BucketCost:
    """Estimated cost of compressing and exchanging one bucket.

    Attributes:
        scale_time: Seconds of compute before the first of two transfers, or None if there is only one.
        scale_comm_time: Seconds of that transfer: common scales, the left factors of low rank, or the all-to-all.
        encode_time: Seconds of compute before the last transfer.
        comm_time: Seconds of the last transfer.
        decode_time: Seconds from its end until the result is ready.
        latency: In an elastic job, the seconds of travel that those transfers leave out, since all buckets share them.
        reduce_time: The part of the transfers in which a worker adds or merges messages.
        sent: Traffic of each rank.
        residual_bytes: Memory kept between steps.
        codec_state_bytes: The part of it that belongs to the codec, and is never offloaded.
        momentum_bytes: The part of it that belongs to `CompressedMomentum`.
        buffer_bytes: Communication buffers, held until the next exchange.
        scratch_bytes: Peak extra memory during encoding or decoding.
        server_bytes: Peak memory of the rank that serves the exchange, if one does.
        offloaded_bytes: Host memory kept between steps.
        is_transient: Whether the bucket lives only as long as its gradients.
        is_sequential: Whether encoding waits for the transfers of earlier buckets, so that the link is idle meanwhile.
    """

    scale_time: float | None = None
    scale_comm_time: float = 0.0
    encode_time: float
    comm_time: float
    decode_time: float
    latency: float = 0.0
    reduce_time: float = 0.0
    sent: tuple[Traffic, ...]
    residual_bytes: int = 0
    codec_state_bytes: int = 0
    momentum_bytes: int = 0
    buffer_bytes: int = 0
    scratch_bytes: int = 0
    server_bytes: int = 0
    offloaded_bytes: int = 0
    is_transient: bool = False
    is_sequential: bool = False


Shapes = tuple[tuple[int, ...], ...]


def has_dedicated_server(placement: Placement) -> bool:
    """Return whether the rank that serves an exchange has a device of its own."""
    return any(service.where == "dedicated" for service in placement.services)


def with_server_memory(cost: Cost, placement: Placement, nbytes: int) -> Cost:
    """Return `cost` with the memory of the rank that serves its exchange, which may share a worker's device."""
    if placement.services:
        cost = replace(cost, services=({"uploads": nbytes},))
    if nbytes and not has_dedicated_server(placement):
        cost = replace(cost, memory={**cost.memory, "server": nbytes})
    return cost


def has_device_memory(placement: Placement) -> bool:
    """Return whether any worker's device has memory of its own, so that offloaded state has to be copied to it."""
    return any(host_resources_per_rank(placement, rank).link_bandwidth for rank in placement.representative_ranks)


def with_offloaded_memory(cost: Cost, placement: Placement, **categories: int) -> Cost:
    """Return `cost` with these bytes of host memory. For workers that compute on CPUs, that is their only memory."""
    is_separate = has_device_memory(placement)
    memory = dict(cost.host if is_separate else cost.memory)
    for category, nbytes in categories.items():
        if nbytes:
            memory[category] = memory.get(category, 0) + nbytes
    return replace(cost, host=memory) if is_separate else replace(cost, memory=memory)


def host_op_time(op_costs: Sequence[OpCost], placement: Placement) -> float:
    """Return the seconds that the slowest worker needs for host-device copies and for work on its host."""
    slowest = 0.0
    for rank in placement.representative_ranks:
        host = host_resources_per_rank(placement, rank)
        slowest = max(slowest, sum(host.seconds(op_cost) or 0.0 for op_cost in op_costs) / placement.speed(rank))
    return slowest


def make_time_estimator(placement: Placement, compute_model: ComputeModel, ranks: Sequence[int] = ()) -> ComputeTimeFn:
    """Return a function that gives the seconds of a sequence of operations on the slowest of `ranks`, or worker."""
    devices: set[tuple[Device, float]] = set()
    for rank in ranks or placement.representative_ranks:
        devices.add((placement.device(rank), placement.speed(rank)))

    def estimate_time(op_costs: Sequence[OpCost]) -> float:
        times = []
        for device, speed in devices:
            seconds = sum(compute_model.queued_seconds(op_cost, device) for op_cost in op_costs)
            times.append(seconds / speed)
        return max(times)

    return estimate_time


@dataclass(frozen=True, kw_only=True)
class PushCost:
    """One worker's push of one chunk.

    Attributes:
        nbytes: Size of the message.
        encoding, decoding: The codec's operators on the worker and on the server.
        residual_bytes: Memory of the worker's error feedback.
    """

    nbytes: int
    encoding: Sequence[OpCost] = ()
    decoding: Sequence[OpCost] = ()
    residual_bytes: int = 0
