"""The cost of reducing one bucket, in a form that needs no PyTorch."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from geartrain.common.op_cost import OpCost
from geartrain.simulator.cluster.device import Device
from geartrain.simulator.cluster.placement import Placement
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
        sent: Traffic of each rank.
        residual_bytes: Memory kept between steps.
        buffer_bytes: Communication buffers, held until the next exchange.
        scratch_bytes: Peak extra memory during encoding or decoding.
        server_bytes: Peak memory of the rank that serves the exchange, if one does.
    """

    scale_time: float | None = None
    scale_comm_time: float = 0.0
    encode_time: float
    comm_time: float
    decode_time: float
    sent: tuple[Traffic, ...]
    residual_bytes: int = 0
    buffer_bytes: int = 0
    scratch_bytes: int = 0
    server_bytes: int = 0


Shapes = tuple[tuple[int, ...], ...]


def with_server_memory(cost: Cost, placement: Placement, nbytes: int) -> Cost:
    """Return `cost` with the memory of the rank that serves its exchange, which may share a worker's device."""
    if placement.services:
        cost = replace(cost, services=({"uploads": nbytes},))
    is_dedicated = any(service.where == "dedicated" for service in placement.services)
    if nbytes and not is_dedicated:
        cost = replace(cost, memory={**cost.memory, "server": nbytes})
    return cost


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
