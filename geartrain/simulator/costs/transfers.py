"""The costs of the collectives that exchanges are made of."""

from __future__ import annotations

from dataclasses import dataclass
from weakref import WeakKeyDictionary

import torch

from geartrain.comm.collectives.registry import NATIVE_ALGORITHM_NAME
from geartrain.comm.exchange.gtop_k import MergeAndBroadcast
from geartrain.comm.exchange.server import RoundTrip
from geartrain.comm.exchange.transfers import Gather, Max, Sum, Transfer, Transpose
from geartrain.common.errors import StrategyError
from geartrain.common.op_cost import OpCost
from geartrain.core.model.analysis.allocations import AllocationTracker
from geartrain.simulator.capture.op_cost import record_op_costs
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.compute.models import ComputeTimeFn
from geartrain.simulator.costs import elastic
from geartrain.simulator.network import p2p_collectives
from geartrain.simulator.network.transfer_times import native_collective_cost, transfer_time
from geartrain.simulator.step_cost import Traffic, sum_traffic_by_rank

TransferCost = tuple[float, tuple[Traffic, ...]]
"""Seconds from a simultaneous start until all data has arrived, and each worker's traffic."""


def transfer_cost(transfer: Transfer, placement: Placement, estimate_time: ComputeTimeFn) -> TransferCost:
    """Estimate the cost of `transfer` among all workers of `placement`. Byte and message counts are exact.

    Raises:
        StrategyError: If there is no cost model for this type of transfer.
    """
    collective = elastic_collective(transfer, placement)
    if collective is not None:
        return collective.seconds, collective.sent
    match transfer:
        case Sum():
            return _sum_cost(transfer, placement, estimate_time)
        case Max(tensor=tensor):
            return native_collective_cost(placement, "all_reduce", tensor.nbytes, tensor.element_size())
        case Gather():
            return native_collective_cost(placement, "all_gather", transfer.out.nbytes)
        case Transpose():
            return native_collective_cost(placement, "all_to_all", transfer.rows.nbytes)
        case MergeAndBroadcast():
            return _merge_cost(transfer, placement, estimate_time)
        case RoundTrip():
            return _round_trip_cost(transfer, placement, estimate_time)
    raise StrategyError(f"the transfer {type(transfer).__name__} has no cost model; add one to {__name__}")


def elastic_collective(transfer: Transfer, placement: Placement) -> elastic.CollectiveCost | None:
    """Return the cost of `transfer` if it is one collective of an elastic job's group, and otherwise None."""
    if not elastic.is_elastic(placement):
        return None
    match transfer:
        case Sum() if transfer.algorithm != NATIVE_ALGORITHM_NAME:
            return None
        case Sum() | Max():
            return elastic.collective_cost(placement, "all_reduce", transfer.tensor.nbytes)
        case Gather():
            return elastic.collective_cost(placement, "all_gather", transfer.local.nbytes)
        case Transpose():
            return elastic.collective_cost(placement, "all_to_all", transfer.rows.nbytes)
    return None


def _sum_cost(transfer: Sum, placement: Placement, estimate_time: ComputeTimeFn) -> TransferCost:
    element_size = transfer.tensor.element_size()
    if transfer.algorithm == NATIVE_ALGORITHM_NAME:
        return native_collective_cost(placement, "all_reduce", transfer.tensor.nbytes, element_size)
    nodes = placement.nodes[: placement.num_workers]
    call = ("all_reduce", transfer.algorithm, transfer.tensor.numel(), element_size, nodes)
    seconds = 0.0
    for phase in p2p_collectives.p2p_phases(*call):
        phase_time = transfer_time(placement, phase.messages)
        if phase.reduces:
            largest = max((nbytes for _, _, nbytes in phase.messages), default=0)
            phase_time += _addition_time(largest // element_size, transfer.tensor.dtype, estimate_time)
        seconds += phase.count * phase_time
    return seconds, p2p_collectives.p2p_traffic(*call)


def _merge_cost(transfer: MergeAndBroadcast, placement: Placement, estimate_time: ComputeTimeFn) -> TransferCost:
    nodes = placement.nodes[: placement.num_workers]
    merge_time = estimate_time(
        record_op_costs(lambda: transfer.merge(torch.empty_like(transfer.buffer)), "merge", transfer)
    )
    seconds = 0.0
    traffic = []
    for kind in ("reduce", "broadcast"):
        # The packed buffer has elements of one byte.
        for phase in p2p_collectives.p2p_phases(kind, "tree", transfer.buffer.nbytes, 1, nodes):
            seconds += transfer_time(placement, phase.messages)
            if phase.reduces:
                seconds += merge_time
        traffic.append(p2p_collectives.p2p_traffic(kind, "tree", transfer.buffer.nbytes, 1, nodes))
    return seconds, sum_traffic_by_rank(traffic)


def _round_trip_cost(transfer: RoundTrip, placement: Placement, estimate_time: ComputeTimeFn) -> TransferCost:
    server = serving_rank(placement)
    clients = [rank for rank in range(placement.num_workers) if rank != server]
    seconds = transfer_time(placement, ((rank, server, len(transfer.upload)) for rank in clients))
    seconds += estimate_time(server_profile(transfer).op_costs)
    seconds += transfer_time(placement, ((server, rank, len(transfer.download)) for rank in clients))
    sent = [Traffic(nbytes=len(transfer.upload), messages=1)] * placement.num_ranks
    sent[server] = Traffic(nbytes=len(clients) * len(transfer.download), messages=len(clients))
    return seconds, tuple(sent)


def _addition_time(numel: int, dtype: torch.dtype, estimate_time: ComputeTimeFn) -> float:
    target = torch.empty(numel, dtype=dtype, device="meta")
    incoming = torch.empty_like(target)
    return estimate_time(record_op_costs(lambda: target.add_(incoming), "add a message", numel, dtype))


def serving_rank(placement: Placement) -> int:
    """Return the rank that combines the uploads of all workers."""
    return placement.num_workers if placement.services else 0


@dataclass(frozen=True)
class ServerProfile:
    """The operators and the peak memory of the server in one round trip."""

    op_costs: tuple[OpCost, ...]
    peak_bytes: int


_server_profiles: WeakKeyDictionary[RoundTrip, ServerProfile] = WeakKeyDictionary()


def server_profile(trip: RoundTrip) -> ServerProfile:
    """Record how the server combines the uploads of `trip`, whose tensors are on the meta device."""
    if trip not in _server_profiles:
        memory = AllocationTracker()
        with memory:
            uploads = [torch.empty_like(trip.upload) for _ in range(trip.num_members)]
            op_costs = record_op_costs(lambda: trip.combine(uploads))
        _server_profiles[trip] = ServerProfile(op_costs, memory.peak_bytes)
    return _server_profiles[trip]
