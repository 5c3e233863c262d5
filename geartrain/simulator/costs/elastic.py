"""The transport of an elastic job on the links of a cluster with a `server`; see `geartrain.elastic.round_cost`.

Buckets are in flight together. So their transfers are priced without latency, which a round pays only once.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import permutations

from geartrain.elastic import round_cost
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.network.transfer_times import TransferSpec, busiest_link_seconds
from geartrain.simulator.step_cost import Traffic


@dataclass(frozen=True)
class CollectiveCost:
    """A collective of an `ElasticGroup`.

    Attributes:
        seconds: For how long it occupies the busiest link or CPU.
        latency: The seconds for which its messages travel meanwhile, or afterwards.
        sent: The traffic of each worker.
    """

    seconds: float
    latency: float
    sent: tuple[Traffic, ...]


def is_elastic(placement: Placement) -> bool:
    """Return whether the workers are on several nodes of an elastic job."""
    return placement.cluster.server_link is not None and len(placement.workers_per_node) > 1


def exchange_latency(placement: Placement, bucket_latencies: Iterable[float]) -> float:
    """Return the seconds for which a round waits for the members' weights, and then for all its buckets."""
    if not is_elastic(placement):
        return 0.0
    return _round_trip(placement) / 2 + max(bucket_latencies, default=0.0)


def commit_seconds(placement: Placement) -> float:
    """Return the time of a round's acknowledgements and of the main node's answer."""
    if not is_elastic(placement):
        return 0.0
    return _round_trip(placement) + round_cost.fixed_cpu_seconds(len(placement.workers_per_node))


def collective_cost(placement: Placement, kind: str, nbytes: int) -> CollectiveCost:
    """Return the cost of an "all_reduce", "all_gather" or "all_to_all" whose input has `nbytes` on each worker."""
    key = ("elastic collective", kind, nbytes)
    if key not in placement.cache:
        phases = 1
        if kind == "all_reduce":
            phases = round_cost.num_phases("all_reduce", nbytes, len(placement.workers_per_node))
        placement.cache[key] = _cost_of_messages(placement, _messages(placement, kind, nbytes, phases), phases)
    cost: CollectiveCost = placement.cache[key]
    return cost


def _round_trip(placement: Placement) -> float:
    return 2 * max(placement.route(0, rank).latency for rank in range(placement.num_workers))


def _messages(placement: Placement, kind: str, nbytes: int, phases: int) -> list[TransferSpec]:
    """Return the messages of a collective. Except in an all-to-all, other nodes send only to a node's first worker."""
    nodes = placement.nodes[: placement.num_workers]
    leader_of = [nodes.index(node) for node in nodes]
    leaders = sorted(set(leader_of))
    pairs = permutations(range(len(nodes)), 2)
    if kind == "all_to_all":
        return [(source, target, nbytes // len(nodes)) for source, target in pairs]
    if kind == "all_gather":
        messages = []
        for source, target in pairs:
            is_direct = leader_of[target] in (target, leader_of[source])
            messages.append((source if is_direct else leader_of[target], target, nbytes))
        return messages

    part_bytes = nbytes if phases == 1 else math.ceil(nbytes / len(leaders))
    messages = phases * [(source, target, part_bytes) for source, target in permutations(leaders, 2)]
    for rank, leader in enumerate(leader_of):
        if rank != leader:
            messages += [(rank, leader, nbytes), (leader, rank, nbytes)]
    return messages


def _cost_of_messages(placement: Placement, messages: list[TransferSpec], phases: int) -> CollectiveCost:
    link_bytes = Counter[int]()
    uploaded_bytes = Counter[int]()
    sent = [Traffic()] * placement.num_workers
    for source, target, nbytes in messages:
        sent[source] += Traffic(nbytes=nbytes, messages=1)
        if placement.nodes[source] != placement.nodes[target]:
            uploaded_bytes[source] += nbytes
            for link in placement.route(source, target).links:
                link_bytes[link] += nbytes
    round_trip = _round_trip(placement)
    seconds = max(
        busiest_link_seconds(placement, link_bytes),
        round_cost.window_seconds(max(uploaded_bytes.values()), round_trip),
        *(round_cost.transport_cpu_seconds(traffic.nbytes, traffic.messages) for traffic in sent),
    )
    return CollectiveCost(seconds, phases * round_trip / 2, tuple(sent))
