"""Measures the latency between two network namespaces with UDP round trips from one process."""

from __future__ import annotations

import socket
import time
from dataclasses import dataclass
from statistics import median

from geartrain.common.errors import ConfigurationError
from geartrain.simulator.emulated.namespaces import in_netns

_MAX_ROUND_TRIPS = 20  # heuristic
_ROUND_TRIP_TIMEOUT = 3.0  # seconds; above the longest round-trip delay (heuristic)


@dataclass(frozen=True)
class PingResult:
    """Minimum and median one-way latency in seconds, measured as half the round-trip time."""

    minimum: float
    median: float
    num_samples: int


def ping(netns_a: int, netns_b: int, address_b: str) -> PingResult:
    """Measure the latency from one namespace to an address in another."""
    with in_netns(netns_b):
        server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        server.bind((address_b, 0))
    with in_netns(netns_a):
        client = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    with client, server:
        client.settimeout(_ROUND_TRIP_TIMEOUT)
        server.settimeout(_ROUND_TRIP_TIMEOUT)
        _time_round_trip(client, server)  # the first round trip includes address resolution
        first = _time_round_trip(client, server)
        num_samples = max(5, min(_MAX_ROUND_TRIPS, int(1.0 / first)))
        round_trips = sorted([first, *(_time_round_trip(client, server) for _ in range(num_samples - 1))])
    return PingResult(round_trips[0] / 2, median(round_trips) / 2, num_samples)


def _time_round_trip(client: socket.socket, server: socket.socket) -> float:
    start_time = time.perf_counter()
    try:
        client.sendto(b"ping", server.getsockname())
        payload, sender = server.recvfrom(16)
        server.sendto(payload, sender)
        client.recv(16)
    except TimeoutError:
        raise ConfigurationError(
            "no message arrived over the emulated network; a firewall may be blocking it"
        ) from None
    return time.perf_counter() - start_time
