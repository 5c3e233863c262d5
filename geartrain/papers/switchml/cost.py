"""Analytical model of the time that SwitchML takes to aggregate a tensor.

For P packets of b bytes, sent in bursts of u (at most P / 8) through s slots, with bandwidth B and round-trip time RTT:

    burst  = RTT + 2 u b / B                  one burst goes up, and its sums come down
    link   = (P - u) b / B                    the remaining bursts, if the link is the bottleneck
    window = floor((P - 1) / s) burst + floor(((P - 1) mod s) / u) u b / B       the same, if the slots are
    T      = burst + max(link, window)

Block floating point first sends exponents in headers of h bytes, which adds RTT + 2 u h / B.

With u = 1 and s >= burst B / b, this is about the paper's RTT + P b / B, and with fewer slots it is P RTT / s. The
paper's P includes the packets that carry only an exponent.
"""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.papers.switchml.protocol.packets import HEADER_BYTES
from geartrain.papers.switchml.protocol.sliding_window import packets_per_burst


@dataclass(frozen=True, kw_only=True)
class SwitchPath:
    """Round-trip seconds and one-way bytes per second between the workers and the switch."""

    round_trip: float
    bandwidth: float


def aggregation_time(path: SwitchPath, *, num_packets: int, packet_bytes: int, slots: int, burst: int) -> float:
    """Return the seconds until a worker has received all sums of a tensor.

    Args:
        num_packets: Number of data packets, P in the module docstring.
        packet_bytes: Packet size b.
        slots, burst: Window size s and burst size u, in packets.
    """
    burst_packets = min(slots, packets_per_burst(num_packets, burst))
    burst_time = path.round_trip + 2 * burst_packets * packet_bytes / path.bandwidth
    link_time = (num_packets - burst_packets) * packet_bytes / path.bandwidth
    rounds, rest = divmod(num_packets - 1, slots)
    window_time = rounds * burst_time + rest // burst_packets * burst_packets * packet_bytes / path.bandwidth
    exponent_time = path.round_trip + 2 * burst_packets * HEADER_BYTES / path.bandwidth
    return exponent_time + burst_time + max(link_time, window_time)
