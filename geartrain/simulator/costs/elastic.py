"""The transport of an elastic job, on the links of a cluster with a `server`.

Members send to each other at once, and keep several buckets in flight. So transfers are priced without their latency,
which a round pays once, whatever the size of the model and the number of nodes:

    the members' weights    half a round trip
    the buckets             half a round trip for each of their one or two phases
    the commit              one round trip
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass
from itertools import permutations

from geartrain.network.chunks import MAX_BYTES_IN_FLIGHT, MAX_REDUNDANT_BYTES
from geartrain.simulator.cluster.placement import Placement
from geartrain.simulator.network.transfer_times import TransferSpec, busiest_link_seconds
from geartrain.simulator.step_cost import Traffic

# A worker's CPU seconds, measured on an AMD EPYC server with the jobs of the benchmark `elastic-rounds`.
_SECONDS_PER_ROUND = 5e-3
_SECONDS_PER_NODE = 1e-3  # in each round, for its weight, its report and its part of the record
_SECONDS_PER_MESSAGE = 3.5e-4  # to send one and receive one
_SECONDS_PER_BYTE = 4e-9  # likewise, with TLS, on a link that is fast enough for it to matter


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
    return _round_trip(placement) + _SECONDS_PER_ROUND + len(placement.workers_per_node) * _SECONDS_PER_NODE


def collective_cost(placement: Placement, kind: str, nbytes: int) -> CollectiveCost:
    """Return the cost of an "all_reduce", "all_gather" or "all_to_all" whose input has `nbytes` on each worker."""
    key = ("elastic collective", kind, nbytes)
    if key not in placement.cache:
        phases = 1
        if kind == "all_reduce" and nbytes * (len(placement.workers_per_node) - 2) > MAX_REDUNDANT_BYTES:
            phases = 2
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
    window_seconds = max(uploaded_bytes.values()) / MAX_BYTES_IN_FLIGHT * round_trip
    cpu_seconds = max(each.messages * _SECONDS_PER_MESSAGE + each.nbytes * _SECONDS_PER_BYTE for each in sent)
    seconds = max(busiest_link_seconds(placement, link_bytes), window_seconds, cpu_seconds)
    return CollectiveCost(seconds, phases * round_trip / 2, tuple(sent))
