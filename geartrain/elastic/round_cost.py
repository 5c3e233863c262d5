"""Predicts the duration of a round of an elastic job. It needs no PyTorch.

Members send to each other at once, through the server, and keep several buckets in flight. So a round waits for the
network a fixed number of times, whatever the size of the model and the number of nodes:

    the members' weights    half a round trip
    the buckets             half a round trip for each of their one or two phases
    the commit              one round trip

The link, the thread that moves its bytes, and the codec work on different buckets at once. The slowest sets the pace.
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from typing import Literal

from geartrain.comm.offload_plan import offload_bucket_numel
from geartrain.core.gradients.bucket_plan import DEFAULT_BUCKET_SIZE
from geartrain.elastic.chunks import MAX_BYTES_IN_FLIGHT

Route = Literal["all_reduce", "all_to_all", "all_gather"]

MAX_REDUNDANT_BYTES = 2**15
"""What an all-reduce may send in addition, to save its second phase."""

# CPU seconds, measured on one core of an AMD EPYC server with the jobs of the benchmark `elastic-rounds`.
_SECONDS_PER_ROUND = 5e-3
_SECONDS_PER_MEMBER = 1e-3  # for its weight, its report and its part of the record
_SECONDS_PER_MESSAGE = 3.5e-4  # to send one and receive one
_SECONDS_PER_BYTE = 4e-9  # likewise, with TLS, on a link that is fast enough for it to matter
_INT4_ENCODE_SECONDS = 4e-9  # per value
_INT4_DECODE_SECONDS = 3e-9  # including the copies and sums around it

_INT4_BYTES_PER_VALUE = 0.5 + 2 / 64


@dataclass(frozen=True, kw_only=True)
class Network:
    """The links of an elastic job.

    Attributes:
        bandwidth: Bytes per second of the slowest node's link to the server, in its slower direction.
        round_trip: Seconds from one node through the server to another, and back.
        server_bandwidth: Bytes per second of the server's link in each direction, which all nodes share.
    """

    bandwidth: float
    round_trip: float
    server_bandwidth: float = math.inf


@dataclass(frozen=True, kw_only=True)
class RoundLoad:
    """What each worker contributes to a round.

    Attributes:
        payload_bytes: The size of its values after encoding.
        encode_seconds, decode_seconds: The codec's time for all of those values.
    """

    route: Route
    payload_bytes: float
    num_buckets: int = 1
    encode_seconds: float = 0.0
    decode_seconds: float = 0.0


@dataclass(frozen=True, kw_only=True)
class RoundTime:
    """The parts of a round, in seconds.

    Attributes:
        latency: Waiting for messages to travel, including the commit.
        transfer: For how long the busiest link carries bytes.
        transport_cpu: What a worker's CPU spends on messages.
        codec: Encoding and decoding on a worker.
        total: From the moment that all members have their values until they may apply the mean.
    """

    latency: float = 0.0
    transfer: float = 0.0
    transport_cpu: float = 0.0
    codec: float = 0.0
    total: float = 0.0


def exact_load(nbytes: int) -> RoundLoad:
    """Return the load of `ddp` with `nbytes` of gradients."""
    return RoundLoad(route="all_reduce", payload_bytes=nbytes, num_buckets=math.ceil(nbytes / DEFAULT_BUCKET_SIZE))


def int4_load(num_values: int, *, on_cpu: bool) -> RoundLoad:
    """Return the load of `ddp:codec=int4`. On a GPU, the codec's time is negligible beside that of the transport."""
    num_buckets = math.ceil(num_values / (offload_bucket_numel(num_values) or num_values))
    load = RoundLoad(route="all_to_all", payload_bytes=num_values * _INT4_BYTES_PER_VALUE, num_buckets=num_buckets)
    if not on_cpu:
        return load
    return replace(
        load, encode_seconds=num_values * _INT4_ENCODE_SECONDS, decode_seconds=num_values * _INT4_DECODE_SECONDS
    )


def num_phases(route: Route, bucket_bytes: float, num_nodes: int) -> int:
    """Return how many messages of a bucket have to follow each other."""
    if route == "all_reduce":
        return 1 if bucket_bytes * (num_nodes - 2) <= MAX_REDUNDANT_BYTES else 2
    return 2 if route == "all_to_all" else 1


def fixed_cpu_seconds(num_nodes: int) -> float:
    """Return the CPU time of opening and committing a round."""
    return _SECONDS_PER_ROUND + num_nodes * _SECONDS_PER_MEMBER


def transport_cpu_seconds(nbytes: float, num_messages: float) -> float:
    """Return the CPU time in which a worker sends that much, and receives as much."""
    return num_messages * _SECONDS_PER_MESSAGE + nbytes * _SECONDS_PER_BYTE


def window_seconds(nbytes: float, round_trip: float) -> float:
    """Return the shortest time in which flow control lets a worker send `nbytes`."""
    return nbytes / MAX_BYTES_IN_FLIGHT * round_trip


def bytes_per_node(load: RoundLoad, num_nodes: int, workers_per_node: int = 1) -> float:
    """Return the bytes that a node sends to the server in a round. It receives as many."""
    other_nodes = num_nodes - 1
    if load.route == "all_gather":
        return load.payload_bytes * workers_per_node * other_nodes
    if load.route == "all_to_all":  # Only the second phase crosses the link once for all of a node's workers.
        return load.payload_bytes * (workers_per_node + 1) * other_nodes / num_nodes
    if num_phases(load.route, load.payload_bytes / load.num_buckets, num_nodes) == 1:
        return load.payload_bytes * other_nodes
    return 2 * load.payload_bytes * other_nodes / num_nodes


def predict_round(load: RoundLoad, network: Network, num_nodes: int, workers_per_node: int = 1) -> RoundTime:
    """Return the time of a round among `num_nodes`. A node that is alone sends nothing, and needs no time."""
    if num_nodes == 1:
        return RoundTime()
    phases = num_phases(load.route, load.payload_bytes / load.num_buckets, num_nodes)
    latency = (1 + phases + 2) * network.round_trip / 2

    nbytes = bytes_per_node(load, num_nodes, workers_per_node)
    transfer = nbytes / min(network.bandwidth, network.server_bandwidth / num_nodes)
    transfer = max(transfer, window_seconds(nbytes, network.round_trip))
    transport_cpu = transport_cpu_seconds(nbytes, phases * load.num_buckets * (num_nodes - 1))

    num_workers = num_nodes * workers_per_node
    codec = load.encode_seconds + load.decode_seconds
    if load.route == "all_to_all":  # A worker also decodes everyone's part of the sum, and encodes that sum.
        codec += load.decode_seconds + load.encode_seconds / num_workers
    elif load.route == "all_gather":
        codec += load.decode_seconds * (num_workers - 1)

    # Nothing overlaps the encoding of the first bucket, or the decoding of the last.
    first_and_last = codec / load.num_buckets
    busy = max(transfer, transport_cpu, codec - first_and_last) + first_and_last
    total = fixed_cpu_seconds(num_nodes) + latency + busy
    return RoundTime(latency=latency, transfer=transfer, transport_cpu=transport_cpu, codec=codec, total=total)


def fit_bandwidth(
    load: RoundLoad, seconds: float, round_trip: float, num_nodes: int, workers_per_node: int = 1
) -> float:
    """Return the `Network.bandwidth` with which a round of two or more nodes takes the measured `seconds`.

    If the latency and the CPU explain all of that time, the link may be faster. This then returns a lower bound.
    """
    unlimited = predict_round(load, Network(bandwidth=math.inf, round_trip=round_trip), num_nodes, workers_per_node)
    busy = max(seconds, unlimited.total) - fixed_cpu_seconds(num_nodes) - unlimited.latency
    transfer = busy - unlimited.codec / load.num_buckets
    return bytes_per_node(load, num_nodes, workers_per_node) / transfer
