"""The parameters of the SwitchML protocol."""

from __future__ import annotations

from dataclasses import dataclass

from geartrain.papers.switchml.protocol.packets import HEADER_BYTES


@dataclass(frozen=True, kw_only=True)
class ProtocolConfig:
    """Protocol parameters shared by the workers and the switch.

    Attributes:
        slots: Maximum number s of packets in flight per worker.
        values_per_packet: Number k of integers per packet.
        timeout: Minimum retransmission timeout in seconds.
        packet_loss: Probability of dropping a received packet, in each direction.
        burst: Maximum number of packets sent together.
    """

    slots: int
    values_per_packet: int
    timeout: float
    packet_loss: float
    burst: int

    @property
    def packet_size(self) -> int:
        """The packet size in bytes, including the protocol header."""
        return HEADER_BYTES + 4 * self.values_per_packet
