"""Measures the link between a joining node and the main node, at the end of the node's download.

The joining node names a size. Both then send that many bytes at once, as in a round, and the main node confirms their
arrival. Sizes grow until the time is mostly transfer. That takes about a second on a slow link.
"""

from __future__ import annotations

import os
import struct
import threading
import time

from geartrain.common.job_record import LinkRate
from geartrain.network.channel import Channel

_TAG = 1  # the state has 0
_SIZE = struct.Struct("!q")
_END = -1

_FIRST_BYTES = 2**16
_MAX_BYTES = 2**24
_PIECE_BYTES = 2**20
_MAX_GROWTH = 8
_MAX_TRIPS = 16
_MIN_SECONDS = 0.1
_MIN_ROUND_TRIPS = 2  # TCP needs several to reach its speed
_ROUND_TRIPS_TO_DIAL = 10
_MAX_DIAL_SECONDS = 1.0
_TURN_SECONDS = 5.0
_POLL_SECONDS = 0.05


def measure_link(channel: Channel, peer: int, useful_bytes: int) -> LinkRate:
    """Return the link to `peer`, which calls `serve_measurement`. Raises `RuntimeError` if it is lost.

    Args:
        useful_bytes: The most that a round would send. Larger messages say no more.
    """
    limit = min(max(useful_bytes, _FIRST_BYTES), _MAX_BYTES)
    noise = memoryview(os.urandom(min(limit, _PIECE_BYTES)))  # A tunnel may compress zeros.

    def time_trip(size: int) -> float:
        begin = time.perf_counter()
        channel.send(peer, _TAG, _SIZE.pack(size))
        _swap(channel, peer, size, noise)
        channel.receive(peer, _TAG, 1).result()
        return time.perf_counter() - begin

    time_trip(0)  # It waits for this node's turn.
    channel.wait_for_link(peer, min(_MAX_DIAL_SECONDS, _MIN_SECONDS + _ROUND_TRIPS_TO_DIAL * time_trip(0)))
    round_trip = min(time_trip(0), time_trip(0))
    enough = max(_MIN_SECONDS, _MIN_ROUND_TRIPS * round_trip)
    size = _FIRST_BYTES
    while (seconds := time_trip(size)) < round_trip + enough and size < limit:
        growth = 2 * enough / max(seconds - round_trip, 1e-6)
        size = min(limit, int(size * min(growth, _MAX_GROWTH)))
    seconds = min(seconds, time_trip(size))  # Either machine may have been busy.
    channel.send(peer, _TAG, _SIZE.pack(_END)).result()
    transfer = max(seconds - round_trip, seconds / 10)  # Less than that is noise.
    return LinkRate(bytes_per_second=size / transfer, round_trip=round_trip)


def serve_measurement(channel: Channel, peer: int, turn: threading.Lock) -> None:
    """Answer `measure_link`. Raises `RuntimeError` if `peer` is lost, or asks for too much.

    Args:
        turn: Lets nodes that join together measure one after the other, since they share the main node's link.
    """
    deadline = time.monotonic() + _TURN_SECONDS  # Another node may hang.
    has_turn = False
    while not has_turn and channel.error is None and time.monotonic() < deadline:
        has_turn = turn.acquire(timeout=_POLL_SECONDS)
    try:
        noise = memoryview(os.urandom(_PIECE_BYTES))
        for _ in range(_MAX_TRIPS):
            (size,) = _SIZE.unpack(channel.receive(peer, _TAG, _SIZE.size, exact=True).result())
            if size == _END:
                return
            if not 0 <= size <= _MAX_BYTES:
                break
            _swap(channel, peer, size, noise)
            channel.send(peer, _TAG, b"!")
        raise RuntimeError("a peer has asked for too many bytes to measure its link")
    finally:
        if has_turn:
            turn.release()


def _swap(channel: Channel, peer: int, size: int, noise: memoryview) -> None:
    pieces = [noise[: size - start] for start in range(0, size, _PIECE_BYTES)]
    arrivals = [channel.receive(peer, _TAG, len(piece), exact=True) for piece in pieces]
    for piece in pieces:
        channel.send(peer, _TAG, piece)
    for arrival in arrivals:
        arrival.result()
